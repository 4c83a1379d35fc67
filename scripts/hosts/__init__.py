"""Deploys a secure cluster on test hosts, as docs/deploy.md describes: ``make hosts``.

    network.py    the test hosts: network namespaces, joined by a bridge
    __main__.py   the steps, and their effect on clients

The scripts never change this machine's own network, and leave nothing behind.
"""
