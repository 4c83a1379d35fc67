"""Runs the follower of ``stele backup --follow`` beside a simulated cluster.

    target.py         the backup's files, which can be full or unreachable
    host.py           a machine that runs the follower, or ordinary backups
    applications.py   erasures that are repeated until they are backed up
    faults.py         the follower of a random history, and the faults that aim at it
    recovery.py       a new cluster after the loss of all disks, and the restore into it
    served.py         a machine that runs the start of ``stele serve --backup``
    disasters.py      a host on an old or corrupt disk, and a second one that races it
    closing.py        old or empty disks, which may close the cluster to its clients
    aging.py          tombstones that leave the backup, and old disks that might need them
    damage.py         damaged files and pasted keys

``checker.followed`` judges the backup.
"""
