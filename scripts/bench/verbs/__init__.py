"""Measures calls as an application makes them: the CPU time of its client and of all servers.

table.py     create, read and delete, beside PostgreSQL, etcd and MongoDB
breadth.py   every feature through every interface, at three sizes
workers.py   starts the clients' processes, and times their bursts
worker.py    a client in Python        worker.mjs    the JavaScript client
callers.py   the calls of each client in Python, with its library's defaults
"""
