"""Decides how far a process may trust its wall clock.

    skew.py     how far each peer's clock is from this one
    jumps.py    how far the wall clock has jumped, and when a jump counts as confirmed
    guard.py    combines both: whether the clock is wrong, and which time has certainly passed

``kvnode.services.membership.clocks`` feeds them on a node, and ``kvnode.client`` in a document
service without a disk.

The rule: irreversible work reads ``ClockGuard.confirmed_ms``, never the wall clock.
"""
