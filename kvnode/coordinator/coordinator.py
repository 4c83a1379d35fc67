"""``Coordinator``: creates, reads, deletes and takes documents over several replicas.

Any node may coordinate any request. A create passes through ``batch``, ``create`` and ``Write``,
then ``Replica.merge_all`` on this node and ``MERGE`` to the other owners at the same time. A read
with R=1 that this node can answer passes through ``read`` and ``Replica.get`` only, without a task,
a future or a network hop.
"""

import asyncio
from collections.abc import Hashable, Sequence
from functools import partial
from typing import Final, TypeVar

from msgspec.structs import replace

from kvnode.codec import verify, version_of
from kvnode.coordinator.batching import Batcher
from kvnode.coordinator.context import RequestContext
from kvnode.coordinator.idempotency import hold_election
from kvnode.coordinator.placement import WritePlan
from kvnode.coordinator.read import Read
from kvnode.coordinator.regions import EachRegion, OtherRegions
from kvnode.coordinator.take import take
from kvnode.coordinator.timestamps import timeless, wrong_clock
from kvnode.coordinator.write import Write
from kvnode.errors import (
    CorruptRecord,
    DiskLow,
    KeyReused,
    NotMember,
    Overloaded,
    StoreError,
    Unavailable,
    UnsupportedFormat,
    UpgradeNotFinalized,
)
from kvnode.ports import Entropy
from kvnode.record import Record
from kvnode.rpc.requests import share_until_s
from kvnode.store import (
    Done,
    EncodedRecords,
    Fetched,
    ReadOptions,
    Result,
    Stored,
    StoredAlike,
    Taken,
    WriteBatch,
    WriteOptions,
    first_create,
    stored_in,
    write_now,
)
from kvnode.topology.ids import partition_of
from kvnode.tracing import CURRENT
from kvnode.work import called_back

T = TypeVar("T")
R = TypeVar("R")

#: How many writes may be under way at once. Further ones are refused.
WRITES_MAX: Final = 20_000
#: Any replica, or a fallback node, is enough to recognise a key that came before.
_ANY_REPLICA: Final = ReadOptions(1, sloppy=True)


class Coordinator:
    """``kvnode.store.DocumentStore`` inside a node.

    Args:
        other_regions: Reads from other regions; None where there are none.
    """

    def __init__(
        self, context: RequestContext, entropy: Entropy, other_regions: OtherRegions | None = None
    ) -> None:
        self.context = context
        self.clock, self.copies, self.counts = context.clock, context.copies, context.counts
        self.other_regions = other_regions
        #: See ``kvnode.store.OwnDisk``.
        self.database = context.replica.database
        self.each_region = EachRegion(context)
        self._entropy = entropy
        #: By id, the keyed creates in flight. Each future is done when its batch has ended.
        self._creating: dict[bytes, asyncio.Future[None]] = {}
        self._format = context.replica.format
        self._partitions = context.placement.ring.partitions
        self._batcher = Batcher(context.loop, self.clock)
        self._strict_majority = WriteOptions(context.copies // 2 + 1, sloppy=False)
        #: Whether this node may coordinate writes (``kvnode.services.layout.phases``, rule 5).
        self.takes_part = True

    def mint_partition(self) -> int | None:
        """A random partition that this node owns, so that the first copy costs no network hop."""
        here = self.context.placement.read_here
        if not here:
            return None
        return here[int.from_bytes(self._entropy.random_bytes(2), "big") % len(here)]

    def may_answer(self, partition: int) -> bool:
        """See ``kvnode.store.OwnDisk``. The rule is that of ``read_here``."""
        context = self.context
        is_sure = context.placement.answers[partition] and context.replica.believes(partition)
        return is_sure and not context.clock_guard.is_wrong

    def batch(
        self,
        write: WriteBatch[T, R],
        item: T,
        name: Hashable,
        options: WriteOptions,
        deadline_s: float,
        done: Done[R],
    ) -> None:
        """Combine concurrent writes, as ``kvnode.store.DocumentStore`` describes.

        An item does not wait if it could not share a write: if it is traced, or needs a quorum in
        each region or a vote. A named item has its own id, so it also needs all ids to have the
        same owners.
        """
        if (
            options.each_region
            or CURRENT.get() is not None
            or (options.keyed and options.quorum > self.copies // 2)
            or (name is not None and not self.context.placement.all_own_all(self.copies))
        ):
            write_now(write, [item], options, deadline_s, [done])
        else:
            self._batcher.add(write, item, name, options, deadline_s, done)

    # Creating -----------------------------------------------------------------------------------

    async def create(
        self, records: Sequence[tuple[bytes, Record]], options: WriteOptions, deadline_s: float
    ) -> Sequence[Result]:
        """Store new documents, as ``kvnode.store.DocumentStore`` describes."""
        context, records = self.context, EncodedRecords.of(records)
        guard = context.clock_guard
        if guard.is_wrong or context.replica.disk_low:
            return [wrong_clock(guard) if guard.is_wrong else self._no_space()] * len(records)
        if not self._format.allows_v2 and max(map(version_of, records.flat[1::2])) > 1:
            return await asyncio.gather(
                *(self._create_admitted(*one, options, deadline_s) for one in records)
            )
        if options.keyed:
            return await self._create_in_turn(records, options, deadline_s)
        if options.each_region:
            return await self._create_each(records, options, deadline_s)
        return await self.write(records, options, deadline_s)

    async def _create_in_turn(
        self, records: EncodedRecords, options: WriteOptions, deadline_s: float
    ) -> Sequence[Result]:
        """Create documents under keys, after the creates that this node has in flight for them.

        Otherwise each would find its key unused, and without a vote all could be acknowledged.
        """
        ids, creating = records.ids, self._creating
        if not creating.keys().isdisjoint(ids):
            await self._await_earlier([creating[one] for one in ids if one in creating], deadline_s)
            ids = [one for one in ids if one not in creating]
        done: asyncio.Future[None] = self.context.loop.create_future()
        creating.update(dict.fromkeys(ids, done))
        try:
            return await self._create_under_keys(records, options, deadline_s)
        finally:
            for document_id in ids:
                creating.pop(document_id, None)
            done.set_result(None)

    async def _await_earlier(
        self, creates: Sequence["asyncio.Future[None]"], deadline_s: float
    ) -> None:
        """Wait until creates have ended and this node's copies are durable, or time is short."""
        now_s = self.clock.monotonic_s
        until_s = share_until_s(now_s(), deadline_s)
        await asyncio.wait(creates, timeout=until_s - now_s())
        durable: asyncio.Future[None] = self.context.loop.create_future()
        self.context.replica.when_durable(partial(durable.set_result, None), patient=False)
        await asyncio.wait([durable], timeout=until_s - now_s())

    async def _create_each(
        self, records: EncodedRecords, options: WriteOptions, deadline_s: float
    ) -> Sequence[Result]:
        alone = (self._create_alone(*one, options, deadline_s) for one in records)
        return await asyncio.gather(*alone)

    async def _create_under_keys(
        self, records: EncodedRecords, options: WriteOptions, deadline_s: float
    ) -> Sequence[Result]:
        context = self.context
        if options.each_region or any(self._is_contested(one, options) for one in records.ids):
            return await self._create_each(records, options, deadline_s)
        if len(records) == 1 or context.placement.all_own_all(context.copies):
            results = await self.write(records, options, deadline_s)
            if isinstance(results, StoredAlike):
                return results
        else:
            flat = records.flat
            each = [EncodedRecords(flat[at : at + 2]) for at in range(0, len(flat), 2)]
            writes = [self.write(one, options, deadline_s) for one in each]
            results = [result for write in writes for result in await write]
        return [
            self._judged(result, record)
            for (_, record), result in zip(records, results, strict=True)
        ]

    async def _create_admitted(
        self, document_id: bytes, record: Record, options: WriteOptions, deadline_s: float
    ) -> Result:
        """Create a document unless it needs a newer format, which must not fail its whole batch."""
        records = EncodedRecords.of([(document_id, record)])
        try:
            self._format.admit(records.flat[1])
        except UpgradeNotFinalized as error:
            return error
        return (await self.create(records, options, deadline_s))[0]

    def _is_contested(self, document_id: bytes, options: WriteOptions) -> bool:
        """Whether a create under a key needs more than to be written, and then to be judged.

        It does not if this node can say that the key has no document, and if no vote is needed.
        """
        if options.quorum > self.copies // 2:
            return True
        is_sure, held = self._held_here(document_id)
        return held is not None or not is_sure

    def _held_here(self, document_id: bytes) -> tuple[bool, tuple[Record, bytes] | None]:
        """Return whether this node can say what a document is, and what it has of it."""
        if self.may_answer(partition_of(document_id, self._partitions)):
            try:
                return True, self.context.replica.get(document_id)
            except (CorruptRecord, UnsupportedFormat):
                pass
        return False, None

    def _judged(self, result: Result, wanted: Record) -> Result:
        """Return a refusal if an owner has another document under the key."""
        if isinstance(result, Stored):
            try:
                self._check(result.record, wanted)
            except StoreError as refusal:
                return refusal
        return result

    async def _create_alone(
        self, document_id: bytes, record: Record, options: WriteOptions, deadline_s: float
    ) -> Result:
        try:
            if options.keyed:
                return await self._create_keyed(document_id, record, options, deadline_s)
            return await self._put(document_id, record, options, deadline_s)
        except StoreError as error:
            return error

    async def _create_keyed(
        self, document_id: bytes, record: Record, options: WriteOptions, deadline_s: float
    ) -> Stored:
        """Create a document under its key, or find the one that is there."""
        existing = await self._peek(document_id, deadline_s)
        if existing is not None:
            # The earlier write may have reached fewer than W replicas, so it is stored again.
            self._check(existing, record)
            self.counts.replays += 1
            record = existing
        elif options.quorum > self.copies // 2:
            record = await self._elect(document_id, record, options, deadline_s)
        stored = await self._put(document_id, record, options, deadline_s)
        self._check(stored.record, record)
        return replace(stored, replayed=existing is not None)

    async def _peek(self, document_id: bytes, deadline_s: float) -> Record | None:
        """The record that one replica holds for a key; None if there is none or nobody can say."""
        is_sure, held = self._held_here(document_id)
        if is_sure:
            return held[0] if held is not None else None
        try:
            fetched = await self.read(document_id, _ANY_REPLICA, deadline_s)
        except Unavailable:
            return None
        return fetched.record

    async def _elect(
        self, document_id: bytes, record: Record, options: WriteOptions, deadline_s: float
    ) -> Record:
        """Make sure that no other body can be acknowledged for this key.

        Returns:
            The record to store: this one, or one that a replica holds already.

        Raises:
            KeyReused: another body has won.
            Unavailable: the votes that are known don't decide.
        """
        assert record.create is not None
        context, fingerprint = self.context, record.create.fingerprint
        if options.each_region:
            held = await self.each_region.elect(document_id, fingerprint, deadline_s)
        else:
            ring = context.placement.ring
            held = await hold_election(context, ring, document_id, fingerprint, deadline_s)
        if held is None:
            return record
        self._check(held, record)
        return held

    def _check(self, held: Record, wanted: Record) -> None:
        """Raise KeyReused or KeyDeleted if the key's record does not match the wanted document."""
        assert wanted.create is not None
        try:
            first_create(held, wanted.create.fingerprint, self.clock.wall_ms())
        except KeyReused:
            self.counts.key_conflicts += 1
            raise

    # Reading ------------------------------------------------------------------------------------

    async def read(self, document_id: bytes, options: ReadOptions, deadline_s: float) -> Fetched:
        """Read a document, as ``kvnode.store.DocumentStore`` describes."""
        seen, guard = options.seen, self.context.clock_guard
        if guard.is_wrong:
            return timeless(await self.read_here(document_id, options, deadline_s), options, guard)
        if options.each_region:
            fetched = await self.each_region.read(document_id, options, self.read_here, deadline_s)
            if seen is None or seen.is_in(fetched.record):
                return fetched
        other_regions = self.other_regions
        if seen is not None and other_regions is not None and other_regions.regions:
            return await other_regions.read_seen(document_id, options, self.read_here, deadline_s)
        fetched = await self.read_here(document_id, options, deadline_s)
        if fetched.record is None and other_regions is not None:
            regions = other_regions.in_question(document_id)
            if regions:
                found = await other_regions.read(regions, document_id, options.quorum, deadline_s)
                return found or fetched
        return fetched

    async def read_here(
        self, document_id: bytes, options: ReadOptions, deadline_s: float
    ) -> Fetched:
        """Read a document from the owners in this region only."""
        context, required, seen = self.context, options.quorum, options.seen
        partition = partition_of(document_id, self._partitions)
        is_sure, held = self._held_here(document_id)
        if held is not None and required == 1 and (seen is None or seen.is_in(held[0])):
            return Fetched(held[0], 1, required, context.copies)
        targets = context.placement.read_plan(partition, sloppy=options.sloppy)
        read = Read(
            context, document_id, targets, required=required, seen=seen, deadline_s=deadline_s
        )
        if is_sure:
            read.take_local(targets[0], *(held or (None, None)))
        read.start()
        fetched = await read.answer
        if required > 1 and context.placement.ring.more_acks(partition):
            await self._show_all(document_id, fetched.record, required, deadline_s)
        return fetched

    async def _show_all(
        self, document_id: bytes, record: Record | None, required: int, deadline_s: float
    ) -> None:
        """Store what a read is about to show, while the readers of its partition change.

        A later quorum of other readers would miss it otherwise. This is rule 4 of
        ``kvnode.coordinator.read`` for the owners before and after the change.
        """
        if record is not None:
            options = WriteOptions(required, sloppy=False)
            stored_in(await self.write([(document_id, record)], options, deadline_s, shipped=True))

    # Writing ------------------------------------------------------------------------------------

    async def delete(
        self, document_id: bytes, record: Record, options: WriteOptions, deadline_s: float
    ) -> Stored:
        """Store a tombstone, as ``kvnode.store.DocumentStore`` describes."""
        if not self._format.allows_v2 and record.tombstone and record.tombstone.erased:
            self._format.require_v2("an erasing delete")
        if self.context.replica.disk_low and self.context.replica.out_of_space:
            raise self._no_space()
        if options.each_region:
            return await self._put(document_id, record, options, deadline_s)
        deletion = document_id, record
        # ``called_back`` raises a result that is a StoreError.
        stored: Stored = await called_back(
            partial(self.batch, self._delete_all, deletion, document_id, options, deadline_s)
        )
        return stored

    async def _delete_all(
        self, deletions: list[tuple[bytes, Record]], options: WriteOptions, deadline_s: float
    ) -> Sequence[Result]:
        if self.context.placement.all_own_all(self.copies):
            return await self.write(deletions, options, deadline_s)
        # The layout may have changed while they waited.
        writes = [self.write([deletion], options, deadline_s) for deletion in deletions]
        return [result for write in writes for result in await write]

    async def take(self, document_id: bytes, record: Record, deadline_s: float) -> Taken:
        """Return a document once, as ``kvnode.store.DocumentStore`` describes."""
        context = self.context
        self._format.require_v2("take")
        context.clock_guard.wall_ms()
        if context.clock_guard.is_wrong:
            raise wrong_clock(context.clock_guard)
        if context.replica.out_of_space:
            raise self._no_space()
        plan = context.placement.write_plan(
            partition_of(document_id, self._partitions), sloppy=False
        )
        # The take itself finds out how many owners respond, and one tombstone is enough to lose.
        refusal = self._refusal(plan, 0)
        if refusal is not None:
            raise refusal
        return await take(context, self._entropy, self.write, document_id, record, deadline_s)

    def take_in(
        self, document_id: bytes, encoded: bytes, deadline_s: float, *, late_counts: bool = True
    ) -> "asyncio.Future[Sequence[Result]]":
        """Store a record from another region on a majority of its owners here, no fallback nodes.

        Args:
            late_counts: Whether a copy in quarantine counts as stored
                (``kvnode.coordinator.write``, rule 6).
        """
        try:
            verify(document_id, encoded)
            self._format.admit(encoded)
        except (CorruptRecord, UnsupportedFormat, UpgradeNotFinalized) as error:
            return self._refused(1, error)
        records = EncodedRecords([document_id, encoded])
        return self.write(
            records, self._strict_majority, deadline_s, shipped=True, late_counts=late_counts
        )

    async def _put(
        self, document_id: bytes, record: Record, options: WriteOptions, deadline_s: float
    ) -> Stored:
        """Store a record, whatever is stored already."""
        records = [(document_id, record)]
        if not options.each_region:
            return stored_in(await self.write(records, options, deadline_s))
        strict = WriteOptions(options.quorum, sloppy=False)
        write_here = partial(self.write, records, strict, deadline_s)
        return await self.each_region.write(document_id, write_here, deadline_s)

    def write(
        self,
        records: Sequence[tuple[bytes, Record]],
        options: WriteOptions,
        deadline_s: float,
        *,
        shipped: bool = False,
        late_counts: bool = False,
    ) -> "asyncio.Future[Sequence[Result]]":
        """Begin to store records that have the same owners, in this region only."""
        records = EncodedRecords.of(records)
        context, partition = self.context, partition_of(records.ids[0], self._partitions)
        plan = context.placement.write_plan(partition, sloppy=options.sloppy)
        refusal = self._refusal(plan, options.quorum + plan.more_acks)
        if refusal is not None:
            return self._refused(len(records), refusal)
        write = Write(
            context, records, plan, options, deadline_s, shipped=shipped, late_counts=late_counts
        )
        write.start()
        return write.answer

    def _refused(self, count: int, refusal: StoreError) -> "asyncio.Future[Sequence[Result]]":
        answer: asyncio.Future[Sequence[Result]] = self.context.loop.create_future()
        answer.set_result([refusal] * count)
        return answer

    def _no_space(self) -> DiskLow:
        state = "full" if self.context.replica.out_of_space else "nearly full"
        return DiskLow(
            f"the disk of node {self.context.node} is {state}: remove other files from it, or "
            "enlarge it; deleting documents frees no space until their tombstones are purged"
        )

    def _refusal(self, plan: WritePlan, required: int) -> StoreError | None:
        """Say why this node can't begin a write now."""
        if len(self.context.sweep) >= WRITES_MAX:
            return Overloaded(
                f"{WRITES_MAX} writes are under way on this node: try again in a moment"
            )
        states = self.context.replica.region_states
        if states.declared and states.is_own_gone:
            detail = f"an operator has said that region {states.own} is gone"
        elif not self.takes_part:
            detail = "this node is joining or leaving its region: ask another one"
            return NotMember(detail, required=required)
        elif plan.countable < required:
            detail = f"{plan.countable} replicas can be reached, {required} are required"
        else:
            return None
        return Unavailable(detail, required=required)
