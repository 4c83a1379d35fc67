"""Runs unpatched third-party programs against the Redis port and ``/objects``.

__main__.py    ``make programs``: runs all scenarios, and kills a node in the middle of them
setting.py     installs the programs, and starts a cluster behind HAProxy
scenarios.py   what each program does before and after the kill
lossy.py       a relay that loses a reply, to show whether a client repeats its command
clients/       small applications of redis-py, node-redis, ioredis and Django
benchmark.py   ``make redis-bench``: compares the Redis port with Valkey and with HTTP
"""
