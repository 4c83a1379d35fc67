"""Describes how a cluster is run, and how a command reaches it.

paths.py          the paths of an installed host, and the defaults that they give every command
host_file.py      what was chosen for a host, and who runs it
migration.py      derives that from the unit or the arguments of an earlier release
host_store.py     reads and writes host files
systemd.py        controls the service
sites.py          where a directory's nodes are, and which files and processes belong to it
remedies.py       the advice that differs between the ways of running in more than its commands
chart.py          that advice for the Helm chart
advice.py         adapts suggested commands to the way in which a cluster is run
operator_file.py  checks the certificate in an operator's file
access.py         attaches that file's credentials to the settings of the nodes
"""
