"""Compares Stele with other stores, which get the same work in the same rounds.

    hosting.py    starts their processes       table.py      the operations, loads and results
    postgres.py   valkey.py   etcd.py          floor.py      a minimal C baseline
    vault.py      only for logins (``scripts.bench.secrets``)
    mongodb.py    only through its client (``scripts.bench.verbs``)

Rules
-----
1. Each store keeps three copies, as Stele does, and syncs a write before it is acknowledged.
   Memory and compaction settings are the defaults, unless a comment gives a reason.
2. A store appears in a row only if it gives the same guarantee as Stele does in that row.
3. Programs are looked up in PATH. A missing one is reported, with the command that installs it.
4. The stores listen only on loopback, on free ports, and write to a temporary directory.
"""
