"""Records of the largest size that a node accepts."""

from random import Random

from kvnode.model.record import CONTENT_BYTES_MAX, Create, Record
from kvnode.topology.ids import DocumentId

CONTENT = Random(0).randbytes(CONTENT_BYTES_MAX)


def large(expires_at_ms=0):
    return Record(Create(CONTENT, 1, expires_at_ms, b"c" * 32, b"f" * 16))


def ids(count, tail=b"\x00\x00"):
    return [DocumentId(number.to_bytes(14, "big") + tail) for number in range(1, count + 1)]
