"""``SortedSpool`` is an external merge sort, whose memory does not depend on the number of rows.

Rows are sorted in memory in batches, which are spooled as *runs* of compressed blocks. When a level
has too many runs, they are merged into one run of the next level. Reading merges all levels.
"""

import heapq
import marshal
from collections.abc import Iterable, Iterator
from compression import zstd
from contextlib import AbstractContextManager
from typing import Any, Final

from cluster.spool import Spool

#: A sort key of strings and numbers, and a value.
Row = tuple[tuple[Any, ...], bytes]

_BATCH_BYTES: Final = 4 * 1024 * 1024
#: A merge has one block of each run in memory.
_BLOCK_BYTES: Final = 32 * 1024
_RUNS_PER_LEVEL_MAX: Final = 16
#: About what Python needs for a row, apart from its value.
_ROW_OVERHEAD_BYTES: Final = 400
_LENGTH_BYTES: Final = 4


class SortedSpool(AbstractContextManager["SortedSpool"]):
    """Yields the rows that were added in order, any number of times. Raises SpoolError."""

    def __init__(self) -> None:
        self._batch: list[Row] = []
        self._batch_bytes = 0
        self._levels: list[_Level] = []

    def __exit__(self, *_: object) -> None:
        self.clear()

    def __iter__(self) -> Iterator[Row]:
        self._batch.sort()
        return heapq.merge(self._batch, *(run for level in self._levels for run in level.runs()))

    def add(self, key: tuple[Any, ...], value: bytes = b"") -> None:
        self._batch.append((key, value))
        self._batch_bytes += _ROW_OVERHEAD_BYTES + len(value)
        if self._batch_bytes >= _BATCH_BYTES:
            self._batch.sort()
            self._add_run(0, self._batch)
            self._batch, self._batch_bytes = [], 0

    def clear(self) -> None:
        """Discard all rows, and delete the temporary files."""
        self._batch, self._batch_bytes = [], 0
        while self._levels:
            self._levels.pop().spool.close()

    def _add_run(self, depth: int, rows: Iterable[Row]) -> None:
        if depth == len(self._levels):
            self._levels.append(_Level())
        level = self._levels[depth]
        level.add_run(rows)
        if len(runs := level.runs()) == _RUNS_PER_LEVEL_MAX:
            self._add_run(depth + 1, heapq.merge(*runs))
            self._levels[depth] = _Level()
            level.spool.close()


class _Level:
    """Runs of about the same size, in one temporary file."""

    def __init__(self) -> None:
        self.spool = Spool()
        self._extents: list[tuple[int, int]] = []

    def runs(self) -> list[Iterator[Row]]:
        return [self._read(start, end) for start, end in self._extents]

    def add_run(self, rows: Iterable[Row]) -> None:
        start, block, size = self.spool.size, list[Row](), 0
        for row in rows:
            block.append(row)
            if (size := size + _ROW_OVERHEAD_BYTES + len(row[1])) >= _BLOCK_BYTES:
                self._write(block)
                block, size = [], 0
        self._write(block)
        self._extents.append((start, self.spool.size))

    def _write(self, block: list[Row]) -> None:
        # The directory of temporary files may be in memory.
        packed = zstd.compress(marshal.dumps(block), level=1)
        self.spool.write(len(packed).to_bytes(_LENGTH_BYTES) + packed)

    def _read(self, offset: int, end: int) -> Iterator[Row]:
        while offset < end:
            length = int.from_bytes(self.spool.read_at(offset, _LENGTH_BYTES))
            packed = self.spool.read_at(offset + _LENGTH_BYTES, length)
            offset += _LENGTH_BYTES + length
            yield from marshal.loads(zstd.decompress(packed))  # noqa: S302 (written above)
