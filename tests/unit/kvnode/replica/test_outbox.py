"""The outbox against a model: no write is dropped silently, and no watermark advances early."""

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from kvnode.replica import outbox as module
from kvnode.replica.outbox import ENTRY_ROW, Outbox
from kvnode.state.region_states import RegionStates
from kvnode.storage.keys import OUTBOX_PREFIX
from kvnode.topology.ids import partition_of
from tests.support.handcranked import HandCrankedLoop, Wall
from tests.support.memory import MemoryDisk
from tests.support.replicas import memory_engine

REGIONS = ("b", "c")
PARTITIONS = 4
BYTES_MAX = 400

regions = st.sampled_from(REGIONS)


class OutboxModel(RuleBasedStateMachine):
    """Writes, acknowledgements, overflows, crashes, region changes and clock jumps in any order."""

    @initialize()
    def create(self):
        self.disk, self.wall = MemoryDisk(), Wall()
        #: The logged record of each document, or None if the entry has only the document's id.
        self.logged = {}
        #: For each region, the documents that it may lack and when each was logged.
        self.lacks = {region: {} for region in REGIONS}
        #: Logged, and not durable yet.
        self.gathered = {}
        self.told = dict.fromkeys(REGIONS, 0)
        self.start(is_new=True)

    def start(self, *, is_new=False):
        self.loop = HandCrankedLoop()
        self.engine = memory_engine(self.loop, self.disk)
        self.region_states = RegionStates(self.engine, "a", REGIONS)
        self.region_states.load_from_disk()
        self.outbox = Outbox(self.engine, self.wall, REGIONS, PARTITIONS, BYTES_MAX)
        self.outbox.load_from_disk(is_new=is_new, gone=self.region_states.gone_regions)
        self.gathered.clear()
        self.commit()

    @rule()
    def commit(self):
        self.loop.run_all()
        for lacks in self.lacks.values():
            lacks.update(self.gathered)
        self.gathered.clear()

    @rule(tail=st.integers(0, 65_535), record=st.none() | st.binary(min_size=1, max_size=90))
    def log(self, tail, record):
        document_id = len(self.logged).to_bytes(14, "big") + tail.to_bytes(2, "big")
        self.logged[document_id] = record
        if self.outbox.regions:  # as the coordinator does
            self.outbox.append(document_id, record)
        # The entry is not durable until the next commit, nor are earlier changes of region state.
        self.gathered[document_id] = self.outbox._now_ms()

    @rule(region=regions, by=st.integers(1, 2))
    def speak(self, region, by):
        """Declare a region gone, or back, or one after the other."""
        self.region_states.merge({region: self.region_states.state_counter_of(region) + by})
        if self.region_states.is_gone(region):
            self.outbox.remove_region(region)
        else:
            self.outbox.resume_region(region)
            assert len(self.outbox.pending_repairs(region)) == PARTITIONS

    @rule(region=regions, most=st.integers(1, 5))
    def acknowledge(self, region, most):
        for entry in self.outbox.read(self.outbox.cursors[region].sequence, 10_000)[:most]:
            assert entry.record == self.logged[entry.document_id]
            self.lacks[region].pop(entry.document_id, None)
            self.outbox.acknowledge(region, entry)

    @rule(region=regions)
    def pay(self, region):
        """Complete one pending repair, which started after the last write became durable."""
        self.commit()
        for debt in self.outbox.pending_repairs(region)[:1]:
            for document_id in list(self.lacks[region]):
                if partition_of(document_id, PARTITIONS) == debt.partition:
                    del self.lacks[region][document_id]
            self.outbox.complete_repair(debt)

    @precondition(lambda self: self.outbox.exceeds_size_limit)
    @rule()
    def shed(self):
        if entries := self.outbox.oldest_entries(200):
            self.outbox.drop_entries_and_schedule_repair(entries)

    @rule()
    def lose_the_log(self):
        self.commit()
        self.outbox.skip_all_entries_and_repair()

    @rule(by_ms=st.integers(-3000, 3000))
    def jump(self, by_ms):
        self.wall.time_ms += by_ms

    @rule()
    def die(self):
        self.start()

    @rule(region=regions)
    def tell(self, region):
        if region not in self.outbox.regions:
            return
        watermark_ms = self.outbox.watermark_ms(region)
        told_ms = self.outbox.advance_sent_watermark(region)
        assert told_ms == max(watermark_ms, self.told[region])
        self.commit()
        self.told[region] = told_ms
        assert self.outbox.advance_sent_watermark(region) == told_ms
        assert self.engine.is_all_durable(), "it is written once"

    @invariant()
    def nothing_lacks_that_was_told_to_be_there(self):
        for region, lacks in self.lacks.items():
            times = [*lacks.values(), *self.gathered.values()]
            assert all(time_ms >= self.told[region] for time_ms in times)
            if region in self.outbox.regions:
                watermark_ms = self.outbox.watermark_ms(region)
                assert all(time_ms >= watermark_ms for time_ms in lacks.values())

    @invariant()
    def what_lacks_is_in_the_log_or_owed(self):
        for region in self.outbox.regions:
            lacks = self.lacks[region]
            behind = self.outbox.read(self.outbox.cursors[region].sequence, 1 << 20)
            waiting = {entry.document_id for entry in behind}
            owed = {
                debt.partition: debt.writes_missing_since_ms
                for debt in self.outbox.pending_repairs(region)
            }
            for document_id, time_ms in lacks.items():
                partition = partition_of(document_id, PARTITIONS)
                assert document_id in waiting or owed[partition] <= time_ms
            if self.engine.is_all_durable():
                first_ms = behind[0].appended_at_ms if behind else self.outbox._now_ms()
                assert self.outbox.watermark_ms(region) == min(first_ms, *owed.values(), first_ms)

    @invariant()
    def it_knows_its_size(self):
        if not self.engine.is_all_durable():
            return
        rows = {
            key: len(value) for key, value in self.disk.values.items() if key[:1] == OUTBOX_PREFIX
        }
        assert self.outbox.largest_backlog_bytes == sum(
            len(key) + size for key, size in rows.items()
        )
        assert len(rows) == max(map(self.outbox.backlog_count, self.outbox.regions), default=0)


TestOutbox = pytest.mark.slow(OutboxModel.TestCase)
TestOutbox.settings = settings(max_examples=75, stateful_step_count=40, deadline=None)


def test_all_partitions_are_scheduled_for_repair_with_a_newly_added_region():
    """Existing documents were never queued in the outbox for the new region."""
    disk, loop, wall = MemoryDisk(), HandCrankedLoop(), Wall()
    engine = memory_engine(loop, disk)
    before = Outbox(engine, wall, ["b"], PARTITIONS, BYTES_MAX)
    before.load_from_disk(is_new=True)
    before.append(bytes(16), None)
    loop.run_all()

    after = Outbox(engine, wall, REGIONS, PARTITIONS, BYTES_MAX)
    after.load_from_disk(is_new=False)

    assert (len(after.pending_repairs("b")), len(after.pending_repairs("c"))) == (0, PARTITIONS)
    assert (after.backlog_count("b"), after.backlog_count("c"), after.watermark_ms("c")) == (
        1,
        0,
        0,
    )
    others = Outbox(engine, wall, ["d"], PARTITIONS, BYTES_MAX)
    others.load_from_disk(is_new=False)
    others.delete_acknowledged_entries()
    loop.run_all()
    assert not any(key.startswith(OUTBOX_PREFIX) for key in disk.values), "nobody wants them"


def test_single_region_cluster_writes_no_outbox_rows():
    """A single-region cluster must not pay for cross-region replication."""
    disk, loop = MemoryDisk(), HandCrankedLoop()
    engine = memory_engine(loop, disk)
    outbox = Outbox(engine, Wall(), [], 4, bytes_max=0)
    outbox.load_from_disk(is_new=False)
    loop.run_all()

    assert disk.values == {}
    assert not outbox.exceeds_size_limit
    without_room = Outbox(engine, Wall(), ["b"], 4, bytes_max=0)
    without_room.load_from_disk(is_new=True)
    without_room.append(bytes(16), None)
    assert without_room.backlog_fraction("b") == without_room.largest_backlog_bytes > 0


def test_long_outbox_is_read_and_trimmed_in_chunks(monkeypatch):
    monkeypatch.setattr(module, "_ENTRIES_PER_READ_MAX", 4)
    monkeypatch.setattr(module, "_DELETES_PER_TRIM_MAX", 3)
    disk, loop = MemoryDisk(), HandCrankedLoop()
    engine = memory_engine(loop, disk)
    outbox = Outbox(engine, Wall(), REGIONS, PARTITIONS, BYTES_MAX)
    outbox.load_from_disk(is_new=True)
    for number in range(10):
        outbox.append(bytes([number]) * 16, None)
    loop.run_all()

    def numbers(after, size_bytes):
        return [entry.sequence for entry in outbox.read(after, size_bytes)]

    assert numbers(0, 0) == [1]
    assert numbers(0, 3 * ENTRY_ROW.size) == [1, 2, 3]
    assert numbers(0, 1 << 20) == [1, 2, 3, 4]
    assert numbers(8, 1 << 20) == [9, 10]
    assert outbox.backlog_fraction("b") == outbox.largest_backlog_bytes / BYTES_MAX > 1
    assert outbox.exceeds_size_limit

    (last,) = outbox.read(9, 1)
    outbox.acknowledge("b", last)
    assert (outbox.backlog_count("b"), outbox.backlog_count("c")) == (0, 10)
    outbox.acknowledge("c", last)
    for left in (7, 4, 1, 0, 0):
        loop.run_all()
        assert sum(key.startswith(OUTBOX_PREFIX) for key in disk.values) == left
        # Regression: entries that remained at a restart were never removed.
        outbox = Outbox(engine, Wall(), REGIONS, PARTITIONS, BYTES_MAX)
        outbox.load_from_disk(is_new=False)
        outbox.delete_acknowledged_entries()
    assert (outbox.largest_backlog_bytes, outbox.exceeds_size_limit) == (0, False)
    outbox.acknowledge("c", last)
    assert engine.is_all_durable(), "that is known"


def test_dropped_writes_and_completed_repairs_are_counted():
    disk, loop = MemoryDisk(), HandCrankedLoop()
    engine = memory_engine(loop, disk)
    outbox = Outbox(engine, Wall(), REGIONS, PARTITIONS, BYTES_MAX)
    outbox.load_from_disk(is_new=True)
    for tail in (0, 1 << 14, 1 << 14):
        outbox.append(bytes(14) + tail.to_bytes(2, "big"), None)
    loop.run_all()
    outbox.acknowledge("c", outbox.read(0, 1)[0])
    outbox.drop_entries_and_schedule_repair(outbox.read(0, 1 << 20))
    assert [debt.partition for debt in outbox.pending_repairs("b")] == [0, 1]
    assert [debt.partition for debt in outbox.pending_repairs("c")] == [1]
    assert (outbox.dropped_count, outbox.completed_repair_count) == (3, 0)
    assert (outbox.backlog_count("b"), outbox.backlog_count("c")) == (0, 0)
    first, second = outbox.pending_repairs("b")
    outbox.schedule_repair("b", 0, first.writes_missing_since_ms)
    outbox.complete_repair(first)
    outbox.complete_repair(second)
    outbox.complete_repair(second)
    assert (
        outbox.completed_repair_count,
        [debt.partition for debt in outbox.pending_repairs("b")],
    ) == (1, [0])


def test_replication_watermark_does_not_regress_after_a_restart_with_the_clock_set_back():
    loop, wall = HandCrankedLoop(), Wall()
    engine = memory_engine(loop, MemoryDisk())
    for is_new in (True, False):
        outbox = Outbox(engine, wall, REGIONS, PARTITIONS, BYTES_MAX)
        outbox.load_from_disk(is_new=is_new)
        told_ms = outbox.advance_sent_watermark("b")
        loop.run_all()
        wall.time_ms -= 500
    outbox.append(bytes(16), None)
    assert outbox.watermark_ms("b") == told_ms == wall.time_ms + 1000


def test_scheduling_a_repair_does_not_make_unsent_writes_count_as_replicated():
    """Regression: a region was told that it had all writes, and reported a document as absent."""
    loop, wall = HandCrankedLoop(), Wall()
    engine = memory_engine(loop, MemoryDisk())
    outbox = Outbox(engine, wall, REGIONS, PARTITIONS, BYTES_MAX)
    outbox.load_from_disk(is_new=True)
    outbox.append(bytes(16), None)
    first_ms, wall.time_ms = wall.time_ms, wall.time_ms + 5
    outbox.schedule_repair("b", 1, wall.time_ms)
    assert outbox.watermark_ms("b") == first_ms
