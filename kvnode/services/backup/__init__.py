"""Serves the requests that ``stele backup`` and ``stele restore`` send to a node.

    lines.py      converts between records and the lines of a backup
    reading.py    serves ``stele backup``, one limited page at a time
    followed.py   records how far ``stele backup --follow`` has got
    gate.py       keeps clients out of a cluster that is behind that backup
    order_gate.py keeps erased content out of the followed backup
    restoring.py  stores the documents of a backup and forwards them to all replicas

Invariant: a record that is backed up and then restored is identical, byte for byte. Secrets are the
exception: only their tombstones are backed up, and only a take's is restored with its cause.
"""
