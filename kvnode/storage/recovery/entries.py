"""Reads the entries of LevelDB's tables and logs, without a manifest.

    table   := data_block ... meta_block ... index_block footer(48)
    footer  := metaindex_handle index_handle padding magic(8)
    handle  := offset(varint) size(varint)           the size excludes the block's trailer
    block   := entry ... restart(4) ... restart_count(4), then the trailer compression(1) crc(4)
    entry   := shared(varint) unshared(varint) value_size(varint) key_suffix value
    batch   := sequence(8) count(4) (kind(1) key [value]) ...      one batch of a log

A key in a table ends with 8 bytes, its sequence number and its kind. Each function raises
ValueError or LookupError for corrupt content, and OSError.

Source: LevelDB 1.23, doc/table_format.md, table/block_builder.cc and db/write_batch.cc.
"""

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from crc32c import crc32c

from kvnode.storage.recovery.logcheck import decode_varint, masked_crc, valid_batches

#: A key, its negated sequence number, whether it is a put, and its value. Entries therefore sort
#: as they do in a table: by key, with the newest first.
type Entry = tuple[bytes, int, bool, bytes]

_FOOTER_BYTES: Final = 48
_TABLE_MAGIC: Final = (0xDB4775248B80FB57).to_bytes(8, "little")
_BLOCK_TRAILER_BYTES: Final = 5
_BATCH_HEADER_BYTES: Final = 12
#: Enough for the lengths and the key of any entry.
_FIRST_KEY_BYTES_MAX: Final = 4096


def has_footer(table: Path) -> bool:
    """Return whether a table was written to its end."""
    return _read_footer(table).endswith(_TABLE_MAGIC)


def table_entries(table: Path) -> Iterator[Entry]:
    """Yield the entries of a complete table, in their order."""
    footer = _read_footer(table)
    _, position = decode_varint(footer, 0)
    _, position = decode_varint(footer, position)
    for _, handle in _block_entries(_read_block(table, footer[position:])):
        for key, value in _block_entries(_read_block(table, handle)):
            yield _entry(key, value)


def first_version(table: Path) -> tuple[bytes, int]:
    """Return the key and the negated sequence number that a table, complete or not, starts with."""
    start = _read(table, 0, _FIRST_KEY_BYTES_MAX)
    _, position = decode_varint(start, 0)
    key_bytes, position = decode_varint(start, position)
    _, position = decode_varint(start, position)
    return _entry(start[position : position + key_bytes], b"")[:2]


def log_entries(log: bytes) -> Iterator[Entry]:
    """Yield the entries in the intact part of a log, in the order of their writes."""
    for batch in valid_batches(log):
        sequence, position = int.from_bytes(batch[:8], "little"), _BATCH_HEADER_BYTES
        while position < len(batch):
            is_put, value = bool(batch[position]), b""
            key, position = _decode_string(batch, position + 1)
            if is_put:
                value, position = _decode_string(batch, position)
            yield key, -sequence, is_put, value
            sequence += 1


def _entry(key: bytes, value: bytes) -> Entry:
    return key[:-8], -int.from_bytes(key[-7:], "little"), bool(key[-8]), value


def _decode_string(encoded: bytes, position: int) -> tuple[bytes, int]:
    size_bytes, position = decode_varint(encoded, position)
    return encoded[position : position + size_bytes], position + size_bytes


def _block_entries(block: bytes) -> Iterator[tuple[bytes, bytes]]:
    end = len(block) - 4 * (1 + int.from_bytes(block[-4:], "little"))
    position, key = 0, b""
    while position < end:
        shared, position = decode_varint(block, position)
        unshared, position = decode_varint(block, position)
        value_bytes, position = decode_varint(block, position)
        key = key[:shared] + block[position : position + unshared]
        position += unshared + value_bytes
        yield key, block[position - value_bytes : position]


def _read_block(table: Path, handle: bytes) -> bytes:
    offset, position = decode_varint(handle, 0)
    size_bytes, _ = decode_varint(handle, position)
    block = _read(table, offset, size_bytes + _BLOCK_TRAILER_BYTES)
    if masked_crc(crc32c(block[:-4])) != int.from_bytes(block[-4:], "little"):
        raise ValueError(f"{table.name} is corrupt at byte {offset}")
    if block[size_bytes]:
        raise ValueError(f"{table.name} is compressed")
    return block[:size_bytes]


def _read_footer(table: Path) -> bytes:
    return _read(table, max(0, table.stat().st_size - _FOOTER_BYTES), _FOOTER_BYTES)


def _read(table: Path, offset: int, size_bytes: int) -> bytes:
    # A merge reads all tables at once, and a process can't keep that many open.
    with table.open("rb", buffering=0) as file:
        # A corrupt handle may have any size.
        left_bytes = os.fstat(file.fileno()).st_size - offset
        return (
            os.pread(file.fileno(), min(size_bytes, left_bytes), offset) if left_bytes > 0 else b""
        )
