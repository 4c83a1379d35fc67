"""A cluster, as its operator sees it: its directory, its processes here, and what it is asked.

    vardir.py       the directory of one cluster
    launch.py       does the work of ``up``, ``down``, ``start`` and ``stop``
    startup.py      has processes started, and waits until they serve
    supervisor.py   keeps them running, in the background or as ``stele run``
    processes.py    finds and stops them, and checks that their ports are free
    logfiles.py     reads their logs, and follows them through rotation
    balancer.py     runs Envoy as one more process
    admin.py        connections to nodes, here or on other hosts, and what they are asked
    survey.py       asks every node what ``status`` and ``doctor`` need
    jobs.py         watches repairs, drains and changes of owners

The rule: everything that can be refused is refused before anything is changed.
"""
