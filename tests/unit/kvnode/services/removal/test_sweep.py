"""The sweep removes exactly the expired and purged records, and reclaims their space."""

import asyncio
from itertools import chain
from random import Random
from types import SimpleNamespace

import pytest

from kvnode.model.codec import LifetimeFamily, encode
from kvnode.model.record import NEVER_EXPIRES_MS, Create, Record, Tombstone
from kvnode.replica.lifecycle import PurgeState
from kvnode.rpc.response_types import FetchResponse, FetchResult
from kvnode.services.removal import compaction, sweep
from kvnode.services.removal.compaction import Compaction
from kvnode.services.removal.sweep import Sweep
from kvnode.services.removal.verification import RemovalVerifier
from kvnode.services.service import RunOutcome
from kvnode.storage.keys import record_key
from kvnode.topology.ids import DocumentId, NodeId
from kvnode.topology.settings import LifecycleSettings
from tests.support.context import context_of
from tests.support.owners import LoopClock, Owner, virtually
from tests.support.records import random_document_id
from tests.support.rings import rings_with

PARTITIONS = 2
BUCKET_MS = 3_600_000
NOW_MS = 100 * BUCKET_MS
A1 = NodeId("a1")
#: Tombstones in buckets before this one are purged.
PURGED = 50


class Disk:
    def __init__(self, seed, count=900):
        random = Random(seed)
        self.clock = LoopClock(NOW_MS)
        self.owner = Owner(self.clock, PARTITIONS)
        self.replica = self.owner.replica
        self.events = []
        self.told = {}
        self.log = SimpleNamespace(info=self._note, warning=self._note, debug=self._note)
        self.context = context_of(
            A1,
            replica=self.replica,
            rings=rings_with({"a": [(A1,)] * PARTITIONS}),
            clock=self.clock,
            log=self.log,
        )
        self.sweep = Sweep(self.context)
        #: The expired and purged records by family, and all other records.
        self.over = {LifetimeFamily.EXPIRING: [], LifetimeFamily.DELETED: []}
        self.kept = []
        for _ in range(count):
            document_id = DocumentId(random_document_id(random))
            family, bucket = (
                random.choice([*LifetimeFamily]),
                random.choice([0, 49, 50, 51, 99, 101, 200]),
            )
            ends_ms = bucket * BUCKET_MS + random.choice([0, BUCKET_MS - 1]) or 1
            record = Record(
                Create(
                    b"x",
                    1,
                    ends_ms if family is LifetimeFamily.EXPIRING else 0,
                    b"c" * 32,
                    b"f" * 16,
                ),
                Tombstone(2, ends_ms) if family is LifetimeFamily.DELETED else None,
            )
            # An expired record would be rejected, so set the clock back to store it.
            self.clock.began_ms = 0
            self.owner.join(document_id, record)
            self.clock.began_ms = NOW_MS
            # Another node's clock may not have reached the end of the last bucket.
            first = {LifetimeFamily.EXPIRING: 99, LifetimeFamily.DELETED: PURGED}.get(family, 0)
            (self.over[family] if bucket < first else self.kept).append(document_id)

    def _note(self, event, **fields):
        self.events.append(event)
        self.told[event] = fields.get("documents")

    async def purge(self, *, fenced=False):
        for partition in range(PARTITIONS):
            self.replica.states.set_purge_state(partition, PurgeState(PURGED, PURGED, 2, fenced))
        await self.replica.disk.wait_until_durable()

    async def all_units(self):
        """Sweep until there is nothing to do, and return the number of steps."""
        units = 1
        while await self.sweep.run_once() is not RunOutcome.IDLE:
            units += 1
            assert units < 100
        return units

    def held(self, ids):
        return sum(record_key(one) in self.owner.disk.values for one in ids)


@pytest.mark.parametrize("seed", range(2))
async def test_sweep_removes_exactly_the_expired_and_purged_records(seed):
    disk = Disk(seed)
    await disk.purge()
    expired, purged = disk.over[LifetimeFamily.EXPIRING], disk.over[LifetimeFamily.DELETED]
    assert await disk.all_units() > len(expired + purged) // 200
    assert (disk.held(expired), disk.held(purged)) == (0, 0)
    assert disk.held(disk.kept) == len(disk.kept) == disk.replica.records.count
    assert disk.sweep.expired_count == len(expired)
    assert disk.sweep.purged_count == len(purged)
    assert sum(disk.sweep.removed_count_by_partition.values()) == len(expired + purged)
    assert disk.events == ["document.purged", "document.expired"]
    assert [*disk.told.values()] == [len(purged), len(expired)]
    assert not any(map(disk.sweep.has_removable_records, range(PARTITIONS)))
    assert await disk.all_units() == 1
    assert len(disk.events) == 2, "it is told once"
    for family, gone in disk.over.items():
        assert disk.sweep.sampled_removed_ids[family].keys() <= {*gone}
        assert len(disk.sweep.sampled_removed_ids[family]) == min(256, len(gone))


async def test_record_that_expires_before_its_commit_is_still_removed():
    """The trees show it before the index on disk does, so an empty index proves nothing."""
    disk = Disk(0, count=0)
    one = DocumentId(bytes(16))
    disk.clock.began_ms = 0
    disk.owner.join(one, Record(Create(b"x", 1, 2000, b"c" * 32, b"f" * 16)))
    disk.clock.began_ms = NOW_MS
    await disk.sweep.run_once()
    await disk.replica.disk.wait_until_durable()
    assert disk.held([one]) == 1
    await disk.all_units()
    assert disk.held([one]) == 0
    assert (disk.replica.records.count, disk.replica.records.forest.total_digest) == (0, 0)
    # Its replicas are later queried to verify that it is gone everywhere.
    assert disk.sweep.sampled_removed_ids.keys() == {
        LifetimeFamily.DELETED,
        LifetimeFamily.EXPIRING,
    }
    assert not disk.sweep.sampled_removed_ids[LifetimeFamily.DELETED]
    ((sampled, past_ms),) = disk.sweep.sampled_removed_ids[LifetimeFamily.EXPIRING].items()
    skew_ms = 1000 * LifecycleSettings().clock_skew_max_s
    assert sampled == one
    assert NOW_MS <= past_ms + skew_ms <= disk.clock.wall_ms()


async def test_fenced_replica_keeps_its_tombstones():
    """It may be the only replica that has them."""
    disk = Disk(0)
    await disk.purge(fenced=True)
    await disk.all_units()
    assert disk.held(disk.over[LifetimeFamily.DELETED]) == len(disk.over[LifetimeFamily.DELETED])
    assert disk.held(disk.over[LifetimeFamily.EXPIRING]) == 0


async def test_corrupt_record_is_removed_when_its_expiry_bucket_is_swept():
    """The leftover digest is corrected too, or the bucket would stay due forever."""
    disk = Disk(0)
    await disk.purge()
    damaged = disk.over[LifetimeFamily.DELETED][3]
    disk.owner.disk.values[record_key(damaged)] = b"damaged"
    forest = disk.replica.records.forest
    empty = next(one for one in forest.all_buckets() if one.number == 0)
    await disk.all_units()
    forest.xor_into_bucket_digest(empty, 12345)
    await disk.all_units()
    assert disk.held([damaged]) == 0
    assert forest.digest_of_bucket(empty) == 0
    assert "bucket.corrected" in disk.events


async def test_partitions_are_compacted_after_enough_removals():
    disk = Disk(0)
    compaction = Compaction(disk.context, disk.sweep)
    disk.sweep.removed_count_by_partition[0] = disk.replica.records.count // 3 - 1
    assert await compaction.run_once() is RunOutcome.IDLE
    await disk.purge()
    disk.sweep.removed_count_by_partition[1] = disk.replica.records.count
    assert await compaction.run_once() is RunOutcome.IDLE, "they are still being swept"
    await disk.all_units()
    assert [await compaction.run_once() for _ in range(2)] == [RunOutcome.BUSY, RunOutcome.IDLE]
    assert compaction.compacted_partition_count == PARTITIONS
    assert disk.sweep.removed_count_by_partition == {}


class Compacted:
    """A compaction over a given number of records, which logs what it compacts."""

    def __init__(self, count, owned, removed):
        self.ranges = []
        self.spent = []
        self.told = []
        self.allowed_bytes = 1
        self.sweep = SimpleNamespace(
            removed_count_by_partition=removed, has_removable_records=lambda _: False
        )
        throttle = SimpleNamespace(
            allowed_bytes=lambda *_: self.allowed_bytes,
            spend_bytes=lambda *what: self.spent.append(what),
        )
        self.service = Compaction(
            context_of(
                A1,
                replica=SimpleNamespace(records=SimpleNamespace(count=count, compact=self._note)),
                rings=SimpleNamespace(region_of={}, partitions_of=lambda _: owned),
                background_throttle=throttle,
                clock=LoopClock(),
                log=SimpleNamespace(debug=lambda _, removed, **__: self.told.append(removed)),
            ),
            self.sweep,
        )

    async def _note(self, first, last):
        self.ranges.append((first, last))
        return 7


@pytest.mark.parametrize(
    ("removed", "owned", "is_due"), [(10, [2, 3], True), (9, [2, 3], False), (20, [], True)]
)
async def test_compaction_starts_once_a_quarter_of_the_records_were_removed(
    monkeypatch, removed, owned, is_due
):
    monkeypatch.setattr(compaction, "_RECORDS_PER_COMPACTION_GROUP", 1)
    disk = Compacted(60, owned, {3: removed})
    assert await disk.service.run_once() is (RunOutcome.BUSY if is_due else RunOutcome.IDLE)
    assert disk.ranges == [(3, 3)] * is_due
    assert disk.spent == [("reclaim", 7)] * is_due
    disk.sweep.removed_count_by_partition, disk.allowed_bytes = {3: 99}, 0
    assert await disk.service.run_once() is RunOutcome.THROTTLED
    assert disk.sweep.removed_count_by_partition == {3: 99}


@pytest.mark.parametrize(
    ("together", "ranges"),
    [(1, [(1, 1), (9, 9)]), (200, [(1, 4), (9, 9)]), (201, [(1, 9)]), (10_000, [(1, 9)])],
)
async def test_small_partitions_are_compacted_with_their_neighbours(monkeypatch, together, ranges):
    """LevelDB then rewrites their shared tables once, instead of once per partition."""
    monkeypatch.setattr(compaction, "_RECORDS_PER_COMPACTION_GROUP", together)
    disk = Compacted(300, [1, 4, 9], {1: 90, 9: 40})
    while await disk.service.run_once() is RunOutcome.BUSY:
        pass
    assert disk.ranges == ranges
    assert (disk.sweep.removed_count_by_partition, sum(disk.told)) == ({}, 130)
    assert await Compacted(0, [], {}).service.run_once() is RunOutcome.IDLE
    assert await Compacted(0, [1], {1: 0}).service.run_once() is RunOutcome.IDLE
    assert await Compacted(0, [1], {1: 9}).service.run_once() is RunOutcome.BUSY
    monkeypatch.setattr(compaction, "_RECORDS_PER_COMPACTION_GROUP", 300)
    assert await Compacted(300, [1, 4, 9], {1: 60, 9: 39}).service.run_once() is RunOutcome.IDLE
    disk = Compacted(300, [1, 4, 9], {1: 99, 9: 99})
    disk.sweep.has_removable_records = (4).__eq__
    assert await disk.service.run_once() is RunOutcome.IDLE, "one of them is still being swept"


async def test_each_sweep_step_removes_a_limited_number_of_records(monkeypatch):
    monkeypatch.setattr(sweep, "_RECORDS_PER_RUN", 10)
    disk = Disk(1, 300)
    await disk.purge()
    records, limits = disk.replica.records, []
    in_bucket = records.expiry_entries_in_bucket

    def noted(bucket, after, limit):
        limits.append(limit)
        return in_bucket(bucket, after, limit)

    monkeypatch.setattr(records, "expiry_entries_in_bucket", noted)
    over = [*disk.over[LifetimeFamily.EXPIRING], *disk.over[LifetimeFamily.DELETED]]
    left, work = disk.held(over), RunOutcome.BUSY
    while left:
        work = await disk.sweep.run_once()
        now_left = disk.held(over)
        assert left - now_left == min(10, left)
        assert work is RunOutcome.BUSY
        left = now_left
    assert len(disk.events) == 0
    assert await disk.sweep.run_once() is RunOutcome.IDLE
    assert min(limits) > 0, "clients wait while it looks at what it has no time for"


def id_in(partition, number):
    return DocumentId(number.to_bytes(14) + (partition * 0x10000 // PARTITIONS).to_bytes(2))


def store_expired(disk, document_id, bucket=0):
    disk.clock.began_ms = 0
    expires_at_ms = bucket * BUCKET_MS + 2000
    disk.owner.join(document_id, Record(Create(b"x", 1, expires_at_ms, b"c" * 32, b"f" * 16)))
    disk.clock.began_ms = NOW_MS


@pytest.mark.parametrize("in_bucket", [32, 50, 500])
async def test_sweep_reads_each_bucket_once_with_several_partitions(monkeypatch, in_bucket):
    """LevelDB steps over a deletion marker for each removed entry after the start of a scan."""
    disk, markers = Disk(0, count=0), []
    ids = [[id_in(partition, n) for n in range(in_bucket)] for partition in range(PARTITIONS)]
    for document_id in chain(*ids):
        store_expired(disk, document_id)
    await disk.purge()
    read_page = disk.replica.records.expiry_entries_in_bucket

    def noted(bucket, after, limit):
        ahead = [one for one in ids[bucket.partition] if one > after]
        markers.append(len(ahead) - disk.held(ahead))
        return read_page(bucket, after, limit)

    monkeypatch.setattr(disk.replica.records, "expiry_entries_in_bucket", noted)
    await disk.all_units()
    assert disk.held(chain(*ids)) == 0
    assert sum(markers) == 0


@pytest.mark.parametrize("new_buckets", [False, True])
async def test_partition_that_keeps_gaining_records_does_not_starve_the_others(new_buckets):
    disk, waiting = Disk(0, count=0), id_in(1, 0)
    store_expired(disk, waiting)
    for run in range(5):
        for number in range(40):
            # Each run's ids sort before those of the previous run.
            store_expired(disk, id_in(0, 1000 - 40 * run - number), run * new_buckets)
        await disk.replica.disk.wait_until_durable()
        await disk.sweep.run_once()
    assert disk.held([waiting]) == 0
    await disk.all_units()
    assert disk.replica.records.count == 0
    assert "bucket.corrected" not in disk.events


async def test_partition_that_is_fenced_during_its_turn_keeps_its_other_tombstones():
    disk = Disk(0)
    purged = disk.over[LifetimeFamily.DELETED]
    await disk.purge()
    while disk.held(purged) == len(purged):
        await disk.sweep.run_once()
    left = disk.held(purged)
    await disk.purge(fenced=True)
    await disk.all_units()
    assert disk.held(purged) == left
    await disk.purge()
    await disk.all_units()
    assert disk.held(purged) == 0, "their index entries were kept too"


#: When these tests' documents were removed, allowing for the maximum clock skew.
BEFORE_MS = NOW_MS - 5_000
CREATED_MS = NOW_MS - BUCKET_MS


def held(created_at_ms, expires_at_ms=NEVER_EXPIRES_MS, *, deleted=False, generation=0):
    tombstone = Tombstone(NOW_MS, NOW_MS) if deleted else None
    create = Create(b"x", created_at_ms, expires_at_ms, bytes(32), generation=generation)
    record = Record(create, tombstone)
    return lambda document_id: FetchResponse(FetchResult.FOUND, encode(document_id, record))


def absent(_):
    return FetchResponse(FetchResult.ABSENT, None)


class Removed:
    """A node that verifies its removals, and another replica with scripted responses."""

    def __init__(self, answer=absent, *, busy=False):
        self.replica = Owner(LoopClock(NOW_MS), 1).replica
        context = context_of(replica=self.replica)
        self.sweep, self.answer, self.is_busy = Sweep(context), answer, busy
        self.verify = RemovalVerifier(context, self.sweep)
        self.verify._fetch_from_replicas = self._ask

    def remove(self, family, ids):
        for one in ids:
            self.sweep.remember_removed_id_to_verify(family, one, BEFORE_MS)

    def _ask(self, document_id):
        outcome = asyncio.get_running_loop().create_future()
        outcome.set_result(self.answer(document_id))
        if self.is_busy:
            # Meanwhile the sweep removes a thousand others.
            later = [DocumentId(b"later" + n.to_bytes(11, "big")) for n in range(1000)]
            self.remove(LifetimeFamily.DELETED, later)
        return {NodeId("a2"): outcome}

    def counts(self):
        return self.verify.verified_count, self.verify.surviving_copy_count


IDS = [DocumentId(bytes([number]) * 16) for number in range(100)]


@pytest.mark.parametrize(
    ("family", "answer", "contradicts"),
    [
        (LifetimeFamily.DELETED, held(CREATED_MS), True),
        (LifetimeFamily.DELETED, held(CREATED_MS, NOW_MS + 99), True),
        (LifetimeFamily.EXPIRING, held(CREATED_MS), True),
        (LifetimeFamily.EXPIRING, held(CREATED_MS, NOW_MS + 99), True),
        (LifetimeFamily.EXPIRING, held(BEFORE_MS), True),
        # Records that the replica has yet to remove, and new documents under the same key.
        (LifetimeFamily.DELETED, held(CREATED_MS, deleted=True), False),
        (LifetimeFamily.EXPIRING, held(CREATED_MS, BEFORE_MS), False),
        (LifetimeFamily.DELETED, held(BEFORE_MS + 1), False),
        (LifetimeFamily.EXPIRING, held(BEFORE_MS + 1, NOW_MS + 99), False),
        (LifetimeFamily.EXPIRING, held(CREATED_MS, generation=1), False),
        # A replica that is not sure is queried again.
        (LifetimeFamily.DELETED, lambda _: FetchResponse(FetchResult.UNKNOWN, None), False),
        (LifetimeFamily.DELETED, lambda _: FetchResponse(FetchResult.FOUND, b"damaged"), False),
    ],
)
@virtually
async def test_verification_reports_a_removed_document_that_a_replica_still_serves(
    family, answer, contradicts
):
    """This covers both deleted and expired documents. The queue of checks stays bounded."""
    node = Removed(answer, busy=True)
    node.remove(family, IDS)
    await node.verify.run_once()
    verified, contradicted = node.counts()
    assert (verified, contradicted > 1) == (0, contradicts)
    assert (IDS[0] in node.sweep.sampled_removed_ids[family]) is not contradicts
    assert len(node.sweep.sampled_removed_ids[LifetimeFamily.DELETED]) == 256


async def test_each_sampled_removal_is_verified_once_against_peers_and_the_local_replica():
    """A copy that this node would serve itself is detected like any other."""
    node, ids = Removed(), IDS[:40]
    record = Record(Create(b"x", CREATED_MS, NEVER_EXPIRES_MS, bytes(32)))
    node.replica.merge_verified(ids[7], encode(ids[7], record))
    node.remove(LifetimeFamily.DELETED, ids[1::2])
    node.remove(LifetimeFamily.EXPIRING, ids[::2])
    await node.replica.disk.wait_until_durable()
    counts = []
    for _ in range(3):
        await node.verify.run_once()
        counts.append(node.counts())
    assert counts == [(31, 1), (39, 1), (39, 1)]
    assert not any(node.sweep.sampled_removed_ids.values())


async def test_removal_check_completes_even_if_newer_removals_evict_its_ids_from_the_sample():
    """The check had already picked them, and must cope with their absence from the sample."""
    node = Removed(busy=True)
    node.remove(LifetimeFamily.DELETED, IDS)
    await node.verify.run_once()
    verified, contradicted = node.counts()
    assert (verified > 1, contradicted) == (True, 0)


async def test_node_that_no_longer_owns_a_partition_verifies_removals_on_its_current_replicas():
    """It cannot confirm the removal itself, and would otherwise query them forever."""
    node = Removed()
    node.remove(LifetimeFamily.DELETED, IDS[:9])
    node.replica.states.owns = lambda _: False
    await node.verify.run_once()
    assert node.counts() == (9, 0)


async def test_sweep_scans_each_part_of_a_bucket_once_and_finds_a_late_entry():
    """LevelDB steps over every removed entry between a scan's start and its first result."""
    disk = Disk(0, count=0)
    late, *ids = (DocumentId(number.to_bytes(16)[::-1]) for number in range(200))

    async def store(*document_ids):
        disk.clock.began_ms = 0
        for document_id in document_ids:
            disk.owner.join(document_id, Record(Create(b"x", 1, 9000, b"c" * 32, b"f" * 16)))
        disk.clock.began_ms = NOW_MS
        await disk.replica.disk.wait_until_durable()

    await store(*ids)
    records, skipped = disk.replica.records, []
    read_page = records.expiry_entries_in_bucket

    def counted(bucket, after, limit):
        skipped.extend(one for one in ids if one > after and not disk.held([one]))
        return read_page(bucket, after, limit)

    records.expiry_entries_in_bucket = counted
    await disk.sweep.run_once()
    await store(late)
    await disk.all_units()
    assert disk.held([late, *ids]) == 0
    assert len(skipped) <= len(ids)
    assert "bucket.corrected" not in disk.events
