"""Classifies an encoded record as valid, corrupt, or written by a later release."""

from contextlib import suppress

from kvnode.codec import verify
from kvnode.errors import CorruptRecord, UnsupportedFormat


def is_valid(document_id: bytes, encoded: bytes) -> bool:
    """Whether a record is intact, and of a version that this release reads."""
    try:
        verify(document_id, encoded)
    except (CorruptRecord, UnsupportedFormat):
        return False
    return True


def is_unsupported(document_id: bytes, encoded: bytes) -> bool:
    """Whether a record is intact and of a later release. It must never be dropped or replaced."""
    return not (is_valid(document_id, encoded) or is_corrupt(document_id, encoded))


def is_corrupt(document_id: bytes, encoded: bytes) -> bool:
    try:
        with suppress(UnsupportedFormat):
            verify(document_id, encoded)
    except CorruptRecord:
        return True
    return False
