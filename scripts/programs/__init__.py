"""Runs unpatched third-party programs against the Redis port and ``/objects``.

__main__.py    ``make faults NAME=programs``: runs all scenarios, and kills a node in their middle
setting.py     installs the programs, and starts a cluster behind HAProxy
scenarios.py   what each program does before and after the kill
clients/       small applications of redis-py, node-redis, ioredis and Django
"""
