"""Reads and writes the files that ../FORMAT.md describes.

manifest.py       lists the files of a backup
reading.py        reads the newest state of each document, and verifies files
writing.py        writes and merges layers
index.py          lists a backup's records
integrity.py      checks that a backup has lost no file
rescuing.py       finds the authentic lines of a damaged file
frames.py         decompresses what is left of such a file
generations.py    decides whether the cluster's record of a key is older than the backup's
lifetimes.py      decides when a tombstone is no longer needed
configuration.py  decides which settings, members and copies a restore applies
origin.py         determines the tenants of documents
scope.py          recognises the documents that an erasure covers
"""
