"""Ordinary reads start no compaction, but a database that is only read is merged in the end."""

import pytest

from kvnode.native import core
from kvnode.storage.database import build_write_batch, create_database, open_database
from scripts.stage.cluster import wait_until
from tests.native.building import needs_core, toolchain

#: By default, LevelDB merges a small table after this many reads that had to look past it.
DEFAULT_READS = 100


@needs_core
@pytest.mark.slow
def test_table_is_merged_only_after_very_many_reads(tmp_path):
    if not toolchain().is_static:
        pytest.skip("the core can't change a shared LevelDB")
    create_database(tmp_path, {b"m": b"cold"})
    database = open_database(tmp_path)
    assert isinstance(database, core.DB)

    def flush():
        """This also waits for a compaction that is due, because both use the same thread."""
        database.compact_range(start=b"\xff", stop=b"\xff")

    def tables():
        return database.get_property(b"leveldb.sstables")

    def read(count):
        assert {database.get(b"m") for _ in range(count)} == {b"cold"}

    build_write_batch(database, {b"a": b"", b"z": b""}, sync=False).write()
    flush()
    before = tables()
    read(50 * DEFAULT_READS)
    for _ in range(3):
        flush()
    assert tables() == before
    read(100 * DEFAULT_READS)
    wait_until(lambda: tables() != before)
    database.close()
