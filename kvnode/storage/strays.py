"""``StrayFinder`` finds the files that are named like LevelDB's, but that LevelDB does not know.

Such a file may be a table that someone has copied back, from before its rows were sealed.

Rules
-----
1. The manifest lists the live tables and the oldest log. It lacks the files that LevelDB is
   writing, and those that it has yet to remove.
2. Whenever LevelDB finishes a flush or a compaction, it removes all tables that it does not know.
   So while it is writing tables, they are left to it, and an erasure does not wait.
3. Any other unlisted file that does not grow is a stray if it outlasts a flush.
"""

import asyncio
import os
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

from kvnode.runtime.paths import exists
from kvnode.storage.commit import DiskErasureFailed
from kvnode.storage.places import LEVELDB_NUMBERED_FILE
from kvnode.storage.recovery.logcheck import parse_manifest
from kvnode.storage.recovery.powercut import current_manifest

#: How long the files are watched, to see whether LevelDB is writing them.
_WATCH_S: Final = 0.02
_TABLE_SUFFIXES: Final = (".ldb", ".sst")


class _Listing(NamedTuple):
    """The files that one version of the manifest lists."""

    #: The manifest's inode number, size and time of change.
    version: tuple[int, int, int] | None = None
    names: frozenset[str] = frozenset()


class StrayFinder:
    """Searches the directory of an open database.

    Args:
        run: Calls a function outside the event loop.
        flush: Makes LevelDB flush its write buffer. Raises DiskErasureFailed.
    """

    def __init__(
        self,
        directory: Path,
        run: Callable[[Callable[[], Any]], Awaitable[Any]],
        flush: Callable[[], Awaitable[None]],
    ) -> None:
        self._directory = directory
        self._run = run
        self._flush = flush
        # Parsing takes time in proportion to the database, so it is avoided where possible.
        self._listing = _Listing()

    async def find(self) -> list[Path]:
        """Return the strays. Raises OSError."""
        before: dict[str, int] = await self._run(self._measure_unlisted)
        if not before and await self._run(self._manifest_version) == self._listing.version:
            return []
        await asyncio.sleep(_WATCH_S)
        after: dict[str, int] = await self._run(self._measure_unlisted)
        growing = {name for name, _ in before.items() ^ after.items()}
        is_writing_tables = any(name.endswith(_TABLE_SUFFIXES) for name in growing)

        def suspects_among(sizes: dict[str, int]) -> set[str]:
            names = sizes.keys() - growing
            return {n for n in names if not (is_writing_tables and n.endswith(_TABLE_SUFFIXES))}

        if is_writing_tables and not suspects_among(after):
            return []
        suspects = suspects_among(await self._run(self._refresh_and_measure))
        if suspects:
            # A full disk prevents the flush, and all suspects are then reported.
            with suppress(DiskErasureFailed):
                await self._flush()
            suspects &= (await self._run(self._refresh_and_measure)).keys()
        return [self._directory / name for name in sorted(suspects)]

    def _manifest(self) -> Path:
        if (manifest := current_manifest(self._directory)) is None:
            raise OSError("the manifest is missing")
        return manifest

    def _manifest_version(self) -> tuple[int, int, int]:
        status = self._manifest().stat()
        return status.st_ino, status.st_size, status.st_ctime_ns

    def _refresh_and_measure(self) -> dict[str, int]:
        manifest, version = self._manifest(), self._manifest_version()
        if version != self._listing.version:
            listed = parse_manifest(manifest.read_bytes())
            if listed is None or listed.oldest_unflushed_log_number is None:
                raise OSError("the manifest is corrupt")
            names = {manifest.name, f"{listed.oldest_unflushed_log_number:06}.log"}
            for number in listed.tables:
                # LevelDB tries the suffix of its early versions only if the other file is missing.
                name = f"{number:06}.ldb"
                names.add(name if exists(self._directory / name) else f"{number:06}.sst")
            self._listing = _Listing(version, frozenset(names))
        return self._measure_unlisted()

    def _measure_unlisted(self) -> dict[str, int]:
        """Return the size of each numbered file that the manifest lacked when it was last read."""
        sizes = {}
        with os.scandir(self._directory) as entries:
            for entry in entries:
                name = entry.name
                if name not in self._listing.names and LEVELDB_NUMBERED_FILE.fullmatch(name):
                    with suppress(FileNotFoundError):
                        sizes[name] = entry.stat(follow_symlinks=False).st_size
        return sizes
