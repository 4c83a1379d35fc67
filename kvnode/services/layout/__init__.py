"""Rebalancing: moves partitions between nodes while clients keep reading and writing.

    phases.py     distributes layouts, and agrees on the next phase of a change
    transfer.py   copies the partitions that this node gains, and hands over those that it loses
    changes.py    lets operators stage, plan, commit and monitor a change

Invariant: concurrent requests are at most one phase of a layout change apart, so their quorums
overlap. This holds because a phase ends only when every member has finished its requests from the
previous phase (``kvnode.topology.layout``).
"""
