"""Finds the rows whose content a commit drops without marking their key range for erasure.

LevelDB keeps a dropped value in its files until its range is rewritten, and only marked ranges are
rewritten. A hash of the content counts as content, because guesses can be checked against it.

A range that is marked already needs no second mark. So a missing mark shows only after an erasure
pass has cleared the range, and some histories have a short erasure deadline (``conditions``).
"""

from bisect import bisect_left

from kvnode.errors import CorruptRecord, UnsupportedFormat
from kvnode.model.codec import decode
from kvnode.replica.conflicts import _CONFLICT_ROW, IdempotencyConflict
from kvnode.replica.erasure_marks import ErasureMarks
from kvnode.replica.hints import decode_hint
from kvnode.replica.outbox import ENTRY_ROW
from kvnode.replica.quarantine import _QUARANTINE_ROW_HEADER
from kvnode.replica.votes import decode_vote
from kvnode.storage import keys

#: The Merkle digests are hashes of records, so their ranges are marked together with a record's.
_DIGESTS = (keys.MERKLE_LEAF_SNAPSHOT_PREFIX, keys.BUCKET_DIGEST_PREFIX)


def unmarked_drops(disk, changes, partitions):
    """Return the keys whose content a commit drops, and which no mark covers after the commit.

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
    end_of = ErasureMarks(None, None, partitions, 0).range_end_key
    starts = _marked_ranges(disk, changes)

    def is_marked(key):
        return any(start <= key < end_of(start) for start in starts if start[:1] == key[:1])

    return [
        key
        for key in dropped
        if not is_marked(key)
        or (key.startswith(keys.RECORD_PREFIX) and not all(map(is_marked, _DIGESTS)))
    ]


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
    except (CorruptRecord, UnsupportedFormat):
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
