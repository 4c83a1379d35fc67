"""What every node knows of its cluster: values and decisions, without any IO.

ids.py          names of nodes, ids of documents, and the partition in an id
settings.py     everything that an operator can set
formats.py      the cluster's format number, which a finalized upgrade raises
ring.py         who owns and serves a partition        rings.py     who owns it in all regions
layout.py       the members of a region, and the four phases of a change of owners
claim.py        which node should own what, so that few copies move
membership.py   who is up: doubts and refutations             watching.py   who watches whom
"""
