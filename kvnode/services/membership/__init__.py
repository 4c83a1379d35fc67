"""Finds out who is up, and whose disk can be trusted.

    gossip.py       compares with peers who is up, and asks about silent ones; the few peers that a
                    node watches
    clocks.py       compares this node's clock with its peers' and with monotonic time
    checkin.py      after a start: asks other owners whether this disk is the right one, and for how
                    long that holds
    dismissal.py    ends a node whose name belongs to another host by now
    upgrade.py      raises the cluster's format number after a rolling upgrade, and spreads it

The rule: a node answers no reads of a partition before its other owners have confirmed this
incarnation, because a restored disk may hold documents that were deleted since.
"""
