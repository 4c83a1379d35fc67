"""Sealed rows open while they are live, and every dropped value is erased or reported."""

import asyncio
import errno
import gc
from random import Random
from unittest.mock import Mock, patch

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvnode.errors import CorruptRecord, DatabaseCorrupt, LostKey, ReadFailed
from kvnode.runtime.ports import is_last_page
from kvnode.storage.commit import DiskErasureFailed
from kvnode.storage.sealing.census import seal_and_check
from kvnode.storage.sealing.key_file import KeyCensus
from kvnode.storage.sealing.key_ring import (
    DESTRUCTION_INTERVAL_S,
    SPARE_AGE_MAX_S,
    SPARE_RENEWAL_INTERVAL_S,
)
from kvnode.storage.sealing.page_files import open_key_files
from kvnode.storage.sealing.pages import KEYS_PER_PAGE
from tests.support.garbage import only_new_garbage
from tests.support.handcranked import HandCrankedLoop
from tests.support.key_files import MemoryKeyFiles, MemoryPageFile, lose_key
from tests.support.memory import MemoryDisk
from tests.support.replicas import memory_engine


def sealing_engine(loop=None, disk=None):
    engine = memory_engine(loop, disk, commit_s=0.001 if loop else 0.0)
    engine.ensure_key_files()
    return engine


@pytest.mark.slow
@given(st.integers(0, 2**32))
@settings(max_examples=25, deadline=None)
def test_rows_survive_crashes_and_each_dropped_value_is_erased_or_reported(seed):
    """The disk itself rejects a row that precedes its key, and the destruction of a live key."""
    chance, disk, reported = Random(seed), MemoryDisk(), set()
    disk.old_values = {}
    disk.apply({b"h%d" % number: b"of an old format" for number in range(0, 400, 7)})
    for start in range(5):
        loop = HandCrankedLoop()
        engine = memory_engine(loop, disk, commit_s=0.3)
        engine.on_unprotected_drop = reported.add
        assert {key: engine.get(key) for key in disk.values} == disk.values
        for _ in range(6):
            if start or chance.random() < 0.3:
                engine.ensure_key_files()
            disk.key_files.is_full = chance.random() < 0.2
            for _ in range(chance.choice((1, 5, 200))):
                key = b"h%d" % chance.randrange(400)
                if chance.random() < 0.5 and engine.get_including_uncommitted(key) is None:
                    engine.note_absent([key])
                if chance.random() < 0.7:
                    engine.put(key, chance.randbytes(9))
                else:
                    engine.delete(key)
            loop.run_until(loop.now_s + chance.uniform(0, 1))
        if start < 4:
            disk.stop_key_file_work(chance)
            if chance.random() < 0.5:
                disk.key_files.lose_power(chance)
    disk.key_files.is_full = False
    loop.run_all()
    assert not disk.rows_without_key()
    assert disk.old_values.keys() <= reported
    assert not disk._old_values_by_key, "a dropped value still opens"


def test_key_is_destroyed_a_second_after_its_row_and_nothing_is_rewritten():
    loop, disk = HandCrankedLoop(), MemoryDisk()
    disk.old_values = {}
    engine = sealing_engine(loop, disk)
    engine.on_unprotected_drop = pytest.fail
    engine.put(b"h", b"a secret")
    loop.run_all()
    assert b"secret" not in disk.stored(b"h")
    engine.delete(b"h")
    loop.run_until(loop.now_s + 0.1)
    assert disk.old_values == {b"h": [b"a secret"]}
    loop.run_until(loop.now_s + DESTRUCTION_INTERVAL_S)
    assert disk.old_values == {}


async def test_sealing_and_destroying_keys_leaves_no_reference_cycles():
    """The garbage collector rarely runs, so a node's memory would grow with every erasure."""
    engine = sealing_engine()
    with only_new_garbage():
        for number in range(5):
            engine.put(b"h", b"%d" % number)
            await engine.destroy_dropped_keys()
        assert gc.collect() == 0


@pytest.mark.parametrize("is_in_flight", [True, False])
def test_row_that_a_batch_changes_is_not_noted_as_absent(is_in_flight):
    """The next batch would not destroy the key of the value that it replaces."""
    loop, disk = HandCrankedLoop(), MemoryDisk()
    disk.old_values = {}
    engine = memory_engine(loop, disk, commit_s=0.3)
    engine.ensure_key_files()
    engine.put(b"h", b"a secret")
    if is_in_flight:
        loop.run_until(0.15)
        assert b"h" in engine.batch_in_flight
    else:
        loop.run_all()
        engine.delete(b"h")
    engine.note_absent([b"h"])
    engine.put(b"h", b"its replacement")
    loop.run_all()
    assert disk.old_values == {}


@pytest.mark.parametrize("is_read_first", [True, False])
@pytest.mark.parametrize("state", ["unsealed", "unreadable", "lost"])
def test_drop_of_a_value_that_no_key_protects_is_reported(state, is_read_first):
    loop, disk, key = HandCrankedLoop(), MemoryDisk(), b"r" + bytes(16)
    if state == "unsealed":
        disk.apply({key: b"a record"})
    else:
        sealing_engine(loop, disk).put(key, b"a record")
        loop.run_all()
    if state == "lost":
        lose_key(disk, key)
    engine = sealing_engine(loop, disk)
    engine.on_unprotected_drop = (reported := []).append
    if state == "unreadable":
        disk.damaged.add(key)
    elif is_read_first:
        engine.get_including_uncommitted(key)
    # The second delete drops nothing, and must not cause another rewrite.
    for _ in range(2):
        engine.delete(key)
        loop.run_until(loop.now_s + 0.1)
        assert reported == [key]


async def test_value_does_not_open_in_another_row():
    disk = MemoryDisk()
    engine = sealing_engine(disk=disk)
    engine.put(b"h1", b"a secret")
    await engine.wait_until_durable()
    disk.apply({b"h2": disk.stored(b"h1")})
    with pytest.raises(LostKey):
        engine.get(b"h2")


@pytest.mark.parametrize(("limit", "bytes_max"), [(3, 1e9), (100, 25), (100, 1e9)])
async def test_pages_of_a_scan_skip_rows_without_a_key_and_are_short_only_at_the_end(
    limit, bytes_max
):
    disk, rows = MemoryDisk(), {b"h%02d" % number: bytes(10) for number in range(20)}
    engine = sealing_engine(disk=disk)
    engine.put_all(rows)
    await engine.wait_until_durable()
    for key in (lost := [b"h00", b"h01", b"h02", b"h07", b"h19"]):
        lose_key(disk, key)
    found, gaps, start = [], set(), b"h"
    while True:
        page, skipped = engine.scan_skipping_corruption(start, b"i", limit, bytes_max)
        found, gaps = found + page, gaps | {first for first, _ in skipped}
        if len(page) < limit and 10 * len(page) < bytes_max:
            break
        start = page[-1][0] + b"\0"
    assert is_last_page(page, limit)
    assert (found, gaps) == ([row for row in rows.items() if row[0] not in lost], {*lost})


async def test_dropped_row_whose_key_is_corrupt_is_reported_and_no_erasure_is_confirmed():
    disk, reported = MemoryDisk(), []
    engine = sealing_engine(disk=disk)
    engine.put_all({b"h1": b"one", b"h2": b"two"})
    await engine.wait_until_durable()
    lose_key(disk, b"h1")
    engine = sealing_engine(disk=disk)
    engine.on_unprotected_drop = reported.append
    engine.delete(b"h1")
    with pytest.raises(DiskErasureFailed, match="corrupt"):
        await engine.destroy_dropped_keys()
    assert (reported, engine.get(b"h2")) == ([b"h1"], b"two")


async def test_clean_shutdown_leaves_only_the_keys_of_live_rows():
    disk = MemoryDisk()
    engine = sealing_engine(disk=disk)
    for value in (b"old", b"new"):
        engine.put(b"h", value)
        await engine.wait_until_durable()
    await engine.close()
    content = disk.key_files.image()[0]
    slots = [content[at : at + 16] for at in range(0, 16 * KEYS_PER_PAGE, 16)]
    assert sum(map(any, slots)) == 1
    assert sealing_engine(disk=disk).get(b"h") == b"new"


@pytest.mark.parametrize("is_from_before_sealing", [True, False])
async def test_tables_that_are_older_than_their_key_files_are_rejected(is_from_before_sealing):
    disk = MemoryDisk()
    images, engine = [disk.image()], sealing_engine(disk=disk)
    for value in (b"old", b"new"):
        engine.put(b"h", value)
        await engine.destroy_dropped_keys()
        images.append(disk.image())
    disk.replace(images[0 if is_from_before_sealing else 1])
    disk.key_files.restore(images[2].key_files)
    with pytest.raises(DatabaseCorrupt, match="newer than its tables"):
        memory_engine(asyncio.get_running_loop(), disk)


@pytest.mark.parametrize("restarts", [True, False])
async def test_key_whose_page_is_unreadable_for_a_while_is_destroyed_afterwards(restarts):
    disk = MemoryDisk()
    disk.old_values = {}
    engine = sealing_engine(disk=disk)
    engine.put(b"h", b"a secret")
    await engine.wait_until_durable()
    engine.delete(b"h")
    with patch.object(MemoryPageFile, "read", side_effect=OSError(errno.EIO, "no path")):
        for _ in range(2):
            with pytest.raises(DiskErasureFailed):
                await engine.destroy_dropped_keys()
            engine.put(b"x", b"another batch")
    await engine.wait_until_durable()
    await (sealing_engine(disk=disk) if restarts else engine).destroy_dropped_keys()
    assert b"h" not in disk.old_values


def test_directory_that_shares_its_key_files_by_hard_links_gets_its_own(tmp_path):
    (tmp_path / "KEYS.0").write_bytes(b"a key")
    (tmp_path / "original").hardlink_to(tmp_path / "KEYS.0")
    files = open_key_files(tmp_path)
    files[0].write(0, b"0")
    assert (files[0].read(0, 9), (tmp_path / "original").read_bytes()) == (b"0 key", b"a key")
    for file in files:
        file.close()


async def test_row_is_not_lost_while_its_key_files_merely_report_errors():
    engine = sealing_engine()
    engine.put(b"h", b"the only copy")
    await engine.wait_until_durable()
    with patch.object(MemoryPageFile, "read", side_effect=OSError(errno.EIO, "no path")):
        with pytest.raises(ReadFailed) as raised:
            engine.get(b"h")
        assert not seal_and_check(engine, b"h", 10, KeyCensus(frozenset())).lost
    assert (isinstance(raised.value, CorruptRecord), [*engine.lost_rows]) == (False, [])
    assert engine.get(b"h") == b"the only copy"


@pytest.mark.parametrize("seed", range(20))
def test_copy_of_the_key_files_opens_no_row_that_is_written_a_minute_later(seed):
    """Whatever the phase, also after a pause or a crash, and on a full disk."""
    chance, disk, loop = Random(seed), MemoryDisk(), HandCrankedLoop()
    engine, copies = sealing_engine(loop, disk), []
    disk.key_files.is_full = seed % 2
    for number in range(30):
        (copy := MemoryKeyFiles()).restore(disk.key_files.image())
        copies.append((loop.now_s, copy))
        if chance.random() < 0.5:
            engine.key_ring.renew_spares()
            loop.run_until(loop.now_s + chance.choice((0.0, 0.1)))
        # Nothing runs meanwhile, as in a pause.
        loop.now_s += chance.choice((1, 9, 25, 49, 51, 3600))
        if chance.random() < 0.1 and not disk.key_files.is_full:
            engine = sealing_engine(loop, disk)
        written_s, key = loop.now_s, b"h%d" % number
        engine.put(key, b"a secret")
        loop.run_until(loop.now_s + 0.02)
        assert disk.key_of(key), "the row is unsealed, or still waits"
        old = [copy for copied_s, copy in copies if written_s - copied_s > SPARE_AGE_MAX_S]
        assert not any(copy.has_key(disk.key_of(key)) for copy in old), "an old copy opens the row"


def test_idle_engine_renews_its_spare_keys_in_place_so_that_no_batch_waits():
    disk, loop = MemoryDisk(), HandCrankedLoop()
    engine = sealing_engine(loop, disk)
    ring, written_before = engine.key_ring, engine.key_ring.file.written_bytes
    for _ in range(round(3600 / SPARE_RENEWAL_INTERVAL_S)):
        ring.renew_spares()
        loop.run_until(loop.now_s + SPARE_RENEWAL_INTERVAL_S)
        ring.call_with_spares(1, done := Mock())
        done.assert_called_once()
    assert ring.file.version.page_count == 2, "the spare keys and the reserve"
    assert ring.file.written_bytes - written_before < 1_500_000


def test_reserved_slots_keep_deletes_going_while_the_key_files_cannot_grow():
    disk, loop = MemoryDisk(), HandCrankedLoop()
    engine = sealing_engine(loop, disk)
    disk.key_files.is_full, rows = True, []
    while not engine.is_short_of_keys:
        engine.put(key := b"h%d" % len(rows), b"a secret")
        rows.append(key)
        loop.run_until(loop.now_s + 0.01)
    # A delete replaces sealed digests, and may store a sealed hint.
    for _ in range(20):
        engine.delete(rows.pop())
        engine.put_all({b"t%d" % number: b"digest" for number in range(100)})
        loop.run_until(loop.now_s + 0.02)
        assert (engine.is_all_durable(), engine.out_of_space) == (True, False)
    disk.key_files.is_full = False
    loop.run_until(loop.now_s + 2)
    assert (engine.is_short_of_keys, disk.unsealed_rows()) == (False, [])


def test_batch_waits_if_the_key_files_cannot_even_be_created():
    disk, loop = MemoryDisk(), HandCrankedLoop()
    engine = memory_engine(loop, disk, commit_s=0.001)
    with patch.object(engine, "_open_key_files", side_effect=OSError(errno.ENOSPC, "full")):
        engine.ensure_key_files()
        engine.put(b"h", b"a secret")
        loop.run_until(5)
        assert (disk.values, engine.out_of_space) == ({}, True)
    loop.run_until(10)
    assert (engine.get(b"h"), disk.unsealed_rows()) == (b"a secret", [])
