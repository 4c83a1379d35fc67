"""The start of ``stele serve``: creates, restores or rejoins a directory, and becomes its node.

rejoin.py      a start from the backup of several nodes
host.py        the directory, keys and node on which a restore works
backup.py      compares the directory with its backup
key_move.py    moves an installed host's keys off its data disk
start.py       checks the options, and prepares the directory in one of those ways
"""
