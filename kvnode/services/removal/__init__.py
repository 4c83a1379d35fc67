"""Takes ended records off the disks, so that they never come back.

    purge.py         proves that deleted records may go: the agreement on a purge
    sweep.py         removes what has ended, returns its space to the file system, and asks other
                     owners of a sample whether it is gone, and of copies that arrive later
    window.py        erases the content of deleted documents after their recovery window
    review.py        drops erased and expired content from hints, the outbox and the quarantine
    erasure.py       rewrites the files that still have dropped content, before the deadline
    receipts.py      does both at once for one document, for ``stele erase``

The rule: a tombstone leaves a disk only when every owner holds exactly the same deletions and no
node holds a hint for them.
"""
