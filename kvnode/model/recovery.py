"""Decides whether a deleted document can be recovered, and builds the document that replaces it.

Rules
-----
1. A recovered document is a new one, and has a new date: as a *copy* with another id, or as the
   next generation of its key. Its attribute ``recovered`` remembers the original.
2. Erasures judge it by the date of the original. An erasure that covers the original thus covers
   the recovered document too, whether it has raced with the recovery or is replayed later.
3. Under its key, it may follow only the very document that it recovers. The key may have been
   used or erased since that document was read.
4. An erasure must find the copies of a key's earlier documents, of which no record is left. So a
   key has a few *slots*, which are ids that depend on nothing else. A copy takes the first free
   slot. Release 0.3 derived the id from the document's creation time instead.
"""

from typing import Final

from msgspec.structs import replace

from kvnode.model.attributes import (
    Recovery,
    decode_attributes,
    encode_attributes,
    recovery_in,
)
from kvnode.model.endings import Cause
from kvnode.model.record import FINGERPRINT_BYTES, NEVER_EXPIRES_MS, Create, Record, Status
from kvnode.topology.ids import (
    RECOVERY_KEY_PREFIX,
    DocumentId,
    format_document_id,
    id_from_idempotency_key,
    is_derived_from_key,
)

#: Erasing a key reads all its slots (rule 4).
SLOTS_PER_KEY: Final = 4


def id_of_copy(cluster_id: bytes, tenant: str, original_id: DocumentId, number: int) -> DocumentId:
    """Return the id of a recovered copy. ``number`` is a slot or a date (rule 4)."""
    key = RECOVERY_KEY_PREFIX + format_document_id(original_id) + f" {number}" * bool(number)
    return id_from_idempotency_key(cluster_id, tenant, key)


def numbers_of_copies(original_id: DocumentId, created_at_ms: int) -> list[int]:
    """Return each ``number`` that a copy can have. Only a key's document needs its date."""
    slots = range(SLOTS_PER_KEY if is_derived_from_key(original_id) else 1)
    return [*dict.fromkeys([*slots, created_at_ms])]


def original_date_ms(create: Create) -> int:
    """Return the date that an erasure compares with its cutoff (rule 2)."""
    recovery = recovery_in(create.attributes)
    return create.created_at_ms if recovery is None else recovery.first_created_at_ms


def deletion_time_ms(record: Record) -> int | None:
    """Return when a document was first deleted. A second delete only restarts its window."""
    if (tombstone := record.tombstone) is None:
        return None
    ending = tombstone.ending
    return ending.at_ms if ending and ending.cause is Cause.DELETED else tombstone.deleted_at_ms


def why_not_recoverable(record: Record, now_ms: int, content_expiry_ms: int | None) -> str:
    """Return why a record's document cannot be recovered, or "" if it can."""
    if record.status(now_ms) is Status.ACTIVE:
        return "is not deleted"
    if record.tombstone is not None and record.tombstone.erased and not record.has_expired(now_ms):
        return "cannot be recovered: its content was erased"
    expires_at_ms = (record.create or record).expires_at_ms
    if record.has_expired(now_ms) or NEVER_EXPIRES_MS != expires_at_ms <= now_ms:
        return "cannot be recovered: its TTL has passed"
    if record.create is None:
        return "cannot be recovered: no responding replica has its content"
    if content_expiry_ms is not None and content_expiry_ms <= now_ms:
        return "cannot be recovered: its recovery window has passed"
    return ""


def copy_without_key(deleted: Record, now_ms: int) -> Create:
    """Return a deleted document as a new one, which keeps its tenant but has no key."""
    original = deleted.create
    assert original is not None
    stored = decode_attributes(original.attributes)
    # No erasure order concerns any other document, and a plain one stays on the fast paths.
    may_be_ordered = stored.tenant is not None or stored.subjects
    recovery = Recovery(original_date_ms(original)) if may_be_ordered else None
    attributes = encode_attributes(
        replace(stored, key=None, put_tag=b"", traces=b"", recovered=recovery)
    )
    return replace(
        original,
        created_at_ms=max(now_ms, deleted.created_at_ms),
        # The fingerprint is needed only to cover attributes. Without them, it would make the
        # copy look like an old document that has a key but did not record it.
        fingerprint=original.fingerprint if attributes else bytes(FINGERPRINT_BYTES),
        attributes=attributes,
        generation=0,
    )


def successor_under_key(deleted: Record, now_ms: int) -> Create:
    """Return a deleted document as the value of a put, whose election gives it a generation."""
    original = deleted.create
    assert original is not None
    stored = decode_attributes(original.attributes)
    recovery = Recovery(
        original_date_ms(original),
        stored.recovered.first_generation if stored.recovered else original.generation,
        original.created_at_ms,
        deletion_time_ms(deleted) or 0,
    )
    attributes = encode_attributes(replace(stored, put_tag=b"", traces=b"", recovered=recovery))
    return replace(original, created_at_ms=now_ms, attributes=attributes, generation=0)


def is_copy_of(original: Create, copy: Create | None, recovered_ms: int) -> bool:
    """Return whether a key's copy stands for this document, and not for an earlier one.

    ``recovered_ms`` is the date of the copy, or of the first one if it is a copy of a copy.
    """
    is_same = copy is not None and copy.checksum == original.checksum
    return is_same and recovered_ms >= original_date_ms(original)


def may_follow(wanted: Create, previous: Record | None) -> bool:
    """Return False if a put recovers a document, but its free key has another record (rule 3)."""
    recovery = recovery_in(wanted.attributes)
    if recovery is None or not recovery.predecessor_created_at_ms:
        return True
    return (
        previous is not None
        and previous.created_at_ms == recovery.predecessor_created_at_ms
        and previous.tombstone is not None
        and not previous.tombstone.erased
    )
