"""Reads LevelDB's logs as LevelDB does, and tells whether they are whole, torn or damaged.

The write-ahead log (``*.log``) and the list of tables (``MANIFEST-*``) are both *logs*:

    log     := block of 32 KiB ...          the last one may be shorter
    block   := record ...                   a record never crosses into the next block
    record  := crc(4) length(2) type(1) payload(length)       little-endian
    crc     := masked CRC-32C of type and payload

LevelDB appends a *batch* at once. It is either one record, or it has one record in each block that
it touches: a FIRST one, MIDDLE ones and a LAST one. Behind the last batch there may be zeros, over
which the next ones would have been written (``kvnode/native/env.h``).

Rules
-----
1. A batch is *torn* if it is not whole and nothing valid was written behind it. That is what a
   power cut leaves of a write in flight. Its 512-byte sectors may have reached the disk in any
   order, or not at all. So later records of the same batch may be intact.
2. Otherwise the log is *damaged* there. If a valid batch stands behind, it was written later, so
   the broken one was whole once. The same holds if a change of a single bit, or another length,
   makes the broken batch whole, unless that bit is in a sector that reads as never written.
3. A last batch with more damage than that can't be told from a torn one.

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
_PAGE_BYTES: Final = 4096
#: The smallest unit that a disk writes atomically. A commit that overwrites preallocated zeros can
#: be torn at any sector, because no change of the file's size waits for all of its data.
_SECTOR_BYTES: Final = 512
#: So many zeros at the end of a page mean that the page is missing. Texts and records have no such
#: run of zeros just there.
_ZEROS: Final = bytes(64)
_HEADER: Final = struct.Struct("<IHB")
#: The polynomial of CRC-32C, reflected.
_POLYNOMIAL: Final = 0x82F63B78
_FULL, _FIRST, _LAST = 1, 2, 4
#: A batch of the write-ahead log begins with the number of its first change, and their count.
_BATCH: Final = struct.Struct("<QI")
#: Finds the type of a record that may begin a batch. The batch's number follows the type, and its
#: last byte is 0 because it has 56 bits.
_BATCHES: Final = re.compile(rb"[\x01\x02](?=.{7}\x00)", re.DOTALL)
#: The fields of a change in the list of tables, by tag: "v" is a number, "s" a string.
_FIELDS: Final = {1: "s", 2: "v", 3: "v", 4: "v", 5: "vs", 6: "vv", 7: "vvvss", 9: "v"}
_LOG_NUMBER_TAG, _REMOVED_TAG, _ADDED_TAG = 2, 6, 7


class Break(NamedTuple):
    #: Where the broken batch begins.
    at: int
    #: Whether the batch is damaged (rule 2); otherwise it is torn.
    is_corruption: bool
    #: Whether the batch is broken because a part of it never reached the disk, and is zeros.
    has_missing_sector: bool


def find_broken_batch(log: BinaryIO) -> Break | None:
    """Return where a log stops being whole; None if it is whole. Reads a block at a time."""
    offset, begun = 0, None
    earlier = latest = b""
    while block := log.read(_BLOCK_BYTES):
        place, size_bytes, view = 0, len(block), memoryview(block)
        while place + _HEADER.size <= size_bytes:
            crc, length, kind = _HEADER.unpack_from(block, place)
            start = place + _HEADER.size
            found = crc32c(view[start - 1 : start + length])
            if (
                ((found >> 15 | found << 17) + 0xA282EAD8) & 0xFFFFFFFF != crc
                or start + length > size_bytes
                or not _FULL <= kind <= _LAST
                or (kind <= _FIRST) != (begun is None)
            ):
                if begun is None and _is_room(block[place:], log):
                    return None
                at = offset + place if begun is None else begun
                if _has_other_length(block, place) or _has_flipped_bit(block, place):
                    return Break(at, is_corruption=True, has_missing_sector=False)
                is_followed = _goes_on(block, place, log, _next_number(earlier, latest), at)
                return Break(at, is_followed, _lacks_sector(block, place))
            if begun is None:
                earlier, latest = latest, block[start : start + min(length, _BATCH.size)]
                begun = offset + place
            if kind in (_FULL, _LAST):
                begun = None
            place = start + length
        if begun is None and size_bytes < _BLOCK_BYTES and any(block[place:]):
            begun = offset + place
        offset += size_bytes
    return (
        Break(begun, is_corruption=False, has_missing_sector=False) if begun is not None else None
    )


def _is_room(rest: bytes, log: BinaryIO) -> bool:
    """Return whether there are only zeros up to the end of a log."""
    behind = log.tell()
    while rest and not rest.strip(b"\0"):
        rest = log.read(_BLOCK_BYTES)
    log.seek(behind)
    return not rest


def _next_number(earlier: bytes, latest: bytes) -> int | None:
    """Return the number that follows the latest batch; None if these batches have no numbers."""
    if len(earlier) < _BATCH.size or len(latest) < _BATCH.size:
        return None
    number, count = _BATCH.unpack(latest)
    return number + count if sum(_BATCH.unpack(earlier)) == number else None


def _goes_on(block: bytes, place: int, log: BinaryIO, number: int | None, at: int) -> bool:
    """Return whether a later batch stands behind the place where a log stops being whole.

    It begins where the broken record ends, or anywhere if the length of that record is damaged too.
    Text in a document, or old content of the disk, may look like a batch. So the batch must also
    have a plausible number. The broken batch began ``at`` an offset, and each of its changes took
    one number and at least one byte.

    Args:
        number: The lowest number that a later batch can have; None if this log has no numbers.
    """
    while len(block) >= place + _HEADER.size:
        _, length, _ = _HEADER.unpack_from(block, place)
        start = place + _HEADER.size
        places = [place, start + length]
        places += (found.start() - _HEADER.size + 1 for found in _BATCHES.finditer(block, start))
        for behind in places:
            start = behind + _HEADER.size
            numbered = int.from_bytes(block[start : start + 8], "little")
            if (number is None or number <= numbered <= number + log.tell() - at) and _begins_batch(
                block, behind
            ):
                return True
        block, place = log.read(_BLOCK_BYTES), 0
    return False


def _begins_batch(block: bytes, place: int) -> bool:
    if place + _HEADER.size > len(block):
        return False
    crc, length, kind = _HEADER.unpack_from(block, place)
    end = place + _HEADER.size + length
    if kind not in (_FULL, _FIRST) or end > len(block):
        return False
    return _masked(crc32c(memoryview(block)[place + _HEADER.size - 1 : end])) == int(crc)


def _has_flipped_bit(block: bytes, place: int) -> bool:
    """Return whether a record is broken because of a single bit.

    Each bit of the payload changes the CRC in its own way, whatever the other bits are. So the
    difference between the two CRCs names the bit.

    A missing sector may have held only one bit of the record that was set. So a sector of zeros
    does not count as a flipped bit.
    """
    crc, length, _ = _HEADER.unpack_from(block, place)
    end = place + _HEADER.size + length
    if end > len(block):
        return False
    found = crc32c(memoryview(block)[place + _HEADER.size - 1 : end])
    if (difference := _masked(found) ^ crc).bit_count() == 1:
        return _is_written(block, place, place + (difference.bit_length() - 1) // 8)
    rotated = crc - 0xA282EAD8 & 0xFFFFFFFF
    changed = found ^ (rotated >> 17 | rotated << 15) & 0xFFFFFFFF
    # The change by the last bit; the loop goes on with the bit before it, and so on.
    change = _POLYNOMIAL
    for bit in range(8 * (length + 1)):
        if change == changed:
            return _is_written(block, place, end - 1 - bit // 8)
        change = change >> 1 ^ (_POLYNOMIAL if change & 1 else 0)
    return False


def _is_written(block: bytes, place: int, offset: int) -> bool:
    """Return whether the sector with ``offset`` has any data from the record at ``place`` on."""
    sector = offset - offset % _SECTOR_BYTES
    return any(block[max(sector, place) : sector + _SECTOR_BYTES])


def _has_other_length(block: bytes, place: int) -> bool:
    crc, length, kind = _HEADER.unpack_from(block, place)
    if not _FULL <= kind <= _LAST:
        return False
    start = place + _HEADER.size
    found = crc32c(bytes((kind,)))
    for end in range(start, len(block) + 1):
        if _masked(found) == crc:
            return bool(end != start + length)
        found = crc32c(block[end : end + 1], found)
    return False


def _lacks_sector(block: bytes, place: int) -> bool:
    """Return whether a broken record has a sector of zeros, or zeros up to the end of a page.

    The kernel may write a page back while the record is being copied into it.
    """
    _, length, _ = _HEADER.unpack_from(block, place)
    end = min(place + _HEADER.size + length, len(block))
    sectors = range(place - place % _SECTOR_BYTES, end, _SECTOR_BYTES)
    pages = range(place - place % _PAGE_BYTES, end, _PAGE_BYTES)
    return not all(_is_written(block, place, sector) for sector in sectors) or any(
        block[: page + _PAGE_BYTES].endswith(_ZEROS) for page in pages
    )


class Tables(NamedTuple):
    """The files that a list of tables names at its end."""

    #: The number of the first log whose writes are not in tables; None if the list names none.
    log_number: int | None
    #: The numbers of the tables.
    live: frozenset[int]


def read_tables(manifest: bytes) -> Tables | None:
    """Read a list of tables, as far as it is whole; None if the file is something else."""
    log_number, live = None, set()
    try:
        for change in _payloads(manifest):
            place = 0
            while place < len(change):
                tag, place = _varint(change, place)
                values = []
                for field in _FIELDS[tag]:
                    value, place = _varint(change, place)
                    if field == "s":
                        place += value
                    values.append(value)
                if tag == _LOG_NUMBER_TAG:
                    log_number = values[0]
                elif tag == _REMOVED_TAG:
                    live.discard(values[1])
                elif tag == _ADDED_TAG:
                    live.add(values[1])
    except (ValueError, LookupError):
        return None
    return Tables(log_number, frozenset(live))


class Changes(NamedTuple):
    """The numbers of the changes in a write-ahead log."""

    first: int
    #: The number behind the last one.
    stop: int


def changes_in(log: bytes) -> Changes | None:
    """Return the numbers of a log's changes, as far as it is whole; None without any batch."""
    numbered = [_BATCH.unpack_from(batch) for batch in _payloads(log) if len(batch) >= _BATCH.size]
    return Changes(numbered[0][0], sum(numbered[-1])) if numbered else None


def _payloads(log: bytes) -> Iterator[bytes]:
    """Yield the batches of a log, joined from their records, up to the first broken one."""
    found = find_broken_batch(io.BytesIO(log))
    end = found.at if found is not None else len(log)
    whole = b""
    for first in range(0, end, _BLOCK_BYTES):
        block = log[first : min(first + _BLOCK_BYTES, end)]
        place = 0
        while place + _HEADER.size <= len(block):
            _, length, kind = _HEADER.unpack_from(block, place)
            place += _HEADER.size + length
            payload = block[place - length : place]
            whole = payload if kind in (_FULL, _FIRST) else whole + payload
            if kind in (_FULL, _LAST):
                yield whole


def _masked(crc: int) -> int:
    return ((crc >> 15 | crc << 17) + 0xA282EAD8) & 0xFFFFFFFF


def _varint(encoded: bytes, place: int) -> tuple[int, int]:
    """Return a number with seven bits in each byte, and the place behind it."""
    value = 0
    for shift in range(0, 64, 7):
        byte = encoded[place]
        place += 1
        value |= (byte & 0x7F) << shift
        if byte < 0x80:
            return value, place
    raise ValueError("a number of more than 64 bits")
