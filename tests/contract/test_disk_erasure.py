"""After ``erase_deleted_from_disk``, no LevelDB file has a deleted or replaced value.

These rows are not sealed, because only such rows need a rewrite.
"""

import asyncio
import os
import shutil
import threading
from contextlib import closing
from pathlib import Path
from random import Random
from unittest.mock import Mock, patch

import pytest

from kvnode.storage.commit import DiskErasureFailed
from kvnode.storage.places import SetAside
from kvnode.storage.tables import live_tables
from scripts.stage.search import search
from tests.contract.engines import UnsealedLevelDBBench

SECRET = b"the password is swordfish, swordfish, swordfish"


@pytest.fixture
def bench(library, tmp_path):
    with closing(UnsealedLevelDBBench(tmp_path)) as bench:
        yield bench
    assert bench.failures == []


def holders(bench, secret=SECRET):
    return [path.suffix for path, _ in search(bench.directory, {"secret": secret})]


def replace_secret(bench):
    for value in (SECRET, b"erased"):
        bench.engine.put(b"m", value)
        bench.settle()


def test_file_search_finds_content_in_compressed_tables_and_across_log_blocks(tmp_path):
    long_secret = Random(0).randbytes(40_000)
    plyvel = pytest.importorskip("plyvel_next")
    with closing(plyvel.DB(str(tmp_path), create_if_missing=True, compression="snappy")) as db:
        db.put(b"k", b"x" * 1000 + SECRET)
        db.compact_range()
        db.put(b"l", long_secret)
    raw = b"".join(path.read_bytes() for path in tmp_path.iterdir())
    assert SECRET not in raw
    assert long_secret not in raw
    found = search(tmp_path, {"short": SECRET, "long": long_secret})
    assert sorted((path.suffix, name) for path, name in found) == [
        (".ldb", "short"),
        (".log", "long"),
    ]


def test_disk_erasure_removes_an_old_value_that_normal_compaction_keeps(bench):
    replace_secret(bench)
    assert holders(bench) == [".log"]
    for _ in range(2):
        bench.run(bench.engine._compact_range(b"a", b"z"))
    assert holders(bench) == [".ldb"]
    bench.run(bench.engine.erase_deleted_from_disk(b"m", b"m\x00"))
    assert holders(bench) == []
    assert bench.engine.get(b"m") == b"erased"


def test_disk_erasure_removes_an_old_table_once_its_reader_closes(bench):
    replace_secret(bench)
    bench.reopen()
    engine = bench.engine
    reader, rewrite = engine._database.raw_iterator(), engine._rewrite_tables

    async def rewrite_while_reading(start, stop):
        await rewrite(start, stop)
        reader.close()
        assert holders(bench) == [".ldb"]

    engine._rewrite_tables = rewrite_while_reading
    bench.run(engine.erase_deleted_from_disk(b"a", b"z"))
    assert holders(bench) == []


def test_disk_erasure_fails_while_a_reader_keeps_an_old_table_open(bench):
    replace_secret(bench)
    bench.reopen()
    with (
        closing(bench.engine._database.raw_iterator()),
        pytest.raises(DiskErasureFailed, match="did not remove"),
    ):
        bench.run(bench.engine.erase_deleted_from_disk(b"a", b"z"))
    bench.run(bench.engine.erase_deleted_from_disk(b"a", b"z"))
    assert holders(bench) == []


@pytest.mark.parametrize(
    ("skips", "reason"), [(lambda _: True, "flush"), (lambda start: start == b"a", "rewrite")]
)
def test_disk_erasure_fails_if_leveldb_silently_skips_the_compaction(bench, skips, reason):
    """After a background error, LevelDB returns from a compaction as if it had succeeded."""
    replace_secret(bench)
    engine = bench.engine
    compact_range = engine._compact_range

    async def compact_forgetfully(start, stop):
        if not skips(start):
            await compact_range(start, stop)

    engine._compact_range = compact_forgetfully
    with pytest.raises(DiskErasureFailed, match=f"did not {reason}"):
        bench.run(engine.erase_deleted_from_disk(b"a", b"z"))
    engine._compact_range = compact_range
    bench.run(engine.erase_deleted_from_disk(b"a", b"z"))
    assert holders(bench) == []


def test_disk_erasure_does_not_rewrite_tables_outside_its_range(bench):
    for key in (b"a", b"x"):
        bench.engine.put(key, b"value")
        bench.settle()
        bench.run(bench.engine.erase_deleted_from_disk(key, key + b"\x00"))
    (before,) = [one for one in live_tables(bench.directory) if one.last_key == b"x"]
    bench.run(bench.engine.erase_deleted_from_disk(b"a", b"b"))
    assert before in live_tables(bench.directory)


def test_table_listing_parses_keys_that_contain_any_bytes(bench):
    keys = (b"\x00' @ 1 : 1\\\n", b"\xfe\\x41\x7f]")
    bench.run(bench.engine.erase_deleted_from_disk(b"", b"\xff"))
    for key in keys:
        bench.engine.put(key, b"")
    bench.reopen()
    assert keys in [(one.first_key, one.last_key) for one in live_tables(bench.directory)]


@pytest.mark.parametrize("name", [*(f"{kind.value}1" for kind in SetAside), "unknown"])
def test_engine_names_an_old_database_until_it_is_removed(bench, name):
    assert bench.engine.old_database_directories() == []
    aside = shutil.copytree(bench.directory, bench.directory / name)
    bench.reopen()
    assert bench.engine.old_database_directories() == [str(aside)]
    shutil.rmtree(aside)
    assert bench.engine.old_database_directories() == []


@pytest.mark.parametrize("position", [10, -3])
def test_disk_erasure_does_not_trust_a_corrupt_manifest(bench, position):
    replace_secret(bench)
    bench.reopen()
    (path,) = bench.directory.glob("MANIFEST-*")
    with path.open("r+b") as manifest:
        manifest.seek(position, os.SEEK_SET if position > 0 else os.SEEK_END)
        manifest.write(b"??")
    with pytest.raises(DiskErasureFailed):
        bench.run(bench.engine.erase_deleted_from_disk(b"a", b"z"))


def test_engine_reports_that_it_could_not_search_for_old_databases(bench):
    denied = PermissionError("denied")
    with patch("kvnode.storage.leveldb.places_outside_database", side_effect=denied):
        bench.run(bench.engine.destroy_dropped_keys())
    with pytest.raises(OSError, match=r"cannot search .* denied"):
        bench.engine.old_database_directories()
    bench.run(bench.engine.destroy_dropped_keys())
    assert bench.engine.old_database_directories() == []


def test_an_erasure_without_a_rewrite_notices_a_copy_that_was_made_while_the_node_ran(bench):
    bench.engine.ensure_key_files()
    bench.engine.put(b"hint", SECRET)
    bench.settle()
    copy = shutil.copytree(bench.directory, bench.directory / "copy")
    bench.engine.delete(b"hint")
    bench.run(bench.engine.destroy_dropped_keys())
    assert holders(bench)
    assert bench.engine.old_database_directories() == [str(copy)]


def test_nothing_that_visits_every_file_or_table_runs_in_the_event_loop(bench, monkeypatch):
    replace_secret(bench)
    engine, threads = bench.engine, set()

    def watched(function):
        def call(*arguments):
            threads.add(threading.current_thread())
            return function(*arguments)

        return call

    database = engine._database
    with monkeypatch.context() as patches:
        for name in ("listdir", "scandir"):
            patches.setattr(os, name, watched(getattr(os, name)))
        spy = Mock(wraps=database, closed=False)
        spy.get_property = watched(database.get_property)
        spy.approximate_size = watched(database.approximate_size)
        patches.setattr(engine, "_database", spy)
        write = engine._writer.write
        writer = Mock(wraps=engine._writer, write=lambda _, *batch: write(database, *batch))
        patches.setattr(engine, "_writer", writer)
        bench.run(engine.erase_deleted_from_disk(b"a", b"z"))
        bench.run(engine.compact(b"a", b"z"))
        bench.run(engine.destroy_dropped_keys())
        engine.old_database_directories()
    assert threads
    assert threading.current_thread() not in threads


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_disk_erasure_leaves_only_current_values_after_any_write_sequence(bench, seed):
    chance, current, dropped = Random(seed), {}, {}

    def change():
        key = bytes((chance.randrange(0x70, 0x90),))
        if key in current:
            dropped[current.pop(key)] = key
        if chance.random() < 0.3:
            bench.engine.delete(key)
        else:
            current[key] = chance.randbytes(24)
            bench.engine.put(key, current[key])

    async def erase_while_writing(start, stop):
        expunging = asyncio.ensure_future(bench.engine.erase_deleted_from_disk(start, stop))
        while not expunging.done():
            change()
            await asyncio.wait([expunging], timeout=0.001)
        await expunging

    for _ in range(20):
        for _ in range(chance.randrange(8)):
            change()
            bench.settle()
        start, stop = sorted(bytes((one,)) for one in chance.sample(range(0x70, 0x91), 2))
        step = chance.choice(["reopen", "compact", "erase"])
        if step == "reopen":
            bench.reopen()
        elif step == "compact":
            bench.run(bench.engine._compact_range(start, stop))
        else:
            due = {value.hex(): value for value, key in dropped.items() if start <= key < stop}
            live = {value.hex(): value for value in current.values()}
            assert {name for _, name in search(bench.directory, live)} == live.keys()
            bench.run(erase_while_writing(start, stop))
            assert search(bench.directory, due) == []
            bench.settle()
    bench.settle()
    assert dict(bench.engine.scan(b"\x70", b"\x90", 100)) == current


def test_destroying_a_key_erases_a_sealed_value_without_a_rewrite(bench):
    bench.engine.ensure_key_files()
    bench.engine.put_all({b"hint": SECRET, b"hint that stays": b"the control"})
    bench.settle()
    bench.reopen()
    assert holders(bench) == [".ldb"]
    tables = {path: path.read_bytes() for path in bench.directory.glob("*.ldb")}
    assert not any(SECRET in table for table in tables.values())
    bench.engine.delete(b"hint")
    bench.run(bench.engine.destroy_dropped_keys())
    assert (holders(bench), holders(bench, b"the control")) == ([], [".ldb"])
    assert {path: path.read_bytes() for path in tables} == tables


def test_rewriting_a_range_keeps_its_sealed_rows_readable(bench):
    bench.engine.put(b"hint", SECRET)
    bench.settle()
    bench.engine.ensure_key_files()
    bench.engine.put(b"hint", b"sealed")
    bench.settle()
    bench.run(bench.engine._compact_range(b"a", b"z"))
    assert holders(bench) == [".ldb"]
    bench.run(bench.engine.erase_deleted_from_disk(b"h", b"i"))
    bench.run(bench.engine.destroy_dropped_keys())
    bench.reopen()
    assert (holders(bench), bench.engine.get(b"hint")) == ([], b"sealed")


def search_for_places(bench):
    bench.run(bench.engine.destroy_dropped_keys())
    return [Path(place).name for place in bench.engine.old_database_directories()]


@pytest.mark.parametrize("name", ["999999.log", "MANIFEST-999999", "KEYS.0.bak"])
def test_engine_names_a_stray_file_that_leveldb_would_keep(bench, name):
    replace_secret(bench)
    assert search_for_places(bench) == []
    (bench.directory / name).write_bytes(SECRET)
    assert search_for_places(bench) == [name]
    (bench.directory / name).unlink()
    assert search_for_places(bench) == []


def test_erasure_leaves_no_old_table_that_was_copied_back(bench):
    replace_secret(bench)
    bench.reopen()
    assert search_for_places(bench) == []
    tables = {path: path.read_bytes() for path in bench.directory.glob("*.ldb")}
    bench.run(bench.engine.erase_deleted_from_disk(b"", b"\xff"))
    assert not holders(bench)
    for path, content in tables.items():
        path.write_bytes(content)
    assert holders(bench)
    assert (search_for_places(bench), holders(bench)) == ([], [])
