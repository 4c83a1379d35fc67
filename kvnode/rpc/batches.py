"""Packs and unpacks the records in a message.

Records are sent as a flat list of alternating ids and encoded records. Between regions the list is
packed as a *batch*, which may be compressed.

Compression blocks the sender's event loop, and saves space only if the documents are similar. So if
a batch does not shrink enough, the next few batches are sent uncompressed.
"""

import zlib
from collections.abc import Iterable, Sequence
from typing import Final

import msgpack
import msgspec

from kvnode.topology.ids import DOCUMENT_ID_BYTES

CODEC_UNCOMPRESSED: Final = 0
CODEC_ZLIB: Final = 1
#: The limit on records in a batch, which equals the size of one read from the outbox.
RECORDS_MAX: Final = 1024
#: The limit on a batch's decompressed size.
UNPACKED_BYTES_MAX: Final = 1024 * 1024
#: The exclusive upper limit of a time bucket's number, which takes six bytes in a database key
#: (``kvnode.storage.keys``).
BUCKET_NUMBER_LIMIT: Final = 1 << 48
#: The exclusive upper limit of a time in milliseconds, which takes eight bytes in the database.
_TIMESTAMP_LIMIT: Final = 1 << 64
#: Compression is worthwhile only if a batch shrinks to at most this fraction of its size.
_COMPRESSED_RATIO_MAX: Final = 0.8
#: The number of batches that are sent uncompressed after one that did not shrink enough.
_COMPRESSION_PAUSE_BATCHES: Final = 64
#: zlib's fastest level. Higher levels cost more than the bytes that they save.
_ZLIB_LEVEL: Final = 1


class BatchPacker:
    """Packs batches of records for another region. Pauses compression when it saves little."""

    def __init__(self) -> None:
        self._uncompressed_batches_left = 0

    def pack(self, pairs: Iterable[tuple[bytes, bytes]]) -> tuple[int, bytes]:
        """Return (codec, batch) for pairs of document id and encoded record."""
        plain: bytes = msgpack.packb([part for pair in pairs for part in pair])
        if self._uncompressed_batches_left:
            self._uncompressed_batches_left -= 1
            return CODEC_UNCOMPRESSED, plain
        packed = zlib.compress(plain, _ZLIB_LEVEL)
        if len(packed) > _COMPRESSED_RATIO_MAX * len(plain):
            self._uncompressed_batches_left = _COMPRESSION_PAUSE_BATCHES
            return CODEC_UNCOMPRESSED, plain
        return CODEC_ZLIB, packed


def unpack_batch(codec: int, batch: bytes) -> list[bytes]:
    """Decode a batch into a list of alternating ids and records.

    Raises ValueError.
    """
    if codec not in (CODEC_UNCOMPRESSED, CODEC_ZLIB):
        raise ValueError("a batch of records must be either uncompressed or zlib-compressed")
    if codec == CODEC_ZLIB:
        decompressor = zlib.decompressobj()
        try:
            batch = decompressor.decompress(batch, UNPACKED_BYTES_MAX)
        except zlib.error as error:
            raise ValueError(f"the batch of records is malformed: {error}") from error
        if not decompressor.eof:
            raise ValueError("the compressed batch is truncated, or is too large when unpacked")
    try:
        return msgspec.msgpack.decode(batch, type=list[bytes])
    except msgspec.DecodeError as error:
        raise ValueError(f"the batch of records is malformed: {error}") from error


def parse_record_pairs(flat: Sequence[bytes], records_max: int) -> list[tuple[bytes, bytes]]:
    """Validate a list of alternating document ids and encoded records, and return it as pairs.

    Raises:
        TypeError: The list is malformed, or has too many records.
    """
    if len(flat) > 2 * records_max:
        raise TypeError(f"the message has {len(flat) // 2} records, but the limit is {records_max}")
    if len(flat) % 2:
        raise TypeError("the message ends with a document id that has no record")
    ids = flat[::2]
    if not {*map(len, ids)} <= {DOCUMENT_ID_BYTES}:
        raise TypeError("a document id in a message must be 16 bytes")
    return list(zip(ids, flat[1::2], strict=True))


def check_partition(partition: object, partitions: int) -> None:
    if not (isinstance(partition, int) and 0 <= partition < partitions):
        raise ValueError(f"the partition number must be an integer from 0 to {partitions - 1}")


def check_time_bucket_number(number: object) -> None:
    if not (isinstance(number, int) and 0 <= number < BUCKET_NUMBER_LIMIT):
        raise ValueError(
            f"the time bucket number must be an integer from 0 to {BUCKET_NUMBER_LIMIT - 1}"
        )


def check_timestamp_ms(unix_ms: object) -> None:
    if not (isinstance(unix_ms, int) and 0 <= unix_ms < _TIMESTAMP_LIMIT):
        raise ValueError("a timestamp must be in Unix milliseconds, as an unsigned 64-bit integer")


def check_raw_document_id(document_id: object) -> bytes:
    """Validate and return a document id from a message. Raises TypeError."""
    if not (isinstance(document_id, bytes) and len(document_id) == DOCUMENT_ID_BYTES):
        raise TypeError("a document id in a message must be 16 bytes")
    return document_id
