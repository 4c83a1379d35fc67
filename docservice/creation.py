"""Builds the ids and the records of new documents."""

import hashlib
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

import msgspec

from kvnode import native
from kvnode.attributes import NO_ATTRIBUTES, Attributes, StoredAttributes, encode_attributes
from kvnode.codec import encode
from kvnode.record import FINGERPRINT_BYTES, NEVER_MS, V1_CONTENT_BYTES_MAX, Create, Record
from kvnode.store import TOGETHER_MAX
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
#: A batch of creates ends before it exceeds this size, unless it has only one document.
BATCH_BYTES_MAX: Final = TOGETHER_MAX * V1_CONTENT_BYTES_MAX


class NewDocument(msgspec.Struct, frozen=True, gc=False):
    """A document that a client wants to create."""

    #: Text is stored as UTF-8, so it is the same document as those bytes.
    content: str | bytes
    #: The TTL, at least 1. With None the document lives until it is deleted.
    ttl_s: int | None = None
    #: 1 to 255 bytes in UTF-8. A repeated key gets the first response again.
    key: str | None = None
    attributes: Attributes = NO_ATTRIBUTES
    #: Whether the create fails if its key has a document, even one with the same content.
    exclusive: bool = False


def is_plain(new: NewDocument) -> bool:
    """Whether a document is text that fits record version 1. The native core builds only those."""
    content = new.content
    return (
        isinstance(content, str)
        and (len(content) if content.isascii() else len(content.encode())) <= V1_CONTENT_BYTES_MAX
        and new.attributes is NO_ATTRIBUTES
        and not new.exclusive
    )


def normalised(new: NewDocument) -> NewDocument:
    """Return the same document, as a plain one if it fits record version 1, else with bytes."""
    content = bytes_of(new.content)
    if (
        len(content) <= V1_CONTENT_BYTES_MAX
        and new.attributes == NO_ATTRIBUTES
        and not new.exclusive
        and _is_utf8(content)
    ):
        return NewDocument(content.decode(), new.ttl_s, new.key)
    return msgspec.structs.replace(new, content=content)


def bytes_of(content: str | bytes) -> bytes:
    return content.encode() if isinstance(content, str) else content


def batches_of(wanted: Sequence[NewDocument]) -> list[list[int]]:
    """Split normalised documents into batches, and return the indexes of each.

    Plain documents are kept apart, so that they are stored even if the cluster does not yet allow
    record version 2.
    """
    plain: list[int] = []
    batches, size = [plain], BATCH_BYTES_MAX + 1
    for at, new in enumerate(wanted):
        if isinstance(new.content, str):
            plain.append(at)
            continue
        size += len(new.content)
        if size > BATCH_BYTES_MAX:
            batches.append([])
            size = len(new.content)
        batches[-1].append(at)
    return batches if plain else batches[1:]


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
        random: UUID7_RANDOM_BYTES for each document that has no key or is exclusive. An id is
            built from these and the time, and belongs to ``partition``. An exclusive document
            stores them as its nonce.
        mask: What the tenant's ids are XORed with in the store.
    """
    flat: list[bytes] = []
    made: list[tuple[DocumentId, Create]] = []
    for new in wanted:
        content, ttl_s, drawn = bytes_of(new.content), new.ttl_s or 0, b""
        checksum = hashlib.sha256(content).digest()
        if new.key is None or new.exclusive:
            drawn, random = random[:UUID7_RANDOM_BYTES], random[UUID7_RANDOM_BYTES:]
        if new.key is None:
            document_id = uuid7(now_ms, drawn, PartitionId(partition), partitions)
        else:
            document_id = uuid8_of_key(cluster_id, tenant, new.key)
        attributes = b"" if is_plain(new) else _attributes(new, content, drawn)
        fingerprint = bytes(FINGERPRINT_BYTES)
        if attributes or new.key is not None:
            fingerprint = _fingerprint(checksum, ttl_s, attributes)
        stored_id = masked(document_id, int.from_bytes(mask, "big"))
        expires_at_ms = now_ms + 1000 * ttl_s if ttl_s else NEVER_MS
        create = Create(content, now_ms, expires_at_ms, checksum, fingerprint, attributes)
        flat += stored_id, encode(stored_id, Record(create))
        made.append((document_id, create))
    return flat, made


def _attributes(new: NewDocument, content: bytes, drawn: bytes) -> bytes:
    """Encode the attributes of a normalised document that needs record version 2."""
    nonce = drawn if new.exclusive else b""
    binary = not _is_utf8(content)
    return encode_attributes(
        StoredAttributes.of(new.attributes, binary=binary, key=new.key, nonce=nonce)
    )


def _is_utf8(content: bytes) -> bool:
    try:
        return content.isascii() or bool(content.decode())
    except UnicodeDecodeError:
        return False


def _fingerprint(checksum: bytes, ttl_s: int, attributes: bytes) -> bytes:
    """Hash the content, the TTL and the attributes. A retry must not differ in any of them."""
    return hashlib.blake2b(
        checksum + ttl_s.to_bytes(8, "big") + attributes, digest_size=FINGERPRINT_BYTES
    ).digest()


def builder() -> Callable[..., Built]:
    """Return ``new_documents``, or the native core's version of it, for plain documents."""
    return new_documents if native.core is None else partial(native.core.new_documents, Create)
