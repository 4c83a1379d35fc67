"""A file is a stray only if LevelDB neither lists it, nor writes it, nor removes it."""

from contextlib import closing
from unittest.mock import AsyncMock

import pytest

from kvnode.storage.commit import DiskErasureFailed
from kvnode.storage.database import create_database, open_database
from kvnode.storage.strays import StrayFinder


@pytest.fixture
def directory(tmp_path):
    create_database(tmp_path, {b"key": b"value"})
    with closing(open_database(tmp_path)):
        yield tmp_path


async def find(directory, flush, growing=None):
    async def run(call):
        if growing:
            with (directory / growing).open("ab") as file:
                file.write(b"more")
        return call()

    return [path.name for path in await StrayFinder(directory, run, flush).find()]


@pytest.mark.parametrize("growing", [None, "000100.ldb", "000100.log"])
async def test_files_that_leveldb_lists_or_writes_cost_no_flush(directory, growing):
    flush = AsyncMock()
    assert (await find(directory, flush, growing), flush.call_count) == ([], 0)


async def test_running_compaction_excuses_its_finished_tables_but_no_other_file(directory):
    for name in ("000099.ldb", "999999.log"):
        (directory / name).write_text("data")
    assert await find(directory, AsyncMock(), "000100.ldb") == ["999999.log"]


async def test_table_is_named_if_a_full_disk_prevents_its_removal(directory):
    (directory / "000099.ldb").write_text("data")
    assert await find(directory, AsyncMock(side_effect=DiskErasureFailed)) == ["000099.ldb"]


async def test_unreadable_manifest_is_an_error_and_makes_no_table_a_stray(directory):
    next(directory.glob("MANIFEST-*")).write_text("")
    with pytest.raises(OSError, match="manifest"):
        await find(directory, AsyncMock())
