"""The files of a secure cluster. Nothing here sends a request or starts a process.

plan.py         parses NODE=HOST arguments, and derives the cluster's settings
ca_key.py       the keys that sign certificates and tokens
files.py        the directory of node files and operator files, and their certificates
key_lists.py    creates and changes a list of node keys
key_sources.py  finds the node keys for an audit
token_files.py  the files from which applications read their tokens
"""
