"""Lists LevelDB's tables and logs, so that the engine can verify that old files are gone.

Listing takes time in proportion to the database, so it must not run in the event loop. The tables
come from the manifest, because LevelDB blocks all reads while it builds "leveldb.sstables".
"""

import os
from collections.abc import Collection
from pathlib import Path

from kvnode.errors import CorruptBlock
from kvnode.runtime.paths import exists
from kvnode.storage.recovery.logcheck import Table, parse_manifest
from kvnode.storage.recovery.powercut import current_manifest


def live_tables(directory: Path) -> Collection[Table]:
    """Return the tables that a database uses. Raises OSError or CorruptBlock.

    The database may be open. LevelDB writes each change to the manifest before it takes effect.
    """
    manifest = current_manifest(directory)
    listed = parse_manifest(manifest.read_bytes()) if manifest else None
    if listed is None or listed.oldest_unflushed_log_number is None:
        raise CorruptBlock(f"the manifest in {directory} is missing or corrupt")
    return listed.tables.values()


def tables_in_range(directory: Path, start: bytes, stop: bytes) -> list[Table]:
    """Return the live tables that overlap with the range start <= key < stop."""
    tables = live_tables(directory)
    return [table for table in tables if table.first_key < stop and table.last_key >= start]


def unused_table_numbers(directory: Path) -> set[int]:
    """Return the numbers of the tables that are obsolete or unfinished."""
    numbers = file_numbers(directory, ".ldb")
    for table in live_tables(directory):
        numbers.discard(table.file_number)
    return numbers


def file_numbers(directory: Path, suffix: str) -> set[int]:
    """Return the numbers of all LevelDB files with ``suffix``, including obsolete files.

    Raises OSError.
    """
    with os.scandir(directory) as entries:
        names = (entry.name for entry in entries)
        stems = (name.removesuffix(suffix) for name in names if name.endswith(suffix))
        return {int(stem) for stem in stems if stem.isdecimal()}


def manifest_and_info_log_bytes(directory: Path) -> int:
    """Return the size of the two files that grow with every compaction. Raises OSError."""
    paths = current_manifest(directory), directory / "LOG"
    return sum(path.stat().st_size for path in paths if path is not None and exists(path))
