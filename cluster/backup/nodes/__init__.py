"""Sends the requests of backups and restores to the nodes.

client.py   the connections
queries.py  the requests with which a comparison reads partitions
marks.py    the requests with which a follower starts and reports an update
records.py  records a backup in its cluster, for receipts and ``stele doctor``
damage.py   reports a damaged backup to its cluster, and withdraws the report
"""
