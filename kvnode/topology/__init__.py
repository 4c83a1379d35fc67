"""Cluster topology and settings: values and pure decisions, without IO.

ids.py          node ids, document ids, and the mapping from an id to its partition
settings.py     the settings in the cluster file
ranges.py       the working range and the limits of each setting
formats.py      the cluster's format number, which a finalized upgrade raises
ring.py         a region's consistent-hashing ring     rings.py     the rings of all regions
layout.py       a region's members, and the four phases of rebalancing
claim.py        assigns partitions to nodes, moving as little data as possible
membership.py   gossip-based failure detection         watching.py  which peers a node monitors
"""
