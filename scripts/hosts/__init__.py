"""A secure cluster on hosts of its own, built and run as docs/deploy.md says: ``make hosts``.

    network.py    hosts on one machine: network namespaces, joined by a bridge
    releases.py   what is installed on them: wheels of the last release and of this tree
    __main__.py   what happens, and what the client saw of it

Two checks need no namespaces, and run on loopback:

    upgrade.py    a rolling upgrade from the last release, a rollback, and finalizing
    large.py      documents of 1 MB through every path that copies records
    loopback.py   the commands and requests that both use

The rule: nothing of this machine's own network is touched, and nothing is left behind.
"""
