"""The node's side of backup and restore.

    lines.py      converts between records and the lines of a backup
    reading.py    serves ``stele backup``, one limited page at a time
    restoring.py  stores the documents of a backup and forwards them to all replicas

Invariant: a record that is backed up and then restored is identical, byte for byte.
"""
