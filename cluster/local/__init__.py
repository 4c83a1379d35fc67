"""Manages a cluster from the operator's machine: its directory, local processes and admin API.

    vardir.py       the cluster directory
    launch.py       implements ``up``, ``down``, ``start`` and ``stop``
    startup.py      starts processes, and waits until they are ready
    supervisor.py   restarts crashed processes, in the background or as ``stele run``
    processes.py    finds and stops processes, and checks that their ports are free
    logfiles.py     reads logs, and follows them through rotation
    balancer.py     runs Envoy as one more process
    admin.py        the client for the admin API of local and remote nodes
    survey.py       collects the data for ``status`` and ``doctor``
    jobs.py         follows repairs, drains and layout changes

Invariant: a command finishes all its validation before it changes anything.
"""
