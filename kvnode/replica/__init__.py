"""This node's replica: its records, and all state that is kept consistent with them.

    replica.py         the only gateway to the engine: every read and change of a record
    records.py         records on disk             hashtree.py   a Merkle tree for each partition
    lifecycle.py       admission, expiry and purging of records
    presence.py        proves without a disk read that a new id is absent
    hints.py           hinted handoff: writes that are stored for other nodes
    outbox.py          writes that other regions have yet to receive
    watermarks.py      how far each other region's writes have been replicated to this one
    quarantine.py      stale copies of documents that may have been purged
    copies.py          one view of hints, outbox entries and quarantined copies, for erasure
    residue.py         the key ranges whose files may still contain dropped content
    votes.py           votes on which body an idempotency key gets
    conflicts.py       idempotency keys that were used with two bodies
    reservations.py    the replica's side of a take
    probation.py       the partitions in which this replica may not vote in takes
    cluster_state.py   durable cluster state: incarnations, region states, layouts, the format
    access.py          the replicated registry of tokens, quotas and node addresses
    takeback.py        merges a set-aside database into its replacement
    handlers.py        the handlers of MERGE, FETCH, VOTE and INSPECT

Invariant: a stored record changes only through ``merge``, in any order and any number of times.
Related changes are made without an ``await`` between them, so they are committed in one batch.
"""
