"""Creates secure clusters on several hosts, and adds, replaces and removes their nodes.

    restart.py      restarts the nodes one at a time, without SSH
    plan.py         parses NODE=HOST arguments, and derives the cluster's settings
    files.py        the directory of node files and operator files, and their certificates
    members.py      adds, replaces and removes nodes while the cluster runs

Invariant: a host needs only one file, which is never edited by hand.
"""
