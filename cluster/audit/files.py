"""Reads LevelDB's files without LevelDB, which would hide replaced and deleted values.

The layouts are in LevelDB's doc/log_format.md and doc/table_format.md, and in Snappy's
format_description.txt. Stele does not compress its tables, but LevelDB's own tools do.
"""

import os
from collections.abc import Iterator
from typing import BinaryIO, Final

_LOG_BLOCK_BYTES: Final = 32_768
_LOG_HEADER_BYTES: Final = 7
_CHUNK_BYTES: Final = 32 * _LOG_BLOCK_BYTES
_TABLE_MAGIC: Final = (0xDB4775248B80FB57).to_bytes(8, "little")
_FOOTER_BYTES: Final = 48
_SNAPPY: Final = 1
#: A literal's tag from this value on gives the size of its length instead of the length.
_LONG_LITERAL: Final = 60
_VARINT_CONTINUES: Final = 0x80


class CorruptTable(Exception):
    """A table's index, or one of its compressed blocks, cannot be decoded."""


def chunks(file: BinaryIO) -> Iterator[bytes]:
    """Yield the bytes that a file has now. A running node could append to it forever."""
    for offset in range(0, _size(file), _CHUNK_BYTES):
        yield os.pread(file.fileno(), _CHUNK_BYTES, offset)


def joined_log(file: BinaryIO) -> Iterator[bytes]:
    """Yield a log without the header that starts each block, and that may interrupt a value.

    No header is parsed, so a corrupt one hides nothing.
    """
    for chunk in chunks(file):
        starts = range(0, len(chunk), _LOG_BLOCK_BYTES)
        yield b"".join(chunk[at + _LOG_HEADER_BYTES : at + _LOG_BLOCK_BYTES] for at in starts)


def is_complete_table(file: BinaryIO) -> bool:
    return _footer(file).endswith(_TABLE_MAGIC)


def decompressed_blocks(table: BinaryIO) -> Iterator[bytes]:
    """Yield the compressed data blocks of a complete table. Raises CorruptTable."""
    size = _size(table)

    def read(offset: int, count: int) -> bytes:
        if offset + count > size:
            raise CorruptTable
        return os.pread(table.fileno(), count, offset)

    try:
        (_, _, index_at, index_bytes), _ = _varints(_footer(table), 0, 4)
        index = read(index_at, index_bytes)
        if read(index_at + index_bytes, 1)[0] == _SNAPPY:
            index = _snappy_decompress(index)
        restarts = int.from_bytes(index[-4:], "little")
        offset, end = 0, len(index) - 4 * (restarts + 1)
        if end < 0:
            raise CorruptTable
        while offset < end:
            (_, key_bytes, value_bytes), offset = _varints(index, offset, 3)
            (block_at, block_bytes), _ = _varints(index, offset + key_bytes, 2)
            offset += key_bytes + value_bytes
            if (compression := read(block_at + block_bytes, 1)[0]) == _SNAPPY:
                yield _snappy_decompress(read(block_at, block_bytes))
            elif compression:
                raise CorruptTable
    except IndexError as error:
        raise CorruptTable from error


def _size(file: BinaryIO) -> int:
    return os.fstat(file.fileno()).st_size


def _footer(file: BinaryIO) -> bytes:
    return os.pread(file.fileno(), _FOOTER_BYTES, max(0, _size(file) - _FOOTER_BYTES))


def _snappy_decompress(packed: bytes) -> bytes:
    (size,), offset = _varints(packed, 0, 1)
    plain = bytearray()
    while offset < len(packed):
        kind, upper = packed[offset] & 3, packed[offset] >> 2
        extra = (max(0, upper - _LONG_LITERAL + 1), 1, 2, 4)[kind]
        number = int.from_bytes(packed[offset + 1 : offset + 1 + extra], "little")
        offset += 1 + extra
        if kind == 0:
            length = (number if extra else upper) + 1
            plain += packed[offset : offset + length]
            offset += length
            continue
        length, distance = (
            (upper + 1, number) if kind > 1 else (4 + upper % 8, upper >> 3 << 8 | number)
        )
        if not distance:
            raise CorruptTable
        # A copy may overlap with its own output.
        plain += (plain[-distance:][:length] * (length // distance + 1))[:length]
    if len(plain) != size:
        raise CorruptTable
    return bytes(plain)


def _varints(data: bytes, offset: int, count: int) -> tuple[list[int], int]:
    """Decode ``count`` varints at an offset, and return them with the offset after them."""
    numbers = []
    for _ in range(count):
        number = shift = 0
        while data[offset] & _VARINT_CONTINUES:
            number |= (data[offset] ^ _VARINT_CONTINUES) << shift
            offset, shift = offset + 1, shift + 7
        numbers.append(number | data[offset] << shift)
        offset += 1
    return numbers, offset
