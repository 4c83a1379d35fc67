"""The replica, the only path to the engine: it merges, acknowledges durably, and never guesses."""

import asyncio
from functools import partial, reduce
from types import SimpleNamespace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from kvnode.coordinator.context import CoordinatorContext
from kvnode.coordinator.placement import WritePlan
from kvnode.coordinator.write import Write
from kvnode.errors import (
    CannotStart,
    CorruptRecord,
    NotPartitionOwner,
    Overloaded,
    ReplicaFenced,
    StoreError,
)
from kvnode.model.codec import LifetimeFamily, decode, encode, header_of, lifetime_of
from kvnode.model.record import Create, Record, Tombstone, merge
from kvnode.replica.handlers import ReplicaHandlers
from kvnode.replica.hints import decode_hint
from kvnode.replica.key_voter import KeyVoter, KeyVoterHandlers
from kvnode.replica.lifecycle import PurgeState
from kvnode.rpc.operations import Op
from kvnode.rpc.response_types import FetchResult
from kvnode.rpc.timers import DeadlineTracker
from kvnode.storage.commit import BACKGROUND_COMMIT_INTERVAL_S, COMMIT_INTERVAL_S, PENDING_BYTES_MAX
from kvnode.storage.keys import (
    HINT_PREFIX,
    RECORD_PREFIX,
    RECORD_TOTALS_KEY,
    UNSEALED_TOTALS_KEY,
    TimeBucket,
    document_id_of,
    expiry_index_key,
    hint_key,
    pending_repair_key,
    prefix_end_key,
    record_key,
)
from kvnode.store import EncodedRecords, WriteOptions, single_result_or_raise
from kvnode.topology.ids import NodeId, partition_of, uuid7
from kvnode.topology.ring import ReplicaTarget
from kvnode.topology.settings import HintSettings, LifecycleSettings
from tests.support.capacity import new_capacity
from tests.support.handcranked import HandCrankedLoop
from tests.support.memory import MemoryDisk, MemoryEngine
from tests.support.records import records
from tests.support.replicas import disk_failed, memory_engine, new_replica, node_state_of

PARTITIONS = 2
ID = bytes(16)  # in partition 0, which is owned
FOREIGN_ID = b"\xff" * 16  # in partition 1, which is not
MINTED_ID = uuid7(5, bytes(10))
OWN_IDS = [ID, MINTED_ID]
IDS = [*OWN_IDS, FOREIGN_ID]
A2, A3 = NodeId("a2"), NodeId("a3")
COMMIT_S = 1.0
LIVE = Record(Create(b"x", 1, 0, b"c" * 32, b"f" * 16))
DELETED = Record(tombstone=Tombstone(2, 9))
BODIES = [b"a" * 16, b"b" * 16]


def merge_one(replica, document_id, record, done):
    """Merge one record as a request does, and raise the error if it is rejected."""

    def merged(discrepancies):
        if not isinstance(discrepancies.get(0), StoreError):
            done(discrepancies.get(0))

    told = replica.merge_all([(document_id, encode(document_id, record))], merged, checked=True)
    if isinstance(told.get(0), StoreError):
        raise told[0]


class Life:
    def __init__(self, *, hint_bytes_max=10_000):
        self.disk = MemoryDisk()
        self.hint_settings = HintSettings(
            target_bytes_max=hint_bytes_max, total_bytes_max=hint_bytes_max
        )
        self.restart()

    def restart(self):
        self.loop = HandCrankedLoop()
        self.engine = memory_engine(self.loop, self.disk, commit_s=COMMIT_S)
        self.replica = new_replica(
            self.engine,
            self.loop,
            hints=self.hint_settings,
            owned=lambda partition: partition == 0,
            partitions=PARTITIONS,
        )
        assert self.replica.load_from_disk(), "the hash trees belong to the records"

    def put(self, key, value):
        """Write directly to the disk, bypassing the replica."""
        self.disk.apply({key: value})

    def merge(self, document_id, record):
        """Start a merge, and return a list that collects the results as the loop runs."""
        calls = []
        merge_one(self.replica, document_id, record, calls.append)
        return calls

    def hold(self, target, document_id, record):
        calls = []
        self.replica.hints.store_hint(
            target, document_id, encode(document_id, record), calls.append
        )
        return calls

    def vote(self, document_id):
        calls, voter = [], KeyVoter(self.replica, self.loop, lambda: 1)
        voter.prepare(document_id, 1, 1, 1, None, calls.append)
        return calls

    def stored(self, document_id):
        found = self.replica.get(document_id)
        return found[0] if found is not None else None

    def owed(self):
        return [(debt.target_node, debt.partition) for debt in self.replica.hints.pending_repairs()]

    def hint(self, target, document_id):
        """Return the hint on disk as (held_at_ms, record)."""
        held_at_ms, encoded = decode_hint(self.disk.values[hint_key(target, document_id)])
        return held_at_ms, decode(document_id, encoded)


@pytest.fixture
def life():
    return Life()


def contains(whole, part):
    """Return whether merging ``part`` would change nothing."""
    return whole is not None and merge(whole, part) == whole


class ReplicaLife(RuleBasedStateMachine):
    """Merges, hints, commits and crashes in any order, checked against dictionaries."""

    def __init__(self):
        super().__init__()
        self.life = Life(hint_bytes_max=500)
        #: The merge of all sent records, and that of all acknowledged records.
        self.sent = {}
        self.acked = {}
        self.hints_acked = {}
        #: The hints that each target has received so far.
        self.delivered = {}

    @rule(document_id=st.sampled_from(OWN_IDS), record=records)
    def merge(self, document_id, record):
        """Merge a record. Writes, delivered hints and repairs all take this path."""
        before = self.sent.get(document_id)
        merged = record if before is None else merge(before, record)
        self.sent[document_id] = merged

        def acknowledged(held):
            known = record if held is None else decode(document_id, held)
            assert contains(known, record)
            assert contains(self.life.stored(document_id), known), "acknowledged, not durable"
            earlier = self.acked.get(document_id)
            self.acked[document_id] = known if earlier is None else merge(earlier, known)

        merge_one(self.life.replica, document_id, record, acknowledged)

    @rule(node=st.sampled_from([A2, A3]), document_id=st.sampled_from(IDS), record=records)
    def hold(self, node, document_id, record):
        def answered(kept):
            if kept:
                assert contains(self.known_for(node, document_id), record), "not durable"
                earlier = self.hints_acked.get((node, document_id))
                merged = record if earlier is None else merge(earlier, record)
                self.hints_acked[node, document_id] = merged

        self.life.replica.hints.store_hint(node, document_id, encode(document_id, record), answered)

    @rule(node=st.sampled_from([A2, A3]))
    def deliver(self, node):
        """Hand a target's durable hints over, as handoff does."""
        for document_id, value in self.life.replica.hints.page_for_target(node, b"", 10):
            self.delivered[node, document_id] = self.known_for(node, document_id)
            self.life.replica.hints.remove_hint(node, document_id, value, "delivered")

    def known_for(self, node, document_id):
        """The merged record of a durable hint and what its target got before."""
        held = []
        if hint_key(node, document_id) in self.life.disk.values:
            held.append(self.life.hint(node, document_id)[1])
        if (node, document_id) in self.delivered:
            held.append(self.delivered[node, document_id])
        return reduce(merge, held)

    @rule(steps=st.integers(1, 4))
    def run(self, steps):
        for _ in range(steps):
            self.life.loop.run_one()

    @rule()
    def crash(self):
        """Crash, which loses uncommitted writes but no acknowledged ones."""
        self.life.restart()
        self.sent = {i: r for i in IDS if (r := self.life.stored(i)) is not None}

    @invariant()
    def nothing_acknowledged_is_lost_and_nothing_is_invented(self):
        """The stored record lies between what was acknowledged and what was sent."""
        for document_id in IDS:
            stored = self.life.stored(document_id)
            if document_id in self.acked:
                assert contains(stored, self.acked[document_id])
            if stored is not None:
                assert contains(self.sent[document_id], stored)

    @invariant()
    def the_book_agrees_with_the_engine(self):
        """The hint counts and sizes match the engine, including uncommitted hints."""
        life, book = self.life, self.life.replica.hints
        held = {
            key: value
            for target in (A2, A3)
            for document_id in IDS
            if (
                value := life.engine.get_including_uncommitted(key := hint_key(target, document_id))
            )
            is not None
        }
        assert (book.stored_count, book.held_bytes) == (len(held), sum(map(len, held.values())))
        dropped = sum(book.dropped_counts.values())
        assert (
            book.created_count
            == book.delivered_count + book.superseded_count + dropped + book.stored_count
        )

    @invariant()
    def the_count_is_that_of_the_records(self):
        """The count is written in the same batch as each new record, so a crash can't skew it."""
        values = self.life.disk.values
        totals = values.get(UNSEALED_TOTALS_KEY) or values.get(RECORD_TOTALS_KEY, b"")
        count, deleted = int.from_bytes(totals[:8]), int.from_bytes(totals[8:16])
        records = [
            decode(document_id_of(key), value)
            for key, value in values.items()
            if key.startswith(RECORD_PREFIX)
        ]
        assert count == len(records)
        assert deleted == sum(record.tombstone is not None for record in records)

    @invariant()
    def acknowledged_hints_are_held_until_they_are_delivered(self):
        """Hinted handoff depends on this."""
        for (node, document_id), record in self.hints_acked.items():
            assert contains(self.known_for(node, document_id), record)


ReplicaLife.TestCase.settings = settings(max_examples=60, stateful_step_count=25, deadline=None)
test_acknowledged_writes_and_hints_survive_crashes = pytest.mark.slow(ReplicaLife.TestCase)


@given(records, records, st.booleans())
def test_merge_returns_the_stored_record_only_if_the_sender_lacks_part_of_it(
    first, second, vouched
):
    """This is how a coordinator learns of an older create or another tombstone.

    The sender of a delete does not need the content, but a repairing replica does.
    """
    life = Life()
    life.merge(ID, first)
    held = life.replica.merge_verified(ID, encode(ID, second), vouched=vouched)
    life.loop.run_all()
    merged = merge(first, second)
    is_deletion = second.create is None and merged.tombstone == second.tombstone
    holds = merged == second or (is_deletion and not vouched)
    assert held == (None if holds else encode(ID, merged))
    life.merge(ID, first)
    assert life.engine._pending == {}, "what adds nothing is not written"


@pytest.mark.parametrize("in_batch", [False, True])
@pytest.mark.parametrize("deferrable", [False, True])
def test_deferrable_write_is_committed_after_a_longer_batching_delay(
    monkeypatch, deferrable, in_batch
):
    """After a large batch of writes, more are expected."""
    monkeypatch.setattr(f"{__name__}.COMMIT_S", 0.0)
    life = Life()
    for document_id in OWN_IDS * 50:
        life.replica.merge_all([(document_id, encode(document_id, LIVE))], lambda _: None)
    life.loop.run_all()
    ended_s, called_s = life.loop.now_s, list[float]()
    pair = ID, encode(ID, DELETED)
    if in_batch:
        life.replica.merge_all(
            [pair], lambda _: called_s.append(life.loop.now_s), deferrable=deferrable
        )
    else:
        life.replica.merge_verified(*pair)
        life.replica.disk.call_when_durable(
            lambda: called_s.append(life.loop.now_s), deferrable=deferrable
        )
    life.loop.run_all()
    pause_s = BACKGROUND_COMMIT_INTERVAL_S if deferrable else COMMIT_INTERVAL_S
    assert called_s == [pytest.approx(ended_s + pause_s)]


@pytest.mark.parametrize("earlier_first", [True, False])
def test_repeated_conflict_between_two_creates_is_recorded_once(life, earlier_first):
    """The losing create is always recorded, but not again for every hint and repair."""
    other = Record(Create(b"y", 2, 0, b"d" * 32, b"g" * 16))
    first, second = (LIVE, other) if earlier_first else (other, LIVE)
    again = Record(Create(b"x", 5, 0, b"c" * 32, b"f" * 16))
    told = []
    life.replica._on_conflict = told.append
    for record in (first, first, DELETED):
        life.merge(ID, record)
    assert life.replica.conflicts.detected_count == 0
    for record in (second, first, second):
        life.merge(ID, record)
    life.merge(ID, again)  # a retry on another node, with the same content
    life.loop.run_all()

    assert life.replica.conflicts.detected_count == 1
    (logged,) = told
    assert (logged.document_id, logged.lost_created_at_ms) == (ID, 2)
    assert logged.kept_fingerprint == logged.lost_fingerprint == b""
    stored = life.stored(ID)
    assert stored.create == LIVE.create
    life.restart()
    (conflict,) = life.replica.conflicts.newest_conflicts(9)
    assert (conflict.document_id, conflict.kept_created_at_ms) == (ID, 1)
    assert (conflict.kept_fingerprint, conflict.lost_fingerprint) == (b"f" * 8, b"g" * 8)


def test_overloaded_replica_rejects_writes_and_schedules_a_repair_for_each_rejected_hint(life):
    """The queue of writes to the disk is bounded, and callers are told when it is full.

    A rejected hint writes one row per target and partition.
    """
    life.engine.put(b"much", bytes(PENDING_BYTES_MAX))
    with pytest.raises(Overloaded):
        life.merge(ID, LIVE)
    assert life.hold(A2, ID, LIVE) == [False]
    life.loop.run_all()
    assert list(life.disk.values) == [b"much", pending_repair_key(A2, 0)]


@given(st.none() | records, st.none() | records, st.none() | records, st.sampled_from(IDS))
def test_fetch_falls_back_to_hints_before_reporting_a_document_absent(
    stored, hint, other_hint, document_id
):
    """Rule 4: return the local record, else the merged hints, else absent if that is certain."""
    life = Life()
    if stored is not None:
        if document_id == FOREIGN_ID:
            with pytest.raises(NotPartitionOwner):
                life.merge(document_id, stored)
            stored = None
        else:
            life.merge(document_id, stored)
    for target, record in ((A2, hint), (A3, other_hint)):
        if record is not None:
            life.hold(target, document_id, record)
    life.loop.run_all()
    known = [record for record in (hint, other_hint) if record is not None]
    expected = stored or (reduce(merge, known) if known else None)
    if expected is None:
        owned = document_id != FOREIGN_ID
        absence = FetchResult.ABSENT if owned else FetchResult.UNKNOWN
        assert life.replica.fetch(document_id, None) == (absence, None)
        return
    encoded = encode(document_id, expected)
    assert life.replica.fetch(document_id, None) == (FetchResult.FOUND, encoded)
    assert life.replica.fetch(document_id, header_of(encoded)) == (FetchResult.SAME, None)
    assert life.replica.fetch(document_id, b"another") == (FetchResult.FOUND, encoded)


@given(st.binary(max_size=120), records)
@settings(deadline=None)
def test_corrupt_record_is_counted_and_cannot_be_read_merged_or_voted_on(damaged, record):
    """Corruption must not spread. An empty value is corrupt too, and does not mean absence."""
    life = Life()
    life.put(record_key(ID), damaged)
    assert life.replica.fetch(ID, None) == (FetchResult.UNKNOWN, None)
    assert life.replica.corrupt_record_count == 1
    for attempt in (
        partial(life.replica.get, ID),
        partial(life.merge, ID, record),
        partial(life.vote, ID),
    ):
        with pytest.raises(CorruptRecord):
            attempt()
    assert life.replica.corrupt_record_count == 4
    life.loop.run_all()
    assert life.disk.values == {record_key(ID): damaged}


def test_fetch_reports_an_unknown_result_if_a_hint_for_the_document_is_corrupt(life):
    """The hint may have held a tombstone."""
    life.hold(A3, ID, LIVE)
    life.loop.run_all()
    life.put(hint_key(A2, ID), bytes(8) + b"damaged")
    life.restart()
    assert life.replica.fetch(ID, None) == (FetchResult.UNKNOWN, None)
    assert life.replica.corrupt_record_count == 1


def test_hint_of_a_possibly_purged_document_is_not_served(life):
    """The hint outlived this node's downtime, and must not make a stale copy look valid."""
    life.hold(A2, ID, LIVE)
    life.loop.run_all()
    assert life.replica.fetch(ID, None)[0] is FetchResult.FOUND
    partition = partition_of(ID, life.replica.records.forest.partitions)
    life.replica.states.set_purge_state(
        partition, PurgeState(1, 1, newest_purged_deletion_ms=LIVE.create.created_at_ms)
    )
    assert life.replica.fetch(ID, None) == (FetchResult.ABSENT, None)


def test_hint_older_than_the_tombstone_retention_is_not_served(life):
    """Its holder may have been suspended during a purge, and not know of that purge yet."""
    life.hold(A2, ID, LIVE)
    life.loop.run_all()
    life.loop.now_s += LifecycleSettings().tombstone_retention_s - 1.0
    assert life.replica.fetch(ID, None)[0] is FetchResult.FOUND
    life.loop.now_s += 1.0
    assert life.replica.fetch(ID, None) == (FetchResult.ABSENT, None)


@pytest.mark.parametrize("doubt", ["fenced", "without a lease", "no owner", "none"])
def test_replica_neither_serves_reads_nor_votes_while_it_is_fenced_or_has_no_lease(life, doubt):
    """An unleased replica still accepts writes.

    A fenced one accepts only repairs from its peers.
    """
    life.merge(ID, LIVE)
    life.loop.run_all()
    if doubt == "fenced":
        life.replica.states.set_fenced(0, True)
    elif doubt == "without a lease":
        life.replica.states.leased_until_s[0] = life.loop.now_s
    elif doubt == "no owner":
        life.replica.states.owns = lambda _: False
    sure = doubt == "none"
    assert life.replica.states.may_read(0) == sure
    assert life.replica.states.is_trusted(0) == (doubt in {"none", "no owner"})
    assert life.replica.fetch(ID, None)[0] is (FetchResult.FOUND if sure else FetchResult.UNKNOWN)
    encoded = encode(ID, DELETED)
    if doubt == "fenced":
        with pytest.raises(ReplicaFenced):
            life.replica.merge_verified(ID, encoded)
        life.replica.merge_verified(ID, encoded, vouched=True)
    elif doubt == "no owner":
        with pytest.raises(NotPartitionOwner):
            life.replica.merge_verified(ID, encoded, vouched=True)
    else:
        life.replica.merge_verified(ID, encoded)
    if sure:
        life.vote(ID)
    else:
        with pytest.raises(NotPartitionOwner if doubt == "no owner" else ReplicaFenced):
            life.vote(ID)


@given(
    st.lists(records, max_size=2),
    st.integers(0, 3),
    st.integers(0, 3),
    st.sampled_from([*LifetimeFamily][1:]),
)
@settings(deadline=None)
def test_record_in_the_expiry_index_is_removed_only_if_expired_or_purged(
    written, expiring, deleted, listed
):
    """The latest record decides, even if uncommitted. The index entry is removed either way."""
    disk, loop = MemoryDisk(), HandCrankedLoop()
    engine = memory_engine(loop, disk)
    replica = new_replica(engine, loop, lifecycle=LifecycleSettings(purge_bucket_s=0.001))
    bucket = TimeBucket(listed, 0, 9)
    engine.put(expiry_index_key(bucket, ID), bytes(8))
    lifetime = stored = None
    for record in written:
        loop.run_all()
        encoded = encode(ID, record)
        lifetime = lifetime_of(encoded)
        replica.records.put(ID, encoded, lifetime, stored)
        stored = encoded
    over = lifetime is not None and (
        lifetime.expires_or_purge_at_ms
        < {
            LifetimeFamily.LASTING: 0,
            LifetimeFamily.EXPIRING: expiring,
            LifetimeFamily.DELETED: deleted,
        }[lifetime.family]
    )
    assert (
        replica.remove_if_expired_or_purged(ID, bucket, expiring=expiring, deleted=deleted) == over
    )
    loop.run_all()
    assert expiry_index_key(bucket, ID) not in disk.values
    assert (record_key(ID) in disk.values) == (lifetime is not None and not over)


def test_second_hint_for_a_document_merges_into_the_first_and_keeps_its_age(life):
    """There is one hint per document, and no write can extend its hint window."""
    life.loop.now_s = 1.0
    life.hold(A2, ID, LIVE)
    life.loop.now_s = 5.0
    life.hold(A2, ID, DELETED)
    life.loop.run_all()
    assert life.hint(A2, ID) == (1000, merge(LIVE, DELETED))
    book = life.replica.hints
    assert (book.created_count, book.superseded_count, book.stored_count) == (2, 1, 1)


def test_redundant_hint_is_acknowledged_without_a_write(life):
    """A retry uses no hint space, but still waits until the first hint is durable."""
    life.hold(A2, ID, DELETED)
    calls = life.hold(A2, ID, DELETED)
    assert calls == []
    life.loop.run_all()
    assert calls == [True]
    assert life.replica.hints.created_count == 1


def test_all_hints_are_recovered_after_a_restart():
    """There are more hints than one scan returns. A hint that is not counted is never delivered."""
    life = Life(hint_bytes_max=1 << 30)
    for number in range(2100):
        life.hold(A2 if number % 3 else A3, number.to_bytes(16, "big"), DELETED)
    life.loop.run_all()
    before = dict(life.replica.hints.target_nodes_with_stats())
    life.restart()
    assert dict(life.replica.hints.target_nodes_with_stats()) == before
    found = life.engine.scan(HINT_PREFIX, prefix_end_key(HINT_PREFIX), 10_000)
    assert life.replica.hints.stored_count == len(found) == 2100


def test_vote_request_for_an_existing_document_returns_its_record_once_that_is_durable(life):
    """The key's document already exists, so it won an earlier election."""
    life.merge(ID, LIVE)
    calls = life.vote(ID)
    life.loop.run_until(COMMIT_S / 2)
    assert calls == []
    life.loop.run_all()
    assert [response.record for response in calls] == [encode(ID, LIVE)]


def test_rpc_handlers_report_the_size_of_each_response(life):
    """The response uses that much memory until the peer has read it."""
    sizes, encoded = [], encode(ID, LIVE)
    answers = SimpleNamespace(reply=lambda _, __, size_bytes: sizes.append(size_bytes))
    replica, capacity = life.replica, new_capacity()
    handlers = {
        **ReplicaHandlers(replica, capacity).handlers(),
        **KeyVoterHandlers(KeyVoter(replica, life.loop, lambda: 1), capacity).handlers(),
    }
    questions = [(Op.FETCH, [ID, None]), (Op.PREPARE, [ID, 1, 1, 1, None])]
    for op, fields in (
        *questions,
        (Op.MERGE, [None, False, None, [ID, encoded]]),
        *questions,
        (Op.MERGE, [None, False, 0, [ID, encode(ID, DELETED)]]),
    ):
        handlers[op](answers, 1, 1.0, fields)
        life.loop.run_all()
    assert sizes == [0, 0, 0, len(encoded), len(encoded), len(encoded)]


async def test_cancelled_durability_wait_does_not_affect_other_waiters():
    """Regression: a cancelled wait raised an exception while its batch was being acknowledged."""
    loop = asyncio.get_running_loop()
    engine = memory_engine(loop)
    replica = new_replica(engine, HandCrankedLoop(), partitions=PARTITIONS)

    async def put_and_wait():
        engine.put(b"key", b"value")
        await replica.disk.wait_until_durable()

    waiting = loop.create_task(put_and_wait())
    await asyncio.sleep(0)
    acknowledged = loop.create_future()
    merge_one(replica, ID, LIVE, acknowledged.set_result)  # in the same batch
    waiting.cancel()
    async with asyncio.timeout(60):
        assert await acknowledged is None
    assert waiting.cancelled()


async def test_write_succeeds_when_an_existing_hint_is_unreadable():
    """Regression: the engine's error closed the connection that had delivered the write."""
    loop = asyncio.get_running_loop()

    class Unreadable(MemoryEngine):
        def get_including_uncommitted(self, key):
            if key.startswith(HINT_PREFIX):
                raise CorruptRecord("a block fails its checksum")
            return super().get_including_uncommitted(key)

    clock = HandCrankedLoop()
    replica = new_replica(
        Unreadable(MemoryDisk(), loop, failed=disk_failed), clock, partitions=PARTITIONS
    )
    context = SimpleNamespace(
        loop=loop,
        node=NodeId("a1"),
        write_timers=DeadlineTracker(loop, clock, 1.0),
        copies=2,
        capacity=new_capacity(),
        peer_batches=SimpleNamespace(flush=lambda: None),
        replica=replica,
        clock_guard=node_state_of(replica).clock_guard,
    )
    context.merge_locally = partial(CoordinatorContext.merge_locally, context)
    write = Write(
        context,
        EncodedRecords.from_pairs([(ID, LIVE)]),
        WritePlan(
            targets=(ReplicaTarget(NodeId("a1")),),
            down_replicas_without_fallback=(A2,),
            fallbacks=(),
        ),
        WriteOptions(1, sloppy=True),
        60.0,
    )
    write.start()
    async with asyncio.timeout(60):
        stored = single_result_or_raise(await write.results)
    assert (stored.acked, stored.hints) == (1, 0)


def test_node_refuses_to_start_if_the_purge_bucket_length_was_changed():
    """Purge progress is stored as a bucket number. Another length would purge without agreement."""
    disk, loop = MemoryDisk(), HandCrankedLoop()
    engine = memory_engine(loop, disk)
    new_replica(engine, loop).merge_verified(ID, encode(ID, LIVE))
    loop.run_all()
    changed = LifecycleSettings(purge_bucket_s=1.0)
    again = new_replica(memory_engine(loop, disk), loop, lifecycle=changed)
    with pytest.raises(CannotStart, match=r"purge_bucket_s is 1, but .* written with 3600"):
        again.load_from_disk()


def test_delete_opens_a_large_record_only_once(monkeypatch):
    life, opened = Life(), []
    life.merge(ID, Record(Create(bytes(100_000), 1, 0, b"c" * 32, b"f" * 16)))
    life.loop.run_all()
    unseal = life.engine.unseal
    monkeypatch.setattr(life.engine, "unseal", lambda *row: opened.append(row[0]) or unseal(*row))
    assert life.replica.get_small_live(ID) is None
    life.merge(ID, DELETED)
    assert opened == [record_key(ID)]
