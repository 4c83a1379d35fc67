"""A login, which stores a code and takes it once, in Stele, Vault, PostgreSQL and Valkey.

clients.py   sends logins to any store, and fails over
stele.py     Stele's requests, and the purge of its tombstones
measure.py   the rounds, the deferred work and the killed server
table.py     the results
"""
