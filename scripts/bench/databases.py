"""Measures a node's disk use, start time, memory and CPU cost at several database sizes.

Databases are filled directly through a replica and the storage engine, because HTTP would take
hours. Each is measured in its own process, so that memory and CPU time belong to one database. CPU
time covers all threads, including the compactions that creates cause.
"""

import asyncio
import hashlib
import os
import time
from collections.abc import Callable, Coroutine
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path
from random import Random
from statistics import mean, median
from typing import Any, Final, NoReturn

import uvloop

from kvnode.clocks.guard import ClockGuard
from kvnode.model.codec import encode
from kvnode.model.record import Create, Record
from kvnode.replica.replica import Replica
from kvnode.runtime.system import SystemClock, SystemEntropy
from kvnode.state.node_state import NodeState
from kvnode.storage.database import create_database
from kvnode.storage.leveldb import LevelDBEngine
from kvnode.storage.sealing.node_keys import NodeKeys
from kvnode.topology.ids import DOCUMENT_ID_BYTES, DocumentId, uuid7
from kvnode.topology.settings import ClusterSettings, ReplicationSettings
from scripts.bench.requests import CONTENT_BYTES
from scripts.bench.results import Line, Table, machine

_SIZES: Final = (10_000, 300_000, 3_000_000)
_PARTITIONS: Final = 256
_NODE_KEYS: Final = NodeKeys(bytes(32))
#: Documents per commit while a database is filled, and while creates are measured.
_FILL_BATCH: Final = 1000
_CREATE_BATCH: Final = 25
_ROUNDS: Final = 10
#: Operations per round.
_READS: Final = 50_000
_CREATES: Final = 20_000
#: The polling interval while waiting for compactions to finish.
_POLL_S: Final = 0.5


async def measure_databases(directory: Path, documents: int | None) -> Table:
    """Measure databases of several sizes, or only one with ``documents`` documents."""
    rows: list[Line] = []
    for size in (documents,) if documents else _SIZES:
        for work in (fill_database, measure):
            with ProcessPoolExecutor(1, mp_context=get_context("spawn")) as process:
                row = process.submit(_run, work, directory / str(size), size).result()
        rows.append(row)
    return Table("databases", rows, list(machine(directory)))


def _run(
    work: Callable[[Path, int], Coroutine[Any, Any, Line]], directory: Path, documents: int
) -> Line:
    directory.mkdir(exist_ok=True)
    return uvloop.run(work(directory, documents))


async def fill_database(directory: Path, documents: int) -> Line:
    """Fill a new database, with the ids of its documents in a file beside it."""
    create_database(directory / "database", {})
    engine, replica = await _open_replica(directory, fsync="os")
    random = Random(documents)
    with (directory / "ids").open("wb") as ids:
        for _ in range(0, documents, _FILL_BATCH):
            pairs = _documents(_FILL_BATCH, random)
            ids.writelines(document_id for document_id, _ in pairs)
            await _create(replica, pairs, _FILL_BATCH)
    await _wait_until_idle()
    await engine.close()
    return {}


async def measure(directory: Path, documents: int) -> Line:
    """Open a filled database, and return its row of the table."""
    started_s = time.monotonic()
    engine, replica = await _open_replica(directory, fsync="always")
    start_s, memory_bytes = time.monotonic() - started_s, _memory_bytes()
    size_bytes = sum(file.stat().st_size for file in (directory / "database").iterdir())
    random, ids = Random(1), (directory / "ids").read_bytes()
    reads_s, creates_s = [], []
    rounds = _ROUNDS if documents >= min(_SIZES) else 1
    for _ in range(rounds):
        offsets = random.choices(range(0, len(ids), DOCUMENT_ID_BYTES), k=_READS)
        chosen = [DocumentId(ids[offset : offset + DOCUMENT_ID_BYTES]) for offset in offsets]
        started_s = time.process_time()
        for document_id in chosen:
            assert replica.get(document_id) is not None
        reads_s.append((time.process_time() - started_s) / _READS)
    for _ in range(rounds):
        pairs = _documents(_CREATES, random)
        started_s = await _wait_until_idle()
        await _create(replica, pairs, _CREATE_BATCH)
        creates_s.append((await _wait_until_idle() - started_s) / _CREATES)
    later_bytes = _memory_bytes()
    await engine.close()
    return {
        "documents of 1 KB": documents,
        "MB on disk": size_bytes / 1e6,
        "start, s": start_s,
        "memory then, MB": memory_bytes / 1e6,
        "later, MB": later_bytes / 1e6,
        # Creates use the mean, because a median would omit the few rounds with compactions.
        "a read, us": median(reads_s) * 1e6,
        "a create, us": mean(creates_s) * 1e6,
    }


async def _open_replica(directory: Path, *, fsync: str) -> tuple[LevelDBEngine, Replica]:
    loop = asyncio.get_running_loop()
    engine = LevelDBEngine(
        directory / "database", loop, fsync=fsync, failed=_disk_failed, node_keys=_NODE_KEYS
    )
    await engine.start_wrapping_if_allowed()
    assert engine.is_wrapping
    engine.ensure_key_files()
    settings = ClusterSettings(
        cluster_id="0" * 32, replication=ReplicationSettings(partitions=_PARTITIONS), node=()
    )
    clock = ClockGuard(SystemClock(), settings.lifecycle)
    node_state = NodeState(engine, clock, region="", regions=())
    node_state.load_from_disk()
    replica = Replica(
        engine, clock, SystemEntropy(), settings, node_state, lambda _: True, regions=()
    )
    assert replica.load_from_disk(), "the saved Merkle trees must match the records"
    return engine, replica


def _disk_failed(error: BaseException) -> NoReturn:
    raise error


def _documents(count: int, random: Random) -> list[tuple[bytes, bytes]]:
    now_ms, pairs = SystemClock().wall_ms(), list[tuple[bytes, bytes]]()
    for _ in range(count):
        content = random.randbytes(CONTENT_BYTES // 2).hex().encode()
        create = Create(content, now_ms, 0, hashlib.sha256(content).digest())
        document_id = uuid7(now_ms, random.randbytes(10))
        pairs.append((document_id, encode(document_id, Record(create))))
    return pairs


async def _create(replica: Replica, pairs: list[tuple[bytes, bytes]], batch_size: int) -> None:
    """Store records, ``batch_size`` per commit."""
    for at in range(0, len(pairs), batch_size):
        replica.merge_all(pairs[at : at + batch_size], lambda _: None)
        await replica.disk.wait_until_durable()


async def _wait_until_idle() -> float:
    """Wait until compactions have finished, and return this process's CPU time."""
    used_s = -1.0
    while time.process_time() - used_s > _POLL_S / 100:
        used_s = time.process_time()
        await asyncio.sleep(_POLL_S)
    return time.process_time()


def _memory_bytes() -> int:
    pages, shared = map(int, Path("/proc/self/statm").read_text().split()[1:3])
    return (pages - shared) * os.sysconf("SC_PAGE_SIZE")
