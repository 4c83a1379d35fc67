"""Waits for read errors to pass, by the rules of ``kvnode.storage.read_errors``."""

import asyncio
from collections.abc import Callable, Coroutine
from functools import partial
from pathlib import Path
from typing import Any

from kvnode.errors import CannotStart, DatabaseUnreadable
from kvnode.runtime.log import Log
from kvnode.storage.read_errors import BAD_SECTOR_AFTER_S, RECHECK_INTERVAL_S, is_bad_sector
from kvnode.storage.recovery.mapped import has_io_error_on_read, is_only_file_unreadable
from kvnode.storage.recovery.replacement import mark_corrupt


async def open_when_readable[T](open_engine: Callable[[frozenset[int]], T], log: Log) -> T:
    """Call ``open_engine`` until the disk reads the database. Raises CannotStart.

    Its argument has the pages of the key files that count as bad. A bad sector in one of LevelDB's
    files marks the database as corrupt.
    """
    now_s = asyncio.get_running_loop().time
    deadline_s = now_s() + 2 * BAD_SECTOR_AFTER_S
    place, lasted_s, bad_pages = None, 0.0, frozenset[int]()
    while True:
        started_s = now_s()
        try:
            return open_engine(bad_pages)
        except DatabaseUnreadable as error:
            if now_s() > deadline_s:
                raise
            if place != (error.file, error.pages):
                place, lasted_s, bad_pages = (error.file, error.pages), 0.0, frozenset()
                log.error("disk.read_failed", detail=f"this node waits to start: {error}")
            elif lasted_s >= BAD_SECTOR_AFTER_S:
                bad_pages = error.pages
                if error.file and is_only_file_unreadable(Path(error.file)):
                    _mark_corrupt(Path(error.file).parent, str(error))
        # An attempt may read the whole database, so its time counts. That of one pause is limited.
        lasted_s += min(now_s() - started_s, BAD_SECTOR_AFTER_S / 10) + RECHECK_INTERVAL_S
        await asyncio.sleep(RECHECK_INTERVAL_S)


def _mark_corrupt(directory: Path, reason: str) -> None:
    try:
        mark_corrupt(directory, reason)
    except OSError as error:
        raise CannotStart(f"{reason}; marking it for replacement failed too: {error}") from error


class UnreadableTables:
    """The tables of an open database that have failed with EIO, and have not been read since.

    Args:
        run: Runs a call outside the event loop.
    """

    def __init__(self, run: Callable[[Callable[[], bool]], Coroutine[Any, Any, bool]]) -> None:
        self._run = run
        #: The tables whose errors count as corruption.
        self.bad: set[Path] = set()
        #: The task that checks each of the others.
        self.checks: dict[Path, asyncio.Task[None]] = {}

    def note_error(self, table: Path) -> None:
        if table not in self.checks:
            self.checks[table] = asyncio.create_task(self._check(table))
            self.checks[table].add_done_callback(lambda _: self.checks.pop(table))

    def stop(self) -> None:
        for check in self.checks.values():
            check.cancel()

    async def _check(self, table: Path) -> None:
        count = 0
        while not (
            is_bad_sector(count) and await self._run(partial(is_only_file_unreadable, table))
        ):
            await asyncio.sleep(RECHECK_INTERVAL_S)
            if not await self._run(partial(_still_fails, table)):
                return
            count += 1
        self.bad.add(table)


def _still_fails(table: Path) -> bool:
    try:
        return has_io_error_on_read(table)
    except OSError:
        # A compaction may have removed it. If not, the next failed read starts another check.
        return False
