"""Verifies, restores and exports a backup.

driver.py       ``restore``, which runs the next four
identity.py     counts the keys and tenants that another cluster would lose
finalizing.py   gives an empty cluster the backup's format
configuring.py  restores the settings, members and copies
restoring.py    sends the documents
salvaging.py    withholds the documents that a damaged file may have ended
start.py        ``start``, which precedes the node of ``stele serve --backup``; it uses the next six
host.py         what the command or the simulator supplies to it
decision.py     whether a host serves, catches up, restores or refuses
evidence.py     reads the facts for that decision
refusals.py     the errors and warnings for that decision
startup.py      checks the keys and the target of such a start
takeover.py     detects a follower that still runs, and fences the old host
completeness.py describes up to which time a backup has all writes
verifying.py    checks the files, and compares them with the live cluster
exporting.py    writes documents as files that ``stele load`` reads
"""
