"""An idle node's services sleep, and start their work as promptly as if they polled."""

import asyncio
from collections import Counter
from unittest.mock import patch

from kvnode.services import runner
from kvnode.services.jobs import JobState
from kvnode.topology.ids import NodeId
from kvnode.topology.settings import AntiEntropySettings
from tests.simulation.cluster import settings_of
from tests.simulation.run import simulated
from tests.simulation.support.rebalancing import begin, changed
from tests.simulation.support.repairs import create_while_down

A2 = NodeId("a2")
ROUND_S = 40.0
SELDOM = settings_of(spares=1, antientropy=AntiEntropySettings(interval_s=1e6))
#: The longest pauses of services that poll, with their jitter, and the tests' own polling.
CHECK_S, HANDOFF_S, POLL_S = 0.3, 0.6, 0.01


async def rested(cluster):
    """Return the first node, once its services have nothing left to do."""
    await asyncio.sleep(8.0)
    return cluster.nodes["a1"].serving


async def repair_starts(cluster, node):
    ledger = node.background.ledger
    before = ledger.latest_attempt_number
    await cluster.until(
        lambda: ledger.latest_attempt_number > before, CHECK_S, "no repair has started", POLL_S
    )


@simulated(SELDOM, seeds=1)
async def test_idle_node_does_not_poll_for_rare_events(cluster):
    await rested(cluster)
    runs, timed_run = Counter(), runner._TimedRun

    def counted(coroutine, clock):
        runs[asyncio.current_task().get_name()] += 1 / len(cluster.alive())
        return timed_run(coroutine, clock)

    with patch.object(runner, "_TimedRun", counted):
        await asyncio.sleep(20.0)
    assert runs["catch-up"] > 70
    assert [runs[name] for name in ("handoff", "moving", "changing", "draining")] == [0] * 4
    assert runs["anti-entropy"] <= 1
    assert 3 <= runs["layouts"] <= 5, "it announces its layout every five seconds"


@simulated(SELDOM, seeds=2)
async def test_hung_node_is_noticed_promptly_in_an_idle_cluster(cluster):
    await rested(cluster)
    cluster.pause("a3")
    await cluster.noticed("a3", within_s=3.8)
    cluster.resume("a3")


@simulated(SELDOM, seeds=2)
async def test_handoff_starts_promptly_after_a_rest(cluster):
    for _ in range(2):
        node = await rested(cluster)
        await create_while_down(cluster, "a3")
        hints = node.replica.hints
        assert hints.stored_count
        cluster.nodes["a3"].start()
        await cluster.until(lambda n=node: n.is_up("a3"), 10.0, "a3 is down", POLL_S)
        await cluster.until(
            lambda h=hints: not h.stored_count, HANDOFF_S + 0.1, "hints are left", POLL_S
        )


@simulated(SELDOM, seeds=2)
async def test_every_request_for_a_repair_is_served_promptly(cluster):
    for request in (
        lambda node: node.background.antientropy.repair_now(),
        lambda node: node.background.ledger.request_repair(0, A2),
        lambda node: node.replica.hints.schedule_repair(A2, 0),
        lambda node: node.replica.states.set_fenced(0, True),
    ):
        node = await rested(cluster)
        request(node)
        await repair_starts(cluster, node)


@simulated(settings_of(antientropy=AntiEntropySettings(interval_s=ROUND_S)), seeds=1)
async def test_regular_repair_starts_when_it_is_due(cluster):
    node = await rested(cluster)
    due_s = max(one.next_round_at_s for one in node.background.antientropy.rounds.values())
    await asyncio.sleep(due_s - node.clock.monotonic_s())
    await repair_starts(cluster, node)


@simulated(SELDOM, seeds=2)
async def test_layout_change_starts_promptly_and_advances_without_delay(cluster):
    await rested(cluster)
    began_s, layout = cluster.loop.time(), begin(cluster, add=["a4"])
    nodes = [machine.serving for machine in cluster.alive()]
    await cluster.until(
        lambda: all(node.layout_changes.moves_total for node in nodes),
        CHECK_S + 0.1,
        "a node does not track the change",
        POLL_S,
    )
    joining = cluster.nodes["a4"].serving
    await cluster.until(
        lambda: joining.background.ledger.latest_attempt_number, 1.0, "a4 copies nothing", POLL_S
    )
    await changed(cluster)
    phase_count = cluster.rings.layouts[layout.region].epoch - layout.epoch
    # Each phase waits for earlier requests, and then for a few checks.
    phase_s = joining.layouts._request_duration_max_s + 3 * CHECK_S
    assert cluster.loop.time() - began_s < phase_count * phase_s


@simulated(SELDOM, seeds=1)
async def test_jobs_of_a_drain_and_a_rebuild_end_promptly(cluster):
    node = await rested(cluster)
    job = node.layout_changes.rebuild_node("a1")
    await cluster.until(lambda: not node.background.ledger.fenced_partitions(), 5.0, "", POLL_S)
    await cluster.until(lambda: job.state is JobState.DONE, CHECK_S, "the job runs on", POLL_S)
    await rested(cluster)
    drain = node.background.drain.begin()
    within_s = node.settings.edge.drain_s + CHECK_S
    await cluster.until(lambda: drain.state is JobState.DONE, within_s, "still draining", POLL_S)
    node.background.drain.return_to_service()
