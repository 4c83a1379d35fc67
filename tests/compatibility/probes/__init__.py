"""Uses one release of Stele in many ways, and records the outcome of each *probe*.

Nobody writes expected results. The probes are products of short lists, so a new entry of one list
is tried with every entry of the other:

    commands.py   commands x variations of their options; sequences of commands
    results.py    results x the ways in which applications and frameworks copy them
    framings.py   requests x the ways in which tools send them
    calls.py      calls x networks (proxy.py) x runtimes, such as gevent or a stub of fetch
    caller.py     makes those calls in Python, and caller.mjs in JavaScript
    timers.mjs    calls x servers x fake timers

Rules
-----
1. This package runs with the code of a release, so it uses only what every release promises.
2. No outcome may depend on the machine's speed. Timeouts are long, time is fake, or the probe does
   what the manual asks of any program, such as retrying after a 503.
"""
