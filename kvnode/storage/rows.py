"""Packs rows of a fixed layout, and reports stored rows that don't have it as damage."""

import struct
from collections.abc import Iterator
from typing import Any, Final

from kvnode.errors import CorruptBlock


class Row:
    """A ``struct.Struct`` that raises CorruptBlock for bytes that ``pack`` can't have made."""

    def __init__(self, layout: str) -> None:
        self._struct = struct.Struct(layout)
        self.size: Final = self._struct.size
        self.pack: Final = self._struct.pack

    def unpack(self, row: bytes) -> tuple[Any, ...]:
        try:
            return self._struct.unpack(row)
        except struct.error as error:
            raise CorruptBlock(f"a row is damaged: {error}") from error

    def unpack_from(self, row: bytes) -> tuple[Any, ...]:
        """Return the fields at the beginning of a longer row. Raises CorruptBlock."""
        try:
            return self._struct.unpack_from(row)
        except struct.error as error:
            raise CorruptBlock(f"a row is damaged: {error}") from error

    def iter_unpack(self, rows: bytes) -> Iterator[tuple[Any, ...]]:
        try:
            return self._struct.iter_unpack(rows)
        except struct.error as error:
            raise CorruptBlock(f"a row is damaged: {error}") from error
