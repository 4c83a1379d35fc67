"""Uses one release of Stele in many ways, and records the outcome of each *probe*.

Nobody writes expected results. Most probes are products of short lists, so a new entry of one list
is tried with every entry of the other:

    commands.py   commands with JSON output; sequences of commands
    results.py    results x the ways in which applications and frameworks copy them
    framings.py   HTTP and Redis requests x the ways in which tools send them
    calls.py      calls x networks x clients
    caller.py     makes those calls in Python, and caller.mjs in JavaScript

Rules
-----
1. A probe uses only what the user docs of the last release show. It runs with that release's code
   too.
2. No outcome may depend on the machine's speed. Timeouts are long, or the probe does what the
   manual asks of any program, such as retrying after a 503.
"""
