"""Commits batches in a process into which power_cut_shim.cc is preloaded."""

import asyncio
import ctypes
import itertools
import os
import sys
from pathlib import Path
from random import Random

from kvnode.storage.database import create_database
from kvnode.storage.identity import DatabaseIdentity
from kvnode.storage.keys import IDENTITY_KEY
from kvnode.storage.leveldb import LevelDBEngine

IDENTITY = DatabaseIdentity("00" * 16, "a1", 256)
KIB = 1024
#: Value sizes. Small commits overwrite the log's preallocated zeros and finally use them up. Larger
#: ones span log blocks, extend the log, and exceed each size that the engine treats differently.
_SIZES = [0, 1, 700, *[30 * KIB] * 10, 40 * KIB, 300 * KIB, 10, 1100 * KIB, 10, 10, 5000, 10, 10]
#: The commits after which LevelDB switches to a new log.
_COMPACT_AFTER, _REOPEN_AFTER = 18, 20
_SEALED_REOPEN_AFTER = 8


def batches():
    """The first batch creates the database. Each later one adds, replaces and deletes a key.

    These keys have no sealed prefix, so the files have exactly these rows.
    """
    chance = Random(0)
    return [{IDENTITY_KEY: IDENTITY.encode()}] + [
        {
            b"x%d" % number: chance.randbytes(size),
            b"y": b"%d" % number,
            b"z%d" % number: b"temporary",
            b"z%d" % (number - 1): None,
        }
        for number, size in enumerate(_SIZES)
    ]


async def _commit(engine, batch):
    for key, value in batch.items():
        if value is None:
            engine.delete(key)
        else:
            engine.put(key, value)
    await engine.wait_until_durable()


async def _commit_all(directory, has_long_keys):
    acknowledge, loop = ctypes.CDLL(None).Acknowledge, asyncio.get_running_loop()
    first, *later = long_key_batches() if has_long_keys else batches()
    create_database(directory, first)
    acknowledge(1)
    engine = LevelDBEngine(directory, loop, fsync="always", failed=sys.exit)
    for count, batch in enumerate(later, 2):
        await _commit(engine, batch)
        acknowledge(count)
        if has_long_keys or count == _COMPACT_AFTER:
            await engine._compact_range(b"", b"\xff")
        elif count == _REOPEN_AFTER:
            await engine.close()
            engine = LevelDBEngine(directory, loop, fsync="always", failed=sys.exit)
    await engine.close()


def long_key_batches():
    """These make the MANIFEST grow quickly, because its edits have each table's key range."""
    return batches()[:1] + [{b"x" * 60_000: b"%d" % number} for number in range(8)]


def main(has_long_keys):
    asyncio.run(_commit_all(Path(os.environ["POWER_CUT_DATABASE"]), has_long_keys))


def sealed_batches():
    """Batches of hints. An empty one stands for the destruction of the dropped keys.

    The large ones grow the key files, free whole pages, and refill them.
    """
    # The search decrypts a torn value's tail to random bytes. They must not spell another secret.
    steps, secrets = [{}], (b"secret-%06d-%06d" % (n, n) for n in itertools.count())
    for number, size in enumerate([2, 2, 600, 2, 2, 600, 2, 600, 2]):
        keys = [b"h%d" % n for n in range(number, number + size)]
        is_deletion = number == 5
        steps.append({key: None if is_deletion else next(secrets) for key in keys})
        steps += [{}] * (number % 2)
    return steps


async def _commit_sealed(directory, fsync):
    acknowledge, loop = ctypes.CDLL(None).Acknowledge, asyncio.get_running_loop()
    create_database(directory, batches()[0])
    engine = LevelDBEngine(directory, loop, fsync=fsync, failed=sys.exit)
    engine.ensure_key_files()
    for count, batch in enumerate(sealed_batches(), 1):
        await (_commit(engine, batch) if batch else engine.destroy_dropped_keys())
        acknowledge(count)
        if count == _SEALED_REOPEN_AFTER:
            await engine.close()
            engine = LevelDBEngine(directory, loop, fsync=fsync, failed=sys.exit)
    await engine.close()


def main_sealed(fsync):
    asyncio.run(_commit_sealed(Path(os.environ["POWER_CUT_DATABASE"]), fsync))
