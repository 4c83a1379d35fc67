"""Writes that could not be shipped to a region are repaired, and no watermark advances early."""

import asyncio
from random import Random
from types import SimpleNamespace

import pytest

from kvnode.model.codec import encode
from kvnode.model.record import Create, Record
from kvnode.replica import outbox
from kvnode.rpc.connection import RpcFailure
from kvnode.rpc.operations import Op
from kvnode.rpc.response_types import HintedPartitions, RepairStatus
from kvnode.services.regions import repair as region_repair
from kvnode.services.regions.repair import RegionRepair
from kvnode.services.repair.ledger import RepairLedger
from kvnode.services.service import RunOutcome
from kvnode.storage.keys import OUTBOX_PREFIX, outbox_key
from kvnode.topology.ids import DocumentId, NodeId
from kvnode.topology.layout import RebalancePhase
from tests.support.context import context_of
from tests.support.memory import MemoryDisk
from tests.support.owners import LoopClock, virtually
from tests.support.replicas import memory_engine, new_replica
from tests.support.rings import rings_with

A1, A2, A3 = A = [NodeId(f"a{number}") for number in range(1, 4)]
B1, B2, C1, C2 = map(NodeId, ("b1", "b2", "c1", "c2"))
OWNERS = {
    "a": [(A1, A2), (A2, A3), (A3, A1), (A2, A3)],
    "b": [(B1, B2), (B1,), (B2,), (B2, B1)],
    "c": [(C1,), (C1,), (C2,), (C2,)],
}
PARTITIONS = 4
LOST = RpcFailure("unreachable", "it is gone", may_have_executed=False)
CREATE = Create(b"x" * 20, 1, 0, b"c" * 32, b"f" * 16)


class Regions:
    def __init__(self, outbox_bytes_max=1 << 20):
        self.clock = LoopClock()
        self.rings = rings_with(OWNERS)
        self.disk = MemoryDisk()
        self.replica = self._replica(self.disk, outbox_bytes_max)
        self.outbox = self.replica.outbox
        self.outbox.load_from_disk(is_new=True)
        self.down = set()
        self.incarnations = {node: bytes([number]) for number, node in enumerate(A)}
        self.ledgers = {node: self._ledger(node) for node in A}
        #: The documents that replicas reject, and the sender and id of those that they accepted.
        self.refused = set()
        self.entrusted = []
        self.events = []
        #: By node, the response to HAS_HINTS if it is not "no hints".
        self.hint_responses = {}
        self.absent = set()
        context = context_of(
            A1,
            replica=self.replica,
            rings=self.rings,
            requester=SimpleNamespace(send=self.ask, send_all=self.query_hints),
            merge_batcher=SimpleNamespace(send=self.entrust),
            transport=self,
            is_down_past_tombstone_retention=self.absent.__contains__,
            clock=self.clock,
            log=SimpleNamespace(warning=lambda event, **_: self.events.append(event)),
        )
        self.service = RegionRepair(context, self.ledgers[A1])

    def _replica(self, disk, outbox_bytes_max):
        loop = asyncio.get_running_loop()
        engine = memory_engine(loop, disk, commit_s=0.001)
        replica = new_replica(
            engine, self.clock, partitions=PARTITIONS, region="a", regions=("b", "c")
        )
        replica.outbox._bytes_max = outbox_bytes_max
        return replica

    def _ledger(self, node):
        return RepairLedger(
            context_of(node, replica=self._replica(MemoryDisk(), 0), rings=self.rings)
        )

    def restart(self, node):
        self.incarnations[node] += b"'"
        self.ledgers[node] = self._ledger(node)

    # What other nodes do --------------------------------------------------------------------

    def ask(self, node, op, fields):
        assert (op, node != A1) == (Op.COMPARED_SINCE, True)
        engine = self.replica._engine
        assert outbox_key(self.outbox.last_sequence) not in {
            **engine._pending,
            **engine.batch_in_flight,
        }
        region, rows = fields.region, fields.partitions
        answer = asyncio.get_running_loop().create_future()
        said = self.ledgers[node].poll_repairs_with_region(region, rows)
        said.incarnation_id = self.incarnations[node]
        answer.set_result(LOST if node in self.down else said)
        return answer

    async def query_hints(self, nodes, op, _):
        assert op is Op.HAS_HINTS
        return [(node, self.hint_responses.get(node, HintedPartitions([]))) for node in nodes]

    def entrust(self, targets, flat, _, sender, **__):
        (target,), (document_id, encoded) = targets, flat
        refused = target.node in self.down or document_id in self.refused
        if not refused:
            self.entrusted.append((target.node, document_id, encoded))
        sender.on_replica_response(target, {0: LOST} if refused else {})

    def connected(self, node):
        return node not in self.down


@pytest.mark.parametrize("asked_at_once", [1, 512])
@pytest.mark.parametrize("seed", range(3))
@virtually
async def test_cross_region_repair_completes_once_every_pair_of_replicas_is_repaired(
    seed, asked_at_once, monkeypatch
):
    monkeypatch.setattr(region_repair, "_PARTITIONS_PER_REQUEST_MAX", asked_at_once)
    random = Random(seed)
    regions = Regions()
    under_way = []
    #: When each replica was first asked about a pending repair, and in which incarnation.
    asked = {}
    #: The start time of the last finished repair, by node, peer and partition.
    ended = {}
    paid = 0
    for step in range(2000):
        node, deed = random.choice(A), random.random()
        if deed < 0.01:
            regions.outbox.schedule_repair(random.choice("bc"), random.randrange(PARTITIONS), step)
            regions.outbox.append(bytes(16), None)
        elif deed < 0.015:
            regions.restart(random.choice([A2, A3]))
        elif deed < 0.03:
            regions.down = {A2, A3} & {random.choice([A1, A1, A2, A3])}
        elif deed < 0.5:
            peer = random.choice([B1, B2, C1, C2])
            began = regions.ledgers[node].start_attempt(peer)
            under_way.append((step, node, regions.incarnations[node], began))
        elif deed < 0.85 and under_way:
            began_at, node, incarnation, comparison = under_way.pop(
                random.randrange(len(under_way))
            )
            if incarnation == regions.incarnations[node]:
                regions.ledgers[node].finish_attempt(comparison, range(PARTITIONS))
                for partition in range(PARTITIONS):
                    ended[incarnation, node, comparison.peer, partition] = began_at
        else:
            due = {region: regions.outbox.pending_repairs(region) for region in "bc"}
            left = []
            for debt in [*due["b"], *due["c"]]:
                unpaid = False
                for owner in OWNERS["a"][debt.partition]:
                    incarnation, known = (
                        regions.incarnations[owner],
                        asked.get((debt.serial_number, owner)),
                    )
                    if owner in regions.down:
                        unpaid = True
                    elif known is None or known[1] != incarnation:
                        asked[debt.serial_number, owner] = step, incarnation
                        unpaid = True
                    else:
                        unpaid |= any(
                            ended.get((incarnation, owner, peer, debt.partition), -1) <= known[0]
                            for peer in OWNERS[debt.region][debt.partition]
                        )
                left += [debt] * unpaid
            assert await regions.service.run_once() is RunOutcome.IDLE
            assert [
                *regions.outbox.pending_repairs("b"),
                *regions.outbox.pending_repairs("c"),
            ] == left
            paid += len(due["b"]) + len(due["c"]) - len(left)
            assert len(regions.service._repair_sequence_at_first_poll) <= 3 * len(left), (
                "what is over is forgotten"
            )
    assert paid == regions.outbox.completed_repair_count > 3


@virtually
async def test_malformed_repair_status_response_leaves_the_cross_region_repair_pending():
    """An exception would stop the node."""
    regions = Regions()
    regions.outbox.schedule_repair("c", 1, 5)
    answers = [RepairStatus(b"boot", 7, []), RepairStatus(b"boot", 7, [True, True])]

    def send(*_):
        answer = asyncio.get_running_loop().create_future()
        answer.set_result(answers.pop(0))
        return answer

    regions.service._requester.send = send
    while answers:
        assert await regions.service.run_once() is RunOutcome.IDLE
    assert len(regions.outbox.pending_repairs("c")) == 1


@virtually
async def test_repair_tolerates_a_concurrent_layout_change():
    regions = Regions()
    regions.outbox.schedule_repair("c", 1, 5)
    await regions.service.run_once()
    for node in (A2, A3):
        regions.ledgers[node].finish_attempt(regions.ledgers[node].start_attempt(C1), [1])
    layout, ask = regions.rings.layouts["a"], regions.service._requester.send
    owners = (*layout.new[:1], (A2, A1), *layout.new[2:])

    def change(*question):
        regions.rings.install_layout(
            type(layout)("a", 2, RebalancePhase.STABLE, 2, layout.members, owners, owners, owners)
        )
        return ask(*question)

    regions.service._requester.send = change
    await regions.service.run_once()
    assert regions.outbox.pending_repairs("c") == []


@pytest.mark.parametrize("seed", range(4))
@virtually
async def test_outbox_overflow_drops_the_oldest_writes(seed, monkeypatch):
    """A write is dropped only if necessary, and only once a replica has it.

    Each region gets a pending repair for the writes that it lacks.
    """
    random = Random(seed)
    monkeypatch.setattr(
        region_repair, "_OUTBOX_BYTES_DROPPED_PER_RUN", random.choice([32, 100, 300])
    )
    regions = Regions(outbox_bytes_max=1000)
    written = {}
    for number in range(60):
        document_id = DocumentId(random.randbytes(16))
        record = encode(document_id, Record(CREATE)) if random.random() < 0.4 else None
        regions.outbox.append(document_id, record)
        written[document_id] = record
        if record is not None and number > 15 and random.random() < 0.1:
            regions.refused.add(document_id)
    await regions.replica.disk.wait_until_durable()
    first = next((n for n, one in enumerate(written) if one in regions.refused), 60)
    while regions.outbox.exceeds_size_limit:
        before = regions.outbox.dropped_count
        work = await regions.service.run_once()
        dropped = regions.outbox.dropped_count
        assert dropped <= first
        if dropped == before:
            assert (work, dropped) == (RunOutcome.IDLE, first), "an owner must take the next one"
            regions.refused.clear()
            first = 60
            continue
        assert work is RunOutcome.BUSY
        assert regions.replica._engine.is_all_durable()
        gone = list(written)[:dropped]
        taken = [one for _, one, _ in regions.entrusted]
        assert all(written[one] is None or one in taken for one in gone)
        owed = {one[-2] >> 6 for one in gone}
        for region in "bc":
            assert {debt.partition for debt in regions.outbox.pending_repairs(region)} == owed
            assert regions.outbox.backlog_count(region) == 60 - dropped
    for owner, document_id, encoded in regions.entrusted:
        assert owner in OWNERS["a"][document_id[-2] >> 6]
        assert encoded == written[DocumentId(document_id)]
    assert "outbox.overflowed" in regions.events
    count = regions.outbox.dropped_count
    await regions.service.run_once()
    assert regions.outbox.dropped_count == count


@virtually
async def test_acknowledged_writes_are_removed_from_the_outbox_in_chunks(monkeypatch):
    monkeypatch.setattr(outbox, "_DELETES_PER_TRIM_MAX", 2)
    regions = Regions()
    for _ in range(9):
        regions.outbox.append(bytes(16), None)
    await regions.replica.disk.wait_until_durable()
    newest = regions.outbox.oldest_entries(1 << 20)[-1]
    left = []
    for region in "bc":
        regions.outbox.acknowledge(region, newest)
    for _ in range(5):
        await regions.service.run_once()
        await regions.replica.disk.wait_until_durable()
        left.append(sum(key.startswith(OUTBOX_PREFIX) for key in regions.disk.values))
    assert left == [5, 3, 1, 0, 0]


@virtually
async def test_write_evicted_from_the_outbox_is_assigned_to_a_live_local_replica_if_possible():
    regions = Regions()
    document_id = DocumentId(bytes(14) + b"\x40\x00")
    assert regions.service._choose_local_replica(document_id) == A2
    regions.down = {A2}
    assert regions.service._choose_local_replica(document_id) == A3
    regions.down = {A2, A3}
    assert regions.service._choose_local_replica(document_id) == A2


@virtually
async def test_cross_region_repair_counts_only_from_the_delivery_of_earlier_hints():
    """No replica may have the write before that, so a repair would not copy it."""
    regions, document_id = Regions(), DocumentId(bytes(16))
    hints = regions.replica.hints

    async def repair_everything():
        await regions.service.run_once()
        for ledger in regions.ledgers.values():
            ledger.finish_attempt(ledger.start_attempt(C1), range(PARTITIONS))
        await regions.service.run_once()

    hints.store_hint(A2, document_id, encode(document_id, Record(CREATE)), lambda _: None)
    regions.outbox.schedule_repair("c", 0, 5)
    await repair_everything()
    assert regions.outbox.pending_repairs("c")
    hints.remove_hint(A2, *hints.page_for_target(A2, b"", 1)[0], "delivered")
    await regions.service.run_once()
    assert regions.outbox.pending_repairs("c")
    await repair_everything()
    assert not regions.outbox.pending_repairs("c")


@pytest.mark.parametrize("response", [HintedPartitions([0]), LOST])
@pytest.mark.parametrize("outcome", ["delivered", "absent"])
@virtually
async def test_cross_region_repair_waits_for_the_hints_of_a_node_that_is_no_replica(
    response, outcome
):
    regions = Regions()

    async def repair_and_poll():
        for ledger in regions.ledgers.values():
            ledger.finish_attempt(ledger.start_attempt(C1), range(PARTITIONS))
        await regions.service.run_once()

    regions.hint_responses[A3] = response
    regions.outbox.schedule_repair("c", 0, 5)
    await regions.service.run_once()
    assert regions.ledgers[A2].partitions_awaiting_repair(C1) == [0], "other writes need not wait"
    await repair_and_poll()
    assert regions.outbox.pending_repairs("c")
    if outcome == "absent":
        regions.absent.add(A3)
    else:
        regions.hint_responses.clear()
    await regions.service.run_once()
    assert regions.outbox.pending_repairs("c"), "the earlier sessions do not count"
    await repair_and_poll()
    assert not regions.outbox.pending_repairs("c")
