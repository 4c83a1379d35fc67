"""Detects a wrong wall clock, so that it cannot make documents expire or be purged early.

    skew.py     the offset of each peer's clock from the local one
    jumps.py    how far the wall clock has jumped, and when a jump is accepted as correct
    guard.py    combines both: whether the clock is wrong, and which time has certainly passed

The inputs come from ``kvnode.services.membership.clocks`` on a node, and from ``kvnode.client`` in
a standalone document service.

Invariant: irreversible work reads ``ClockGuard.earliest_possible_now_ms``, never the wall clock.
"""
