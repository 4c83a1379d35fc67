"""Incremental backups of a running cluster, and restores into any cluster.

Each run of ``stele backup`` adds a *layer*: the changes since the previous run. A layer consists of
*parts*, each with a data file (one JSON line per document) and an index file. The *manifest* lists
all layers and their files.

    FORMAT.md      the format, for programs that read it without Stele
    storage.py     the files, in a directory or a tar stream     s3.py     in S3
    s3_advice.py   the remedy for each S3 error
    s3_leftovers.py  removes old versions and unfinished uploads from a bucket
    locations.py   chooses the storage for a path or URL
    manifest.py    lists the files of a backup
    keys.py        the key file                  encryption.py  age streams
    key_errors.py  explains an invalid key file  recovery_key.py  the key file with the secret
    reading.py     reads the newest state of each document, and verifies files

    taking.py      performs one backup run         index.py       lists a backup's records
    comparing.py   finds what the backup lacks     nodes.py       queries the nodes over HTTP
    writing.py     writes and merges layers        erasing.py     removes erased content
    reencrypting.py  encrypts an old backup, and rotates keys
    integrity.py   stops a run if the backup has lost a file
    generations.py decides whether the cluster's record of a key is older than the backup's
    forgetting.py  updates a backup after an erasure     scope.py  recognises the erased documents

    following.py   keeps a backup seconds behind   follow_loop.py  schedules its work
    lineage.py     decides whether it may write    marks.py       reports to the nodes
    updating.py    finds the recent changes        target.py      the backup that it has open
    cleaning.py    cleans up between updates       steps.py       work that can be paused

    restoring.py   sends documents to a cluster    identity.py    counts lost keys and tenants
    configuration.py  decides which settings, members and copies a restore applies
    exporting.py   writes documents as files that ``stele load`` reads
    origin.py      determines the tenants of exported documents

Invariant: no file changes once it is written, except the manifest. The manifest names only durable
files, so a run that fails at any point leaves a usable backup.
"""
