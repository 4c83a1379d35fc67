"""Reading past corruption returns no old or wrong value, and reports missing keys as gaps."""

import asyncio
from contextlib import suppress
from pathlib import Path
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvnode.errors import CorruptRecord
from kvnode.native import leveldb
from kvnode.runtime.ports import CorruptionTolerantScanResult
from kvnode.storage.database import create_database
from kvnode.storage.leveldb import LevelDBEngine
from tests.support.torn import changed, memory_directory, write

#: A block of a LevelDB table is 4 KiB: each of these has one of its own.
LARGE = {b"k%d" % number: Random(number).randbytes(5000) for number in range(6)}
KEYS = [b"k%03d" % number for number in range(80)]
#: Pages of a sweep through the whole range.
PAGES_MAX = 1000


@pytest.fixture
def bench(bench):
    for key, value in LARGE.items():
        bench.engine.put(key, value)
    bench.settle()
    return bench


def test_salvage_returns_the_same_rows_as_scan_on_an_intact_database(bench):
    """So callers need not know in advance whether to scan or to salvage."""
    for limit in range(8):
        found = bench.engine.scan(b"k1", b"k5", limit)
        assert bench.engine.scan_skipping_corruption(
            b"k1", b"k5", limit
        ) == CorruptionTolerantScanResult(found, [])
    assert bench.engine.scan_skipping_corruption(b"k5", b"k1", 9) == CorruptionTolerantScanResult(
        [], []
    )


def test_salvage_scan_reports_the_corrupt_key_range_and_returns_all_other_rows(bench):
    """A scrub must see the remaining rows, and a node must serve them."""
    bench.damage(b"k2")
    with pytest.raises(CorruptRecord):
        bench.engine.get(b"k2")
    with pytest.raises(CorruptRecord):
        bench.engine.get_including_uncommitted(b"k2")
    with pytest.raises(CorruptRecord):
        bench.engine.scan(b"k", b"l", 9)
    assert bench.engine.scan(b"k3", b"l", 9) == list(LARGE.items())[3:]
    pairs, gaps = bench.engine.scan_skipping_corruption(b"k", b"l", 9)
    assert pairs == [pair for pair in LARGE.items() if pair[0] != b"k2"]
    assert len(gaps) == 1
    assert gaps[0][0] <= b"k2" < gaps[0][1]
    assert gaps[0][1] <= b"k3"


def test_key_in_a_corrupt_block_can_be_overwritten(bench):
    """This is how a peer's copy repairs the key."""
    bench.damage(b"k2")
    bench.engine.put(b"k2", b"healed")
    bench.settle()
    assert bench.engine.get(b"k2") == b"healed"


@pytest.mark.parametrize("damaged", [b"k0", b"k5"])
def test_corrupt_first_or_last_block_is_reported_as_a_gap(bench, damaged):
    """A plain iterator would mistake a corrupt last block for the end of the range."""
    bench.damage(damaged)
    pairs, gaps = bench.engine.scan_skipping_corruption(b"k", b"l", 9)
    assert pairs == [pair for pair in LARGE.items() if pair[0] != damaged]
    assert [start <= damaged < stop for start, stop in gaps] == [True]


def _built(directory, rounds):
    """Build a database with one table per round of changes, and return its contents."""
    create_database(directory, {})
    held: dict[bytes, bytes] = {}
    for changes in rounds:
        database = leveldb.DB(str(directory), compression=None)  # the log before goes to a table
        write(database, changes)
        held = changed(held, changes)
        database.close()
    leveldb.DB(str(directory), compression=None).close()
    return held


def _paged(engine, limit):
    """Read the whole range page by page, as every caller does."""
    whole = CorruptionTolerantScanResult([], [])
    start = b""
    for _ in range(PAGES_MAX):
        page = engine.scan_skipping_corruption(start, b"\xff", limit)
        whole.key_value_pairs.extend(page.key_value_pairs)
        whole.lost_key_ranges.extend(page.lost_key_ranges)
        if len(page.key_value_pairs) < limit:
            return whole
        start = page.key_value_pairs[-1][0] + b"\x00"
    raise AssertionError("no end")


rounds = st.lists(
    st.dictionaries(
        st.sampled_from(KEYS),
        st.none() | st.integers(0, 2**16).map(lambda seed: Random(seed).randbytes(300)),
        min_size=20,
    ),
    min_size=1,
    max_size=4,
)


@pytest.mark.slow
@given(
    rounds=rounds,
    bits=st.lists(st.tuples(st.integers(0, 9), st.floats(0, 1, exclude_max=True)), max_size=3),
    limit=st.integers(1, 40),
)
@settings(max_examples=30, deadline=None)
def test_corruption_never_exposes_an_older_value(rounds, bits, limit):
    """Older tables still hold the values that the corrupt table overwrote or deleted."""
    with memory_directory() as path:
        directory = Path(path)
        held = _built(directory, rounds)
        # A compaction that was interrupted by closing the database can leave an empty file.
        tables = sorted(table for table in directory.glob("*.ldb") if table.stat().st_size)
        for number, place in bits if tables else []:
            table = tables[number % len(tables)]
            content = bytearray(table.read_bytes())
            content[int(place * len(content))] ^= 1 << number % 8
            table.write_bytes(content)
        loop = asyncio.new_event_loop()
        engine = LevelDBEngine(directory, loop, fsync="os", failed=lambda error: None)
        for key in KEYS:
            with suppress(CorruptRecord):
                assert engine.get(key) == held.get(key)
        with suppress(CorruptRecord):
            assert dict(engine.scan(b"", b"\xff", 999)) == held
        pairs, gaps = _paged(engine, limit)
        assert pairs == sorted(pairs)
        assert pairs == [(key, held.get(key)) for key, _ in pairs]
        for key in held.keys() - dict(pairs).keys():
            assert any(start <= key < stop for start, stop in gaps)
        loop.run_until_complete(engine.close())
        loop.close()
