"""Builds a node's LevelDB database, for tests that corrupt, fill or recover it."""

import asyncio
from contextlib import closing
from random import Random

import pytest

from kvnode.native import leveldb
from kvnode.storage.database import create_database
from kvnode.storage.identity import DatabaseIdentity
from kvnode.storage.keys import IDENTITY_KEY, scan_prefix
from kvnode.storage.leveldb import LevelDBEngine
from kvnode.storage.sealing.node_keys import NO_NODE_KEYS
from tests.support.torn import write

OWN = DatabaseIdentity("00" * 16, "a1", 256)
#: 2026-01-01T00:00:00Z
NOW_MS = 1_767_225_600_000


def build(directory, rounds, seed):
    """Build a node's database, with each round but the last in a table. Returns its records."""
    create_database(directory, {IDENTITY_KEY: OWN.encode()})
    random = Random(seed)
    held = {}
    for count in rounds:
        with closing(leveldb.DB(str(directory), compression=None)) as opened:
            for _ in range(count):
                key = b"r%03d" % random.randrange(300)
                held[key] = random.randbytes(random.randrange(400))
                write(opened, {key: held[key]})
    return held


def put_sealed(directory, rows, node_keys=NO_NODE_KEYS):
    """Seal rows into a closed database. None deletes a row."""

    async def put():
        engine = _open(directory, node_keys)
        engine.ensure_key_files()
        for key, value in rows.items():
            engine.delete(key) if value is None else engine.put(key, value)
        await engine.close()

    asyncio.run(put())


def opened_rows(directory, prefix, node_keys=NO_NODE_KEYS):
    """Return the plaintext of the rows with a prefix in a closed database."""

    async def read():
        engine = _open(directory, node_keys)
        try:
            return dict(scan_prefix(engine, prefix))
        finally:
            await engine.close()

    return asyncio.run(read())


def _open(directory, node_keys):
    return LevelDBEngine(
        directory,
        asyncio.get_running_loop(),
        fsync="always",
        failed=pytest.fail,
        node_keys=node_keys,
    )
