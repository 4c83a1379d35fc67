"""Counts the Python calls and bytecodes of one request, which do not depend on the machine's load.

    hook.py     counts inside a node        table.py    sends the requests, and reads the counts

The nodes are real processes of any version, so the counts include HTTP, RPC and group commit.
"""
