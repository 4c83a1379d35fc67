"""Classifies an encoded record as valid, corrupt, or written by a newer release."""

from contextlib import suppress

from kvnode.errors import CorruptRecord, UnsupportedFormat
from kvnode.model.codec import verify


def is_record_valid(document_id: bytes, encoded: bytes) -> bool:
    """Return whether a record is intact and has a version that this release can read."""
    try:
        verify(document_id, encoded)
    except CorruptRecord, UnsupportedFormat:
        return False
    return True


def is_record_from_newer_release(document_id: bytes, encoded: bytes) -> bool:
    """Return whether a record is intact, but was written by a newer release.

    Such a record must never be dropped or overwritten.
    """
    return not (is_record_valid(document_id, encoded) or is_record_corrupt(document_id, encoded))


def is_record_corrupt(document_id: bytes, encoded: bytes) -> bool:
    """Return whether a record is corrupt. An unknown record version is not corruption."""
    try:
        with suppress(UnsupportedFormat):
            verify(document_id, encoded)
    except CorruptRecord:
        return True
    return False
