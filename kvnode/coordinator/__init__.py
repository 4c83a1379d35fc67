"""Coordinates a client's request over several replicas. Any node may coordinate any request.

    coordinator.py     create, read, delete and take: start here
    context.py         the clocks, replica and connections that all requests share
    placement.py       which nodes serve a partition now, and in which order
    batching.py        combines concurrent creates or deletes into one write
    writes.py          admits writes, and splits them by owners
    write.py           one write in flight: replication, acknowledgements and hints
    read.py            one read in flight: nearest replica first, hedging and read repair
    confirmation.py    the fast path of a read at R=2: a peer confirms the local record
    quorum.py          decides when enough replicas have responded
    keyed.py           creates with an idempotency key
    idempotency.py     the election between two bodies for one key
    fast_election.py   the same in one round trip, when no other body competes
    take.py            read-once: reserves a document on its owners, then erases it
    regions.py         requests that involve other regions
    timestamps.py      checks requests while this node's clock is suspect
    handlers.py        RPC handlers for document services and other regions

A write is acknowledged only once it is on disk on as many distinct nodes as the request required.
Background work never passes through this folder (see ``kvnode.services``).
"""
