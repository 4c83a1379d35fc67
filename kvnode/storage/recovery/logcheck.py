"""Parses LevelDB's log files, and determines whether they are intact, torn or corrupt.

The write-ahead log (``*.log``) and the manifest (``MANIFEST-*``) share the *log* format:

    log     := block of 32 KiB ...          the last one may be shorter
    block   := record ...                   a record never crosses into the next block
    record  := crc(4) length(2) type(1) payload(length)       little-endian
    crc     := masked CRC-32C of type and payload

LevelDB appends one *batch* at a time. A batch is either a single record, or one record in each
block that it spans: FIRST, any number of MIDDLE, and LAST. The last batch may be followed by
preallocated zeros (``kvnode/native/env.h``).

Rules
-----
1. A power cut during a write leaves an invalid, *torn* batch. The batch's 512-byte sectors may have
   reached the disk in any order, or not at all, so later records of the same batch may be intact.
   An invalid batch counts as torn unless rule 2 shows that it is corrupt.
2. The log is *corrupt* in two cases:
   (a) A valid batch follows the invalid batch, which must therefore once have been intact.
   (b) Flipping one bit or changing the length field makes the invalid batch valid. A bit in an
       all-zero sector does not count, because that sector may never have been written.
3. If the last batch is corrupt in more than one bit, and not just in its length field, it cannot be
   distinguished from a torn batch.

Source: LevelDB 1.23, doc/log_format.md, db/log_reader.cc and db/version_edit.cc. The formats are
the same in 1.22, which plyvel bundles.
"""

import io
import re
import struct
from collections.abc import Iterator
from typing import BinaryIO, Final, NamedTuple

from crc32c import crc32c

_BLOCK_BYTES: Final = 32 * 1024
_OS_PAGE_BYTES: Final = 4096
#: The smallest unit that a disk writes atomically. A commit that overwrites preallocated zeros can
#: be torn at any sector, because there is no file size update that waits for all of its data.
_SECTOR_BYTES: Final = 512
#: This many zeros at the end of a page mean that the page was not fully written. Real records have
#: no such run of zeros at exactly that position.
_TORN_PAGE_SUFFIX: Final = bytes(64)
_RECORD_HEADER: Final = struct.Struct("<IHB")
#: The polynomial of CRC-32C, reflected.
_CRC32C_POLYNOMIAL: Final = 0x82F63B78
#: The record types: a whole batch, and the first and last fragments of a batch that spans blocks.
_FULL, _FIRST, _LAST = 1, 2, 4
#: A batch in the write-ahead log starts with its first sequence number and its count of changes.
_BATCH_HEADER: Final = struct.Struct("<QI")
#: Matches the type byte of a record that may start a batch. The sequence number follows the type,
#: and its last byte is 0 because it has only 56 bits.
_BATCH_START_PATTERN: Final = re.compile(rb"[\x01\x02](?=.{7}\x00)", re.DOTALL)
#: The fields of a manifest entry (version edit), by tag: "v" is a varint, and "s" a string.
_MANIFEST_FIELDS_BY_TAG: Final = {
    1: "s",
    2: "v",
    3: "v",
    4: "v",
    5: "vs",
    6: "vv",
    7: "vvvss",
    9: "v",
}
_LOG_NUMBER_TAG, _NEXT_FILE_TAG, _LAST_SEQUENCE_TAG = 2, 3, 4
_TABLE_REMOVED_TAG, _TABLE_ADDED_TAG = 6, 7
#: LevelDB appends a sequence number and a type to each key.
_KEY_TRAILER_BYTES: Final = 8


class InvalidBatch(NamedTuple):
    """The position and kind of the first invalid batch in a LevelDB log file."""

    #: The offset at which the invalid batch starts.
    offset: int
    #: Whether the batch is corrupt (rule 2) rather than torn.
    is_corruption: bool
    #: Whether part of the batch never reached the disk, and reads as zeros.
    has_missing_sector: bool


def find_invalid_batch(log: BinaryIO) -> InvalidBatch | None:
    """Return the first invalid batch of a log; None if it is intact. Reads a block at a time."""
    offset, batch_start = 0, None
    earlier = latest = b""
    while block := log.read(_BLOCK_BYTES):
        position, size_bytes, view = 0, len(block), memoryview(block)
        while position + _RECORD_HEADER.size <= size_bytes:
            crc, length, kind = _RECORD_HEADER.unpack_from(block, position)
            start = position + _RECORD_HEADER.size
            computed = crc32c(view[start - 1 : start + length])
            if (
                ((computed >> 15 | computed << 17) + 0xA282EAD8) & 0xFFFFFFFF != crc
                or start + length > size_bytes
                or not _FULL <= kind <= _LAST
                or (kind <= _FIRST) != (batch_start is None)
            ):
                if batch_start is None and _has_only_zeros_left(block[position:], log):
                    return None
                at = offset + position if batch_start is None else batch_start
                if _has_corrupt_length(block, position) or _has_flipped_bit(block, position):
                    return InvalidBatch(at, is_corruption=True, has_missing_sector=False)
                is_followed = _is_followed_by_valid_batch(
                    block, position, log, _next_sequence_number(earlier, latest), at
                )
                return InvalidBatch(at, is_followed, _has_unwritten_sector(block, position))
            if batch_start is None:
                earlier, latest = latest, block[start : start + min(length, _BATCH_HEADER.size)]
                batch_start = offset + position
            if kind in (_FULL, _LAST):
                batch_start = None
            position = start + length
        if batch_start is None and size_bytes < _BLOCK_BYTES and any(block[position:]):
            batch_start = offset + position
        offset += size_bytes
    return (
        InvalidBatch(batch_start, is_corruption=False, has_missing_sector=False)
        if batch_start is not None
        else None
    )


def _has_only_zeros_left(rest: bytes, log: BinaryIO) -> bool:
    """Return whether the rest of a log consists only of preallocated zeros."""
    saved_offset = log.tell()
    while rest and not rest.strip(b"\0"):
        rest = log.read(_BLOCK_BYTES)
    log.seek(saved_offset)
    return not rest


def _next_sequence_number(earlier: bytes, latest: bytes) -> int | None:
    """Return the sequence number at which the next batch should start; None if unknown.

    ``latest`` is the header of the last valid batch, and ``earlier`` is the header of the batch
    before it.
    """
    if len(earlier) < _BATCH_HEADER.size or len(latest) < _BATCH_HEADER.size:
        return None
    number, count = _BATCH_HEADER.unpack(latest)
    return number + count if sum(_BATCH_HEADER.unpack(earlier)) == number else None


def _is_followed_by_valid_batch(
    block: bytes, position: int, log: BinaryIO, number: int | None, at: int
) -> bool:
    """Return whether a valid batch follows the invalid record at ``position``.

    Such a batch normally starts where the invalid record ends. If that record's length is corrupt
    too, the batch may start anywhere.

    Document content or stale disk content may look like a batch, so a candidate must also have a
    plausible sequence number. Each put or delete uses one sequence number and at least one byte of
    the log. So a real batch's sequence number cannot exceed ``number`` by more than the number of
    bytes read since offset ``at``.

    Args:
        number: The lowest sequence number that a later batch can have; None if it is unknown.
        at: The offset in the log at which the invalid batch starts.
    """
    while len(block) >= position + _RECORD_HEADER.size:
        _, length, _ = _RECORD_HEADER.unpack_from(block, position)
        start = position + _RECORD_HEADER.size
        candidates = [position, start + length]
        candidates += (
            match.start() - _RECORD_HEADER.size + 1
            for match in _BATCH_START_PATTERN.finditer(block, start)
        )
        for candidate in candidates:
            start = candidate + _RECORD_HEADER.size
            numbered = int.from_bytes(block[start : start + 8], "little")
            if (
                number is None or number <= numbered <= number + log.tell() - at
            ) and _is_valid_batch_start(block, candidate):
                return True
        block, position = log.read(_BLOCK_BYTES), 0
    return False


def _is_valid_batch_start(block: bytes, position: int) -> bool:
    if position + _RECORD_HEADER.size > len(block):
        return False
    crc, length, kind = _RECORD_HEADER.unpack_from(block, position)
    end = position + _RECORD_HEADER.size + length
    if kind not in (_FULL, _FIRST) or end > len(block):
        return False
    return masked_crc(crc32c(memoryview(block)[position + _RECORD_HEADER.size - 1 : end])) == int(
        crc
    )


def _has_flipped_bit(block: bytes, position: int) -> bool:
    """Return whether a record is invalid because of a single flipped bit.

    Each payload bit changes the CRC in a unique way, independently of the other bits, so the
    difference between the stored and the computed CRC identifies the bit.

    Returns False if the bit lies in a sector that is all zeros. That sector may never have been
    written, and its intended content may have been all zeros except for this bit. The cause would
    then be a torn write rather than corruption.
    """
    crc, length, _ = _RECORD_HEADER.unpack_from(block, position)
    end = position + _RECORD_HEADER.size + length
    if end > len(block):
        return False
    computed = crc32c(memoryview(block)[position + _RECORD_HEADER.size - 1 : end])
    if (difference := masked_crc(computed) ^ crc).bit_count() == 1:
        return _is_sector_written(block, position, position + (difference.bit_length() - 1) // 8)
    rotated = crc - 0xA282EAD8 & 0xFFFFFFFF
    changed = computed ^ (rotated >> 17 | rotated << 15) & 0xFFFFFFFF
    # Start with the last bit's effect on the CRC, and work backwards.
    change = _CRC32C_POLYNOMIAL
    for bit in range(8 * (length + 1)):
        if change == changed:
            return _is_sector_written(block, position, end - 1 - bit // 8)
        change = change >> 1 ^ (_CRC32C_POLYNOMIAL if change & 1 else 0)
    return False


def _is_sector_written(block: bytes, position: int, offset: int) -> bool:
    """Return whether the sector that contains ``offset`` has any nonzero bytes.

    Bytes before ``position`` are ignored.
    """
    sector = offset - offset % _SECTOR_BYTES
    return any(block[max(sector, position) : sector + _SECTOR_BYTES])


def _has_corrupt_length(block: bytes, position: int) -> bool:
    """Return whether a record would be valid with a different length field."""
    crc, length, kind = _RECORD_HEADER.unpack_from(block, position)
    if not _FULL <= kind <= _LAST:
        return False
    start = position + _RECORD_HEADER.size
    computed = crc32c(bytes((kind,)))
    for end in range(start, len(block) + 1):
        if masked_crc(computed) == crc:
            return bool(end != start + length)
        computed = crc32c(block[end : end + 1], computed)
    return False


def _has_unwritten_sector(block: bytes, position: int) -> bool:
    """Return whether part of an invalid record seems never to have reached the disk.

    The signs are a sector of zeros, or zeros up to the end of a page. The latter occurs if the
    kernel writes a page to disk while the record is still being copied into it.
    """
    _, length, _ = _RECORD_HEADER.unpack_from(block, position)
    end = min(position + _RECORD_HEADER.size + length, len(block))
    sectors = range(position - position % _SECTOR_BYTES, end, _SECTOR_BYTES)
    pages = range(position - position % _OS_PAGE_BYTES, end, _OS_PAGE_BYTES)
    return not all(_is_sector_written(block, position, sector) for sector in sectors) or any(
        block[: page + _OS_PAGE_BYTES].endswith(_TORN_PAGE_SUFFIX) for page in pages
    )


class Table(NamedTuple):
    """The number, level and key range of one LevelDB table (SSTable)."""

    file_number: int
    level: int
    first_key: bytes
    last_key: bytes


class FilesListedInManifest(NamedTuple):
    """The files that a LevelDB manifest lists, after all its edits have been applied."""

    #: The number of the oldest log that has not been flushed to tables; None if there is none.
    oldest_unflushed_log_number: int | None
    #: The tables, by their numbers.
    tables: dict[int, Table]


def parse_manifest(manifest: bytes) -> FilesListedInManifest | None:
    """Parse the intact part of a manifest. Returns None if the file is not a manifest."""
    log_number, live = None, dict[int, Table]()
    try:
        for change in valid_batches(manifest):
            position = 0
            while position < len(change):
                tag, position = decode_varint(change, position)
                values, keys = [], []
                for field in _MANIFEST_FIELDS_BY_TAG[tag]:
                    value, position = decode_varint(change, position)
                    if field == "s":
                        position += value
                        keys.append(change[position - value : position - _KEY_TRAILER_BYTES])
                    values.append(value)
                if tag == _LOG_NUMBER_TAG:
                    log_number = values[0]
                elif tag == _TABLE_REMOVED_TAG:
                    live.pop(values[1], None)
                elif tag == _TABLE_ADDED_TAG:
                    live[values[1]] = Table(values[1], values[0], *keys)
    except ValueError, LookupError:
        return None
    return FilesListedInManifest(log_number, live)


class SequenceRange(NamedTuple):
    """The range of sequence numbers in a write-ahead log."""

    first: int
    #: The sequence number after the last one.
    stop: int


def sequence_range_of(log: bytes) -> SequenceRange | None:
    """Return the sequence numbers in the intact part of a log; None if it has no batch."""
    numbered = [
        _BATCH_HEADER.unpack_from(batch)
        for batch in valid_batches(log)
        if len(batch) >= _BATCH_HEADER.size
    ]
    return SequenceRange(numbered[0][0], sum(numbered[-1])) if numbered else None


def valid_batches(log: bytes) -> Iterator[bytes]:
    """Yield a log's batches, reassembled from their records, up to the first invalid one."""
    found = find_invalid_batch(io.BytesIO(log))
    end = found.offset if found is not None else len(log)
    batch = b""
    for first in range(0, end, _BLOCK_BYTES):
        block = log[first : min(first + _BLOCK_BYTES, end)]
        position = 0
        while position + _RECORD_HEADER.size <= len(block):
            _, length, kind = _RECORD_HEADER.unpack_from(block, position)
            position += _RECORD_HEADER.size + length
            payload = block[position - length : position]
            batch = payload if kind in (_FULL, _FIRST) else batch + payload
            if kind in (_FULL, _LAST):
                yield batch


def encode_empty_manifest(next_file_number: int) -> bytes:
    """Return the manifest of an empty database whose files are numbered from a given number."""
    fields = _LOG_NUMBER_TAG, 0, _NEXT_FILE_TAG, next_file_number, _LAST_SEQUENCE_TAG, 0
    edit = b"".join(map(_encode_varint, fields))
    return _RECORD_HEADER.pack(masked_crc(crc32c(bytes([_FULL]) + edit)), len(edit), _FULL) + edit


def _encode_varint(value: int) -> bytes:
    if value < 0x80:
        return bytes([value])
    return bytes([value & 0x7F | 0x80]) + _encode_varint(value >> 7)


def masked_crc(crc: int) -> int:
    return ((crc >> 15 | crc << 17) + 0xA282EAD8) & 0xFFFFFFFF


def decode_varint(encoded: bytes, position: int) -> tuple[int, int]:
    """Decode a varint, and return its value and the position after it."""
    value = 0
    for shift in range(0, 64, 7):
        byte = encoded[position]
        position += 1
        value |= (byte & 0x7F) << shift
        if byte < 0x80:
            return value, position
    raise ValueError("a varint in a LevelDB file exceeds 64 bits")
