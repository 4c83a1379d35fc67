"""Files torn by a power cut are repaired, whatever LevelDB was doing. Corruption is not."""

import contextlib
import os
import shutil
from contextlib import closing
from random import Random

import pytest

from kvnode.native import leveldb
from kvnode.storage.database import create_database, open_database
from kvnode.storage.identity import DatabaseIdentity
from kvnode.storage.keys import IDENTITY_KEY, REPLACED_DATABASE_MARKER_KEY
from kvnode.storage.recovery import replacement
from kvnode.storage.recovery.replacement import (
    mark_corrupt,
    replace_if_corrupt,
    truncate_torn_writes,
)
from tests.contract.databases import NOW_MS, OWN
from tests.support.leveldb_logs import BATCHES, log_of
from tests.support.torn import (
    PAGE_BYTES,
    changed,
    files_of,
    found_after_power_cut,
    rows_in,
    torn_at,
    write,
)

#: Small, so that a test sees LevelDB switch logs and add tables.
BUFFER_BYTES = 1 << 16

#: One size exceeds a block of LevelDB's log, which then stores the batch in fragments.
SIZES_BYTES = (0, 10, 300, 3000, 40_000)


@pytest.mark.slow
@pytest.mark.parametrize("begun", [False, True])
def test_power_loss_loses_at_most_the_batch_in_flight(*, begun):
    """Pages of the log, the manifest, CURRENT and a new table may or may not reach the disk.

    After each cut, the earlier rows must be there, and the batch completely or not at all.
    """
    kept = lost = 0
    for seed in range(60):
        chance = Random(seed)
        rows = {IDENTITY_KEY: OWN.encode()} | {
            b"r%d" % number: chance.randbytes(chance.choice(SIZES_BYTES))
            for number in range(chance.randint(0, 12))
        }
        batch = {
            b"r%d" % chance.randrange(20): chance.choice([None, chance.randbytes(size_bytes)])
            for size_bytes in chance.choices(SIZES_BYTES, k=chance.randint(0, 5))
        }
        found = found_after_power_cut(rows, batch, chance, begun=begun)
        assert REPLACED_DATABASE_MARKER_KEY not in found, f"seed {seed}: the database was replaced"
        if changed(rows, batch) != rows:
            kept += found != rows
            lost += found == rows
    assert kept
    assert lost


@pytest.mark.parametrize("bits", range(8))
def test_unwritten_last_log_page_counts_as_a_torn_write_but_a_flipped_bit_does_not(bits):
    """The batch ends with the first byte of a page, and the page has not arrived."""
    before = log_of(BATCHES)
    payload = bytes(PAGE_BYTES - len(before) - 7) + bytes([1 << bits])
    whole = log_of([*BATCHES, payload])
    assert len(whole) == PAGE_BYTES + 1
    assert torn_at(whole) is None
    assert torn_at(whole[:-1] + b"\0") == len(before)
    flipped = bytearray(whole)
    flipped[PAGE_BYTES // 2] ^= 1 << bits
    assert torn_at(bytes(flipped)) is None, "that is damage"


class Written:
    """A database that is being written to, with snapshots of its files along the way."""

    def __init__(self, directory):
        self.directory = directory
        create_database(directory, {IDENTITY_KEY: OWN.encode()})
        self._database = leveldb.DB(
            str(directory), write_buffer_size=BUFFER_BYTES, compression=None
        )
        self.count = 0

    def write(self, size_bytes):
        content = Random(self.count).randbytes(size_bytes)
        write(self._database, {b"r%06d" % self.count: content, b"last": b"%d" % self.count})
        self.count += 1

    def copy(self, name):
        """The files as they are now, as if everything had reached the disk."""
        copy = self.directory.with_name(name)
        while True:  # LevelDB may be writing a table, and removing what went into it
            with contextlib.suppress(OSError):
                before = self._sizes()
                shutil.copytree(self.directory, copy)
                if self._sizes() == before:
                    return copy
            shutil.rmtree(copy, ignore_errors=True)

    def _sizes(self):
        with os.scandir(self.directory) as entries:
            return {entry.name: entry.stat().st_size for entry in entries}

    def close(self):
        self._database.close()


def started(directory, *, synced=True):
    """Open the database as a node does, and check that it is kept. Returns the repairs made."""
    done = truncate_torn_writes(directory, synced=synced)
    assert replace_if_corrupt(directory, OWN, NOW_MS) is None
    return done


def check_holds(directory, count):
    """Check that the database has the first ``count`` batches, and nothing of a later one."""
    with closing(open_database(directory)) as opened:
        assert list(rows_in(opened, b"r")) == [b"r%06d" % number for number in range(count)]
        assert opened.get(b"last") == (b"%d" % (count - 1) if count else None)


def newest_log(directory):
    return max(directory.glob("*.log"))


def test_partially_written_manifest_record_is_truncated(tmp_path):
    """The files that the record would have made obsolete still exist, and are read again."""
    written = Written(tmp_path / "a1")
    (manifest,) = written.directory.glob("MANIFEST-*")
    size_bytes = manifest.stat().st_size
    before = written.copy("before")
    while manifest.stat().st_size == size_bytes:
        shutil.rmtree(before)
        before = written.copy("before")
        count = written.count
        written.write(5000)
    written.close()
    # A compaction may have added a second record, which needs a table that ``before`` lacks.
    added = manifest.read_bytes()[size_bytes:]
    change = added[: 7 + int.from_bytes(added[4:6], "little")]
    # Its last bytes may have a single bit that is set. Without it, they look like a flipped bit.
    for arrived in range(1, len(change) - 8, 7):
        copy = shutil.copytree(before, tmp_path / f"cut{arrived}")
        torn = before / manifest.name
        (copy / manifest.name).write_bytes(
            torn.read_bytes() + change[:arrived] + bytes(len(change) - arrived)
        )
        (copy / "000099.ldb").write_bytes(bytes(5000))
        (copy / "000098.dbtmp").write_bytes(b"MANIF")
        # LevelDB itself passes over zeros at the end.
        assert len(started(copy)) == any(change[:arrived])
        check_holds(copy, count)


@pytest.mark.parametrize("synced", [True, False])
def test_zeroed_page_inside_the_log_is_corruption_only_if_fsync_is_on(tmp_path, *, synced):
    """With fsync = "interval" or "os" the pages of several batches may arrive in any order."""
    written = Written(tmp_path / "a1")
    for _ in range(20):
        written.write(1500)
    copy = written.copy("cut")
    written.close()
    log = newest_log(copy)
    content = bytearray(log.read_bytes())
    content[2 * PAGE_BYTES : 3 * PAGE_BYTES] = bytes(PAGE_BYTES)
    log.write_bytes(content)
    if synced:
        before = files_of(copy)
        assert truncate_torn_writes(copy, synced=True) == ()
        assert files_of(copy) == before
        assert replace_if_corrupt(copy, OWN, NOW_MS) is not None
    else:
        assert len(started(copy, synced=False)) == 1
        check_holds(copy, 5)


def test_recovery_discards_logs_newer_than_a_torn_log_if_fsync_is_off(tmp_path):
    """Keeping a later write without an earlier one could break the node's invariants."""
    written = Written(tmp_path / "a1")
    log = newest_log(written.directory)
    while newest_log(written.directory) == log:
        count = written.count
        older, copy = log.read_bytes(), written.copy(f"cut{count}")
        written.write(5000)
    newer = newest_log(written.directory)
    content = newer.read_bytes()
    written.close()
    (copy / log.name).write_bytes(older[:-100])
    (copy / newer.name).write_bytes(content)
    before = files_of(copy)
    assert truncate_torn_writes(copy, synced=True) == (), (
        "each was on the disk before the next log began"
    )
    assert files_of(copy) == before
    assert len(started(copy, synced=False)) == 2
    check_holds(copy, count - 1)


@pytest.mark.parametrize("is_empty", [True, False])
def test_recovery_discards_logs_newer_than_a_truncated_log_if_fsync_is_off(tmp_path, *, is_empty):
    """Some or all of the data appended since the log's last sync never reached the disk."""
    written = Written(tmp_path / "a1")
    log = newest_log(written.directory)
    synced, count = b"", 0
    while newest_log(written.directory) == log:
        if written.count == 5 and not is_empty:
            synced, count = log.read_bytes(), written.count
        copy = written.copy(f"cut{written.count}")
        written.write(5000)
    newer = newest_log(written.directory)
    content = newer.read_bytes()
    written.close()
    (copy / log.name).write_bytes(synced)
    (copy / newer.name).write_bytes(content)
    assert [cut.file.name for cut in started(copy, synced=False)] == [newer.name]
    check_holds(copy, count)


def test_zeros_between_batches_are_detected_as_corruption(tmp_path):
    """LevelDB silently skips the rest of the block, so acknowledged writes would be missing."""
    written = Written(tmp_path / "a1")
    for _ in range(30):
        written.write(1500)
    copy = written.copy("cut")
    written.close()
    log = newest_log(copy)
    content = bytearray(log.read_bytes())
    second = content.index(b"r000001") - 7 - 12 - 2  # where its record begins
    content[second : 32 * 1024] = bytes(32 * 1024 - second)
    log.write_bytes(content)
    assert truncate_torn_writes(copy, synced=True) == ()
    replaced = replace_if_corrupt(copy, OWN, NOW_MS)
    assert replaced is not None
    assert log.name in replaced.reason


def test_log_of_a_database_marked_corrupt_is_not_truncated(tmp_path):
    create_database(tmp_path, {IDENTITY_KEY: DatabaseIdentity("00" * 16, "a1", 256).encode()})
    (log,) = tmp_path.glob("*.log")
    log.write_bytes(b"torn")
    mark_corrupt(tmp_path, "a compaction met it")
    assert truncate_torn_writes(tmp_path, synced=True) == ()
    assert log.read_bytes() == b"torn"
    assert (tmp_path / replacement.CORRUPTION_MARKER_NAME).exists()
