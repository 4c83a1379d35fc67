"""Benchmarks of CPU cost, throughput and latency: ``python -m scripts.bench``, ``make bench``.

    requests.py    builds requests, checks responses    load.py      sends and times them
    servers.py     counts CPU time                      rounds.py    interleaved rounds and ratios
    versions.py    builds other commits                 clusters.py  starts clusters of any version
    results.py     formats tables, and writes them into pages

    kinds.py       the requests that real clients send  traffic.py   measures them side by side
    tables.py      the tables of these measurements
    operations.py  each API operation, next to a bare handler (bare.py)
    scaling.py     the cost of writes on three, six and twelve nodes
    routing.py     the cost on twelve nodes, with and without the clients' routing
    peers/         the same operations in PostgreSQL, Valkey, etcd and a minimal C program
    verbs/         calls through each client, beside the clients of PostgreSQL, etcd and MongoDB
    secrets/       a login in Stele, Vault, PostgreSQL and Valkey, also while a server is killed
    node_hook/     keeps the nodes' first scrub out of the rounds
    ageing/        background work and logins in a cluster that has run for a month
    erasure/       the requests that seal rows, and two checks of how erasure behaves

``latency.py``, ``large.py``, ``uploads.py``, ``regions.py``, ``repair.py``, ``subjects.py``,
``node_loss.py`` and ``growth.py`` start their own clusters. ``databases.py`` needs no cluster.
"""
