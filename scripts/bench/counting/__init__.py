"""Counts the Python calls and bytecodes of one request.

    hook.py     counts inside a node        table.py    sends the requests, and reads the counts

The nodes are real processes of any version, so the counts include HTTP, RPC and group commit. They
also include the background work that falls into a request, of which a busy machine has more.
"""
