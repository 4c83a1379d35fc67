"""The cost of a cluster that has run for a month: ``make bench ONLY="history logins"``.

cluster.py   a cluster whose databases are filled as if it were old
hook.py      counts the CPU time of each background service in its nodes
history.py   how background work grows with the history
logins.py    the whole life of logins and sessions, deferred work included
soak.py      logins for an hour, and whether memory, disk and latency level off
"""
