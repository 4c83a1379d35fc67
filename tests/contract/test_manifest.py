"""LevelDB's MANIFEST and LOG stay small while the database is open, and no write is lost."""

import shutil
from contextlib import closing
from random import Random

import pytest

from kvnode.native import core
from kvnode.storage import leveldb
from kvnode.storage.database import open_database
from tests.contract.engines import PLYVEL, UnsealedLevelDBBench, running_on
from tests.support.torn import rows_in

MIB = 1024 * 1024
needs_core = pytest.mark.skipif(core is None, reason="the native core is not built")


def rewrite_a_long_key(bench, chance):
    """Make the MANIFEST grow quickly, because its edits have the first and last key of a table."""
    key = b"r" + bytes([chance.randrange(65, 70)]) * chance.choice([9_000, 20_001, 33_333])
    bench.engine.put(key, chance.randbytes(8))
    bench.run(bench.engine.erase_deleted_from_disk(b"r", b"s"))
    bench.settle()


def rows_after_a_crash(bench, copy):
    """Return the rows that an unmodified LevelDB finds in the files as they are now."""
    shutil.copytree(bench.directory, copy)
    with running_on(PLYVEL), closing(open_database(copy)) as database:
        rows = rows_in(database)
    shutil.rmtree(copy)
    return rows


def manifest_of(bench):
    (manifest,) = bench.directory.glob("MANIFEST-*")
    return manifest


@pytest.mark.slow
def test_the_files_stay_small_and_always_describe_the_database(library, tmp_path, monkeypatch):
    monkeypatch.setattr(leveldb, "REOPEN_SLACK_BYTES", MIB)
    chance = Random(0)
    with closing(UnsealedLevelDBBench(tmp_path)) as bench:
        for _ in range(25):
            rewrite_a_long_key(bench, chance)
            assert manifest_of(bench).stat().st_size < 2 * MIB
            assert rows_after_a_crash(bench, tmp_path / "copy") == rows_in(bench.engine._database)
    assert bench.failures == []


@pytest.mark.slow
def test_the_info_log_is_emptied_without_any_erasure(library, tmp_path, monkeypatch):
    monkeypatch.setattr(leveldb, "REOPEN_SLACK_BYTES", MIB // 16)
    monkeypatch.setattr(leveldb, "REOPEN_CHECK_INTERVAL_S", 0.0)
    with closing(UnsealedLevelDBBench(tmp_path)) as bench:
        sizes = [0, 0]
        while sizes[-2] <= sizes[-1]:
            assert sizes[-1] < MIB
            for _ in range(20):
                bench.engine._database.compact_range(start=b"x", stop=b"y")
            bench.tick()
            sizes.append((bench.directory / "LOG").stat().st_size)
    assert bench.failures == []


@pytest.mark.slow
@needs_core
def test_the_manifest_stays_in_use_if_its_replacement_cannot_be_written(tmp_path):
    chance = Random(0)
    with closing(UnsealedLevelDBBench(tmp_path)) as bench:
        obstacle = bench.directory / "000000.dbtmp"
        obstacle.mkdir()
        while manifest_of(bench).stat().st_size < 2 * MIB:
            rewrite_a_long_key(bench, chance)
        assert rows_after_a_crash(bench, tmp_path / "copy") == rows_in(bench.engine._database)
        obstacle.rmdir()
        for _ in range(20):
            rewrite_a_long_key(bench, chance)
        assert manifest_of(bench).stat().st_size < 2 * MIB
    assert bench.failures == []


@needs_core
def test_a_corrupt_manifest_is_not_given_a_valid_checksum(tmp_path):
    with closing(UnsealedLevelDBBench(tmp_path)) as bench:
        with manifest_of(bench).open("r+b") as manifest:
            manifest.seek(10)
            manifest.write(b"?")
        for _ in range(20):
            bench.engine.put(b"r" * 33_333, b"")
            bench.settle()
            bench.run(bench.engine._compact_range(b"r", b"s"))
        assert manifest_of(bench).stat().st_size > 2 * MIB
