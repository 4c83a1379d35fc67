"""Searches a node's files for content, as someone who has the disk would: ``stele audit``.

    search.py      visits every file, and lists what could not be checked
    files.py       undoes the fragmentation and compression of LevelDB's files
    sealed.py      decrypts every sealed value whose key still exists
    node_keys.py   unwraps those keys

Invariant: this package imports nothing else from Stele, and opens no database. It follows
``kvnode/storage/FORMAT.md``, so a bug in the engine cannot hide content from it.
"""
