"""What this node holds: records, and everything that is kept in step with them.

    replica.py         the only way to the engine: every read and every change of a record
    records.py         records on disk             hashtree.py   a hash tree for each partition
    lifecycle.py       what may still be stored, what has ended, how far a partition is purged
    presence.py        knows without a disk read that a new id is absent
    hints.py           writes that are kept for other nodes
    outbox.py          writes that other regions have yet to receive
    watermarks.py      how many of each other region's writes have arrived here
    quarantine.py      copies of documents that may have been purged
    copies.py          hints, outbox entries and quarantined copies alike, for erasing them
    residue.py         the key ranges whose files may still have dropped content
    votes.py           votes on the bodies of idempotency keys
    conflicts.py       idempotency keys that came with two bodies
    cluster_state.py   what this disk remembers of the cluster: incarnations, regions, layouts
    access.py          what operators have said about tokens, tenants and nodes that moved
    takeback.py        merges a database that was set aside into the one that took its place
    handlers.py        answers MERGE, FETCH, VOTE and INSPECT of other nodes and of operators

The rule: a stored record changes only by ``merge``, in any order and any number of times. Changes
that belong together are put in one synchronous stretch of code, so they are in one batch.
"""
