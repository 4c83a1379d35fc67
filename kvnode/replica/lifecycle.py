"""Decides which records may still be stored, which have ended, and how far deletions are purged.

A tombstone may leave the disk only when every owner has it. Otherwise a replica that has the
document but not the tombstone would bring the document back. So the owners of a partition agree on
the bucket that it is *purged up to*: the DELETED records in the buckets below may go
(``kvnode.services.removal.purge``).

Rules
-----
1. A record that has ended is not stored again: an EXPIRING one whose bucket is over, or a DELETED
   one in a purged bucket. The sender is told that it was merged, or two replicas would repair each
   other for ever.
2. A document that was created before the latest purged deletion may be the one that was deleted. If
   it is unknown here, a copy of it is LATE and must not be merged before its owners were asked. A
   co-owner that has compared the whole partition with this node may vouch for the copy, but only
   while both are purged as far as when they compared: later the document may have been purged.
3. A deletion may arrive when its owners have already agreed to purge its bucket. Then none of them
   knew of it, for the node that had it was away. If the document is still alive, it is deleted as
   of now, so that all owners learn of the deletion before it is purged. If the document is a later
   one under the same idempotency key, the deletion is ignored. A live document and such a deletion
   may also meet on the node that has the deletion, when an owner sends its live copy. So an
   untrusted partition keeps its deletions until it was compared.
4. Comparisons leave out the buckets that are over: EXPIRING ones by the clock of the node that
   compares, DELETED ones by how far both nodes are purged. Removal waits longer, by the largest
   error of a clock.
5. How far a partition is purged only grows, and so do the other numbers of a ``PurgeState``.
6. An owner *promises* a purge when it holds exactly what the asking owner holds in its buckets.
   Once all have promised, the buckets are purged, and owners may learn that from each other.
7. An owner that learns of a purge which it never promised was not asked. Its disk is an old copy,
   or it was away for too long. Its documents may be deleted, so it is untrusted.
8. Whether a record has ended is decided by confirmed time (``kvnode.clocks.guard``). A tombstone
   whose own deadline has not passed has not ended, whatever the partition is purged up to.
9. The exception to rule 5 is a purge mark in the future, left by clocks that were ahead. It is
   moved back to just after the newest purged deletion. All owners know that time, so they arrive at
   the same mark, and an owner that missed the deletion is still caught by rule 7.
10. A deleted document keeps its content until its recovery window or its TTL has passed, whichever
    comes first. Without a window, the content is purged with the tombstone.
"""

from enum import Enum, auto
from typing import Final

import msgspec

from kvnode.clocks.guard import ClockGuard
from kvnode.codec import DELETED, EXPIRING, Lifetime, first_open
from kvnode.record import NEVER_MS, Create, Record, Tombstone
from kvnode.storage.rows import Row
from kvnode.topology.settings import LifecycleSettings

_ROW: Final = Row(">QQQB")


class PurgeState(msgspec.Struct, frozen=True):
    """How far one partition is purged. All numbers are 0 before the first purge."""

    #: The first bucket that is not purged.
    purged_up_to: int = 0
    #: Up to where this node has promised a purge.
    promised: int = 0
    newest_deleted_ms: int = 0
    #: Whether this node's records of the partition must not be trusted until they are rebuilt.
    fenced: bool = False

    def encode(self) -> bytes:
        return _ROW.pack(self.purged_up_to, self.promised, self.newest_deleted_ms, self.fenced)

    def promise(self, bucket: int) -> "PurgeState":
        return msgspec.structs.replace(self, promised=max(self.promised, bucket))

    def advance(self, bucket: int, newest_deleted_ms: int) -> "PurgeState":
        """Return the state after all owners have promised a purge (rule 6)."""
        return PurgeState(
            max(self.purged_up_to, bucket),
            max(self.promised, bucket),
            max(self.newest_deleted_ms, newest_deleted_ms),
            self.fenced,
        )

    def meet(self, bucket: int, newest_deleted_ms: int) -> "PurgeState":
        """Return the state after a peer's was learned, untrusted if this node never promised it."""
        if bucket <= self.purged_up_to:
            return self
        learned = self.advance(bucket, newest_deleted_ms)
        return msgspec.structs.replace(learned, fenced=self.fenced or bucket > self.promised)


def decode_purge_state(encoded: bytes) -> PurgeState:
    bucket, promised, newest_deleted_ms, fenced = _ROW.unpack(encoded)
    return PurgeState(bucket, promised, newest_deleted_ms, bool(fenced))


class Admission(Enum):
    STORE = auto()
    #: The record has ended, so there is nothing to do.
    OVER = auto()
    #: The document may have been purged, so its owners must be asked.
    LATE = auto()


class Lifecycle:
    def __init__(self, guard: ClockGuard, settings: LifecycleSettings, partitions: int) -> None:
        self._guard = guard
        self.bucket_ms = max(1, round(settings.purge_bucket_s * 1000))
        self.skew_ms = round(settings.clock_skew_max_s * 1000)
        self.retention_ms = round(settings.tombstone_retention_s * 1000)
        window_s = settings.recovery_window_s
        self.recovery_window_ms = None if window_s is None else round(window_s * 1000)
        self._purge_states = [PurgeState()] * partitions
        #: The largest ``newest_deleted_ms`` of any partition, plus the clocks' error. Most records
        #: are newer, and need no further check for being late.
        self.late_before_ms = -1
        #: The first bucket of which no partition has promised the purge.
        self.promised_up_to = 0

    def admit(self, partition: int, lifetime: Lifetime, *, vouched: bool) -> Admission:
        """What to do with an unknown record. A co-owner that has compared may vouch for it."""
        if lifetime.family is DELETED:
            below = (
                lifetime.ends_at_ms // self.bucket_ms < self._purge_states[partition].purged_up_to
            )
            is_over = below and lifetime.ends_at_ms <= self._guard.latest_ms() + self.skew_ms
            return Admission.OVER if is_over else Admission.STORE
        if lifetime.family is EXPIRING and (
            lifetime.ends_at_ms // self.bucket_ms < self.first_kept()
        ):
            return Admission.OVER
        if (
            not vouched
            and lifetime.created_at_ms <= self.late_before_ms
            and lifetime.created_at_ms
            <= self._purge_states[partition].newest_deleted_ms + self.skew_ms
        ):
            # If this node has just dated the document, this is the first sign of a jump back.
            self._guard.wall_ms()
            return Admission.LATE
        return Admission.STORE

    def may_be_purged(self, partition: int, lifetime: Lifetime) -> bool:
        """Return whether a document that the other owners lack may have been deleted and purged."""
        if self.admit(partition, lifetime, vouched=False) is Admission.LATE:
            return True
        # A document that a clock dated ahead can be deleted before the time of its creation.
        has_purged = bool(self._purge_states[partition].purged_up_to)
        is_live = lifetime.family is not DELETED
        return has_purged and is_live and self._guard.is_future(lifetime.created_at_ms)

    def succeeds(self, later: Record, earlier: Record) -> bool:
        """Return whether a key was reused for ``later``, and ``earlier`` is due for removal.

        Replicas remove an expired record at different times. Until then ``merge`` would prefer it.
        """
        if earlier.create is None or earlier.tombstone is not None or later.create is None:
            return False
        expires_at_ms = earlier.create.expires_at_ms
        if expires_at_ms == NEVER_MS or later.create.created_at_ms < expires_at_ms:
            return False
        return expires_at_ms // self.bucket_ms < self.first_kept()

    def content_ends_ms(self, record: Record) -> int | None:
        """Return when a record's TTL or recovery window ends (rule 10); None if it has neither."""
        ends = []
        if record.create is not None and record.create.expires_at_ms != NEVER_MS:
            ends.append(record.create.expires_at_ms)
        if record.tombstone is not None and self.recovery_window_ms is not None:
            ends.append(record.tombstone.deleted_at_ms + self.recovery_window_ms)
        return min(ends, default=None)

    def erased_ms(self, create: Create, tombstone: Tombstone) -> int:
        """Return when the content ended that an erasing tombstone drops.

        The tombstone does not say whether a client erased it, or a replica applied rule 10.
        """
        ends_ms = self.content_ends_ms(Record(create, tombstone))
        if ends_ms is not None and ends_ms <= self._guard.latest_ms():
            return max(ends_ms, tombstone.deleted_at_ms)
        return tombstone.deleted_at_ms

    def last_vote_ms(self, lifetime: Lifetime) -> int:
        """Return the time up to which a vote belongs to a document, not to the next of its key.

        No replica removes the document before its bucket has ended. A voter's clock may be ahead of
        the creator's by more than a short TTL.
        """
        bucket_end_ms = (lifetime.ends_at_ms // self.bucket_ms + 1) * self.bucket_ms
        return max(bucket_end_ms, lifetime.created_at_ms + self.skew_ms)

    def outlives_purges(self, partition: int, alive_ms: int) -> bool:
        """Return whether a document that was not deleted at a time can't have been purged."""
        state = self._purge_states[partition]
        return not state.purged_up_to or state.newest_deleted_ms + self.skew_ms < alive_ms

    def purged(self, partition: int, deleted: Record) -> bool:
        assert deleted.tombstone is not None
        bucket = deleted.tombstone.purge_at_ms // self.bucket_ms
        return bucket < self._purge_states[partition].purged_up_to

    def resolve_late_tombstone(self, partition: int, alive: Record, merged: Record) -> Record:
        """Return what to store when a live record is merged with a tombstone (rule 3)."""
        assert alive.create is not None
        assert merged.tombstone is not None
        tombstone = merged.tombstone
        promised = self._purge_states[partition].promised
        if tombstone.purge_at_ms // self.bucket_ms >= promised:
            return merged
        now_ms = self._guard.latest_ms()
        if tombstone.deleted_at_ms + self.skew_ms < alive.create.created_at_ms:
            return alive
        if self._guard.is_wrong:
            now_ms = max(now_ms, promised * self.bucket_ms)
        purge_at_ms = now_ms + self.retention_ms
        renewed = Tombstone(tombstone.deleted_at_ms, purge_at_ms, tombstone.erased)
        return Record(merged.create, renewed)

    def first_compared_expiring(self) -> int:
        """Return the first bucket of EXPIRING records that counts in a comparison that starts."""
        return first_open(self._guard.confirmed_ms(), self.bucket_ms)

    def first_kept(self) -> int:
        """Return the first bucket of EXPIRING records that must not be removed yet (rule 4)."""
        return first_open(self.safe_past_ms(), self.bucket_ms)

    def safe_past_ms(self) -> int:
        """Return a time that every node's clock has passed."""
        return self._guard.confirmed_ms() - self.skew_ms

    def is_future(self, bucket: int) -> bool:
        """Return whether no correct clock can have purged up to a bucket yet."""
        return self._guard.is_future((bucket - 1) * self.bucket_ms - self.skew_ms)

    def rewound(self, state: PurgeState) -> PurgeState:
        """Return a purge state without marks in the future (rule 9)."""
        if not self.is_future(max(state.purged_up_to, state.promised)):
            return state
        now_ms = self._guard.wall_ms()
        bucket, newest_deleted_ms = state.purged_up_to, state.newest_deleted_ms
        if newest_deleted_ms > now_ms and self.is_future(bucket):
            # The deletion itself was dated ahead, so the owners have no past time in common. New
            # documents must not count as late.
            bucket, newest_deleted_ms = 1, now_ms - 2 * self.skew_ms - 1
        elif self.is_future(bucket):
            bucket = newest_deleted_ms // self.bucket_ms + 1
        promised = max(bucket, first_open(now_ms, self.bucket_ms))
        return PurgeState(bucket, promised, newest_deleted_ms, state.fenced)

    def purge_state(self, partition: int) -> PurgeState:
        return self._purge_states[partition]

    def purged_partitions(self) -> list[tuple[int, PurgeState]]:
        return [one for one in enumerate(self._purge_states) if one[1].purged_up_to]

    def set_purge_state(self, partition: int, state: PurgeState) -> None:
        before, self._purge_states[partition] = self._purge_states[partition], state
        changed = [state]
        if state.promised < before.promised:
            # It was rewound, so the maxima may fall.
            changed, self.promised_up_to, self.late_before_ms = self._purge_states, 0, -1
        for one in changed:
            self.promised_up_to = max(self.promised_up_to, one.promised)
            if one.purged_up_to:
                late_before_ms = one.newest_deleted_ms + self.skew_ms
                self.late_before_ms = max(self.late_before_ms, late_before_ms)
