"""Rebalancing: moves partitions between nodes while clients keep reading and writing.

    phases.py     distributes layouts, and agrees on the next phase of a change
    transfer.py   copies the partitions that this node gains, and hands over those that it loses
    departure.py  erases the files of a node that leaves
    courier.py    delivers the layout to a founder that has lost it with its disk
    changes.py    lets operators stage, plan, commit and monitor a change

A layout change goes through several phases (``kvnode.topology.layout``). A phase ends only when
every node of the region has finished the requests that it started in the previous phase.

Invariant: two concurrent requests are at most one phase apart, so their quorums overlap.
"""
