"""Encrypts each row that holds content with a key of its own, and erases it by destroying that key.

LevelDB never overwrites, so a dropped value stays in its files until they are compacted. A file of
small keys can be overwritten in place, at a cost that does not depend on the size of the database.

    values.py      which rows are sealed, and the format of a sealed value
    node_keys.py   the keys that wrap those keys, and are not on the data disk
    pages.py       the format of a page of keys
    key_file.py    the two copies of the keys, and how they are overwritten safely
    page_files.py  the real files behind those copies
    spares.py      the queue of spare keys, with their ages
    leftovers.py   frees the slots of unused keys at a start on a full disk
    key_ring.py    the spare keys and the dropped keys, kept in step with the database
    lost_rows.py   the rows that do not open, until they are repaired
    engine.py      the layer that seals and opens rows, above LevelDB or the simulation's engine
    census.py      the scan that lists the keys in use, and seals the remaining rows

Invariant: a key is durable before its value is written, and is destroyed only after the batch that
drops its value is durable.
"""
