"""Deploys a secure cluster on test hosts, as docs/deploy.md describes: ``make hosts``.

    network.py    the test hosts: network namespaces, joined by a bridge
    releases.py   builds and installs wheels of the last release and of this tree
    __main__.py   the steps, and their effect on clients

Two checks need no namespaces, and run on loopback:

    upgrade.py    a rolling upgrade from the last release, a rollback, and finalizing
    large.py      documents of 1 MB through every path that copies records
    loopback.py   the commands and requests that both use

The scripts never change this machine's own network, and leave nothing behind.
"""
