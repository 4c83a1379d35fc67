"""``Replica`` is the only way to the engine, for every read and every change of a record.

Rules
-----
1. A stored record changes only by ``merge``, whether it comes from a client, a hint or a repair.
2. Nothing is acknowledged before it is durable. The engine's barrier calls ``done``.
3. Changes that belong together, such as a record and its hint, are put in one synchronous stretch
   of code, so they are in one batch.
4. Only an owner that could read the key says "absent". A node that is no owner and has no hint, an
   owner with a damaged record and an untrusted owner say "unknown".
5. A copy that may be of a purged document is not merged. It goes into quarantine, durably, until
   the document's owners were asked (``kvnode.replica.lifecycle``).
6. Only records that a co-owner vouches for are merged into an untrusted partition.
7. A partition without a lease takes records, but is not believed. No peer has confirmed that its
   disk is in order, and that nothing was purged without it
   (``kvnode.services.membership.checkin``).
8. A record of a later release is never changed or removed. Its replica says "unknown".
"""

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from math import inf
from typing import Final

import msgspec

from kvnode.clocks.guard import Checkpoint, ClockGuard
from kvnode.codec import (
    DELETED,
    EXPIRING,
    RECORD_BYTES_MAX,
    decode,
    decode_verified,
    encode,
    fingerprint_of,
    has_tombstone,
    header_of,
    is_erased,
    lifetime_of,
    verify,
)
from kvnode.errors import (
    Contested,
    CorruptRecord,
    DiskLow,
    Fenced,
    NotOwner,
    Overloaded,
    StaleCopy,
    StoreError,
    UnsupportedFormat,
)
from kvnode.ports import Clock
from kvnode.record import FINGERPRINT_BYTES, Create, Record, Tombstone, merge
from kvnode.replica.cluster_state import ClusterFormat, Incarnations, RegionStates
from kvnode.replica.conflicts import Conflict, Conflicts, without_fingerprints
from kvnode.replica.hints import Hints
from kvnode.replica.lifecycle import Admission, Lifecycle, PurgeState, decode_purge_state
from kvnode.replica.outbox import Outbox
from kvnode.replica.probation import Probation
from kvnode.replica.quarantine import Quarantine
from kvnode.replica.records import RecordStore
from kvnode.replica.residue import Residue
from kvnode.replica.votes import Votes
from kvnode.rpc.batches import BUCKETS, check_bucket, check_time
from kvnode.rpc.operations import FetchResult
from kvnode.storage.commit import Engine
from kvnode.storage.keys import (
    CLOCK_KEY,
    LEAVES_PREFIX,
    PURGE_PREFIX,
    Bucket,
    layout_key,
    number_of,
    purge_key,
    scan_prefix,
)
from kvnode.storage.rows import Row
from kvnode.topology.ids import partition_of
from kvnode.topology.layout import Layout
from kvnode.topology.settings import ClusterSettings

_CHECKPOINT: Final = Row(">qqQ")
#: How much one batch of merges may add to one commit. A delete rewrites its document, so a small
#: batch can write hundreds of megabytes.
MERGE_STEP_BYTES: Final = 4 * 1024 * 1024

#: What became of the records of a batch that were not simply stored, by their places in it: the
#: record that is held now, or why it was refused.
Exceptions = dict[int, bytes | StoreError]
#: Called when a batch is durable.
OnAllMerged = Callable[[Exceptions], None]


class _Batch(msgspec.Struct):
    """The arguments and the results of one ``merge_all``."""

    pairs: list[tuple[bytes, bytes]]
    exceptions: Exceptions
    done: OnAllMerged
    sender_purged: int | None
    patient: bool
    checked: bool
    #: The size of the records in ``exceptions``, which must fit in one reply.
    held_bytes: int = 0

    def fitted(self, document_id: bytes, held: bytes) -> bytes | StoreError:
        """Return a held record for the reply. If that is full, a tombstone alone must do."""
        if self.held_bytes + len(held) <= RECORD_BYTES_MAX:
            self.held_bytes += len(held)
            return held
        if has_tombstone(held):
            return encode(document_id, Record(tombstone=decode_verified(held).tombstone))
        return Overloaded("the reply has no space for the record that this replica holds")


class Replica:
    """Everything that a node has on its disk.

    Args:
        owned: Whether this node is an owner of a partition.
        region: The region of this node.
        regions: All other regions.
        on_conflict: Called for each new conflict (``kvnode.replica.conflicts``).
    """

    def __init__(
        self,
        engine: Engine,
        clock: Clock,
        settings: ClusterSettings,
        owned: Callable[[int], bool],
        *,
        region: str,
        regions: Sequence[str],
        on_conflict: Callable[[Conflict], None] = lambda _: None,
    ) -> None:
        self._engine = engine
        #: Returns the open database of the native core, if there is one.
        self.database = engine.native
        self._clock = clock
        self._owned = owned
        self._partitions = partitions = settings.replication.partitions
        deadline_s = settings.lifecycle.erasure_deadline_s
        self.residue = residue = Residue(engine, clock, partitions, deadline_s)
        self.hints = Hints(engine, residue, clock, settings.hints, partitions, owned)
        self.clock_guard = ClockGuard(clock, settings.lifecycle)
        self.lifecycle = Lifecycle(self.clock_guard, settings.lifecycle, partitions)
        self.records = RecordStore(engine, residue, partitions, self.lifecycle.bucket_ms)
        self._votes = Votes(engine, residue, self.clock_guard)
        self.quarantine = Quarantine(engine, residue, clock)
        self.conflicts = Conflicts(engine, residue, clock)
        self.probation = Probation(engine, clock)
        self._on_conflict = on_conflict
        self.format = ClusterFormat(engine)
        self.incarnations = Incarnations(engine)
        self.region_states = RegionStates(engine, region, regions)
        outbox_bytes_max = settings.regions.outbox_bytes_max
        self.outbox = Outbox(engine, residue, clock, regions, partitions, outbox_bytes_max)
        #: By partition, whether its records must not be trusted until it is rebuilt.
        self.fenced = [False] * partitions
        #: By partition, when its lease ends, as a reading of ``Clock.elapsed_s``
        #: (``kvnode.services.membership.checkin``).
        self.leased_until_s = [inf] * partitions
        #: Whether the disk is too full for new documents. The node sets it.
        self.disk_low = False
        #: How many damaged records were met. Each was answered as "unknown".
        self.corrupt_count = 0

    def owns(self, partition: int) -> bool:
        return self._owned(partition)

    def serves(self, partition: int) -> bool:
        """Return whether this node can say which documents of a partition exist and which don't."""
        return self._owned(partition) and self.believes(partition)

    def believes(self, partition: int) -> bool:
        """Return whether this node's records of a partition may be trusted."""
        leased = self._clock.elapsed_s() < self.leased_until_s[partition]
        return leased and not self.fenced[partition]

    def get(self, document_id: bytes) -> tuple[Record, bytes] | None:
        """Return the durable record and its bytes. Raises CorruptRecord."""
        try:
            encoded = self.records.durable(document_id)
            return None if encoded is None else (decode(document_id, encoded), encoded)
        except CorruptRecord:
            self.corrupt_count += 1
            raise

    def fetch(
        self, document_id: bytes, known_header: bytes | None
    ) -> tuple[FetchResult, bytes | None]:
        """Return what this node can tell a coordinator about a document."""
        partition = partition_of(document_id, self._partitions)
        if not self.believes(partition):
            return FetchResult.UNKNOWN, None
        owned = self._owned(partition)
        try:
            # Once a partition was taken from this node, its records here are no longer kept up to
            # date.
            encoded = self.records.durable(document_id) if owned else None
            if encoded is None:
                encoded = self.hinted(partition, document_id)
            else:
                verify(document_id, encoded)
        except CorruptRecord:
            self.corrupt_count += 1
            return FetchResult.UNKNOWN, None
        except UnsupportedFormat:
            return FetchResult.UNKNOWN, None
        if encoded is None:
            return (FetchResult.ABSENT if owned else FetchResult.UNKNOWN), None
        if known_header is not None and header_of(encoded) == known_header:
            return FetchResult.SAME, None
        return FetchResult.FOUND, encoded

    def hinted(self, partition: int, document_id: bytes) -> bytes | None:
        """Return the merged record of a document's hints, unless the document may have been purged.

        Such a hint must not be served, just like a copy in quarantine. A hint holds a purge up, but
        not once its holder was silent for longer than tombstones are kept. The holder may not know
        that yet, so it serves no hint that is older than that. Raises CorruptRecord.
        """
        held_after_ms = self.clock_guard.latest_ms() - self.lifecycle.retention_ms
        hint = self.hints.merged(document_id, held_after_ms)
        if hint is None:
            return None
        verify(document_id, hint)
        admission = self.lifecycle.admit(partition, lifetime_of(hint), vouched=False)
        return None if admission is Admission.LATE else hint

    def admit(self) -> None:
        """Raise Overloaded when too many writes wait for the disk."""
        if self._engine.full():
            self.require_space()
            raise Overloaded(
                "the disk does not keep up with writes: try again in a moment, with fewer at once"
            )

    def merge_all(
        self,
        pairs: list[tuple[bytes, bytes]],
        done: OnAllMerged,
        *,
        sender_purged: int | None = None,
        patient: bool = False,
        checked: bool = False,
    ) -> Exceptions:
        """Check and merge a batch of records, each with its id. ``done`` is called once.

        Returns what ``done`` will be told. Records that have to wait for a later commit are listed
        as Overloaded until then.

        Args:
            sender_purged: What the sender is purged up to, if it vouches for the records.
            patient: As for ``Engine.barrier``.
            checked: Whether this node has encoded the records itself, so that they are sound.

        Raises:
            Overloaded: nothing was merged.
        """
        self.admit()
        exceptions: Exceptions = {}
        others = self._merge_plain(pairs, is_sound=checked, vouched=sender_purged is not None)
        if others:
            batch = _Batch(pairs, exceptions, done, sender_purged, patient, checked)
            self._merge_step(batch, others)
        else:
            self._engine.barrier(partial(done, exceptions), patient=patient)
        return exceptions

    def _merge_step(self, batch: _Batch, positions: Sequence[int]) -> None:
        """Merge records until they have added MERGE_STEP_BYTES. The rest follow that commit."""
        engine, exceptions = self._engine, batch.exceptions
        stop_bytes = engine.gathered_bytes + MERGE_STEP_BYTES
        for number, index in enumerate(positions):
            if engine.gathered_bytes >= stop_bytes:
                rest = positions[number:]
                exceptions |= dict.fromkeys(rest, Overloaded("it waits for a later commit"))
                engine.barrier(partial(self._resume, batch, rest))
                return
            document_id, encoded = batch.pairs[index]
            try:
                if not batch.checked:
                    verify(document_id, encoded)
                vouched = batch.sender_purged == self.purged_up_to(document_id)
                held = self.merge_verified(document_id, encoded, vouched=vouched)
            except StoreError as error:
                exceptions[index] = error
            else:
                if held is not None:
                    exceptions[index] = batch.fitted(document_id, held)
        engine.barrier(partial(batch.done, exceptions), patient=batch.patient)

    def _resume(self, batch: _Batch, positions: Sequence[int]) -> None:
        if self._engine.full() or self._engine.is_closed:
            batch.done(batch.exceptions)
            return
        for index in positions:
            del batch.exceptions[index]
        self._merge_step(batch, positions)

    def _merge_plain(
        self, pairs: list[tuple[bytes, bytes]], *, is_sound: bool, vouched: bool
    ) -> Sequence[int]:
        """Merge at once the records about which nothing is unusual, as ``merge_verified`` would.

        Returns the positions of the others, for which nothing was changed.
        """
        if self.disk_low:
            return range(len(pairs))
        # Who vouches for a deletion is told which record is held now, and no bucket is that late.
        first_bucket = BUCKETS if vouched else self.lifecycle.promised_up_to
        return self.records.merge_plain(
            pairs,
            self._takes_new,
            self.lifecycle.late_before_ms,
            first_bucket,
            self.lifecycle.first_kept,
            is_sound=is_sound,
        )

    def _takes_new(self, partition: int) -> bool:
        return not self.fenced[partition] and self._owned(partition)

    def merge_verified(
        self, document_id: bytes, encoded: bytes, *, vouched: bool = False
    ) -> bytes | None:
        """Merge a verified record into the stored one. The caller must have called ``admit``.

        The result must not leave this node before ``when_durable`` has called back.

        Args:
            vouched: Whether the record comes from an owner that compared this partition with this
                node.

        Returns:
            The record that is held now, if it is not the given one, nor the given deletion.

        Raises:
            NotOwner: this node does not keep the document.
            CorruptRecord: the stored record is damaged, and nothing was changed. (If the given one
                is ``vouched``, it replaces the damaged one instead.)
            Fenced: the partition is untrusted, and nothing was changed.
            DiskLow: there is no space for another document. Deletes and repairs are accepted.
            StaleCopy: the record was put into quarantine.
            UpgradeNotFinalized: the record needs a later format than this database has.
        """
        self.format.admit(encoded)
        partition = partition_of(document_id, self._partitions)
        if not self._owned(partition):
            raise NotOwner("this node is no owner of the partition")
        if self.fenced[partition] and not vouched:
            raise Fenced("this replica is being rebuilt")
        try:
            stored = self.records.latest(document_id)
            if stored is None:
                self._admit_new(partition, document_id, encoded, vouched=vouched)
                return None
            if stored == encoded:
                return None
            ours = self._decode_stored(document_id, stored)
        except CorruptRecord:
            if not vouched:
                raise
            self.records.replace_damaged(document_id, encoded)
            self._end_vote_if_erased(document_id, encoded)
            self.probation.start(partition)
            return None
        theirs = decode_verified(encoded)
        if ours.create is not None and theirs.create is not None:
            if self.lifecycle.succeeds(theirs, ours):
                self.records.remove(document_id, stored)
                self._votes.end(document_id, self.lifecycle.last_vote_ms(lifetime_of(stored)))
                self._admit_new(partition, document_id, encoded, vouched=vouched)
                return None
            if self.lifecycle.succeeds(ours, theirs):
                return stored
        merged = self._merged(partition, document_id, ours, theirs, vouched=vouched)
        held = stored if merged is ours else self._replace(document_id, stored, ours, merged)
        # Whoever deletes a document need not know what it was.
        is_deletion = theirs.create is None and theirs.tombstone == merged.tombstone
        return None if held == encoded or (is_deletion and not vouched) else held

    def _replace(self, document_id: bytes, stored: bytes, ours: Record, merged: Record) -> bytes:
        """Store a merged record in the place of ``ours``, and return its bytes."""
        held = encode(document_id, merged)
        self.records.put(document_id, held, lifetime_of(held), stored)
        if ours.create is not None and merged.create is not ours.create:
            dropped_ms = None
            if merged.create is None and merged.tombstone is not None:
                dropped_ms = self.lifecycle.erased_ms(ours.create, merged.tombstone)
            self.residue.mark_record(document_id, dropped_ms)
        self._end_vote_if_erased(document_id, held)
        return held

    def _end_vote_if_erased(self, document_id: bytes, encoded: bytes) -> None:
        if is_erased(encoded):
            self._votes.end(document_id, self.lifecycle.last_vote_ms(lifetime_of(encoded)))

    def _merged(
        self, partition: int, document_id: bytes, ours: Record, theirs: Record, *, vouched: bool
    ) -> Record:
        """Return the record to store: the merged one, unless its tombstone was already purged."""
        merged = merge(ours, theirs)
        if ours.create is not None and theirs.create is not None:
            self._note_conflict(document_id, merged, ours.create, theirs.create)
        if merged.tombstone is not None:
            if ours.tombstone is None:
                return self.lifecycle.resolve_late_tombstone(partition, ours, merged)
            if vouched and theirs.tombstone is None and self.lifecycle.purged(partition, ours):
                return self.lifecycle.resolve_late_tombstone(partition, theirs, merged)
        return merged

    def _note_conflict(
        self, document_id: bytes, merged: Record, ours: Create, theirs: Create
    ) -> None:
        """Note that one body under an idempotency key gives way to another one.

        Two creates with the same body are no conflict.
        """
        if (ours.checksum, ours.fingerprint) == (theirs.checksum, theirs.fingerprint):
            return
        kept, lost = (ours, theirs) if merged.create is ours else (theirs, ours)
        conflict = self.conflicts.record(document_id, kept, lost)
        if conflict is not None:
            self._on_conflict(without_fingerprints(conflict))

    def _admit_new(
        self, partition: int, document_id: bytes, encoded: bytes, *, vouched: bool
    ) -> None:
        lifetime = lifetime_of(encoded)
        if self.disk_low and not vouched and lifetime.family is not DELETED:
            raise DiskLow("the disk of this replica is below its low mark")
        admission = self.lifecycle.admit(partition, lifetime, vouched=vouched)
        if admission is Admission.STORE:
            self.records.put(document_id, encoded, lifetime, None)
            self._end_vote_if_erased(document_id, encoded)
        elif admission is Admission.LATE:
            self.quarantine.hold(document_id, encoded)
            raise StaleCopy("its document may have been purged: its owners are asked")
        else:
            # This replica may have voted on the document and then missed the write.
            self._votes.end(document_id, self.lifecycle.last_vote_ms(lifetime))

    def erase(self, document_id: bytes, tombstone: Tombstone) -> list[str]:
        """Apply an operator's erasing tombstone, even to a partition that is fenced or has moved.

        Returns the kinds of rows that had content or a fingerprint. Copies for other nodes are left
        to the caller (``kvnode.replica.copies``). Raises UnsupportedFormat.
        """
        encoded = encode(document_id, Record(tombstone=tombstone))
        is_owner = self._owned(partition_of(document_id, self._partitions))
        had_vote = self._votes.end(document_id, self.lifecycle.last_vote_ms(lifetime_of(encoded)))
        try:
            had_content = self.erase_stored(document_id, tombstone)
        except CorruptRecord:
            had_content = True
            if not is_owner:
                self.records.remove_damaged(document_id, self.records.indexed(document_id))
        if is_owner:
            self.merge_verified(document_id, encoded, vouched=True)
        conflicts = self.conflicts.erase_fingerprints(lambda one: one.document_id == document_id)
        found = {"record": had_content, "vote": had_vote, "conflict": conflicts}
        return [place for place, was_there in found.items() if was_there]

    def erase_stored(self, document_id: bytes, tombstone: Tombstone) -> bool:
        """Merge an erasing tombstone into the stored record, if there is one.

        Returns whether that had content. Raises CorruptRecord, UnsupportedFormat.
        """
        stored = self.records.latest(document_id)
        if stored is None:
            return False
        ours = self._decode_stored(document_id, stored)
        merged = merge(ours, Record(tombstone=tombstone))
        if merged is not ours:
            self._replace(document_id, stored, ours, merged)
        return ours.create is not None

    def drop_moved_votes(self) -> bool:
        """Drop some votes of partitions that moved away. Returns whether there were any."""
        return self._votes.drop_moved(self._partitions, self._owned)

    async def expunge(self, slots: Sequence[bytes], stop: bytes) -> int:
        """Remove dropped content from all files, from the first of some slots up to a key.

        Returns how many bytes were written. Raises NotExpunged, and then the marks stay.
        """
        if LEAVES_PREFIX in slots:
            self.records.drop_digest_history()
        self.residue.claim(slots)
        size_bytes = await self._engine.expunge(slots[0], stop)
        self.residue.clear(slots)
        return size_bytes

    def size_bytes(self, start: bytes, stop: bytes) -> int:
        return self._engine.size_bytes(start, stop)

    def set_aside(self) -> list[str]:
        """Return the directories with earlier databases of this node. Raises OSError."""
        return self._engine.set_aside()

    def remove_ended(
        self, document_id: bytes, bucket: Bucket, *, expiring: int, deleted: int
    ) -> bool:
        """Delete a record that the index lists in a bucket which is over.

        If the record ends later, is gone or is of a later release, only the entry in the index is
        deleted. A damaged record is deleted, because the index was written with it and says that it
        has ended. No other node has a sound copy by now.

        Args:
            expiring: The first bucket of EXPIRING records that is not over.
            deleted: The first bucket of DELETED records that is not over.

        Returns:
            Whether a record was removed.
        """
        try:
            stored = self.records.latest(document_id)
            if stored is not None:
                verify(document_id, stored)
        except CorruptRecord:
            self.records.remove_damaged(document_id, bucket)
            self._votes.end(document_id, (bucket.number + 1) * self.lifecycle.bucket_ms)
            return True
        except UnsupportedFormat:
            stored = None
        self.records.drop_entry(document_id, bucket)
        if stored is None:
            return False
        lifetime = lifetime_of(stored)
        number = lifetime.ends_at_ms // self.lifecycle.bucket_ms
        over = (lifetime.family is EXPIRING and number < expiring) or (
            lifetime.family is DELETED and number < deleted
        )
        if over:
            self.records.remove(document_id, stored)
            self._votes.end(document_id, self.lifecycle.last_vote_ms(lifetime))
        return over

    def set_purge_state(self, partition: int, state: PurgeState) -> None:
        """Change how far a partition is purged, or whether it is trusted."""
        if state != self.lifecycle.purge_state(partition):
            self._keep_purge_state(partition, state)
            self._engine.put(purge_key(partition), state.encode())
            if state.fenced:
                self.probation.start(partition)

    def put_layout(self, layout: Layout) -> None:
        """Replace the stored layout of a region, in the batch that is being gathered."""
        self._engine.put(layout_key(layout.region), layout.encoded)

    def purged_up_to(self, document_id: bytes) -> int:
        """Return the bucket that a document's partition is purged up to."""
        return self.lifecycle.purge_state(partition_of(document_id, self._partitions)).purged_up_to

    def set_fenced(self, partition: int, fenced: bool) -> None:
        """Say whether a partition must be rebuilt, in the batch that is being gathered."""
        state = self.lifecycle.purge_state(partition)
        self.set_purge_state(partition, msgspec.structs.replace(state, fenced=fenced))

    def purges(self) -> list[list[int]]:
        """Return [partition, purged_up_to, newest_deleted_ms] of each partition that was purged.

        Promises are left out, for nothing was purged yet because of them.
        """
        return [
            [partition, state.purged_up_to, state.newest_deleted_ms]
            for partition, state in self.lifecycle.purged_partitions()
        ]

    def learn_purge(self, partition: int, bucket: int, newest_deleted_ms: int) -> None:
        """Take over how far a co-owner is purged. Raises ValueError for what none can have."""
        check_bucket(bucket)
        check_time(newest_deleted_ms)
        lifecycle = self.lifecycle
        theirs = lifecycle.rewound(PurgeState(bucket, bucket, newest_deleted_ms))
        ours = lifecycle.purge_state(partition)
        self.set_purge_state(partition, ours.meet(theirs.purged_up_to, theirs.newest_deleted_ms))

    def repair_purge_marks(self) -> int:
        """Move back purge marks that lie in the future. Returns in how many partitions."""
        lifecycle, repaired = self.lifecycle, 0
        if lifecycle.is_future(lifecycle.promised_up_to):
            for partition in range(self._partitions):
                state = lifecycle.purge_state(partition)
                rewound = lifecycle.rewound(state)
                repaired += rewound != state
                self.set_purge_state(partition, rewound)
        return repaired

    def store_clock_checkpoint(self) -> bool:
        """Put the clock guard's checkpoint in the current batch. Returns whether it did."""
        checkpoint = self.clock_guard.checkpoint()
        # The space that is left is for deletes. An older checkpoint only delays removals.
        if checkpoint is None or self.disk_low:
            return False
        self._engine.put(CLOCK_KEY, _CHECKPOINT.pack(*msgspec.structs.astuple(checkpoint)))
        return True

    def set_aside_late(self, document_id: bytes) -> bool:
        """Move a record into quarantine if its document may have been purged.

        Returns whether it was moved. The record is judged as it is now, for a co-owner may have
        sent its deletion since the caller found it.

        Raises:
            CorruptRecord: the stored record is damaged, and nothing was changed.
        """
        partition = partition_of(document_id, self._partitions)
        stored = self.records.latest(document_id)
        if stored is None:
            return False
        verify(document_id, stored)
        if not self.lifecycle.may_be_purged(partition, lifetime_of(stored)):
            return False
        self.records.remove(document_id, stored)
        self.quarantine.hold(document_id, stored)
        return True

    def _keep_purge_state(self, partition: int, state: PurgeState) -> None:
        self.lifecycle.set_purge_state(partition, state)
        self.fenced[partition] = state.fenced

    def when_durable(self, done: Callable[[], None], *, patient: bool) -> None:
        """Call ``done`` once, later, when everything put so far is durable."""
        self._engine.barrier(done, patient=patient)

    def vote(
        self, document_id: bytes, fingerprint: bytes, done: Callable[[bytes, bytes | None], None]
    ) -> None:
        """Vote on the body of an idempotency key's document (``kvnode.replica.votes``).

        Args:
            done: Called when the vote is durable. It gets the fingerprint for which this replica
                voted, now or before, and the record if there already is one.

        Raises:
            Overloaded, NotOwner, CorruptRecord, Fenced: as ``merge_verified``. No vote was cast.
        """
        self.admit()
        partition = partition_of(document_id, self._partitions)
        if not self._owned(partition):
            raise NotOwner("this node is no owner of the partition")
        if not self.believes(partition):
            raise Fenced("this replica is not sure of its disk")
        stored = self.records.latest(document_id)
        if stored is not None:
            self._decode_stored(document_id, stored)
        if stored is not None and is_erased(stored):
            # A retry of the create must not bring the fingerprint back to the disk.
            voted = bytes(FINGERPRINT_BYTES)
        else:
            voted = self._votes.cast(document_id, fingerprint, counts=stored is None)
        self._engine.barrier(partial(done, voted, stored))

    def vote_for_new(self, pairs: Iterable[tuple[bytes, bytes]]) -> list[int]:
        """Vote for the bodies of verified creates whose keys have no record here.

        Returns the positions of the records that did not get this replica's vote. The votes must
        not leave this node before they are durable. Raises Overloaded, and then no vote was cast.
        """
        self.admit()
        contested = []
        for position, (document_id, encoded) in enumerate(pairs):
            fingerprint = fingerprint_of(encoded)
            try:
                has_vote = (
                    self.serves(partition_of(document_id, self._partitions))
                    and self.records.latest(document_id) is None
                    and self._votes.cast(document_id, fingerprint, counts=True) == fingerprint
                )
            except CorruptRecord:
                # The full election meets the same corruption, and reports it.
                has_vote = False
            if not has_vote:
                contested.append(position)
        return contested

    def vote_and_merge(self, pairs: list[tuple[bytes, bytes]], done: OnAllMerged) -> None:
        """Store the records that win by this replica's vote (``kvnode.coordinator.fast_election``).

        ``done`` is called as by ``merge_all``.

        Raises:
            Overloaded, CorruptRecord, UnsupportedFormat: no record was stored.
        """
        for pair in pairs:
            verify(*pair)
        contested = self.vote_for_new(pairs)
        if not contested:
            self.merge_all(pairs, done, checked=True)
            return
        error = Contested("this replica has a record or another vote for the key, or can't vote")
        exceptions: Exceptions = dict.fromkeys(contested, error)
        elected = [position for position in range(len(pairs)) if position not in exceptions]

        def merged(of_elected: Exceptions) -> None:
            done(exceptions | {elected[at]: held for at, held in of_elected.items()})

        self.merge_all([pairs[position] for position in elected], merged, checked=True)

    @property
    def out_of_space(self) -> bool:
        """Whether the disk is so full that nothing can be written, not even a delete."""
        return self._engine.out_of_space

    def require_space(self) -> None:
        """Raise Overloaded on a full disk, where responses that wait for a commit would pile up."""
        if self.out_of_space:
            raise Overloaded("the disk of this replica is full: free space on it")

    @property
    def commit_s(self) -> float:
        """How long the disk takes lately to have a write for good; 0: nothing was written."""
        return self._engine.commit_s()

    async def durable(self) -> None:
        """Return when everything put so far is durable."""
        await self._engine.durable()

    def restore(self) -> bool:
        """Read what must be known of the database. To be called once, at start.

        Returns False if the hash trees don't match the records. Then call ``rebuild_trees``.
        """
        checkpoint = self._engine.get(CLOCK_KEY)
        if checkpoint is not None:
            self.clock_guard.restore(Checkpoint(*_CHECKPOINT.unpack(checkpoint)))
        for key, value in scan_prefix(self._engine, PURGE_PREFIX):
            self._keep_purge_state(number_of(key), decode_purge_state(value))
        self.residue.restore()
        self.hints.restore()
        self.incarnations.restore()
        self.probation.restore()
        self.quarantine.restore()
        self.region_states.restore()
        self.conflicts.restore()
        return self.records.restore()

    async def rebuild_trees(self) -> None:
        """Rebuild count, trees and index from the records, before anything else is served."""
        for _ in self.records.rebuild():
            if self._engine.full():
                await self.durable()
        await self.durable()

    def _decode_stored(self, document_id: bytes, stored: bytes) -> Record:
        try:
            return decode(document_id, stored)
        except CorruptRecord:
            self.corrupt_count += 1
            raise
