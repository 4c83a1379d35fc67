"""The node's side of backup and restore.

    lines.py      converts between records and the lines of a backup
    reading.py    serves ``stele backup``, one limited page at a time
    restoring.py  stores the documents of a backup and forwards them to all replicas

The rule: a record that was backed up and restored has the same bytes.
"""
