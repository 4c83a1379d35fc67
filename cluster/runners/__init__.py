"""A *runner* starts and stops nodes and finds their logs, or fails with the command to paste.

    runner.py        what every runner does
    self_restart.py  makes running nodes restart themselves
    background.py    the supervisor of ``stele up``
    served.py        ``stele serve``, in a terminal or as the service
    remote.py        other hosts and pods
    choice.py        ``runner_of``, which chooses among them
    rolling.py       restarts nodes one at a time

Invariant: a command that starts or stops nodes does not ask how they are run.
"""
