"""Deploys a secure cluster as in docs/reference/clusters.md: ``make faults NAME=hosts``.

    network.py     the test hosts: network namespaces, joined by a bridge
    deployment.py  runs nodes, commands and clients on those hosts
    __main__.py    the steps, and their effect on clients
    story.py       ``make faults NAME=story``: one host grows to three, as on that page
    stolen.py      checks what a node file still gives access to

The scripts never change this machine's own network, and leave nothing behind.
"""
