"""Removes expired and deleted documents from disk, without ever resurrecting them.

    purge.py                    the protocol by which all nodes agree that tombstones may be removed
    sweep.py                    removes expired records and purged tombstones
    compaction.py               returns the space of removed records to the file system
    verification.py             checks that a sample of removed documents is gone from every replica
    stale_copies.py             resolves copies that arrive after their document may have been
                                purged
    deleted_content_eraser.py   erases the content of deleted documents after their recovery window
    erased_copy_cleaner.py      drops erased and expired content from hints, the outbox and the
                                quarantine
    erasure.py                  rewrites the files that still contain dropped content, before the
                                deadline
    receipts.py                 erases one document from all rows and files immediately, for
                                ``stele erase``

Invariant: a tombstone is removed only when every replica holds exactly the same tombstones, and no
node holds a hint for their partition.
"""
