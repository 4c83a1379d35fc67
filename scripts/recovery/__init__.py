"""Tests recovery by a followed backup, with the real commands.

hosts.py        secure clusters with a follower, which can be destroyed and restored
ledger.py       what applications were told, and the rules that a restored cluster must meet
application.py  a tenant's requests, which fill the ledger
losses.py       destroys clusters under load, and checks each restore
disasters.py    rolls back, corrupts and replaces one host, and kills it
rollbacks.py    rolls three nodes back, which must close them, and kills them
witnesses.py    a person, a token and a ticket that must stay gone
"""
