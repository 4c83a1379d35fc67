"""Verifies, restores and exports a backup.

driver.py       ``restore``, which runs the next four
identity.py     counts the keys and tenants that another cluster would lose
finalizing.py   gives an empty cluster the backup's format
configuring.py  restores the settings, members and copies
restoring.py    sends the documents
startup.py      checks the keys and the target of ``stele serve --backup``
verifying.py    checks the files, and compares them with the live cluster
exporting.py    writes documents as files that ``stele load`` reads
"""
