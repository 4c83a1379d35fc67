"""What the LevelDB engine does beyond the contract, with each binding: guards, fsync, open tables.

``test_recovery`` and ``test_power_cut`` show how it handles corrupt and torn files.
"""

import asyncio
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock, call

import pytest

from kvnode.errors import CannotStart
from kvnode.native import leveldb
from kvnode.storage.database import create_database, open_database
from kvnode.storage.leveldb import LevelDBEngine
from tests.contract.engines import PATIENCE_S
from tests.support.torn import files_of, memory_directory, write

pytestmark = pytest.mark.usefixtures("library")

FIRST = {b"i": b"identity"}


def open_engine(directory, fsync="always", failed=None):
    """Open an engine on the running loop. An unexpected engine failure fails the test."""
    loop = asyncio.get_running_loop()
    return LevelDBEngine(directory, loop, fsync=fsync, failed=failed or _fail)


def _fail(error):
    pytest.fail(f"the engine failed: {error}")


async def durable(engine):
    done = asyncio.Event()
    engine.call_when_durable(done.set)
    async with asyncio.timeout(PATIENCE_S):
        await done.wait()


@pytest.fixture
def database(tmp_path):
    create_database(tmp_path / "database", FIRST)
    return tmp_path / "database"


@pytest.mark.parametrize("is_whole", [True, False])
async def test_create_never_overwrites_an_existing_or_partial_database(database, is_whole):
    """If ``init`` ran twice, LevelDB would delete every table missing from its new manifest."""
    if not is_whole:
        (database / "CURRENT").unlink()
    before = files_of(database)
    with pytest.raises(CannotStart, match="already contains one"):
        create_database(database, {b"i": b"another"})
    assert files_of(database) == before


async def test_create_at_an_invalid_path_gives_a_clear_error(tmp_path):
    """A regular file occupies the path."""
    (tmp_path / "file").write_text("")
    with pytest.raises(CannotStart, match="cannot create a database"):
        create_database(tmp_path / "file" / "database", {})


async def test_database_cannot_be_opened_twice(database):
    """Two writers on one disk would each undo what the other has confirmed."""
    engine = open_engine(database)
    with pytest.raises(CannotStart, match="lock"):
        open_engine(database)
    await engine.close()
    await open_engine(database).close()


class Disk:
    """Sits between the engine and its writer. It counts batches, and fails on demand."""

    def __init__(self, engine):
        self._writer, engine._writer = engine._writer, self
        self.error = None
        #: Whether each attempted batch was synced.
        self.synced = []
        self.has_synced = asyncio.Event()

    def write(self, database, changes, sync):
        self.synced.append(sync)
        if sync:
            self.has_synced.set()
        self._writer.write(database, changes, sync)

    def result(self):
        return self._writer.result() or self.error

    def __getattr__(self, name):
        return getattr(self._writer, name)


@pytest.mark.parametrize("kind", [leveldb.IOError, OSError, RuntimeError])
async def test_failed_write_is_reported_once_and_never_acknowledged(database, kind):
    """The node must exit: it no longer knows what is durable, and a retry could falsely succeed."""
    failures, reported, fired = [], asyncio.Event(), []

    def failed(error):
        failures.append(error)
        reported.set()

    engine = open_engine(database, failed=failed)
    disk = Disk(engine)
    disk.error = error = kind("injected")
    for key in (b"a", b"b"):
        engine.put(key, b"v")
        engine.call_when_durable(lambda key=key: fired.append(key))
        await asyncio.sleep(0)
    async with asyncio.timeout(PATIENCE_S):
        await reported.wait()
    disk.error = None
    engine.put(b"c", b"v")
    engine.call_when_durable(lambda: fired.append(b"c"))
    async with asyncio.timeout(PATIENCE_S):
        await engine.close()
    assert (failures, fired) == ([error], [])
    assert len(disk.synced) == 1, "nothing is written after it"


@pytest.mark.parametrize(("fsync", "synced"), [("always", True), ("os", False)])
async def test_batches_are_fsynced_as_configured(database, fsync, synced):
    """An acknowledgement survives a power cut, unless the operator has chosen otherwise."""
    engine = open_engine(database, fsync)
    disk = Disk(engine)
    for key in (b"a", b"b"):
        engine.put(key, b"v")
        await durable(engine)
    assert disk.synced == [synced, synced]
    await engine.close()


async def test_idle_engine_syncs_pending_writes_after_fsync_interval(database, monkeypatch):
    """A power cut loses at most one interval, even if no later write triggers the sync."""
    monkeypatch.setattr("kvnode.storage.leveldb.FSYNC_INTERVAL_S", 0.2)
    engine = open_engine(database, "interval")
    disk = Disk(engine)
    engine.put(b"a", b"v")
    await durable(engine)
    async with asyncio.timeout(PATIENCE_S):
        await disk.has_synced.wait()
    # On a machine that took longer than the interval to get here, the write itself was synced.
    assert disk.synced in ([False, True], [True])
    await engine.close()


@pytest.mark.slow
def test_more_than_500_table_files_stay_open_at_once():
    """Reopening a table costs as much as several reads, and blocks the event loop."""
    with memory_directory() as name:
        directory = Path(name)
        create_database(directory, FIRST)
        small = leveldb.DB(name, compression=None, write_buffer_size=64 * 1024)
        with closing(small) as writing:
            for number in range(0, 25_000, 25):
                write(writing, {b"%06d" % (number + n): bytes(1000) for n in range(25)})
        with closing(open_database(directory)) as opened:
            tables = len(list(directory.glob("*.ldb")))
            assert tables > 500
            assert opened.get(b"i")
            for number in range(0, 25_000, 20):
                assert opened.get(b"%06d" % number)
            maps = Path("/proc/self/maps").read_text(encoding="utf-8").splitlines()
            assert len({line.split()[-1] for line in maps if name in line}) == tables


async def test_shutdown_removes_the_compaction_rate_limit(database):
    """A node waits for its services before it closes the engine, and one of them may compact."""
    engine = open_engine(database)
    engine._database = spy = Mock(wraps=engine._database, closed=False)
    engine.prepare_to_close()
    assert spy.method_calls == ([call.unthrottle()] if engine.native_database else [])
    await engine.close()
