"""Packs fixed-layout rows, and reports a stored row of the wrong size as corruption."""

import struct
from collections.abc import Iterator
from typing import Any, Final

from kvnode.errors import CorruptBlock


class FixedSizeRowStruct:
    """A wrapper of ``struct.Struct`` that raises CorruptBlock if a row has the wrong size."""

    def __init__(self, layout: str) -> None:
        self._struct = struct.Struct(layout)
        self.size: Final = self._struct.size
        self.pack: Final = self._struct.pack

    def unpack(self, row: bytes) -> tuple[Any, ...]:
        try:
            return self._struct.unpack(row)
        except struct.error as error:
            raise CorruptBlock(f"a database row is corrupt: {error}") from error

    def unpack_from(self, row: bytes) -> tuple[Any, ...]:
        """Unpack the fields at the start of a longer row. Raises CorruptBlock."""
        try:
            return self._struct.unpack_from(row)
        except struct.error as error:
            raise CorruptBlock(f"a database row is corrupt: {error}") from error

    def iter_unpack(self, rows: bytes) -> Iterator[tuple[Any, ...]]:
        try:
            return self._struct.iter_unpack(rows)
        except struct.error as error:
            raise CorruptBlock(f"a database row is corrupt: {error}") from error
