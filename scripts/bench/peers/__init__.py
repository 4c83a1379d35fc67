"""Compares Stele with other stores, which get the same work in the same rounds.

    hosting.py    starts their processes       table.py      the operations, loads and results
    postgres.py   valkey.py   etcd.py          floor.py      the least that three copies cost

Rules
-----
1. Each store keeps three copies, as Stele does, and syncs a write before it is acknowledged.
   All other settings are the defaults.
2. A store takes part in a row only if it can promise what Stele promises there.
3. Programs are taken from the path. A missing one is named, with the command that installs it.
4. They listen only on loopback, on free ports, and write to a directory of the run.
"""
