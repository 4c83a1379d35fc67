"""Removes expired and deleted documents from disk, without ever resurrecting them.

    purge.py                    the protocol by which all nodes agree that tombstones may be removed
    sweep.py                    removes expired records and purged tombstones
    presumed_expiry.py          removes a new cluster's own expired records until its time is proven
    compaction.py               returns the space of removed records to the file system
    verification.py             checks that a sample of removed documents is gone from every replica
    stale_copies.py             resolves copies that arrive after their document may have been
                                purged
    deleted_content_eraser.py   erases the content of deleted documents after their recovery window
    erased_copy_cleaner.py      drops erased and expired content from hints, the outbox and the
                                quarantine
    undelivered.py              finds overdue erasures that other nodes have not received
    old_digests.py              drops the stored Merkle digests of erased content
    disk_erasure.py             rewrites the files of dropped rows that were not sealed, before the
                                deadline

Erasure with a receipt, for ``stele erase`` and for applications:

    erasure_coordinator.py      starts an erasure on all nodes, and collects their progress
    cutoff.py                   chooses the cutoff of an order, or rejects the order
    document_plan.py            chooses the tombstones for a document that is named by id or key
    progress.py                 converts the nodes' reports into the lines and totals of a receipt
    handlers.py                 serves those requests with the following
    receipts.py                 erases sets of documents
    subject_search.py           lists a subject's documents
    order_execution.py          erases a subject or a tenant
    order_sync.py               delivers those orders to the nodes that missed them
    repeats.py                  decides whether an order may stand for a repeated request
    rewrites.py                 runs an erasure pass at once, and tracks when it is done

Invariant: a tombstone is removed only when every replica holds exactly the same tombstones, and no
node holds a hint for their partition.
"""
