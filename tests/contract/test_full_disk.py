"""On a full file system, the engine uses up the ballast and then serves only reads."""

import asyncio
import resource
from contextlib import closing, contextmanager
from random import Random

import pytest

from kvnode.errors import CannotStart
from kvnode.native import leveldb
from kvnode.state.cluster_state import Incarnation, Incarnations
from kvnode.storage.database import create_database, open_database
from kvnode.storage.disk import DiskGuard
from kvnode.storage.identity import begin_incarnation
from kvnode.storage.keys import IDENTITY_KEY, REPLACED_DATABASE_MARKER_KEY
from kvnode.storage.leveldb import ClosedWhileDiskFull, LevelDBEngine
from kvnode.storage.recovery.replacement import replace_if_corrupt
from kvnode.topology.ids import NodeId
from scripts.stage.search import find_in_database
from tests.contract.databases import NOW_MS, OWN
from tests.native.building import needs_core
from tests.support.databases import database_in
from tests.support.mounts import fill, small_disk
from tests.support.torn import files_of, rows_in, write

MIB = 1024 * 1024
PATIENCE_S = 20.0


class Writer:
    """Writes until told to stop, and remembers what was confirmed."""

    def __init__(self, directory, ballast, *, waits=False):
        loop = asyncio.get_running_loop()
        self.failed: asyncio.Future[BaseException] = loop.create_future()
        self.rooms_made = 0
        self.confirmed: dict[bytes, bytes] = {}
        self._ballast = ballast
        self._ran_out: asyncio.Future[None] = loop.create_future()
        self.engine = LevelDBEngine(
            directory,
            loop,
            fsync="always",
            failed=self.failed.set_result,
            release_space=self._make_room,
            on_out_of_space_changed=self._space_changed if waits else None,
        )

    def _space_changed(self, is_out):
        if is_out:
            self._ran_out.set_result(None)

    def _make_room(self):
        self.rooms_made += 1
        self._ballast.unlink(missing_ok=True)

    async def write(self, count):
        """Put values of 10 KiB one after the other; until the engine fails or runs out."""
        self._ran_out = asyncio.get_running_loop().create_future()
        for number in range(len(self.confirmed), len(self.confirmed) + count):
            key, value = b"k%05d" % number, Random(number).randbytes(10_240)
            durable = asyncio.get_running_loop().create_future()
            self.engine.put(key, value)
            self.engine.call_when_durable(lambda durable=durable: durable.set_result(None))
            async with asyncio.timeout(PATIENCE_S):
                ends = [durable, self.failed, self._ran_out]
                await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
            if not durable.done():
                return
            self.confirmed[key] = value

    def check(self):
        assert {key: self.engine.get(key) for key in self.confirmed} == self.confirmed


@pytest.fixture
def disk(tmp_path):
    with small_disk(tmp_path, 12 * MIB):
        yield tmp_path


@pytest.mark.usefixtures("library")
async def test_freeing_the_ballast_file_lets_writes_continue_on_a_full_disk(disk):
    """Deletes use the ballast's space, and every earlier confirmed write is still there."""
    directory, ballast = disk / "a1", disk / "ballast"
    create_database(directory, {})
    ballast.write_bytes(bytes(6 * MIB))
    writer = Writer(directory, ballast)
    await writer.write(200)
    fill(disk / "others")
    await writer.write(100)
    assert not writer.failed.done()
    assert writer.rooms_made == 1
    assert len(writer.confirmed) == 300
    writer.check()
    await writer.engine.close()
    again = Writer(directory, ballast)
    again.confirmed = writer.confirmed
    again.check()
    await again.engine.close()


@pytest.mark.usefixtures("library")
async def test_engine_that_does_not_wait_for_space_fails_on_a_full_disk_without_losing_data(disk):
    directory = disk / "a1"
    create_database(directory, {})
    writer = Writer(directory, disk / "ballast")
    await writer.write(200)
    fill(disk / "others")
    await writer.write(1000)
    assert "No space left on device" in str(writer.failed.result())
    await writer.engine.close()
    with pytest.raises(CannotStart, match="No space left on device"):
        Writer(directory, disk / "ballast")
    (disk / "others").unlink()
    await check_after_restart(directory, writer.confirmed)


async def check_after_restart(directory, confirmed):
    assert replace_if_corrupt(directory, OWN, NOW_MS) is None
    again = Writer(directory, directory / "ballast")
    again.confirmed = confirmed
    again.check()
    await again.engine.close()


@contextmanager
def file_size_limit(size_bytes):
    """Fails even writes over existing data, as a full copy-on-write file system does."""
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (size_bytes, before[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)


@pytest.fixture(autouse=True)
def _frequent_space_checks(monkeypatch):
    monkeypatch.setattr("kvnode.storage.leveldb.SPACE_CHECK_INTERVAL_S", 0.01)


@pytest.mark.usefixtures("library")
@pytest.mark.parametrize("limit_bytes", [32 * 1024, 32 * 1024 + 3, 45_000])
async def test_commit_is_retried_after_a_partial_write_to_a_preallocated_log(tmp_path, limit_bytes):
    """The write ends between two records of a batch, in a header, or in a payload."""
    create_database(tmp_path, {})
    writer = Writer(tmp_path, tmp_path / "ballast", waits=True)
    await writer.write(1)
    with file_size_limit(limit_bytes):
        await writer.write(10)
        assert writer.engine.out_of_space
    await writer.write(10)
    assert not writer.failed.done()
    await writer.engine.close()
    await check_after_restart(tmp_path, writer.confirmed)


@pytest.mark.usefixtures("library")
async def test_engine_without_ballast_serves_reads_on_a_full_disk_and_resumes_writes_later(disk):
    directory = disk / "a1"
    create_database(directory, {})
    writer = Writer(directory, disk / "ballast", waits=True)
    await writer.write(200)
    fill(disk / "others")
    await writer.write(1000)
    assert writer.engine.out_of_space
    assert writer.engine.is_overloaded(), "so new writes are rejected"
    writer.check()
    (waiting,) = writer.engine.batch_in_flight
    assert writer.engine.get(waiting) is None
    (disk / "others").unlink()
    await writer.write(10)
    assert waiting in writer.confirmed
    assert not writer.engine.is_overloaded()
    assert not writer.failed.done()
    await writer.engine.close()
    await check_after_restart(directory, writer.confirmed)


@pytest.fixture
async def crashed(tmp_path):
    """The acknowledged rows of a database in ``tmp_path``, all of which are still in its log."""
    create_database(tmp_path, {IDENTITY_KEY: OWN.encode()})
    writer = Writer(tmp_path, tmp_path / "ballast")
    await writer.write(20)
    await writer.engine.close()
    return writer.confirmed


@pytest.mark.usefixtures("library")
@pytest.mark.parametrize("is_damaged", [False, True])
async def test_startup_on_a_full_disk_frees_the_ballast_file(disk, is_damaged):
    """Startup needs space to turn the log into a table, and to replace a corrupt database."""
    directory = disk / "a1"
    create_database(directory, {IDENTITY_KEY: OWN.encode()})
    writer = Writer(directory, disk / "none")
    await writer.write(20)
    await writer.engine.close()
    if is_damaged:
        (directory / "CURRENT").unlink()
    guard = DiskGuard(directory, ballast_bytes=4 * MIB, low_bytes=0)
    guard.refresh_free_space()
    fill(disk / "others")
    writer.engine = database_in(directory, OWN, disk=guard).open_engine()
    assert not writer.engine.out_of_space
    if is_damaged:
        assert writer.engine.get(REPLACED_DATABASE_MARKER_KEY)
    else:
        writer.check()
    await writer.engine.close()


@needs_core
async def test_read_only_open_returns_all_rows_and_modifies_no_file(tmp_path, crashed):
    before = files_of(tmp_path)
    with closing(open_database(tmp_path, read_only=True)) as database:
        assert rows_in(database, b"k") == crashed
        with pytest.raises(leveldb.Error, match="read-only"):
            write(database, {b"k": b"would be lost"}, sync=True)
        database.compact_range(start=b"", stop=b"\xff")
        assert rows_in(database, b"k") == crashed
    assert files_of(tmp_path) == before


async def started(directory, incarnation_id):
    """Start as a node does. Returns the writer, and the number of its incarnation."""
    assert replace_if_corrupt(directory, OWN, NOW_MS) is None
    writer, durable = Writer(directory, directory / "ballast", waits=True), asyncio.Event()
    identity = begin_incarnation(writer.engine, OWN, incarnation_id, durable.set)
    await asyncio.wait_for(durable.wait(), PATIENCE_S)
    return writer, identity.incarnation


@needs_core
async def test_node_starts_on_a_full_disk_and_persists_its_incarnation_number(tmp_path, crashed):
    """If peers knew an incarnation that the disk had lost, they would force a rebuild."""
    peer, met = NodeId("a2"), Incarnation(7, b"the peer")
    with file_size_limit(0):
        for expected, incarnation_id in enumerate([b"first id", b"secondid"], OWN.incarnation + 1):
            writer, number = await started(tmp_path, incarnation_id)
            assert (number, writer.engine.out_of_space) == (expected, True)
            writer.confirmed = crashed
            writer.check()
            incarnations, remembered = Incarnations(writer.engine), asyncio.Event()
            incarnations.record_peer_start_unless_stale(peer, met, [])
            incarnations.when_peer_start_is_durable(peer, remembered.set)
            await asyncio.wait_for(remembered.wait(), PATIENCE_S)
            await writer.engine.close()
            assert isinstance(writer.failed.result(), ClosedWhileDiskFull)
    writer, number = await started(tmp_path, b"third id")
    incarnations = Incarnations(writer.engine)
    incarnations.load_from_disk()
    await writer.engine.wait_until_durable()
    assert incarnations.has_own_incarnation(Incarnation(number - 2, b"first id"))
    assert incarnations.has_own_incarnation(Incarnation(number - 1, b"secondid"))
    assert incarnations.newest_peer_incarnations() == [(peer, met)]
    assert list(tmp_path.glob("note-*")) == []
    await writer.engine.close()


@needs_core
async def test_read_only_engine_resumes_writes_once_there_is_free_space(tmp_path, crashed):
    with file_size_limit(0):
        writer, _ = await started(tmp_path, b"first id")
    writer.confirmed = crashed
    await writer.write(5)
    assert (len(writer.confirmed), writer.engine.out_of_space) == (25, False)
    assert list(tmp_path.glob("note-*")) == []
    await writer.engine.close()
    await check_after_restart(tmp_path, writer.confirmed)


@pytest.mark.usefixtures("library", "crashed")
async def test_incarnation_number_is_persisted_if_the_disk_fills_right_after_startup(tmp_path):
    writer, durable = Writer(tmp_path, tmp_path / "ballast", waits=True), asyncio.Event()
    with file_size_limit(0):
        begin_incarnation(writer.engine, OWN, b"first id", durable.set)
        await asyncio.wait_for(durable.wait(), PATIENCE_S)
        await writer.engine.close()
    writer, number = await started(tmp_path, b"secondid")
    assert number == OWN.incarnation + 2
    await writer.engine.close()


def secrets(numbers):
    return {b"h%d" % number: b"secret-%06d" % number for number in numbers}


def readable(directory):
    return find_in_database(directory, rb"secret-\d{6}")


@pytest.mark.usefixtures("library")
async def test_keys_are_destroyed_on_a_full_disk(disk):
    create_database(directory := disk / "a1", {})
    engine = Writer(directory, disk / "ballast", waits=True).engine
    engine.ensure_key_files()
    engine.put_all(secrets(range(100)))
    await engine.wait_until_durable()
    assert readable(directory) == {*secrets(range(100)).values()}
    for key in secrets(range(50)):
        engine.delete(key)
    await engine.wait_until_durable()
    fill(disk / "others")
    await engine.destroy_dropped_keys()
    assert readable(directory) == {*secrets(range(50, 100)).values()}
    await engine.close()


@pytest.mark.slow
@pytest.mark.usefixtures("library")
@pytest.mark.parametrize("has_ballast", [True, False])
async def test_batch_that_gets_no_keys_waits_for_space_and_is_never_unsealed(disk, has_ballast):
    create_database(directory := disk / "a1", {})
    (disk / "ballast").write_bytes(bytes(4 * MIB * has_ballast))
    writer = Writer(directory, disk / "ballast", waits=True)
    engine, unprotected = writer.engine, []
    rows = secrets(range(2 * engine.reserved_slot_count))
    engine.on_unprotected_drop = unprotected.append
    engine.ensure_key_files()
    await engine.wait_until_durable()
    fill(disk / "others")
    engine.put_all(rows)
    async with asyncio.timeout(PATIENCE_S):
        if not has_ballast:
            await writer._ran_out
            assert engine.is_short_of_keys
            assert readable(directory) == set()
            (disk / "others").unlink()
        await engine.wait_until_durable()
    assert (engine.out_of_space, engine.is_short_of_keys) == (False, False)
    assert readable(directory) == {*rows.values()}
    _, control = rows.popitem()
    for key in rows:
        engine.delete(key)
    await engine.destroy_dropped_keys()
    assert (unprotected, readable(directory)) == ([], {control})
    await engine.close()
