"""A census visits every row with content once, and never undoes a concurrent write."""

import pytest

from kvnode.storage.keys import OUTBOX_PREFIX
from kvnode.storage.sealing.census import seal_and_check
from kvnode.storage.sealing.key_file import KeyCensus
from kvnode.storage.sealing.values import SEALED_PREFIXES
from tests.support.handcranked import HandCrankedLoop
from tests.support.key_files import lose_key
from tests.support.memory import MemoryDisk
from tests.support.replicas import memory_engine

COMMIT_S = 0.3


def engine_with_unsealed(rows):
    loop, disk = HandCrankedLoop(), MemoryDisk()
    disk.apply(rows)
    engine = memory_engine(loop, disk, commit_s=COMMIT_S)
    engine.ensure_key_files()
    return loop, disk, engine


def visit_all(engine, limit, census):
    pages, start = [], b""
    while start is not None:
        pages.append(seal_and_check(engine, start, limit, census))
        start = pages[-1].next_key
    return pages


@pytest.mark.parametrize("limit", [1, 2, 100])
def test_first_pass_seals_every_row_and_the_next_lists_its_key(limit):
    rows = {bytes((prefix, n)): b"a secret" for prefix in SEALED_PREFIXES for n in range(3)}
    loop, disk, engine = engine_with_unsealed(rows)
    engine.on_unprotected_drop = (reported := []).append
    pages = visit_all(engine, limit, KeyCensus(frozenset()))
    loop.run_all()
    assert (sum(page.sealed_count for page in pages), sorted(reported)) == (len(rows), [*rows])

    pages = visit_all(engine, limit, census := KeyCensus(frozenset({0})))
    assert sum(page.visited_count for page in pages) == len(rows)
    assert not any(page.sealed_count or page.lost or page.has_gaps for page in pages)
    assert census.expected == {*map(disk.key_of, rows)}


@pytest.mark.parametrize("value", [b"a new value", None])
@pytest.mark.parametrize("is_in_flight", [False, True])
def test_unsealed_row_is_not_written_over_a_change(value, is_in_flight):
    loop, _, engine = engine_with_unsealed({b"h": b"the old value"})
    if value is None:
        engine.delete(b"h")
    else:
        engine.put(b"h", value)
    if is_in_flight:
        loop.run_until(loop.now_s + COMMIT_S / 2)
    visit_all(engine, 100, KeyCensus(frozenset()))
    loop.run_all()
    assert engine.get(b"h") == value


def test_unreadable_row_makes_the_census_incomplete():
    _, disk, engine = engine_with_unsealed({b"h": b"a secret"})
    disk.damaged.add(b"h")
    assert seal_and_check(engine, b"h", 100, KeyCensus(frozenset())).has_gaps


def test_row_without_content_is_not_written_again():
    bare_outbox_entry = bytes(32)
    _, _, engine = engine_with_unsealed({OUTBOX_PREFIX: bare_outbox_entry})
    page = seal_and_check(engine, OUTBOX_PREFIX, 100, KeyCensus(frozenset()))
    assert (page.visited_count, page.sealed_count) == (1, 0)


def test_rows_whose_keys_are_lost_are_listed():
    loop, disk, engine = engine_with_unsealed({b"x": b"any row"})
    engine.put_all({b"h1": b"one", b"h2": b"two"})
    loop.run_all()
    lose_key(disk, b"h2")
    assert seal_and_check(engine, b"h", 100, KeyCensus(frozenset())).lost == [b"h2"]
