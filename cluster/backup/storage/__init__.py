"""Stores a backup's files, without knowing what they contain.

backends.py       the interface, a directory and a tar stream
s3.py             S3-compatible object storage
local_copies.py   the files that a writer need not download again
s3_advice.py      the remedy for each S3 error
s3_conditions.py  tests which conditional writes a server supports
s3_outages.py     retries a request during a brief outage
s3_leftovers.py   removes old versions and unfinished uploads from a bucket
"""
