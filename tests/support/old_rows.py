"""Builds the rows that earlier cluster formats have left on a disk (kvnode/storage/FORMAT.md)."""

import struct

from kvnode.model.attributes import subjects_in
from kvnode.model.codec import attributes_of
from kvnode.model.subjects import SUBJECT_PREFIX_BYTES
from kvnode.storage.keys import (
    BUCKET_DIGEST_PREFIX,
    RECORD_PREFIX,
    RECORD_TOTALS_KEY,
    SEALING_PROGRESS_KEY,
    SUBJECT_TRIE_PREFIX,
    UNSEALED_DIGEST_PREFIX,
    UNSEALED_TOTALS_KEY,
    document_id_of,
    subject_index_key,
)
from tests.support.memory import MemoryEngine

#: count, deleted count, newest id's time, XOR of the digests, length of a bucket.
_TOTALS = struct.Struct(">QQQQQ")


def changes_to_format_7(rows):
    """Return the changes that move the unsealed parts of the digests into the sealed rows."""
    changes = {}
    for key, part in rows.items():
        if key.startswith(UNSEALED_DIGEST_PREFIX):
            whole_key = BUCKET_DIGEST_PREFIX + key.removeprefix(UNSEALED_DIGEST_PREFIX)
            digest = int.from_bytes(part) ^ int.from_bytes(rows.get(whole_key, b""))
            changes |= {key: None, whole_key: digest.to_bytes(len(part)) if digest else None}
    if UNSEALED_TOTALS_KEY in rows:
        *counts, total, bucket_ms = _TOTALS.unpack(rows[UNSEALED_TOTALS_KEY])
        total ^= _TOTALS.unpack(rows[RECORD_TOTALS_KEY])[3]
        changes[RECORD_TOTALS_KEY] = _TOTALS.pack(*counts, total, bucket_ms)
        changes[UNSEALED_TOTALS_KEY] = None
    return changes


def rows_of_format_6(rows):
    """Return the rows that format 6 has for the same records. None of them was sealed."""
    old = {
        key: value
        for key, value in (rows | changes_to_format_7(rows)).items()
        if value is not None and not key.startswith((SUBJECT_TRIE_PREFIX, SEALING_PROGRESS_KEY))
    }
    for key, value in rows.items():
        if key.startswith(RECORD_PREFIX):
            for subject_hash in subjects_in(attributes_of(value)):
                prefix = subject_hash[:SUBJECT_PREFIX_BYTES]
                old[subject_index_key(prefix, document_id_of(key))] = b""
    return old


class WritesUnsealed:
    """Makes an engine store plaintext until it has keys, so that only a rewrite erases its rows."""

    def _prepare_batch(self):
        super()._prepare_batch()
        if self.key_ring is None:
            self._keys_to_seal = []


class UnsealedEngine(WritesUnsealed, MemoryEngine):
    """An engine in memory that never gets keys."""

    def ensure_key_files(self):
        """Leave the database without keys."""
