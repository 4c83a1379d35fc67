"""Owns the time, so that a wrong wall clock neither removes data early nor revives expired data.

    steady.py   a time that ignores steps of the wall clock, and how it passes between processes
    skew.py     the offset of each peer's clock from the local one, and the clock probe
    states.py   the table of what a process may do in each state of its clock
    guard.py    combines them into the clock that all other code reads

The inputs come from ``kvnode.services.membership.clocks`` on a node, and from ``kvnode.client`` in
a standalone document service.

Invariant: no decision outside this package reads the wall clock.
"""
