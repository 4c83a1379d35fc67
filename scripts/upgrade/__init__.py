"""Tests upgrades from earlier releases, which it builds from the git history.

__main__.py   the list of checks: ``make faults NAME=upgrade``
rolling.py    a cluster of the last release is upgraded and rolled back under load
logins.py     logins with the clients of both releases during that upgrade
large.py      twelve nodes are upgraded under load, and keep their partitions
sealing.py    a large cluster of an older release converts its files while nodes are killed
wrapping.py   those kills, during the wrapping of the key files and during rotations
stopped.py    a cluster of an older release is opened once it has stopped, and its backup restored
"""
