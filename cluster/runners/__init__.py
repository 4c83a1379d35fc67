"""A *runner* starts, stops, adds and replaces nodes, or fails with the command to paste.

    runner.py        what every runner does
    background.py    the supervisor of ``stele up``
    served.py        ``stele serve``, in a terminal or as the service
    remote.py        other hosts and pods
    choice.py        ``runner_of``, which chooses among them
    rolling.py       restarts nodes one at a time

Invariant: no command asks how its nodes are run. It tells their runner what to do.
"""
