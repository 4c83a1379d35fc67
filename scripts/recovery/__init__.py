"""Tests and measures recovery with the real commands: by a followed backup, and of deletes.

hosts.py        secure clusters with a follower, which can be destroyed and restored
ledger.py       what applications were told, and the rules that a restored cluster must meet
application.py  a tenant's requests, which fill the ledger
losses.py       ``make losses``: destroys clusters under load, and checks each restore
disasters.py    ``make disasters``: rolls back, corrupts and replaces one host, and kills it
rollbacks.py    ``make rollbacks``: rolls three nodes back, which must close them, and kills them
witnesses.py    a person, a token and a ticket that must stay gone
probe.py        runs the follower, and records the cost of each update
unthrottled.py  speeds up a node's first backup, before the measurement
measured.py     one node under a steady load, whose follower runs under the probe
cost.py         ``make follow-cost``: CPU time, bytes, lag and memory
deletes.py      ``make recover-cost``: the recovery of mistaken deletes
"""
