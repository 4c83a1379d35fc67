"""Finds dropped content whose erasure nothing has arranged, and the digests that outlive it.

LevelDB keeps a dropped value in its files. So the commit must list the value's key for destruction,
or mark its range for a rewrite. A hash of the content counts as content, because guesses can be
checked against it.

A range that is marked already needs no second mark. So a missing mark shows only after an erasure
pass has cleared the range, and some histories have a short erasure deadline (``conditions``).
"""

import struct
from bisect import bisect_left
from collections import defaultdict
from types import SimpleNamespace

from kvnode.errors import CorruptRecord, UnsupportedFormat
from kvnode.model.codec import decode, encode
from kvnode.model.record import Record
from kvnode.replica.conflicts import _CONFLICT_ROW, IdempotencyConflict
from kvnode.replica.erasure_marks import OLD_DIGESTS, ErasureMarks
from kvnode.replica.hashtree import digest_of, leaf_number_of
from kvnode.replica.hints import decode_hint
from kvnode.replica.outbox import ENTRY_ROW
from kvnode.replica.quarantine import _QUARANTINE_ROW_HEADER
from kvnode.replica.votes import decode_vote
from kvnode.storage import keys
from tests.simulation.atlas import readable


def unmarked_drops(disk, changes, partitions):
    """Return the keys whose content a commit drops, and which nothing will erase.

    Args:
        disk: The disk before the commit.
    """
    dropped = [
        key
        for key, after in changes.items()
        if key[:1] in _CONTENT_OF
        and (content := _content(key, disk.values.get(key)))
        and content != _content(key, after)
    ]
    if not dropped:
        return []
    slot_of = ErasureMarks(SimpleNamespace(), None, partitions, 0).slot_of
    marks = _marked_ranges(disk, changes)
    listed = b"".join(
        row or b""
        for key, row in (disk.stored_changes or {}).items()
        if key.startswith(keys.KEY_RING_PREFIX)
    )

    def will_be_erased(key):
        reference = disk.key_of(key)
        is_row_erased = slot_of(key) in marks or (reference and reference in listed)
        # The Merkle digests are hashes of records.
        return is_row_erased and (key[:1] != keys.RECORD_PREFIX or OLD_DIGESTS in marks)

    return [key for key in dropped if not will_be_erased(key)]


def revealing_leaves(disk):
    """Return the Merkle leaves with a stored digest that covers content which is not on the disk.

    Such a digest is no XOR of the leaf's documents, as they were before any delete.
    """
    harmless, unknown, stored = defaultdict(lambda: {0}), set(), []
    for key, value in disk.values.items():
        if key.startswith(keys.MERKLE_LEAF_CHANGES_PREFIX):
            stored += struct.iter_unpack(">HQ", value[8:])
        elif key.startswith(keys.MERKLE_LEAF_SNAPSHOT_PREFIX):
            stored += enumerate(struct.unpack(">4096Q", value[8:]), key[1] * 4096)
        elif key.startswith(keys.RECORD_PREFIX):
            document_id = keys.document_id_of(key)
            leaf, record = leaf_number_of(document_id), readable(document_id, value)
            if record is None or len(harmless[leaf]) > 1000:
                unknown.add(leaf)
            elif record.create is not None:
                digest = digest_of(document_id, encode(document_id, Record(record.create)))
                harmless[leaf] |= {other ^ digest for other in harmless[leaf]}
    return {leaf for leaf, digest in stored if digest and digest not in harmless[leaf]} - unknown


def _marked_ranges(disk, changes):
    """Return the first key of each range that is marked after a commit."""
    prefix, stored = keys.PENDING_ERASURE_PREFIX, disk.sorted_keys
    before = stored[bisect_left(stored, prefix) : bisect_left(stored, keys.prefix_end_key(prefix))]
    return [
        key.removeprefix(prefix)
        for key in (*before, *changes)
        if key.startswith(prefix) and changes.get(key, True) is not None
    ]


def _content(key, value):
    """Return the content or the hash in a row, or a false value if the row has neither."""
    if value is None:
        return None
    try:
        return _CONTENT_OF[key[:1]](key, value)
    except CorruptRecord, UnsupportedFormat:
        # An unreadable row may contain anything.
        return value


def _in_record(document_id, encoded):
    return encoded and decode(document_id, encoded).create


def _in_outbox(_, value):
    *_, document_id = ENTRY_ROW.unpack_from(value)
    return _in_record(document_id, value[ENTRY_ROW.size :])


def _in_vote(key, value):
    return decode_vote(keys.document_id_of(key), value).proposal.create.content


def _in_format5_vote(key, value):
    is_vote = key == keys.idempotency_vote_key(keys.document_id_of(key))
    return is_vote and value


def _in_conflict(_, value):
    return IdempotencyConflict(*_CONFLICT_ROW.unpack(value)).kept_fingerprint.strip(b"\0")


#: For each kind of row that can hold content, by its prefix, the function that extracts it.
_CONTENT_OF = {
    keys.RECORD_PREFIX: lambda key, value: _in_record(keys.document_id_of(key), value),
    keys.HINT_PREFIX: lambda key, value: _in_record(
        keys.document_id_of(key), decode_hint(value)[1]
    ),
    keys.QUARANTINE_PREFIX: lambda key, value: _in_record(
        keys.document_id_of(key), value[_QUARANTINE_ROW_HEADER.size :]
    ),
    keys.OUTBOX_PREFIX: _in_outbox,
    keys.KEY_VOTE_PREFIX: _in_vote,
    keys.IDEMPOTENCY_VOTE_PREFIX: _in_format5_vote,
    keys.IDEMPOTENCY_CONFLICT_PREFIX: _in_conflict,
}
CONTENT_PREFIXES = frozenset(_CONTENT_OF)
