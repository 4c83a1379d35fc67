"""Builds the ids and the records of new documents."""

import hashlib
from collections.abc import Callable
from functools import partial

import msgspec

from kvnode import native
from kvnode.codec import encode
from kvnode.record import FINGERPRINT_BYTES, NEVER_MS, Create, Record
from kvnode.topology.ids import (
    UUID7_RANDOM_BYTES,
    DocumentId,
    PartitionId,
    masked,
    uuid7,
    uuid8_of_key,
)

#: The stored ids and the encoded records in turn, and each document with the id that its client
#: sees.
Built = tuple[list[bytes], list[tuple[DocumentId, Create]]]


class NewDocument(msgspec.Struct, frozen=True, gc=False):
    """A document that a client wants to create."""

    #: Any text of at most CONTENT_BYTES_MAX bytes in UTF-8.
    content: str
    #: The TTL, at least 1. With None the document lives until it is deleted.
    ttl_s: int | None = None
    #: 1 to 255 bytes in UTF-8. A repeated key gets the first response again.
    key: str | None = None


def new_documents(
    wanted: list[NewDocument],
    now_ms: int,
    random: bytes,
    partition: int,
    partitions: int,
    cluster_id: bytes,
    tenant: str,
    mask: bytes,
) -> Built:
    """Build documents.

    Args:
        random: UUID7_RANDOM_BYTES for each document without a key. Its id is built from these and
            the time, and belongs to ``partition``.
        mask: What the tenant's ids are XORed with in the store.
    """
    flat: list[bytes] = []
    made: list[tuple[DocumentId, Create]] = []
    for new in wanted:
        content, ttl_s = new.content.encode(), new.ttl_s or 0
        checksum = hashlib.sha256(content).digest()
        if new.key is None:
            drawn, random = random[:UUID7_RANDOM_BYTES], random[UUID7_RANDOM_BYTES:]
            document_id = uuid7(now_ms, drawn, PartitionId(partition), partitions)
            fingerprint = bytes(FINGERPRINT_BYTES)
        else:
            document_id = uuid8_of_key(cluster_id, tenant, new.key)
            fingerprint = _fingerprint(checksum, ttl_s)
        stored_id = masked(document_id, int.from_bytes(mask, "big"))
        expires_at_ms = now_ms + 1000 * ttl_s if ttl_s else NEVER_MS
        create = Create(content, now_ms, expires_at_ms, checksum, fingerprint)
        flat += stored_id, encode(stored_id, Record(create))
        made.append((document_id, create))
    return flat, made


def _fingerprint(checksum: bytes, ttl_s: int) -> bytes:
    """Hash the content and the TTL of a keyed create. A retry must not differ in either."""
    return hashlib.blake2b(
        checksum + ttl_s.to_bytes(8, "big"), digest_size=FINGERPRINT_BYTES
    ).digest()


def builder() -> Callable[..., Built]:
    """Return ``new_documents``, or the native core's version of it."""
    return new_documents if native.core is None else partial(native.core.new_documents, Create)
