"""Checks of LevelDB logs that are intact, corrupt anywhere, or torn by a power cut."""

import random
import struct
from io import BytesIO
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvnode.native import leveldb
from kvnode.storage.recovery.logcheck import find_invalid_batch, parse_manifest
from tests.support.leveldb_logs import log_of
from tests.support.torn import PAGE_BYTES, SECTOR_BYTES, memory_directory, torn_at, write


def record(payload):
    return log_of([payload])


def is_damaged(log):
    found = find_invalid_batch(BytesIO(log))
    return found is not None and found.is_corruption


payloads = st.lists(st.binary(max_size=300), min_size=1, max_size=20)


@given(payloads=payloads, cut=st.integers(0, 300))
@settings(deadline=None)
def test_truncated_log_is_not_reported_as_corrupt(payloads, cut):
    """A node that lost power must start with the data that it has."""
    log = b"".join(map(record, payloads))
    assert not is_damaged(log[: max(0, len(log) - cut)])


@given(payloads=payloads, which=st.integers(0, 19), length=st.integers(0, 0xFFFF))
@settings(deadline=None)
def test_wrong_record_length_is_reported_as_corruption(payloads, which, length):
    """This holds for any flipped bits in any record, including the last one.

    LevelDB itself would mistake it for an interrupted write.
    """
    which %= len(payloads)
    log = bytearray(b"".join(map(record, payloads)))
    start = sum(7 + len(payload) for payload in payloads[:which])
    log[start + 4 : start + 6] = struct.pack("<H", length)
    assert is_damaged(bytes(log)) == (length != len(payloads[which]))


@given(batches=st.lists(st.integers(1, 40_000), max_size=12))
@settings(max_examples=20, deadline=None)
def test_manifest_parser_agrees_with_leveldb(batches):
    """This includes records that span blocks. The manifest always names a log that exists."""
    with memory_directory() as path:
        database = leveldb.DB(path, create_if_missing=True, write_buffer_size=1 << 16)
        for number, size_bytes in enumerate(batches):
            write(database, {b"%d" % number: bytes(size_bytes)})
        database.close()
        directory = Path(path)
        for log in (*directory.glob("*.log"), *directory.glob("MANIFEST-*")):
            assert find_invalid_batch(BytesIO(log.read_bytes())) is None
        (manifest,) = directory.glob("MANIFEST-*")
        logs = [int(log.stem) for log in directory.glob("*.log")]
        tables = parse_manifest(manifest.read_bytes())
        assert tables.oldest_unflushed_log_number in logs
        assert tables.tables.keys() <= {int(table.stem) for table in directory.glob("*.ldb")}


#: Batch sizes that fit in one page, span several pages, or span several 32 KiB blocks.
SIZES = st.lists(st.one_of(st.integers(1, 3000), st.integers(1, 150_000)), min_size=1, max_size=6)


def written(directory, sizes, seed):
    """Write a LevelDB log with one batch per size, and return it with each batch's end offset."""
    draw = random.Random(seed)
    database = leveldb.DB(str(directory), create_if_missing=True)
    (log,) = directory.glob("*.log")
    ends = []
    for number, size in enumerate(sizes):
        write(database, {b"%d" % number: draw.randbytes(size), b"last": b"%d" % number})
        ends.append(log.stat().st_size)
    database.close()
    return log, ends


def opened(log):
    """Open the database as a node does, and return the value that its newest batch wrote."""
    database = leveldb.DB(str(log.parent), create_if_missing=False, paranoid_checks=True)
    last = database.get(b"last")
    database.close()
    return last


def tear(draw, whole, begun, other):
    """Drop some pages of the last batch. The file may have grown to any length."""
    torn = bytearray(whole[: draw.randint(begun + 1, len(whole))])
    for page in range(begun // PAGE_BYTES, len(torn) // PAGE_BYTES + 1):
        if draw.random() < 0.5:
            start, end = max(begun, page * PAGE_BYTES), min(len(torn), (page + 1) * PAGE_BYTES)
            torn[start:end] = draw.choice((bytes(PAGE_BYTES), other))[: end - start]
    return bytes(torn)


@pytest.mark.slow
@given(sizes=SIZES, seed=st.integers(0, 1 << 32))
@settings(max_examples=30, deadline=None)
def test_torn_batch_is_truncated_and_earlier_batches_survive(sizes, seed):
    """A power cut in the middle of a write loses only that write."""
    draw = random.Random(seed)
    with memory_directory() as path:
        log, ends = written(Path(path) / "d", [*sizes, draw.randint(1, 150_000)], seed)
        whole = log.read_bytes()
        assert torn_at(whole) is None
        torn = tear(draw, whole, ends[-2], draw.randbytes(PAGE_BYTES))
        if torn == whole:
            return
        # LevelDB itself skips trailing zeros.
        if torn[ends[-2] :].strip(b"\0"):
            assert torn_at(torn) == ends[-2]
            torn = torn[: ends[-2]]
        assert find_invalid_batch(BytesIO(torn)) is None
        log.write_bytes(torn)
        assert opened(log) == b"%d" % (len(sizes) - 1)


@pytest.mark.slow
@given(sizes=SIZES, seed=st.integers(0, 1 << 32), damaged_bytes=st.integers(1, 9000))
@settings(max_examples=30, deadline=None)
def test_corruption_before_the_last_batch_is_not_truncated(sizes, seed, damaged_bytes):
    """Truncating would silently lose the acknowledged writes after it."""
    draw = random.Random(seed)
    with memory_directory() as path:
        log, ends = written(Path(path) / "d", [*sizes, 100], seed)
        damaged = bytearray(log.read_bytes())
        first = draw.randrange(ends[-2])
        for place in range(first, min(first + damaged_bytes, ends[-2])):
            damaged[place] ^= draw.randint(1, 255)
        assert torn_at(bytes(damaged)) is None


@given(sizes=SIZES, seed=st.integers(0, 1 << 32))
@settings(max_examples=20, deadline=None)
def test_flipped_bit_in_the_last_batch_is_corruption(sizes, seed):
    """The batch was complete and so acknowledged. Only other nodes can restore its contents."""
    draw = random.Random(seed)
    with memory_directory() as path:
        log, ends = written(Path(path) / "d", sizes, seed)
        damaged = bytearray(log.read_bytes())
        damaged[draw.randrange([0, *ends][-2], len(damaged))] ^= 1 << draw.randrange(8)
        assert torn_at(bytes(damaged)) is None


def test_mostly_zeroed_record_with_a_wrong_checksum_is_classified_as_a_torn_write():
    """The file was extended, but its pages never reached the disk."""
    log = record(b"one") + record(b"two")
    torn = b"\x12\x34\x56\x78" + record(b"three" + bytes(5000))[4:]
    assert torn_at(log + torn) == len(log)
    assert torn_at(torn) == 0
    assert torn_at(log + torn + bytes(100_000)) == len(log)
    assert torn_at(log + torn + record(b"four")) is None


def test_document_that_looks_like_a_log_record_is_not_mistaken_for_a_batch():
    """A document may contain any bytes."""
    batches = [number.to_bytes(8, "little") + b"\1\0\0\0" + b"text" for number in (7, 8, 9)]
    log = b"".join(map(record, batches[:2]))
    text = record((1000).to_bytes(8, "little") + b"\1\0\0\0" + b"text")
    torn = record(batches[2] + text * 20)[:-9] + bytes(9)
    for arrived in (0, 7, 100):
        assert torn_at(log + bytes(arrived) + torn[arrived:]) == len(log)


@pytest.mark.parametrize("log", [b"", record(b"one"), record(b"one") + record(b"two")])
def test_intact_log_is_not_truncated(log):
    """This includes the empty log of a node that has written nothing since it was stopped."""
    assert torn_at(log) is None


PREALLOCATED = bytes(2 * PAGE_BYTES)


def log_ending_at(offset):
    return record(b"x" * (offset - 7))


def without_sector(log, sector, synced_bytes):
    """Return the log as if the last commit's write to one sector had left the zeros in place."""
    start, end = max(synced_bytes, sector * SECTOR_BYTES), (sector + 1) * SECTOR_BYTES
    return log[:start] + bytes(end - start) + log[end:]


@pytest.mark.parametrize("bit", range(8))
def test_lost_final_sector_is_not_mistaken_for_a_flipped_bit(bit):
    synced = log_ending_at(100)
    log = synced + record(b"x" * (2 * SECTOR_BYTES - 107) + bytes([1 << bit])) + PREALLOCATED
    assert torn_at(without_sector(log, 2, len(synced))) == len(synced)


def test_lost_first_sector_is_not_mistaken_for_a_flipped_checksum_bit():
    synced = log_ending_at(SECTOR_BYTES - 1)
    records = (record(b"commit %d" % number) for number in range(10_000))
    last = next(candidate for candidate in records if candidate[0].bit_count() == 1)
    assert torn_at(without_sector(synced + last + PREALLOCATED, 0, len(synced))) == len(synced)


@pytest.mark.parametrize("synced_bytes", [100, *range(SECTOR_BYTES - 8, SECTOR_BYTES + 1)])
def test_any_lost_sector_of_the_last_commit_is_a_torn_write(synced_bytes):
    synced = log_ending_at(synced_bytes)
    log = synced + record(b"x" * 1500) + PREALLOCATED
    for sector in range(synced_bytes // SECTOR_BYTES, 4):
        torn = without_sector(log, sector, synced_bytes)
        assert find_invalid_batch(BytesIO(torn)) == (synced_bytes, False, True)


def test_log_check_finds_the_valid_commits_that_follow_a_lost_sector():
    synced = log_ending_at(100)
    log = synced + record(b"x" * 1500) + record(b"later") + PREALLOCATED
    for sector in range(3):
        assert find_invalid_batch(BytesIO(without_sector(log, sector, 100))) == (100, True, True)


@pytest.mark.slow
def test_every_flipped_bit_in_the_last_commit_of_a_preallocated_log_is_corruption():
    """The zeros after the commit must not be mistaken for a lost sector, with any fsync setting."""
    synced, last = log_ending_at(SECTOR_BYTES - 20), record(b"an acknowledged commit")
    for bit in range(8 * len(last)):
        flipped = (int.from_bytes(last) ^ 1 << bit).to_bytes(len(last))
        assert find_invalid_batch(BytesIO(synced + flipped + PREALLOCATED)) == (
            len(synced),
            True,
            False,
        )


@pytest.mark.parametrize("zeros", range(1, 9))
def test_log_that_ends_in_a_few_zero_bytes_is_not_reported_as_corrupt(zeros):
    """Otherwise the older of two logs would count as corrupt."""
    assert find_invalid_batch(BytesIO(record(b"one") + bytes(zeros))) is None
