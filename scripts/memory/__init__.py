"""Overloads nodes under a memory limit, with documents of 1 MB (``make faults NAME=memory``).

__main__.py   runs the cases, and prints one row for each
nodes.py      a cluster whose nodes each run in a cgroup with a memory limit
clients.py    the clients that cause the overload, and the one that sends small requests meanwhile
"""
