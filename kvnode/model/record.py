"""Records, which hold a replica's state of one document, and ``merge``, which combines them.

A record contains a *create* (the document as it was written), a *tombstone* (the marker of a
delete), or both. For an id that has no key, the records are a state-based CRDT: ``merge`` returns
the least record that contains both of its arguments. For a key, that holds only within the limits
of rule 7.

Rules
-----
1. ``merge`` is the only way in which a stored record changes. It is commutative and idempotent.
   Without a key it is also associative, so messages may be late, lost, repeated and reordered.
2. Of two creates, the one with the smaller (created_at_ms, checksum) wins. One id can have two
   different creates only if an idempotency key was sent to two nodes that had not seen each other's
   create.
3. Of two tombstones, the one with the larger purge_at_ms wins. A record with a tombstone counts as
   deleted, whichever create it has.
4. In rules 2 and 3, the remaining fields break any tie. If the order of arrival decided ties,
   replicas could diverge permanently.
5. A tombstone with the flag ``erased`` removes the create, including its content, checksum,
   fingerprint and attributes. When two tombstones are merged, the result has the flag if either had
   it. Their endings are merged too (``kvnode.model.endings``), whichever tombstone wins.

Rules for keys
--------------
A key has one id and one record, but may name several documents in turn: its *generations*. Rules 2
to 5 apply within a generation.

6. A record of a later document replaces the other record completely (``supersedes``). Normally the
   later document is the one with the higher generation.
7. Generations restart at 0 once a key's record has been removed, which replicas do at different
   times. So a document that was created after another record's *end* is the later one, whatever
   their generations are. That makes ``merge`` non-associative. Of three records, the first can beat
   the second, the second the third, and the third the first. Replicas that keep exchanging their
   records still agree in the end, but the winner can depend on the order of the messages. So a
   replica keeps a tombstone until it is purged (``kvnode.replica.lifecycle``, rule 12), and the
   records of several replicas are merged oldest first.
8. A record ends at its purge time. Generation 0 also ends when it expires. A later generation does
   not: it hides earlier ones, which may have no TTL, so it becomes a tombstone when it expires.
9. A key's tombstone *names* the document that it deletes, so that it cannot delete the next one.
   An unnamed tombstone, which release 0.2 wrote, belongs to generation 0 and never ends.
10. ``merge`` trusts that a higher generation was elected by replicas that knew the lower one. Only
    the election can ensure that (``kvnode.coordinator.election``). Generation 0 needs no such
    election, so several regions may each have their own. A client's delete must remove them all,
    so its tombstone names no expiry time, and ends only at its purge time.

Source: Shapiro et al., "Conflict-free Replicated Data Types", SSS 2011, section 2.2.
"""

import hashlib
from collections.abc import Collection, Iterable
from enum import Enum, IntEnum
from functools import reduce
from math import inf
from operator import attrgetter
from typing import ClassVar, Final

import msgspec

from kvnode.model.endings import (
    UNKNOWN_ENDING,
    Cause,
    Ending,
    merge_endings,
    merge_traces,
    traces_in_attributes,
)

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
    #: BLAKE2b of the checksum, the TTL and the attributes as cluster format 5 stores them. All
    #: zero if the document has neither a key nor such attributes.
    fingerprint: bytes = bytes(FINGERPRINT_BYTES)
    #: The encoded ``kvnode.model.attributes.Attributes``, which replication never interprets. If
    #: this field is empty, the content is UTF-8 text.
    attributes: bytes = b""
    #: The position of this document among those that its key has named, from 0.
    generation: int = 0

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

    @property
    def traces(self) -> bytes:
        """The encoded traces of this document's put, and of earlier requests for its key."""
        return traces_in_attributes(self.attributes, self.generation, self.created_at_ms)


class TombstoneMark(IntEnum):
    """What a delete knew of its document. The numbers are stored on disk.

    A merge keeps the mark of the later tombstone, but never forgets that the document had a TTL.
    """

    NONE = 0
    #: An erasure found no document.
    BLIND = 1
    #: The key's first document had already expired, so the delete does not hold the key.
    EXPIRED = 2
    #: The key's first document had a TTL, which the delete did not see pass. Without this mark,
    #: a node of release 0.5 would report the key as deleted although a put has followed the expiry.
    EXPIRING = 3


class Tombstone(msgspec.Struct, frozen=True, gc=False):
    """The marker of a delete. The record may be purged from disk after ``purge_at_ms``."""

    deleted_at_ms: int
    purge_at_ms: int
    #: Whether the content is dropped at once. A record with such a tombstone has no create.
    erased: bool = False
    #: The document that a named tombstone deletes (rule 9). All three are 0 in any other.
    generation: int = 0
    created_at_ms: int = 0
    expires_at_ms: int = NEVER_EXPIRES_MS
    mark: TombstoneMark = TombstoneMark.NONE
    #: None in a tombstone from before cluster format 7.
    ending: Ending | None = None

    @property
    def is_named(self) -> bool:
        return self.created_at_ms != 0

    def naming(self, record: Record | None) -> Tombstone:
        """Return this tombstone, named for exactly the document of a key's ``record``.

        If no document is known, it names a first generation that was created just as it was
        deleted.
        """
        document = _UNKNOWN_DOCUMENT if record is None else record.document
        # A wrong clock may have dated the document after the purge time. The record must still end
        # after its creation (rule 7).
        late_s = max(0, (document.created_at_ms - self.purge_at_ms) // 1000 + 1)
        named = Tombstone(
            self.deleted_at_ms,
            self.purge_at_ms + 1000 * late_s,
            self.erased,
            document.generation,
            document.created_at_ms or self.deleted_at_ms,
            document.expires_at_ms,
            self.mark,
            self.ending_for(record),
        )
        if record is None or named.generation or record.tombstone is self:
            return named
        # A merge with a client's tombstone drops the expiry time, and keeps only the later mark.
        if record.has_expired(self.deleted_at_ms):
            return named.with_mark(TombstoneMark.EXPIRED)
        mark = record.tombstone.expiry_mark if record.tombstone else None
        return named if mark is None else named.with_mark(mark)

    def ending_for(self, record: Record | None) -> Ending | None:
        """Return this tombstone's ending, with all that ``record`` knows of the document's end.

        An erasure drops the create, and with it the expiry time and the traces.
        """
        ending = self.ending
        if ending is None or record is None:
            return ending
        if not self.is_named:
            ending = ending.in_generation(record.generation)
        if record.tombstone is not None:
            ending = merge_endings(ending, record.tombstone.ending) or ending
        create = record.create
        if create is None:
            return ending
        traces = merge_traces(ending.traces, create.traces)
        if _has_passed(create.expires_at_ms, ending.at_ms):
            return merge_endings(ending, Ending(Cause.EXPIRED, create.expires_at_ms, traces))
        return ending if traces is ending.traces else Ending(ending.cause, ending.at_ms, traces)

    def erasing(self, record: Record) -> Tombstone:
        """Return this tombstone as one that erases the content of ``record``."""
        return msgspec.structs.replace(self, erased=True, ending=self.ending_for(record))

    def deleting(self, record: Record | None) -> Tombstone:
        """Return this tombstone as a client's delete or take of a key's ``record`` (rule 10)."""
        if (
            record is not None
            and record.tombstone is None
            and (live := record.create) is not None
            and live.expires_at_ms == NEVER_EXPIRES_MS
            and live.created_at_ms > 0
            # Otherwise ``naming`` must move the purge time past the creation (rule 7).
            and live.created_at_ms < self.purge_at_ms
        ):
            # The usual case needs no mark and no later purge, which saves most of the time.
            own = self.deleted_at_ms, self.purge_at_ms, self.erased
            return Tombstone(
                *own, live.generation, live.created_at_ms, ending=self.ending_for(record)
            )
        named = self.naming(record)
        if named.generation or named.expires_at_ms == NEVER_EXPIRES_MS:
            return named
        mark = named.expiry_mark or TombstoneMark.EXPIRING
        return msgspec.structs.replace(named, expires_at_ms=NEVER_EXPIRES_MS).with_mark(mark)

    def with_mark(self, mark: TombstoneMark) -> Tombstone:
        return msgspec.structs.replace(self, mark=mark)

    @property
    def expiry_mark(self) -> TombstoneMark | None:
        """The mark that stands for the expiry time of a key's first document, if any."""
        if self.generation or not self.created_at_ms:
            return None
        return self.mark if self.mark in _EXPIRY_MARKS else None

    @property
    def is_blind(self) -> bool:
        """Whether this erasing tombstone was written although no document was found.

        Such a tombstone still erases a copy that turns up later, but is no evidence that the
        document existed.
        """
        return self.erased and self.mark is TombstoneMark.BLIND

    def as_blind(self) -> Tombstone:
        """Return this tombstone as an erasing one that is blind, unless its delete saw a TTL."""
        erased = msgspec.structs.replace(self, erased=True)
        return erased.with_mark(self.expiry_mark or TombstoneMark.BLIND)


class Record(msgspec.Struct, frozen=True, gc=False):
    """A replica's state of one document: the document as created, its tombstone, or both."""

    create: Create | None = None
    tombstone: Tombstone | None = None

    @property
    def content_bytes(self) -> int:
        """The size of the content, which is 0 if the record has none."""
        return 0 if self.create is None else len(self.create.content)

    @property
    def document(self) -> Create | Tombstone:
        """The part of this record that identifies its document."""
        tombstone = self.tombstone
        if tombstone is not None and tombstone.created_at_ms:
            return tombstone
        return self.create or _UNKNOWN_DOCUMENT

    def without_content(self) -> Record:
        """Return a record that compares like this one, and is small."""
        create = self.create and msgspec.structs.replace(self.create, content=b"")
        return Record(create, self.tombstone)

    @property
    def generation(self) -> int:
        return self.document.generation

    @property
    def created_at_ms(self) -> int:
        """When the document was created; 0 if only an unnamed tombstone is known."""
        return self.document.created_at_ms

    @property
    def expires_at_ms(self) -> int:
        return self.document.expires_at_ms

    @property
    def ends_at_ms(self) -> float:
        """The time from which other replicas may have removed this record (rules 8 and 9)."""
        tombstone, document = self.tombstone, self.document
        if tombstone is not None and tombstone is not document:
            return inf
        expires_at_ms = inf if document.generation else document.expires_at_ms or inf
        return expires_at_ms if tombstone is None else min(expires_at_ms, tombstone.purge_at_ms)

    @property
    def traces(self) -> bytes:
        """The encoded traces of the latest puts and takes of this id (``kvnode.model.repeats``)."""
        ending = self.tombstone.ending if self.tombstone else None
        return merge_traces(
            self.create.traces if self.create else b"", ending.traces if ending else b""
        )

    def ending(self, now_ms: int) -> Ending:
        """Return how the document has ended. The cause is UNKNOWN for a live document."""
        if self.tombstone is not None:
            return self.tombstone.ending_for(self) or UNKNOWN_ENDING
        if self.has_expired(now_ms):
            return Ending(Cause.EXPIRED, self.expires_at_ms)
        return UNKNOWN_ENDING

    def has_expired(self, now_ms: int) -> bool:
        """Return whether the document's TTL has passed, and no delete came before that."""
        tombstone = self.tombstone
        if tombstone is None:
            return _has_passed(self.expires_at_ms, now_ms)
        expired_first = _has_passed(self.expires_at_ms, tombstone.deleted_at_ms)
        return expired_first or tombstone.expiry_mark is TombstoneMark.EXPIRED

    def status(self, now_ms: int) -> Status:
        """Return DELETED if the record has a tombstone or its TTL has passed, else ACTIVE."""
        if self.tombstone is not None or self.create is None:
            return Status.DELETED
        expires_at_ms = self.create.expires_at_ms
        if expires_at_ms != NEVER_EXPIRES_MS and expires_at_ms <= now_ms:
            return Status.DELETED
        return Status.ACTIVE


_UNKNOWN_DOCUMENT: Final = Tombstone(0, 0)
_EXPIRY_MARKS: Final = (TombstoneMark.EXPIRED, TombstoneMark.EXPIRING)


class VersionSeenByClient(msgspec.Struct, frozen=True, gc=False):
    """Identifies the version of a document that a client has read, to detect stale later reads."""

    CHECKSUM_PREFIX_BYTES: ClassVar[int] = 3
    #: Session tokens have no space for higher generations, so their creation times order those.
    GENERATION_MAX: ClassVar[int] = 0xFFFF

    created_at_ms: int
    #: A prefix of the checksum. It matters only if an idempotency key was used with two bodies in
    #: the same millisecond.
    checksum_prefix: bytes
    #: The hash of the name of the region in which the client read this version
    #: (``region_name_hash``).
    region_hash: bytes = b""
    generation: int = 0

    def is_satisfied_by(self, record: Record | None) -> bool:
        """Return whether ``record`` is at least as new as the version that the client has read."""
        if record is None or _has_restarted(record, self.created_at_ms):
            return False
        if self.generation == self.GENERATION_MAX:
            return record.created_at_ms >= self.created_at_ms
        if record.generation != self.generation:
            return record.generation > self.generation
        if record.tombstone is not None or record.create is None:
            return True
        create = record.create
        if create.created_at_ms != self.created_at_ms:
            return create.created_at_ms < self.created_at_ms
        return create.checksum[: self.CHECKSUM_PREFIX_BYTES] <= self.checksum_prefix


def region_name_hash(region: str) -> bytes:
    """Return a two-byte hash of a region's name."""
    return hashlib.blake2b(region.encode(), digest_size=REGION_NAME_HASH_BYTES).digest()


def supersedes(a: Record, b: Record) -> bool:
    """Return whether ``a`` is the record of a later document than ``b`` (rules 6 and 7)."""
    of_a, of_b = a.document, b.document
    # Most merges are of one document, and are spared the call.
    if of_a.created_at_ms != of_b.created_at_ms and _has_restarted(b, of_a.created_at_ms):
        return True
    return of_a.generation > of_b.generation and not _has_restarted(a, of_b.created_at_ms)


def _has_restarted(old: Record, created_at_ms: int) -> bool:
    """Return whether a document of this time was created after the end of ``old`` (rule 7)."""
    return created_at_ms > old.created_at_ms and created_at_ms >= old.ends_at_ms


def _has_passed(expires_at_ms: int, now_ms: int) -> bool:
    """Return whether a document with this expiry time has a TTL, and has reached its end."""
    return expires_at_ms != NEVER_EXPIRES_MS and expires_at_ms <= now_ms


def presumes_purge_of(new: Record, old: Record) -> bool:
    """Return whether ``new`` supersedes a tombstone only because its purge time had passed."""
    tombstone = old.tombstone
    if tombstone is None or new.created_at_ms < tombstone.purge_at_ms:
        return False
    retained = msgspec.structs.replace(tombstone, purge_at_ms=new.created_at_ms + 1)
    return supersedes(new, old) and not supersedes(new, Record(old.create, retained))


def merge(a: Record, b: Record) -> Record:
    """Merge two records of one id. Returns ``a`` itself if ``b`` adds nothing to it."""
    if supersedes(a, b):
        return a
    if supersedes(b, a):
        return b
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


def merge_oldest_first(records: Iterable[Record]) -> Record:
    """Merge one or more records, so that each tombstone meets its document first (rule 7)."""
    return reduce(merge, sorted(records, key=attrgetter("created_at_ms")))


def merge_responses(records: Collection[Record], now_ms: int) -> Record:
    """Merge one or more replicas' records for a request.

    A fast clock may have dated a document after the purge time of its own tombstone. Replicas keep
    such a tombstone (``kvnode.replica.lifecycle``, rule 12), so until that time it wins here too.
    """
    retained = [old for old in records if old.tombstone and now_ms < old.tombstone.purge_at_ms]
    if retained:
        records = [new for new in records if not any(presumes_purge_of(new, t) for t in retained)]
    return merge_oldest_first(records)


def _merge_tombstones(a: Tombstone, b: Tombstone) -> Tombstone:
    if (b.purge_at_ms, b.deleted_at_ms, b.mark) > (a.purge_at_ms, a.deleted_at_ms, a.mark):
        a, b = b, a
    if (ending := merge_endings(a.ending, b.ending)) != a.ending:
        a = msgspec.structs.replace(a, ending=ending)
    if b.erased and not a.erased:
        a = msgspec.structs.replace(a, erased=True)
    names_ttl = a.expires_at_ms != NEVER_EXPIRES_MS or b.expires_at_ms != NEVER_EXPIRES_MS
    drops_ttl = names_ttl and (_names_no_expiry(a) or _names_no_expiry(b))
    # As of two creates, the earlier document wins (rule 2).
    b_names_earlier = (b.created_at_ms, b.expires_at_ms) < (a.created_at_ms, a.expires_at_ms)
    if b.is_named and (b_names_earlier or not a.is_named):
        a = msgspec.structs.replace(a, created_at_ms=b.created_at_ms, expires_at_ms=b.expires_at_ms)
    # An erasure's tombstone must not give its document's TTL to the delete of a rival (rule 10).
    if drops_ttl and a.expires_at_ms != NEVER_EXPIRES_MS:
        a = msgspec.structs.replace(a, expires_at_ms=NEVER_EXPIRES_MS)
    # The later delete holds the key, but a put that has missed it may have seen the TTL pass.
    if (drops_ttl or b.expiry_mark) and not a.expiry_mark:
        a = a.with_mark(TombstoneMark.EXPIRING)
    return a


def _names_no_expiry(tombstone: Tombstone) -> bool:
    """Return whether this is the tombstone of a key's first document, and ends only when purged."""
    is_first = tombstone.is_named and not tombstone.generation
    return is_first and tombstone.expires_at_ms == NEVER_EXPIRES_MS


def size_limit_remedy(size: int | None, limit: int) -> str:
    """Return a clause with the command that would allow ``size`` bytes, or "" if none would."""
    if max(size or 0, limit + 1) > CONTENT_BYTES_MAX:
        return ""
    # The next power of ten leaves room for similar documents.
    enough = 10 ** len(str(size - 1)) if size else CONTENT_BYTES_MAX
    return f"; to raise the limit, run `stele config set documents.content_bytes_max {enough}`"
