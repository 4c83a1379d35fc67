"""Records, which hold a replica's state of one document, and ``merge``, which combines them.

A record contains a *create* (the document as it was written), a *tombstone* (the marker of a
delete), or both. Records are a state-based CRDT. They form a join-semilattice: ``merge`` returns
the least record that contains both of its arguments.

Rules
-----
1. ``merge`` is the only way in which a stored record changes. It is commutative, associative and
   idempotent, so messages may be late, lost, repeated and reordered.
2. Of two creates, the one with the smaller (created_at_ms, checksum) wins. One id can have two
   different creates only if an idempotency key was sent to two nodes that had not seen each other's
   create.
3. Of two tombstones, the one with the larger purge_at_ms wins. A record with a tombstone counts as
   deleted, whichever create it has.
4. In rules 2 and 3, the remaining fields break any tie. If the order of arrival decided ties,
   replicas could diverge permanently.
5. A tombstone with the flag ``erased`` removes the create, including its content, checksum,
   fingerprint and attributes. When two tombstones are merged, the result has the flag if either had
   it.

Source: Shapiro et al., "Conflict-free Replicated Data Types", SSS 2011, section 2.2.
"""

import hashlib
from enum import Enum
from typing import ClassVar, Final

import msgspec

#: The maximum value of the setting ``documents.content_bytes_max``.
CONTENT_BYTES_MAX: Final = 1_000_000
#: That setting's default and minimum.
DEFAULT_CONTENT_BYTES_MAX: Final = 2048
ATTRIBUTES_BYTES_MAX: Final = 4096
CHECKSUM_BYTES: Final = 32
FINGERPRINT_BYTES: Final = 16
#: The length of the hash of a region's name (``region_name_hash``).
REGION_NAME_HASH_BYTES: Final = 2
#: ``expires_at_ms`` of a document that never expires.
NEVER_EXPIRES_MS: Final = 0


class Status(Enum):
    """Whether a document exists. It is derived from the record and the time, and never stored."""

    ACTIVE = "ACTIVE"
    DELETED = "DELETED"


class Create(msgspec.Struct, frozen=True, gc=False):
    """The document as it was created. ``checksum`` is the SHA-256 of ``content``."""

    content: bytes
    created_at_ms: int
    expires_at_ms: int
    checksum: bytes
    #: BLAKE2b of the checksum, the TTL and the attributes. All zero if the document has neither a
    #: key nor attributes.
    fingerprint: bytes = bytes(FINGERPRINT_BYTES)
    #: The encoded ``kvnode.attributes.Attributes``, which replication never interprets. If this
    #: field is empty, the content is UTF-8 text.
    attributes: bytes = b""

    def conflict_sort_key(self) -> tuple[int, bytes, int, bytes, bytes, bytes]:
        """Return the sort key that decides between two conflicting creates. The smaller wins."""
        return (
            self.created_at_ms,
            self.checksum,
            self.expires_at_ms,
            self.fingerprint,
            self.content,
            self.attributes,
        )


class Tombstone(msgspec.Struct, frozen=True, gc=False):
    """The marker of a delete. The record may be purged from disk after ``purge_at_ms``."""

    deleted_at_ms: int
    purge_at_ms: int
    #: Whether the content is dropped at once. A record with such a tombstone has no create.
    erased: bool = False

    @property
    def is_blind(self) -> bool:
        """Whether this erasing tombstone was written although no document was found.

        Such a tombstone still erases a copy that turns up later, but is no evidence that the
        document existed. Its mark is a retention of whole seconds plus one millisecond, which every
        release preserves and which wins a merge with the unmarked tombstone. A tombstone that has
        the mark by chance only makes an erased document count as not found.
        """
        return self.erased and (self.purge_at_ms - self.deleted_at_ms) % 1000 == 1

    def as_blind(self) -> "Tombstone":
        """Return this tombstone as a blind one, which is purged less than a second later."""
        extra_ms = (1 - (self.purge_at_ms - self.deleted_at_ms)) % 1000
        return Tombstone(self.deleted_at_ms, self.purge_at_ms + extra_ms, erased=True)


class Record(msgspec.Struct, frozen=True, gc=False):
    """A replica's state of one document: the document as created, its tombstone, or both."""

    create: Create | None = None
    tombstone: Tombstone | None = None

    @property
    def content_bytes(self) -> int:
        """The size of the content, which is 0 if the record has none."""
        return 0 if self.create is None else len(self.create.content)

    def status(self, now_ms: int) -> Status:
        """Return DELETED if the record has a tombstone or its TTL has passed, else ACTIVE."""
        if self.tombstone is not None or self.create is None:
            return Status.DELETED
        expires_at_ms = self.create.expires_at_ms
        if expires_at_ms != NEVER_EXPIRES_MS and expires_at_ms <= now_ms:
            return Status.DELETED
        return Status.ACTIVE


class VersionSeenByClient(msgspec.Struct, frozen=True, gc=False):
    """Identifies the version of a document that a client has read, to detect stale later reads."""

    CHECKSUM_PREFIX_BYTES: ClassVar[int] = 3

    created_at_ms: int
    #: A prefix of the checksum. It matters only if an idempotency key was used with two bodies in
    #: the same millisecond.
    checksum_prefix: bytes
    #: The hash of the name of the region in which the client read this version
    #: (``region_name_hash``).
    region_hash: bytes = b""

    @property
    def rpc_fields(self) -> list[int | bytes]:
        """The fields as they are sent in RPC messages."""
        return [self.created_at_ms, self.checksum_prefix, self.region_hash]

    def is_satisfied_by(self, record: Record | None) -> bool:
        """Return whether ``record`` is at least as new as the version that the client has read."""
        if record is None:
            return False
        if record.tombstone is not None or record.create is None:
            return True
        create = record.create
        if create.created_at_ms != self.created_at_ms:
            return create.created_at_ms < self.created_at_ms
        return create.checksum[: self.CHECKSUM_PREFIX_BYTES] <= self.checksum_prefix


def region_name_hash(region: str) -> bytes:
    """Return a two-byte hash of a region's name."""
    return hashlib.blake2b(region.encode(), digest_size=REGION_NAME_HASH_BYTES).digest()


def merge(a: Record, b: Record) -> Record:
    """Merge two records of one document. Returns ``a`` itself if ``b`` adds nothing to it."""
    create = a.create
    if b.create is not None and (
        create is None or b.create.conflict_sort_key() < create.conflict_sort_key()
    ):
        create = b.create
    tombstone = a.tombstone
    if b.tombstone is not None:
        tombstone = b.tombstone if tombstone is None else _merge_tombstones(tombstone, b.tombstone)
    if tombstone is not None and tombstone.erased:
        create = None
    if create is a.create and tombstone is a.tombstone:
        return a
    return Record(create, tombstone)


def _merge_tombstones(a: Tombstone, b: Tombstone) -> Tombstone:
    if (b.purge_at_ms, b.deleted_at_ms) > (a.purge_at_ms, a.deleted_at_ms):
        a, b = b, a
    if b.erased and not a.erased:
        return Tombstone(a.deleted_at_ms, a.purge_at_ms, erased=True)
    return a
