"""Storage on disk: one LevelDB database for each node, written by group commit.

    keys.py        the layout of all keys (FORMAT.md describes the values)
    commit.py      group commit: many writes, one batch, one fsync
    leveldb.py     the LevelDB engine; writer.py is the thread that writes its batches
    tables.py      lists LevelDB's files, to prove that old values have left them
    database.py    creates and opens databases
    recovery/      handles corrupt files, and writes torn by a power cut
    identity.py    a database's cluster, node and start count
    notes.py       a few bytes that must become durable even while the disk is full
    rows.py        packs fixed-layout rows, and detects corrupt ones
    disk.py        free space, the ballast file, and detection of copied files

Invariant: every acknowledged write has passed ``Engine.barrier``, and survives a power cut.
"""
