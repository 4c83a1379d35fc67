"""What a disk error does to a node's process, and to its database at the next start."""

from unittest.mock import AsyncMock, Mock, call

import pytest

from kvnode.errors import CannotStart, CorruptBlock, DatabaseUnreadable, ReadFailed
from kvnode.native import leveldb
from kvnode.node import start_node
from kvnode.storage.database import create_database
from kvnode.storage.identity import DatabaseIdentity
from kvnode.storage.keys import IDENTITY_KEY, REPLACED_DATABASE_MARKER_KEY
from kvnode.storage.leveldb import ClosedWhileDiskFull
from kvnode.storage.recovery.mapped import IO_ERROR_MESSAGE, last_fatal_signal
from tests.support.databases import database_in

OWN = DatabaseIdentity("0" * 32, "a1", 16)


class Replaced(BaseException):
    """Stands for an ``exec``, which does not return."""


@pytest.fixture
def directory(tmp_path):
    create_database(tmp_path / "a1", {IDENTITY_KEY: OWN.encode()})
    return tmp_path / "a1"


@pytest.fixture
def process():
    return Mock(**{"restart.side_effect": Replaced})


async def is_replaced_at_next_start(directory):
    engine = await database_in(directory, OWN).open()
    is_replaced = engine.get(REPLACED_DATABASE_MARKER_KEY) is not None
    engine.delete(REPLACED_DATABASE_MARKER_KEY)
    await engine.close()
    return is_replaced


async def start_failing(directory, process, error, step="open"):
    """Start a node that meets an error in ``Node.open`` or in ``Node.start``."""
    node = AsyncMock(**{"start.side_effect": error})
    open_node = AsyncMock(side_effect=error if step == "open" else None, return_value=node)
    try:
        await start_node(database_in(directory, OWN, process=process), open_node)
    finally:
        assert open_node.call_args.args[0].is_closed
        assert node.stop.called == (step == "start")


@pytest.mark.parametrize("step", ["open", "start"])
async def test_unreadable_row_keeps_the_database_and_has_its_tables_checked(
    directory, process, step
):
    with pytest.raises(DatabaseUnreadable, match="no path"):
        await start_failing(directory, process, ReadFailed("no path"), step)
    assert (last_fatal_signal(directory), process.mock_calls) == (IO_ERROR_MESSAGE, [])
    assert not await is_replaced_at_next_start(directory)


@pytest.mark.parametrize("step", ["open", "start"])
async def test_corrupt_row_restarts_the_process_only_the_first_time(directory, process, step):
    with pytest.raises(Replaced):
        await start_failing(directory, process, CorruptBlock("a bad block"), step)
    assert await is_replaced_at_next_start(directory)
    with pytest.raises(CannotStart, match="has been corrupt before"):
        await start_failing(directory, process, CorruptBlock("a bad block"), step)
    assert await is_replaced_at_next_start(directory)


@pytest.mark.parametrize(
    ("error", "ending", "is_corrupt", "fault"),
    [
        (ClosedWhileDiskFull(), call.exit(0), False, ""),
        (OSError("anything"), call.exit(1), False, ""),
        (leveldb.CorruptionError(b"Corruption: bad block"), call.restart(), True, ""),
        (
            leveldb.IOError(b"IO error: /a1/000005.ldb: Input/output error"),
            call.exit(1),
            False,
            IO_ERROR_MESSAGE,
        ),
    ],
)
async def test_failed_write_ends_the_process(directory, error, ending, is_corrupt, fault):
    process = Mock()
    engine = await database_in(directory, OWN, process=process).open()
    engine._on_failure(error)
    await engine.close()
    assert (process.mock_calls[0], last_fatal_signal(directory)) == (ending, fault)
    assert await is_replaced_at_next_start(directory) == is_corrupt
