"""Incremental backups of a running cluster, and restores into any cluster.

Each update of a backup adds a *layer*: the changes since the previous one. A layer consists of
*parts*, each with a data file (one JSON line per document) and an index file. The *manifest* lists
all layers and their files. FORMAT.md describes them for programs that read a backup without Stele.

Each entry imports only from those above it.

    steps.py      long work that can be paused
    storage/      where the files are: a directory, a tar stream or S3
    locations.py  chooses the storage for a path or URL
    same_disk.py  keeps a backup off the file system of the data
    format/       the manifest, and the data and index files
    nodes/        the requests to the nodes
    writer/       compares a backup with its cluster, and updates it: in a run, or continuously
    restore/      verifies, restores and exports a backup

Invariant: no file changes once it is written, except the manifest. The manifest names only durable
files, so a run that fails at any point leaves a usable backup.
"""
