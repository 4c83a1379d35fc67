"""Storage on disk: one LevelDB database for each node, written by group commit.

    keys.py        the layout of all keys (FORMAT.md has the values)
    commit.py      many writes, one batch, one fsync
    leveldb.py     the engine on LevelDB, with writer.py, the thread that writes batches
    tables.py      lists LevelDB's files, to prove that old values have left them
    database.py    creates and opens databases
    recovery/      files that are damaged, or that a power cut left unfinished
    identity.py    whose database this is, and how often it was started
    notes.py       what must be durable even while the disk is full
    rows.py        packs rows of a fixed layout, and finds damaged ones
    disk.py        free space, the ballast for deletes on a full disk, and copies of the files

The rule: every acknowledged write has been through ``Engine.barrier``, and survives a power cut.
"""
