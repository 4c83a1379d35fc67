"""Lists LevelDB's tables and logs, so that the engine can verify that old files are gone.

Listing takes time in proportion to the database, so it must not run in the event loop.
"""

import io
import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple

#: A line of the property "leveldb.sstables" (``Version::DebugString``): a table's number and size,
#: then its first and its last key, each with a sequence number and a type.
_TABLE_LINE_PATTERN: Final = re.compile(
    rb" (\d+):\d+\['(.*)' @ \d+ : \d \.\. '(.*)' @ \d+ : \d\]\n"
)
_LEVEL_HEADING_PATTERN: Final = re.compile(rb"--- level (\d+) ---\n")
#: LevelDB escapes exactly the bytes that are not printable ASCII.
_ESCAPED_BYTE_PATTERN: Final = re.compile(rb"\\x([0189a-f][0-9a-f]|7f)")


class Table(NamedTuple):
    """The number, level and key range of one LevelDB table (SSTable)."""

    file_number: int
    level: int
    first_key: bytes
    last_key: bytes


def live_tables(database: Any) -> Iterator[Table]:  # noqa: ANN401
    """Yield the tables that the database currently uses."""
    level = 0
    # ``splitlines`` would hold the GIL for the whole text.
    for line in io.BytesIO(database.get_property(b"leveldb.sstables")):
        if heading := _LEVEL_HEADING_PATTERN.fullmatch(line):
            level = int(heading[1])
            continue
        table = _TABLE_LINE_PATTERN.fullmatch(line)
        assert table is not None, f"LevelDB lists a table in an unknown form: {line!r}"
        yield Table(int(table[1]), level, _unescape(table[2]), _unescape(table[3]))


def tables_in_range(database: Any, start: bytes, stop: bytes) -> list[Table]:  # noqa: ANN401
    """Return the live tables that overlap with the range start <= key < stop."""
    tables = live_tables(database)
    return [table for table in tables if table.first_key < stop and table.last_key >= start]


def unused_table_numbers(database: Any, directory: Path) -> set[int]:  # noqa: ANN401
    """Return the numbers of the tables that are obsolete or unfinished. Raises OSError."""
    numbers = file_numbers(directory, ".ldb")
    for table in live_tables(database):
        numbers.discard(table.file_number)
    return numbers


def file_numbers(directory: Path, suffix: str) -> set[int]:
    """Return the numbers of all LevelDB files with ``suffix``, including obsolete files.

    Raises OSError.
    """
    with os.scandir(directory) as entries:
        stems = (
            entry.name.removesuffix(suffix) for entry in entries if entry.name.endswith(suffix)
        )
        return {int(stem) for stem in stems if stem.isdecimal()}


def manifest_and_info_log_bytes(directory: Path) -> int:
    """Return the size of the two files that grow with every compaction. Raises OSError."""
    manifest = (directory / "CURRENT").read_text(encoding="ascii", errors="replace").strip()
    paths = directory / manifest, directory / "LOG"
    return sum(path.stat().st_size for path in paths if path.exists())


def _unescape(key: bytes) -> bytes:
    return _ESCAPED_BYTE_PATTERN.sub(lambda escape: bytes((int(escape[1], 16),)), key)
