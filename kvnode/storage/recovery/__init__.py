"""Handles corrupt database files, and writes that were torn by a power cut.

    logcheck.py      finds corruption that LevelDB overlooks, and the start of a torn batch
    powercut.py      truncates torn writes
    mapped.py        checks all tables after a crash with SIGBUS
    unreadable.py    waits for read errors to pass, at a start and in an open database
    entries.py       reads the entries of tables and logs, without a manifest
    rebuilding.py    rebuilds a database from those, after its manifest is lost
    replacement.py   moves a corrupt database to a subdirectory, and creates an empty one

Invariant: only unacknowledged writes are truncated, and no file is deleted before all its rows are
durable in another.
"""
