"""This node's replica: its records, and all state that is kept consistent with them.

    replica.py         the entry point for every read and change of a record
    merging.py         decides what is stored when a record meets the stored one
    partition_states.py  decides whether a partition may be written, read, or vote
    records.py         records on disk             hashtree.py   a Merkle tree for each partition
    leaf_store.py      stores the trees' leaves, and drops their digests of erased content
    lifecycle.py       decides when records expire and tombstones are purged
    id_filter.py       proves without a disk read that a new id is absent
    scrub_state.py     the scrub's checkpoint, and the leaves and buckets that it must check early
    hints.py           hinted handoff: writes that are stored for other nodes
    outbox.py          writes that other regions have yet to receive
    watermarks.py      how far each other region's writes have been replicated to this one
    quarantine.py      stale copies of documents that may have been purged
    copies.py          one view of hints, outbox entries and quarantined copies, for erasure
    copy_index.py      finds the hints and quarantined copies of a subject
    erasure_marks.py   the dropped content that destroying a sealing key does not erase
    due_buckets.py     the buckets of tombstones that may still have content to erase
    eraser.py          erases a document for an operator, and dropped content from the files
    lost_rows.py       repairs or discards a row whose sealing key is lost
    subject_index.py   finds the records of a subject
    id_trie.py         stores that index's ids in values, which can be sealed
    subject_listing.py lists a page of them, for an application
    erasure_orders.py  the instructions to erase a subject or a tenant, and their progress
    erasure_filter.py  keeps erased content from being stored again
    key_watches.py     the keys that change while a backup reads their partitions
    key_voter.py       takes part in the elections of keys: PREPARE, ACCEPT and ACCEPT_FIRST
    votes.py           stores its promises and votes
    format5_votes.py   the votes from before cluster format 6
    conflicts.py       idempotency keys that were used with two bodies
    reservations.py    reserves documents for takes (read-once requests)
    contenders.py      the takes that a rival has kept from a reservation
    spare_votes.py     lets a take get a vote although its tombstone has overtaken its reservation
    kept_documents.py  keeps a taken document in memory for a few seconds, for its take's repeat
    orphan_traces.py   the takes that a key's next document has missed, to recognise their repeats
    probation.py       the partitions in which this replica does not count toward a majority
    read_leases.py     lets one replica serve safe reads: grants and revokes the others' leases
    pauses.py          detects process pauses, during which it may have missed writes
    old_databases.py   recovers data from a database that was wrongly replaced as corrupt
    handlers.py        the handlers of MERGE, FETCH, WRITE_DELAY and INSPECT

Invariant: a stored record changes only through ``merge``, in any order and any number of times.
Related changes are made without an ``await`` between them, so they are committed in one batch.
"""
