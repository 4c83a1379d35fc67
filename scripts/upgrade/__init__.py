"""Tests upgrades from earlier releases, which it builds from the git history.

__main__.py   the list of checks: ``make upgrade-check``
rolling.py    a finalized cluster is upgraded and rolled back under load
large.py      twelve nodes are upgraded under load, and keep their partitions
sealing.py    a large cluster is upgraded, and seals its rows while nodes are killed
stopped.py    a stopped cluster of an older format is migrated, and its backup is restored
refusal.py    this tree's processes change nothing in a running cluster of an older format
"""
