"""Measures what Stele costs: ``python -m scripts.bench``, ``make bench`` and others.

    requests.py    builds requests, checks responses    load.py      sends and times them
    servers.py     counts CPU time                      rounds.py    interleaved rounds and ratios
    versions.py    builds other commits                 clusters.py  starts clusters of any version
    results.py     formats tables, and writes them into pages

    kinds.py       the requests that real clients send  traffic.py   measures them side by side
    tables.py      the tables of these measurements
    operations.py  each API operation, next to a bare handler (bare.py)
    peers/         the same operations in PostgreSQL, Valkey, etcd and a minimal C program

``latency.py``, ``large.py``, ``regions.py``, ``repair.py`` and ``growth.py`` start clusters of
their own, and ``databases.py`` needs none.
"""
