"""Decompresses what is left of a data file, which is a series of zstd frames of complete lines.

A frame can be read up to the block that has its first fault, and the next frame starts afresh.
"""

from collections.abc import Generator, Iterable, Iterator
from compression import zstd
from itertools import groupby
from typing import Final

from cluster.spool import Spool

ZSTD_MAGIC: Final = b"\x28\xb5\x2f\xfd"
_READ_BYTES: Final = 64 * 1024
#: The call that finds a fault returns nothing, so each call gets little to decompress.
_OUTPUT_BYTES: Final = 4096


def decompress_lines(chunks: Iterable[bytes | None]) -> Iterator[bytes | None]:
    """Yield the complete lines in a file's chunks. In both, None stands for something missing."""
    for is_missing, run in groupby(chunks, key=lambda chunk: chunk is None):
        if is_missing:
            yield None
            continue
        with Spool() as spool:
            spool.writelines(filter(None, run))
            start = 0
            while start < spool.size:
                if (end := (yield from _decompress_frame(spool, start))) is None:
                    yield None
                    end = _find_frame(spool, start + 1)
                start = end


def _decompress_frame(spool: Spool, position: int) -> Generator[bytes, None, int | None]:
    """Yield the lines of one frame. Returns where it ends, or None if it has a fault."""
    frame, pending = zstd.ZstdDecompressor(), bytearray()
    while not frame.eof:
        compressed = spool.read_at(position, _READ_BYTES) if frame.needs_input else b""
        if frame.needs_input and not compressed:
            return None
        position += len(compressed)
        try:
            output = frame.decompress(compressed, _OUTPUT_BYTES)
        except zstd.ZstdError:
            return None
        pending += output
        if b"\n" in output:
            *lines, pending = pending.split(b"\n")
            yield from map(bytes, lines)
    return None if pending else position - len(frame.unused_data)


def _find_frame(spool: Spool, start: int) -> int:
    """Return the position of the next frame, or else the spool's size."""
    for position in range(start, spool.size, _READ_BYTES):
        found = spool.read_at(position, _READ_BYTES + len(ZSTD_MAGIC)).find(ZSTD_MAGIC)
        if found >= 0:
            return position + found
    return spool.size
