"""A key is destroyed only once nothing can need it, and no row is sealed with a key at risk."""

import asyncio
import errno
from unittest.mock import Mock, patch

import pytest

from kvnode.storage.commit import DiskErasureFailed
from kvnode.storage.sealing.census import finish_census, seal_and_check, start_census
from kvnode.storage.sealing.key_file import KeyFile
from kvnode.storage.sealing.pages import KEYS_PER_PAGE
from kvnode.storage.sealing.values import slot_of
from tests.support.handcranked import HandCrankedLoop
from tests.support.key_files import MemoryPageFile, lose_key
from tests.support.memory import MemoryDisk
from tests.support.replicas import memory_engine


async def engine_with_rows(disk, *keys):
    engine = memory_engine(disk=disk, commit_s=0.0)
    engine.ensure_key_files()
    engine.put_all(dict.fromkeys(keys, b"a secret"))
    await engine.wait_until_durable()
    return engine


async def run_census(engine):
    census = await start_census(engine.key_ring)
    seal_and_check(engine, b"h", 100, census)
    await finish_census(engine.key_ring, census)


@pytest.mark.parametrize(
    ("step", "destruction"),
    [
        (lambda engine: engine.destroy_dropped_keys(), "destroy"),
        (lambda engine: engine.close(), "destroy"),
        (run_census, "destroy_unused"),
    ],
    ids=["erasure", "shutdown", "census"],
)
async def test_log_is_synced_before_a_key_is_destroyed(step, destruction):
    """Without fsync, a power cut would otherwise bring a row back, but not its key."""
    engine, calls = await engine_with_rows(MemoryDisk(), b"h"), []
    engine.put(b"h", b"its replacement")
    await engine.wait_until_durable()
    engine.sync_log, destroy = lambda: calls.append("sync"), getattr(KeyFile, destruction)
    with patch.object(KeyFile, destruction, lambda *of: calls.append("destroy") or destroy(*of)):
        await step(engine)
    assert calls == ["sync", "destroy"]


async def test_no_row_is_sealed_with_a_spare_key_of_a_broken_page():
    disk = MemoryDisk()
    engine = await engine_with_rows(disk, b"h1")
    lose_key(disk, b"h1")
    await engine.key_ring.check_pages()
    assert (engine.key_ring.file.broken_pages, engine.lost_key_count) == ({0}, 1)
    engine.put(b"h2", b"a later secret")
    await engine.wait_until_durable()
    assert slot_of(disk.key_of(b"h2")) >= KEYS_PER_PAGE


async def test_census_spares_the_spare_keys_and_leaves_dropped_ones_to_their_own_destruction():
    disk = MemoryDisk()
    engine = await engine_with_rows(disk, b"h1", b"h2")
    dropped = disk.key_of(b"h1")
    engine.delete(b"h1")
    await engine.wait_until_durable()
    await run_census(engine)
    assert (engine.key_ring.file.unused_key_count, disk.key_files.has_key(dropped)) == (0, True)
    assert engine.has_keys_to_destroy
    await engine.destroy_dropped_keys()
    assert (engine.has_keys_to_destroy, disk.key_files.has_key(dropped)) == (False, False)


async def test_key_of_a_drop_in_flight_counts_as_not_destroyed():
    engine = await engine_with_rows(MemoryDisk(), b"h")
    engine.delete(b"h")
    while not engine.batch_in_flight:  # noqa: ASYNC110
        await asyncio.sleep(0)
    assert engine.has_keys_to_destroy


async def test_census_spares_the_key_of_a_drop_in_flight():
    """The batch's rows may be visible to the scan before the engine learns of its commit."""
    disk = MemoryDisk()
    engine = await engine_with_rows(disk, b"h")
    dropped, committed, report = disk.key_of(b"h"), asyncio.Event(), engine.on_commit_finished
    with patch.object(engine, "on_commit_finished", lambda _: committed.set()):
        engine.delete(b"h")
        await committed.wait()
        await run_census(engine)
    assert disk.key_files.has_key(dropped)
    report(None)


def failing_reads():
    return patch.object(MemoryPageFile, "read", side_effect=OSError(errno.EIO, "no path"))


async def test_unreadable_page_may_have_any_key_and_supplies_no_spare_ones():
    disk = MemoryDisk()
    engine = await engine_with_rows(disk, b"h1")
    with failing_reads():
        await engine.key_ring.check_pages()
        assert engine.key_ring.may_have_key(disk.key_of(b"h1"))
        assert engine.has_keys_to_destroy
        assert engine.key_ring.take_spares(1) is None


async def test_postponed_key_is_destroyed_although_no_batch_lists_it_again():
    disk = MemoryDisk()
    engine = await engine_with_rows(disk, b"h")
    dropped = disk.key_of(b"h")
    engine.delete(b"h")
    with failing_reads(), pytest.raises(DiskErasureFailed):
        await engine.destroy_dropped_keys()
    assert disk.key_files.has_key(dropped)
    await engine.key_ring.check_pages()
    await engine.key_ring.destroy_dropped()
    assert not disk.key_files.has_key(dropped)


def test_new_keys_do_not_wait_until_a_mass_erasure_has_destroyed_its_keys():
    disk, loop = MemoryDisk(), HandCrankedLoop()
    engine = memory_engine(loop, disk, commit_s=0.01)
    engine.ensure_key_files()
    engine.put_all(rows := {b"h%04d" % number: b"secret" for number in range(8 * KEYS_PER_PAGE)})
    loop.run_all()
    one_in_each_page = [*rows][::KEYS_PER_PAGE]
    dropped = [*map(disk.key_of, one_in_each_page)]
    for key in one_in_each_page:
        engine.delete(key)
    with patch("kvnode.storage.sealing.key_ring._PAGES_PER_DESTRUCTION", 1):
        while all(map(disk.key_files.has_key, dropped)):
            loop.run_until(loop.now_s + 0.005)
        engine.key_ring.call_with_spares(1000, has_keys := Mock())
        while not has_keys.called:
            loop.run_until(loop.now_s + 0.005)
        assert any(map(disk.key_files.has_key, dropped)), "the new keys have waited for all"
        loop.run_all()
    assert not any(map(disk.key_files.has_key, dropped))
    assert not engine.has_keys_to_destroy
