"""A row is handed out as lost only while it really is, and its drop is then reported."""

import errno
from unittest.mock import patch

import pytest

from kvnode.errors import LostKey
from tests.support.handcranked import HandCrankedLoop
from tests.support.key_files import MemoryPageFile, lose_key
from tests.support.memory import MemoryDisk
from tests.support.replicas import memory_engine

COMMIT_S = 0.3


def engine_with_lost_rows(*keys):
    loop, disk = HandCrankedLoop(), MemoryDisk()
    engine = memory_engine(loop, disk, commit_s=COMMIT_S)
    engine.ensure_key_files()
    engine.put_all(dict.fromkeys(keys, b"a secret"))
    loop.run_all()
    for key in keys:
        lose_key(disk, key)
        with pytest.raises(LostKey):
            engine.get(key)
    return loop, disk, engine


def test_lost_rows_are_taken_once_and_their_drops_are_reported():
    loop, disk, engine = engine_with_lost_rows(b"h1", b"h2", b"h3")
    assert engine.lost_rows.missing_keys == {disk.key_of(key) for key in engine.lost_rows}
    assert (len(engine.lost_rows), engine.lost_key_count) == (3, 3)
    pages, reported = [[*engine.lost_rows.take(2)] for _ in range(3)], []
    assert ([*map(len, pages)], sorted(pages[0] + pages[1])) == ([2, 1, 0], [b"h1", b"h2", b"h3"])
    engine.on_unprotected_drop = reported.append
    engine.delete(b"h1")
    loop.run_until(loop.now_s + 2 * COMMIT_S)
    assert reported == [b"h1"]


@pytest.mark.parametrize("value", [b"a new value", None])
@pytest.mark.parametrize("after_s", [None, COMMIT_S / 2, 2 * COMMIT_S])
def test_row_that_is_replaced_is_no_longer_lost_at_any_stage_of_its_batch(value, after_s):
    """Its handler would discard the new value."""
    loop, _, engine = engine_with_lost_rows(b"h")
    if value is None:
        engine.delete(b"h")
    else:
        engine.put(b"h", value)
    if after_s is not None:
        loop.run_until(loop.now_s + after_s)
    assert [*engine.lost_rows.take(1)] == []


def test_row_is_not_handed_out_while_it_or_its_key_cannot_be_read():
    _, disk, engine = engine_with_lost_rows(b"h1", b"h2")
    disk.damaged.add(b"h1")
    with patch.object(MemoryPageFile, "read", side_effect=OSError(errno.EIO, "no path")):
        assert [*engine.lost_rows.take(2)] == []


def test_record_that_does_not_open_is_left_to_the_repair_of_records():
    loop, disk, engine = engine_with_lost_rows()
    engine.put(key := b"r" + bytes(16), b"a record")
    loop.run_all()
    lose_key(disk, key)
    assert engine.get(key) == disk.stored(key)
    assert (key in engine.lost_rows, len(engine.lost_rows.missing_keys)) == (False, 1)


def test_key_of_a_corrupt_value_does_not_count_as_missing():
    loop, disk, engine = engine_with_lost_rows()
    engine.put(b"h1", b"a secret")
    loop.run_all()
    disk.apply({b"h2": disk.stored(b"h1")})
    with pytest.raises(LostKey):
        engine.get(b"h2")
    assert ([*engine.lost_rows], engine.lost_rows.missing_keys) == ([b"h2"], set())
