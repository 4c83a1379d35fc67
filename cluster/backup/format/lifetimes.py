"""Decides when a backup no longer needs a tombstone. This module does no IO.

After a purge, a tombstone serves only a restore onto old disks, which may still have its document.
That ends once every document that the tombstone hides has expired by itself. The time is the line's
*expiry bound*. A tombstone without a bound stays.

Rules
-----
1. A secret expires within the tombstone retention, so its tombstone needs no stored bound.
2. Most other tombstones do not record their document's TTL. The writer takes it from the time
   bucket in which the index lists the document, and stores it in the line.
3. A key's generation also hides all earlier ones, which may have had no TTL. So it has a bound only
   if the backup has seen each of them. The index carries the bound from one line to the next.
4. A carried bound names its document, because an older release may have written later lines.
"""

import zlib
from typing import Final, NamedTuple

from cluster.backup.format.generations import CLOCK_SKEW_ALLOWANCE_MS
from kvnode.topology.ids import is_derived_from_key, is_secret_id
from kvnode.views.backup import BackupLine

_TAG_BITS: Final = 24
_SECONDS_BITS: Final = 40
#: A UUIDv7 starts with its time.
_ID_TIME_BYTES: Final = 6


class Earlier(NamedTuple):
    """What a backup knows about the previous line of an id."""

    generation: int
    expired_by_ms: int


def expiry_bound_ms(document_id: bytes, line: BackupLine, earlier: Earlier | None) -> int:
    """Return the bound of a new line, or 0 if it has none (rules 2 and 3)."""
    document = line.deleted_document or line
    own_ms = max(line.expires_at_ms, document.expires_at_ms)
    if line.content is not None and not line.expires_at_ms:
        return 0
    if earlier is None:
        return 0 if line.generation else own_ms
    if line.generation:
        follows = line.generation - earlier.generation in (0, 1)
        return max(own_ms, earlier.expired_by_ms) if own_ms and follows else 0
    is_same = line.deleted_document is not None or not is_derived_from_key(document_id)
    return own_ms or (earlier.expired_by_ms if is_same and not earlier.generation else 0)


def earlier_in_bucket(line: BackupLine, bucket_end_ms: int) -> Earlier | None:
    """Describe a first generation that the index lists in a bucket of expiring documents."""
    # Once the bucket has ended, the key may have had another first generation, without a TTL.
    created_at_ms = (line.deleted_document or line).created_at_ms
    return Earlier(0, bucket_end_ms) if created_at_ms < bucket_end_ms else None


def pack_bound(generation: int, created_at_ms: int, expired_by_ms: int) -> int:
    """Return a bound as the index stores it (rule 4). Without a key, pass two zeros."""
    seconds = min(-(-expired_by_ms // 1000), (1 << _SECONDS_BITS) - 1)
    return _tag(generation, created_at_ms) << _SECONDS_BITS | seconds


def unpack_bound(generation: int, created_at_ms: int, packed: int) -> Earlier | None:
    """Undo ``pack_bound``. Returns None if the bound is that of another document."""
    tag, seconds = divmod(packed, 1 << _SECONDS_BITS)
    return Earlier(generation, 1000 * seconds) if tag == _tag(generation, created_at_ms) else None


def _tag(generation: int, created_at_ms: int) -> int:
    return zlib.crc32(b"%d %d" % (generation, created_at_ms)) % (1 << _TAG_BITS)


def needed_until_ms(document_id: bytes, tombstone: BackupLine, retention_ms: int) -> int | None:
    """Return until when old disks may need a tombstone, or None for always.

    Args:
        retention_ms: The longest tombstone retention that the cluster is known to have had.
    """
    assert tombstone.deleted_at_ms is not None
    if is_secret_id(document_id):
        # A clock that was ahead has dated the id, and the secret's expiry with it.
        created_ms = max(int.from_bytes(document_id[:_ID_TIME_BYTES]), tombstone.deleted_at_ms)
        bound_ms = created_ms + max(retention_ms, tombstone.delete_at_ms - tombstone.deleted_at_ms)
    else:
        bound_ms = tombstone.expired_by_ms or expiry_bound_ms(document_id, tombstone, None)
    return bound_ms + CLOCK_SKEW_ALLOWANCE_MS if bound_ms else None
