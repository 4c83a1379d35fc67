"""Node ids, document ids, and the mapping from a document id to its partition.

Document ids are UUIDs. To isolate tenants, the id under which a document is stored differs from the
id that its tenant sees.

Rules: document ids
-------------------
1. The last 16 bits of an id (its *tail*) select its partition, so routing needs no lookup.
2. Ids are pure functions of their inputs (time, random bytes, key), so they are the same on any
   node in any region.
3. Ids are written as canonical lower-case UUIDs, and parsed in upper or lower case.

Rules: tenant isolation
-----------------------
4. Each tenant has a secret bit mask, and a document is stored under its id XOR that mask. If a
   tenant requests another tenant's id, it therefore finds nothing. The default tenant's mask is 0.
5. A mask changes only 58 bits of an id, and keeps the timestamp, version, variant and tail. The
   timestamp is kept because replicas use it to recognise a new id without a disk read. An id that
   is derived from an idempotency key gets the same mask. That is enough to isolate tenants, because
   such an id is a hash that already includes the tenant's name.
6. Anyone who knows an id both masked and unmasked can compute the mask, and can address other
   tenants' documents. Only those that record their tenant are then still protected
   (``docservice.tenants``), so clients must never see stored ids.

Rule: secrets
-------------
7. A secret's id is a UUIDv7 with both variant bits set. No mask changes them, and a tombstone keeps
   its id, so a secret is recognised everywhere without reading it.

Source: RFC 9562 (text section 4, UUIDv7 section 5.7, UUIDv8 section 5.8).
"""

import hashlib
import hmac
from binascii import a2b_hex
from typing import Final, NewType

NodeId = NewType("NodeId", str)
#: 16 bytes.
DocumentId = NewType("DocumentId", bytes)
#: A number in 0 .. partitions-1.
PartitionId = NewType("PartitionId", int)

DOCUMENT_ID_BYTES: Final = 16
#: Random bytes that ``uuid7`` consumes.
UUID7_RANDOM_BYTES: Final = 10
_UUID7_TIMESTAMP_SHIFT_BITS: Final = 8 * UUID7_RANDOM_BYTES
#: The bits of an id that a tenant's mask may change: the random bits of a UUIDv7, except for the
#: last 16, which select the partition (rule 5).
_TENANT_MASK_BITS: Final = 0x0FFF_3FFF_FFFF_FFFF_0000
#: The version and the variant of a UUIDv7.
_UUID7_VERSION_AND_VARIANT: Final = 0x7000_8000_0000_0000_0000
#: The variant bits of a secret's id, in its ninth byte (rule 7).
_SECRET_VARIANT: Final = 0xC0
#: The HTTP header that identifies the cluster in admin API requests and responses.
CLUSTER_ID_HEADER: Final = "Stele-Cluster"
_UINT16_VALUE_COUNT: Final = 1 << 16
_TENANT_MASK_HMAC_LABEL: Final = b"stele tenant "
#: The start of the key of a document that ``stele recover`` created. The original's id follows.
RECOVERY_KEY_PREFIX: Final = "\0recovered "
_UUID_TEXT_LENGTH: Final = 36


def partition_of(document_id: bytes, partitions: int) -> PartitionId:
    """Return the partition of a document id, which is computed from the id's last 16 bits.

    Those bits are uniformly random. ``partitions`` is a power of two in 1..65536.
    """
    # Calling ``partition_of_id_tail`` and ``PartitionId`` would double the cost.
    return (document_id[14] << 8 | document_id[15]) * partitions >> 16  # type: ignore[return-value]


def partition_of_id_tail(tail: int, partitions: int) -> PartitionId:
    """Return the partition of a document, given the last 16 bits of its id (the tail)."""
    return PartitionId(tail * partitions >> 16)


def uuid7(
    wall_ms: int, random: bytes, partition: PartitionId = PartitionId(0), partitions: int = 1
) -> DocumentId:
    """Build a time-ordered id from a clock reading and 10 random bytes, of which 74 bits are used.

    The last 16 bits are chosen so that the id falls into ``partition``. A node can thus generate
    ids in its own partitions.
    """
    width = _UINT16_VALUE_COUNT // partitions
    drawn = int.from_bytes(random, "big")
    tail = partition * width + drawn % width
    number = (
        wall_ms << _UUID7_TIMESTAMP_SHIFT_BITS
        | drawn & _TENANT_MASK_BITS
        | _UUID7_VERSION_AND_VARIANT
        | tail
    )
    return DocumentId(number.to_bytes(DOCUMENT_ID_BYTES, "big"))


def secret_id(
    wall_ms: int, random: bytes, partition: PartitionId = PartitionId(0), partitions: int = 1
) -> DocumentId:
    """Build an id as ``uuid7`` does, but marked as a secret's (rule 7)."""
    marked = bytearray(uuid7(wall_ms, random, partition, partitions))
    marked[8] |= _SECRET_VARIANT
    return DocumentId(bytes(marked))


def is_secret_id(document_id: bytes) -> bool:
    """Return whether an id, with or without a tenant's mask, is a secret's."""
    return document_id[8] >= _SECRET_VARIANT and document_id[6] >> 4 == 7


def creation_time_ms(document_id: bytes) -> int:
    """Return the creation time of a UUIDv7, or 0 for an id that was derived from a key."""
    is_time_ordered = document_id[6] >> 4 == 7
    return int.from_bytes(document_id[:6], "big") if is_time_ordered else 0


def is_derived_from_key(document_id: bytes) -> bool:
    """Return whether an id has the UUID version of ``id_from_idempotency_key``."""
    return document_id[6] >> 4 == 8


def id_from_idempotency_key(cluster_id: bytes, tenant: str, idempotency_key: str) -> DocumentId:
    """Derive the id for an idempotency key, so that a retry on any node finds the same record.

    Args:
        cluster_id: The 16-byte key of the hash. It makes the ids of different clusters unrelated.
        tenant: The tenant's name. It is hashed too, because two tenants may use the same key.
        idempotency_key: At most 255 bytes in UTF-8. It is not normalised.
    """
    digest = bytearray(
        hashlib.blake2b(
            len(tenant).to_bytes(2, "big") + tenant.encode() + idempotency_key.encode(),
            digest_size=DOCUMENT_ID_BYTES,
            key=cluster_id,
            person=b"stele-id",
        ).digest()
    )
    digest[6] = 0x80 | digest[6] & 0x0F
    digest[8] = 0x80 | digest[8] & 0x3F
    return DocumentId(bytes(digest))


def derive_tenant_id_xor_mask(secret: bytes, tenant: str) -> int:
    """Return the bits that are XORed into a tenant's document ids; 0 for the default tenant.

    Args:
        secret: The cluster secret. If it changes, the tenant's documents can no longer be found.
    """
    if not tenant:
        return 0
    digest = hmac.digest(secret, _TENANT_MASK_HMAC_LABEL + tenant.encode(), "sha256")
    return int.from_bytes(digest[:DOCUMENT_ID_BYTES], "big") & _TENANT_MASK_BITS


def fingerprint_secret(secret: bytes) -> str:
    """Return a fingerprint that identifies the cluster secret without revealing it."""
    return hmac.digest(secret, b"stele backup", "sha256")[:8].hex()


def xor_id_with_tenant_mask(document_id: bytes, mask: int) -> DocumentId:
    """XOR an id with a tenant's mask, which converts a client's id to the stored id or back."""
    number = int.from_bytes(document_id, "big") ^ mask
    return DocumentId(number.to_bytes(DOCUMENT_ID_BYTES, "big"))


def format_document_id(document_id: bytes) -> str:
    """Format an id as a canonical UUID: 8-4-4-4-12 lower-case hexadecimal digits."""
    text = document_id.hex()
    return f"{text[:8]}-{text[8:12]}-{text[12:16]}-{text[16:20]}-{text[20:]}"


def parse_document_id(text: str) -> DocumentId | None:
    """Parse a canonical UUID in upper or lower case. Returns None for any other text."""
    if len(text) != _UUID_TEXT_LENGTH or text[8:24:5] != "----":
        return None
    try:
        # Unlike bytes.fromhex, a2b_hex rejects spaces.
        document_id = a2b_hex(text.replace("-", ""))
    except ValueError:
        return None
    return DocumentId(document_id) if len(document_id) == DOCUMENT_ID_BYTES else None
