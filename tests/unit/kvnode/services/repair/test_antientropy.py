"""Scheduling of anti-entropy repair: periodic rounds, manual repairs and retries."""

import asyncio
from itertools import pairwise
from types import SimpleNamespace
from unittest.mock import patch

import msgspec
import pytest

from kvnode.model.record import Create, Record
from kvnode.rpc.operations import Op
from kvnode.services.background_throttle import BURST_DURATION_S, BackgroundThrottle
from kvnode.services.jobs import Jobs, JobState
from kvnode.services.repair.antientropy import AntiEntropy
from kvnode.services.repair.exchange import RepairStats
from kvnode.services.repair.ledger import RepairLedger
from kvnode.services.service import RunOutcome
from kvnode.topology.ids import DocumentId, NodeId, PartitionId
from kvnode.topology.layout import Layout, RebalancePhase
from kvnode.topology.settings import AntiEntropySettings, RegionSettings
from tests.support.context import context_of
from tests.support.owners import Fate, LoopClock, Owner, Wire, virtually
from tests.support.replicas import node_state_of
from tests.support.rings import member, rings_with

A1, A2, A3 = NODES = [NodeId(f"a{number}") for number in range(1, 4)]
PARTITIONS = 32
INTERVAL_S = 100.0


class Region:
    """Three replicas of all partitions. The first one runs the repairs."""

    def __init__(self, rate_bytes_per_s=1 << 40):
        self.clock = LoopClock()
        self.nodes = {node: Owner(self.clock, PARTITIONS, region="a") for node in NODES}
        self.wire = Wire(self.nodes)
        self.replica = self.nodes[A1].replica
        self.began_s = self.clock.monotonic_s()
        self.rings = rings = rings_with({"a": [tuple(NODES)] * PARTITIONS})
        self.events = []
        log = SimpleNamespace(info=self._note, warning=self._note)
        context = context_of(
            A1,
            replica=self.replica,
            rings=rings,
            antientropy=AntiEntropySettings(interval_s=INTERVAL_S),
            regions=RegionSettings(compare_interval_s=INTERVAL_S),
            requester=self.wire.asker(self.clock),
            merge_batcher=self.wire.merges(),
            background_throttle=BackgroundThrottle({"anti-entropy": rate_bytes_per_s}),
            is_node_up=self.wire.connected,
            jobs=Jobs(self.clock),
            clock=self.clock,
            entropy=SimpleNamespace(uniform=lambda low, high: 0.5 * (low < high)),
            log=log,
        )
        self.ledger = RepairLedger(context)
        #: The peers that a layout change needs.
        self.needed = []
        self.service = AntiEntropy(context, self.ledger, lambda: self.needed)

    def _note(self, event, **_):
        self.events.append((event, self.clock.monotonic_s()))

    async def run(self, seconds):
        until_s = self.clock.monotonic_s() + seconds
        while self.clock.monotonic_s() < until_s:
            await self.service.run_once()
            await asyncio.sleep(0.1)

    async def fill(self, count, first=0):
        ids = [DocumentId(bytes(13) + bytes([n, n, 0])) for n in range(first, first + count)]
        for one in ids:
            self.nodes[A1].join(one, Record(Create(b"x", 1, 0, b"c" * 32, b"f" * 16)))
        await self.replica.disk.wait_until_durable()
        return ids


@virtually
async def test_all_partitions_are_repaired_with_each_peer_once_per_interval():
    """The first round starts partway into the interval, so that nodes do not all start at once."""
    region = Region()
    ids = await region.fill(200)
    # With no priority repair pending, the service must not look for one per peer.
    with patch.object(region.ledger, "next_urgent_partitions", None):
        await region.run(0.4 * INTERVAL_S)
    assert region.wire.sent == []
    await region.run(0.3 * INTERVAL_S)
    for node in (A2, A3):
        assert all(region.nodes[node].stored(one) is not None for one in ids)
        assert region.service.rounds[node].last_complete_round_start_ms > 0
        assert not region.service.rounds[node].remaining_partitions
    assert region.service.totals.compared_partition_count == 2 * PARTITIONS
    region.wire.sent.clear()
    await region.run(0.7 * INTERVAL_S)
    assert region.wire.sent == []
    await region.run(0.3 * INTERVAL_S)
    assert {node for node, _ in region.wire.sent} == {A2, A3}
    assert {op for _, op in region.wire.sent} == {Op.COMPARE}


@virtually
async def test_manual_repair_starts_at_once_and_reports_progress():
    region = Region()
    await region.fill(10)
    region.service.totals.pushed = 1000
    job = region.service.repair_now()
    assert (job.items_total, job.items_done, job.extra_progress_fields["peers"]) == (
        2 * PARTITIONS,
        0,
        [A2, A3],
    )
    seen = []
    while job.state is JobState.RUNNING:
        assert await region.service.run_once() is RunOutcome.BUSY
        seen.append(job.items_done)
    assert seen == [16, 32, 48, 64]
    assert asyncio.isfuture(await region.service.run_once()), "it sleeps"
    assert job.extra_progress_fields == {"peers": [], "pushed": 20, "pulled": 0}


@virtually
async def test_manual_repair_started_mid_round_covers_all_partitions():
    """Regression: the repair ended after the partitions that were already in progress."""
    region = Region()
    region.service.repair_now()
    comparing = asyncio.ensure_future(region.service.run_once())
    await asyncio.sleep(0.0005)
    job = region.service.repair_now()
    await comparing
    before = region.service.totals.compared_partition_count
    assert 0 < before < PARTITIONS
    assert region.service.rounds[A2].last_complete_round_start_ms == 0
    while job.state is JobState.RUNNING:
        await region.service.run_once()
    assert region.service.totals.compared_partition_count == before + 2 * PARTITIONS


@virtually
async def test_unresponsive_peer_is_retried_with_growing_backoff():
    region = Region()
    region.wire.fates = {A2: Fate.GONE}
    region.ledger.request_repair(0, A2)
    region.service.repair_now()
    await region.run(260.0)
    lost_s = [at_s for event, at_s in region.events if event == "antientropy.postponed"]
    pauses = [round(later - at_s) for at_s, later in pairwise(lost_s)]
    assert pauses[:6] == [1, 1, 2, 4, 8, 16]
    assert pauses == sorted(pauses)
    assert pauses[-1] == pauses[-2] == 60
    assert region.service.rounds[A2].last_complete_round_start_ms == 0
    assert region.service.rounds[A3].last_complete_round_start_ms > 0
    region.wire.fates = {}
    await region.run(70.0)
    assert region.service.rounds[A2].last_complete_round_start_ms > 0
    region.wire.fates = {A2: Fate.GONE}
    region.events.clear()
    region.service.repair_now()
    await region.run(4.0)
    lost_s = [at_s for event, at_s in region.events if event == "antientropy.postponed"]
    assert [round(later - at_s) for at_s, later in pairwise(lost_s)] == [1, 1, 2]
    # An operator who has brought the peer back should not have to wait.
    region.wire.fates = {}
    job = region.service.repair_now()
    for _ in range(2 * PARTITIONS):
        await region.service.run_once()
    assert job.state is JobState.DONE


@virtually
async def test_peers_are_repaired_in_turn_and_a_down_peer_does_not_block_the_others():
    region = Region()
    region.service.repair_now()
    await region.run(20.0)
    asked = [node for node, op in region.wire.sent if op is Op.COMPARE]
    assert asked == [A2, A3] * (PARTITIONS // 16)
    region.wire.sent.clear()
    region.wire.fates = {A2: Fate.DOWN}
    job = region.service.repair_now()
    await region.run(20.0)
    assert {node for node, _ in region.wire.sent} == {A3}
    assert (job.state, job.extra_progress_fields["peers"]) == (JobState.RUNNING, [A2])
    assert (job.items_done, job.items_total) == (PARTITIONS, 2 * PARTITIONS)
    assert region.service.repair_now() is job
    assert job.items_done == 0, "it covers what was written since"
    region.wire.fates = {}
    await region.run(20.0)
    assert job.state is JobState.DONE
    assert region.service.repair_now() is not job


@virtually
async def test_throttled_round_resumes_where_it_stopped():
    """Each partition is repaired completely, and then recorded in the repair ledger."""
    region = Region(rate_bytes_per_s=20_000)
    ids = await region.fill(200)
    job = region.service.repair_now()
    while job.state is JobState.RUNNING:
        await region.run(0.1)
    took_s = region.clock.monotonic_s() - region.began_s
    # The limit may be exceeded by one burst and one batch.
    assert region.service.totals.size_bytes <= 20_000 * (took_s + BURST_DURATION_S) + 128 * 130
    for node in (A2, A3):
        assert all(region.nodes[node].stored(one) is not None for one in ids)
        assert region.service.rounds[node].last_complete_round_start_ms > 0
        assert all(region.ledger.was_repaired_since(one, node, 0) for one in range(PARTITIONS))
    assert region.service.totals.compared_partition_count == 2 * PARTITIONS


@virtually
async def test_repair_makes_progress_under_a_tiny_bandwidth_limit():
    """Regression: asking which partitions differ used up the entire budget every time."""
    region = Region(rate_bytes_per_s=1024)
    await region.fill(40)
    job = region.service.repair_now()
    await region.run(60.0)
    assert job.state is JobState.DONE


@virtually
async def test_requested_partitions_are_repaired_ahead_of_schedule():
    """A peer whose replica is still fenced is retried periodically."""
    region = Region()
    region.nodes[A2].replica.states.set_fenced(5, True)
    for peer in (A2, A3):
        region.ledger.request_repair(5, peer)
    await region.run(5.0)
    assert (
        region.ledger.partitions_awaiting_repair(A2),
        region.ledger.partitions_awaiting_repair(A3),
    ) == ([5], [])
    asked = [node for node, op in region.wire.sent if op is Op.COMPARE]
    assert 5 <= asked.count(A2) <= 10
    assert asked.count(A3) == 1
    region.nodes[A2].replica.states.set_fenced(5, False)
    await region.run(1.0)
    assert region.ledger.was_repaired_since(5, A2, 0)


@virtually
async def test_requested_repairs_continue_as_soon_as_the_bandwidth_limit_allows():
    region = Region(rate_bytes_per_s=40_000)
    await region.fill(200)
    for partition in range(PARTITIONS):
        region.ledger.request_repair(partition, A3)
    await region.run(3.5)
    assert region.ledger.partitions_awaiting_repair(A3) == []


@virtually
async def test_untrusted_partition_is_rebuilt_from_all_peers_before_scheduled_repairs_run():
    """If two replicas are fenced, it is enough that each has queried the other."""
    region = Region()
    await region.fill(3)
    region.ledger.fence([PartitionId(one) for one in (7, 30)])
    await region.run(2.0)
    assert region.ledger.fenced_partitions() == []
    assert region.service.totals.compared_partition_count == 4
    region.nodes[A2].replica.states.set_fenced(7, True)
    region.ledger.fence([PartitionId(7)])
    await region.run(3.0)
    assert region.ledger.fenced_partitions() == []


@virtually
async def test_repair_rounds_adapt_to_layout_changes():
    region = Region()
    region.service.repair_now()
    await region.run(20.0)
    last_complete_round_start_ms = region.service.rounds[A2].last_complete_round_start_ms
    job = region.service.repair_now()
    region.service.rounds[A2].remaining_partitions.extend([1, 2, 3, 31])
    a4, layout = NodeId("a4"), region.rings.layouts["a"]
    members = (*layout.members, member("a4", number=4))
    owners = ((A1, A2),) * 3 + ((A1, a4),) * 5 + ((a4, A2),) * (PARTITIONS - 8)
    region.rings.install_layout(
        Layout("a", 2, RebalancePhase.STABLE, 2, members, owners, owners, owners)
    )
    region.needed = [A3]
    region.service.layout_changed()
    rounds = region.service.rounds
    assert {one: of.shared_partitions for one, of in rounds.items()} == {
        A2: (0, 1, 2),
        A3: (),
        a4: (3, 4, 5, 6, 7),
    }
    assert list(rounds[A2].remaining_partitions) == [1, 2]
    assert (rounds[A2].last_complete_round_start_ms, rounds[a4].last_complete_round_start_ms) == (
        last_complete_round_start_ms,
        0,
    )
    assert rounds[a4].next_round_at_s == region.clock.monotonic_s() + INTERVAL_S / 2
    region.wire.sent.clear()
    region.wire.fates = {a4: Fate.DOWN}
    await region.run(2 * INTERVAL_S)
    assert {node for node, _ in region.wire.sent} == {A2}
    assert job.state is JobState.DONE
    region.needed = []
    region.service.repair_now()
    region.rings.install_layout(
        Layout("a", 3, RebalancePhase.STABLE, 1, members, *[((A1,),) * PARTITIONS] * 3)
    )
    region.service.layout_changed()
    assert region.service.rounds == {}
    await region.run(1.0)
    assert region.service.repair_now().state is JobState.DONE


@virtually
async def test_repair_stops_waiting_for_a_peer_once_its_region_is_declared_permanently_lost():
    """No node may communicate with such peers."""
    region = Region()
    region.rings.region_of[A3] = "b"
    node_state_of(region.replica).region_states.set_other_regions(["b"])
    region.wire.fates = {A3: Fate.DOWN}
    job = region.service.repair_now()
    await region.run(20.0)
    assert job.extra_progress_fields["peers"] == [A3]
    node_state_of(region.replica).region_states.merge({"b": 1})
    assert region.service.repair_now() is job
    await region.run(20.0)
    assert job.state is JobState.DONE


@virtually
async def test_repair_round_is_not_complete_while_a_partition_still_differs():
    """The partition is retried a few times, because concurrent writes can cause differences.

    The next round may still complete.
    """
    region = Region()
    order = region.ledger.in_repair_order(range(PARTITIONS))
    ids = await region.fill(3, order[0] * 256 // PARTITIONS)
    await region.service.run_once()
    region.nodes[A2].replica.states.set_fenced(order[0], True)
    job = region.service.repair_now()
    await region.service.run_once()
    assert [*region.service.rounds[A2].remaining_partitions] == [*order[16:], order[0]], (
        "it is the last now"
    )
    await region.run(30.0)
    assert job.state is JobState.DONE
    assert region.service.rounds[A2].last_complete_round_start_ms == 0
    assert region.service.rounds[A3].last_complete_round_start_ms > 0
    assert [node for node, op in region.wire.sent if op is Op.COMPARE].count(
        A2
    ) == PARTITIONS // 16 + 2
    assert all(region.nodes[A2].stored(one) for one in ids), "it was repaired all the same"
    repaired = [event for event, _ in region.events]
    assert repaired == ["replica.repaired"] * 2
    region.nodes[A2].replica.states.set_fenced(order[0], False)
    began_ms = region.clock.wall_ms()
    await region.run(1.5 * INTERVAL_S)
    assert region.service.rounds[A2].last_complete_round_start_ms > began_ms
    assert len(region.events) == 2
    for what in ("pushed", "pulled", "quarantined"):
        region.service._record_stats(A2, RepairStats(**{what: 1}))
    assert len(region.events) == 5, "whatever was repaired is told"


@pytest.mark.parametrize("again", [True, False])
@virtually
async def test_interrupted_round_restarts_from_the_beginning(again):
    """A round is interrupted when the peer is lost or an operator requests a full repair."""
    region = Region()
    region.service.repair_now()
    if again:
        for _ in range(2):
            await region.service.run_once()
        assert region.service.repair_now().items_done == 0
    else:
        region.wire.fates = {A2: Fate.GONE}
        await region.run(0.4)
        region.wire.fates = {}
    before = region.ledger.latest_attempt_number
    await region.run(20.0)
    assert region.service.rounds[A2].last_complete_round_start_ms > 0
    assert all(region.ledger.was_repaired_since(one, A2, before) for one in range(PARTITIONS))


@pytest.mark.parametrize("cancelled", [True, False])
@virtually
async def test_repair_job_status_stays_unchanged_after_the_job_finishes_or_is_cancelled(cancelled):
    region = Region()
    job = region.service.repair_now()
    await region.service.run_once()
    if cancelled:
        region.service._jobs.cancel(job)
    else:
        await region.run(20.0)
    ended = msgspec.structs.astuple(job)
    assert (job.items_done == job.items_total) is not cancelled
    await region.fill(5)
    await region.run(1.5 * INTERVAL_S)
    assert region.service.totals.pushed == 10
    assert msgspec.structs.astuple(job) == ended
