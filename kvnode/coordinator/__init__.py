"""Coordinates a client's request over several replicas. Any node may coordinate any request.

    coordinator.py   create, read, delete and take: begin here
    context.py       what a request needs to reach clocks, replicas and other nodes
    write.py         documents under way: sent to all owners at once, counted, hinted
    read.py          one read under way: nearest first, hedged, merged, repaired afterwards
    quorum.py        when enough replicas have answered
    placement.py     which nodes serve a partition now, and in which order
    idempotency.py   the votes that decide between two bodies under one key
    take.py          read-once: reserve a document on its owners, then erase it
    regions.py       requests that ask other regions
    handlers.py      requests of document services and of other regions, from the wire

The rule: an answer promises no more than what is on disk, on as many distinct nodes as the request
asked for. Background work never passes through this folder (``kvnode.services``).
"""
