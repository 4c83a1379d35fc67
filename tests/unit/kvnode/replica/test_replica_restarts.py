"""A node's in-memory state matches its disk after any sequence of operations.

A restart reloads everything. So code that fails to count, store or undo something makes the node
differ from its restarted self.
"""

import asyncio
from copy import deepcopy
from random import Random

import pytest

from kvnode.errors import StoreError
from kvnode.model.codec import LifetimeFamily, encode
from kvnode.model.record import Create, Record, Tombstone
from kvnode.replica.hashtree import MERKLE_LEAF_COUNT
from kvnode.storage.keys import outbox_key, record_key
from kvnode.topology.ids import DocumentId, NodeId, partition_of
from kvnode.topology.settings import HintSettings
from tests.support.memory import MemoryDisk
from tests.support.owners import LoopClock
from tests.support.replicas import memory_engine, new_replica, node_state_of

PARTITIONS = 4
REGIONS = ("b", "c")
TARGETS = [NodeId("a2"), NodeId("a3")]
LATER_MS = 10**10
STEPS = 250
CAPS = HintSettings(target_bytes_max=1200, total_bytes_max=1800)


def started(disk, clock):
    loop = asyncio.get_running_loop()
    is_new = not disk.values
    engine = memory_engine(loop, disk, commit_s=0.0)
    replica = new_replica(
        engine, clock, hints=CAPS, partitions=PARTITIONS, region="a", regions=REGIONS
    )
    assert replica.load_from_disk()
    replica.outbox.load_from_disk(
        is_new=is_new, gone=node_state_of(replica).region_states.gone_regions
    )
    return replica


def records_of(replica):
    records, forest = replica.records, replica.records.forest
    return {
        "count": records.count,
        "deleted": records.deleted_count,
        "total": forest.total_digest,
        "leaves": forest.pack_leaf_digests(0, MERKLE_LEAF_COUNT),
        "buckets": {one: forest.digest_of_bucket(one) for one in forest.all_buckets()},
    }


def known_to(replica):
    outbox, book = replica.outbox, replica.hints
    return records_of(replica) | {
        "hints": {
            one: (held.count, held.size_bytes) for one, held in book.target_nodes_with_stats()
        },
        "hint bytes": (book.stored_count, book.held_bytes),
        "debts": {(debt.target_node, debt.partition) for debt in book.pending_repairs()},
        "quarantine": replica.quarantine.counts,
        "conflicts": replica.conflicts.newest_conflicts(1000),
        # Sequence numbers do not matter while the outbox has no regions.
        "outbox": outbox.regions and (outbox.last_sequence, outbox.regions),
        "waiting": [
            (outbox.backlog_count(one), outbox.backlog_bytes(one)) for one in outbox.regions
        ],
        "owed": [
            sorted(
                (debt.partition, debt.writes_missing_since_ms)
                for debt in outbox.pending_repairs(one)
            )
            for one in REGIONS
        ],
        "purges": replica.states.purge_progress(),
        "fenced": replica.states.fenced,
        "gone": node_state_of(replica).region_states.gone_regions,
    }


class Deeds:
    def __init__(self, replica, random):
        self.replica = replica
        self.random = random
        self.ids = [
            DocumentId(random.randbytes(14) + bytes([random.choice([0, 64, 128, 255]), 7]))
            for _ in range(30)
        ]
        self.deeds = [
            *[self.join] * 8,
            *[self.hold] * 3,
            *(self.release, self.quarantine, self.decide, self.forget, self.fence, self.purge),
            *(
                self.log,
                self.log,
                self.ship,
                self.overflow,
                self.schedule_repair,
                self.repay,
                self.say,
            ),
        ]

    def record(self):
        draw = self.random.choice
        body = draw([b"f", b"g"]) * 16
        create = Create(body[:1], draw([1, 2]), draw([0, LATER_MS]), body * 2, body)
        deleted = Tombstone(draw([3, 4]), LATER_MS)
        return draw(
            [Record(create), Record(create), Record(create, deleted), Record(None, deleted)]
        )

    def drawn(self):
        document_id = self.random.choice(self.ids)
        return document_id, encode(document_id, self.record())

    def join(self):
        self.replica.merge_verified(*self.drawn(), vouched=self.random.random() < 0.3)

    def hold(self):
        self.replica.hints.store_hint(self.random.choice(TARGETS), *self.drawn(), lambda _: None)

    def release(self):
        target = self.random.choice(TARGETS)
        fate = self.random.choice(["delivered", "expired", "corrupt"])
        for document_id, value in self.replica.hints.page_for_target(target, b"", 2):
            assert self.replica.hints.remove_hint(target, document_id, value, fate)

    def quarantine(self):
        self.replica.quarantine.add(*self.drawn())

    def decide(self):
        quarantine = self.replica.quarantine
        for copy in quarantine.copies(b"", 1):
            self.random.choice([quarantine.mark_orphan, quarantine.remove])(copy)

    def forget(self):
        self.replica.records.remove_transferred_records(self.random.sample(self.ids, 2))

    def fence(self):
        self.replica.states.set_fenced(
            self.random.randrange(PARTITIONS), self.random.random() < 0.3
        )

    def purge(self):
        self.replica.states.merge_peer_purge_progress(
            self.random.randrange(PARTITIONS), self.random.randrange(9), 1
        )

    def log(self):
        document_id, encoded = self.drawn()
        self.replica.outbox.append(document_id, self.random.choice([None, encoded]))

    def ship(self):
        outbox = self.replica.outbox
        for region in outbox.regions:
            if entries := outbox.read(outbox.cursors[region].sequence, 200):
                outbox.acknowledge(region, self.random.choice(entries))

    def overflow(self):
        if entries := self.replica.outbox.oldest_entries(100):
            self.replica.outbox.drop_entries_and_schedule_repair(entries)

    def schedule_repair(self):
        partition, since_ms = self.random.randrange(PARTITIONS), self.random.randrange(99)
        self.replica.outbox.schedule_repair(self.random.choice(REGIONS), partition, since_ms)

    def repay(self):
        for debt in self.replica.outbox.pending_repairs(self.random.choice(REGIONS))[:2]:
            self.replica.outbox.complete_repair(debt)

    def say(self):
        states, region = node_state_of(self.replica).region_states, self.random.choice(REGIONS)
        states.merge({region: states.state_counter_of(region) + 1})
        if states.is_gone(region):
            self.replica.outbox.remove_region(region)
        else:
            self.replica.outbox.resume_region(region)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
async def test_restart_restores_the_same_in_memory_state(seed):
    random, disk, clock = Random(seed), MemoryDisk(), LoopClock()
    replica = started(disk, clock)
    assert records_of(replica)["count"] == records_of(replica)["deleted"] == 0
    deeds = Deeds(replica, random)
    for step in range(STEPS):
        deed = random.choice(deeds.deeds)
        try:
            deed()
        except StoreError:
            # The operation was rejected, so it must have changed nothing.
            assert deed == deeds.join
        await replica.disk.wait_until_durable()
        if step % 10:
            continue
        known = known_to(replica)
        assert known_to(started(deepcopy(disk), clock)) == known, deed.__name__
        for partition in range(PARTITIONS):
            hinted = [
                document_id
                for target in TARGETS
                for document_id, _ in replica.hints.page_for_target(target, b"", 1000)
                if partition_of(document_id, PARTITIONS) == partition
            ]
            assert replica.hints.has_hints_in_partition(partition) == bool(hinted)
    rebuilt = started(deepcopy(disk), clock)
    await rebuilt.rebuild_merkle_trees()
    assert (records_of(rebuilt), rebuilt._engine.is_all_durable()) == (records_of(replica), True)


@pytest.mark.parametrize("family", LifetimeFamily)
async def test_corrupt_records_can_be_removed_like_intact_ones(family):
    disk = MemoryDisk()
    replica = started(disk, LoopClock())
    create = Create(
        b"x", 1, LATER_MS if family is LifetimeFamily.EXPIRING else 0, b"c" * 32, b"f" * 16
    )
    deleted = Tombstone(2, LATER_MS) if family is LifetimeFamily.DELETED else None
    ids = [DocumentId(bytes([number]) * 16) for number in range(6)]
    for one in ids:
        replica.merge_verified(one, encode(one, Record(create, deleted)))
    await replica.disk.wait_until_durable()
    for one in ids[1:3]:
        disk.values[record_key(one)] = b"damaged"
    replica.records.remove_transferred_records(ids[:5])
    await replica.disk.wait_until_durable()
    left = [one for one in ids if record_key(one) in disk.values]
    assert left == ids[5:]
    assert replica.records.count == 1
    assert replica.records.deleted_count == (family is LifetimeFamily.DELETED)
    if family is not LifetimeFamily.LASTING:
        assert replica.records.find_bucket_in_expiry_index(ids[5]) is not None
        assert all(replica.records.find_bucket_in_expiry_index(one) is None for one in ids[:5])


async def test_all_partitions_are_scheduled_for_repair_if_the_end_of_the_outbox_is_unreadable():
    """There is no way to tell which writes it contained."""
    disk, clock = MemoryDisk(), LoopClock()
    replica = started(disk, clock)
    for number in range(3):
        replica.outbox.append(bytes(15) + bytes([number]), None)
    await replica.disk.wait_until_durable()
    disk.damaged.add(outbox_key(1))
    for look in (lambda log: log.watermark_ms("b"), lambda log: log.read(0, 1)):
        look(log := started(deepcopy(disk), clock).outbox)
        assert len(log.pending_repairs("b")) == PARTITIONS, "nor which one was the first"
    disk.damaged = {outbox_key(replica.outbox.last_sequence)}
    again = started(disk, clock)
    for region in REGIONS:
        assert [debt.partition for debt in again.outbox.pending_repairs(region)] == [
            *range(PARTITIONS)
        ]
        assert again.outbox.backlog_count(region) == 0
