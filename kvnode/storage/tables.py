"""Lists LevelDB's tables and logs, so that the engine can verify that old files are gone."""

import re
from pathlib import Path
from typing import Any, Final, NamedTuple

#: A line of the property "leveldb.sstables" (``Version::DebugString``): a table's number and size,
#: then its first and its last key, each with a sequence number and a type.
_TABLE_LINE_PATTERN: Final = re.compile(rb" (\d+):\d+\['(.*)' @ \d+ : \d \.\. '(.*)' @ \d+ : \d\]")
_LEVEL_HEADING_PATTERN: Final = re.compile(rb"--- level (\d+) ---")
#: LevelDB escapes exactly the bytes that are not printable ASCII.
_ESCAPED_BYTE_PATTERN: Final = re.compile(rb"\\x([0189a-f][0-9a-f]|7f)")


class Table(NamedTuple):
    """The number, level and key range of one LevelDB table (SSTable)."""

    file_number: int
    level: int
    first_key: bytes
    last_key: bytes


def live_tables(database: Any) -> list[Table]:  # noqa: ANN401
    """Return the tables that the database currently uses."""
    tables, level = [], 0
    for line in database.get_property(b"leveldb.sstables").splitlines():
        if heading := _LEVEL_HEADING_PATTERN.fullmatch(line):
            level = int(heading[1])
            continue
        table = _TABLE_LINE_PATTERN.fullmatch(line)
        assert table is not None, f"LevelDB lists a table in an unknown form: {line!r}"
        tables.append(Table(int(table[1]), level, _unescape(table[2]), _unescape(table[3])))
    return tables


def file_numbers(directory: Path, suffix: str) -> frozenset[int]:
    """Return the numbers of all LevelDB files with ``suffix``, including obsolete files.

    Raises OSError.
    """
    paths = directory.iterdir()
    return frozenset(
        int(path.stem) for path in paths if path.suffix == suffix and path.stem.isdigit()
    )


def _unescape(key: bytes) -> bytes:
    return _ESCAPED_BYTE_PATTERN.sub(lambda escape: bytes((int(escape[1], 16),)), key)
