"""A region that returns catches up before it is ready, and serves nothing stale meanwhile."""

import asyncio
from contextlib import suppress
from unittest.mock import patch

import pytest

from docservice.operations.keys import KeyNotFound
from docservice.outcomes import DocumentDeleted
from kvnode.admin.health import can_serve_degraded, run_checks
from kvnode.errors import IdempotencyKeyReused, Unavailable
from kvnode.replica.pauses import RECONNECT_WINDOW_S
from kvnode.rpc.connection import RpcFailure
from kvnode.rpc.operations import Op
from kvnode.services.regions import catchup
from kvnode.services.regions.catchup import HANDOVER_S, READY_AFTER_STALL_S
from kvnode.services.regions.shipping import CrossRegionShipper
from kvnode.services.service import RunOutcome
from tests.simulation.cluster import REGION_LATENCY_S, settings_of
from tests.simulation.convergence import level
from tests.simulation.run import simulated
from tests.simulation.support.failback import QUORUMS, TWO, consulting, settled, unready
from tests.simulation.support.regions import A, B

#: No request that waits for another region is this fast.
_LOCAL_S = 2 * REGION_LATENCY_S[0]


async def _idle(_):
    return RunOutcome.IDLE


#: While these apply, a region's backlog stays queued, and no repair takes its place.
shipping_held = patch.object(CrossRegionShipper, "_send_queued_batches", _idle)
repairs_held = patch.object(catchup, "REPAIR_AFTER_STALL_S", 1e9)


async def _fail_over(cluster, how="kill"):
    """Take region a away, and let its clients erase one document and set one key in region b."""
    old = await cluster.create("a1", "personal", write=3)
    await settled(cluster)
    await cluster.until(lambda: cluster.nodes["b3"].stored(old.document_id), 5.0, "not shipped")
    if how == "cut":
        cluster.cut_off("a")
    else:
        getattr(cluster, how)(*A)
    await asyncio.sleep(6.0)
    await cluster.delete("b1", old.document_id, write=2, erase=True)
    await cluster.put("b1", "new", "first", QUORUMS)
    return old.document_id


async def _check_nothing_is_stale(cluster, erased_id, via="a1"):
    with pytest.raises(DocumentDeleted):
        await cluster.read(via, erased_id)
    found = None
    with suppress(KeyNotFound):
        found = (await cluster.get(via, "new", QUORUMS)).stored_document.content
    assert found == b"first"
    with pytest.raises(IdempotencyKeyReused):
        await cluster.put(via, "new", "second", QUORUMS)


@pytest.mark.parametrize("how", ["kill", "pause"])
@simulated(TWO, seeds=2)
async def test_returning_region_is_not_ready_and_confirms_requests_until_it_has_caught_up(
    cluster, how
):
    erased_id = await _fail_over(cluster, how)
    with shipping_held, repairs_held:
        if how == "pause":
            cluster.resume(*A)
            with suppress(Unavailable), pytest.raises(DocumentDeleted):
                await cluster.read("a1", erased_id)
        await cluster.restart(*A * (how == "kill"))
        await asyncio.sleep(RECONNECT_WINDOW_S + 1.0)
        assert [*unready(cluster, (*A, *B))] == [*A], "only the returning region is unready"
        assert "catching up with region b" in unready(cluster, A)["a1"][0]
        assert can_serve_degraded(run_checks(cluster.nodes["a1"].serving))
        assert not consulting(cluster, B), "the region that stayed waits for the other"
        assert not cluster.nodes["a1"].serving.coordinator.can_read_locally(0)
        await _check_nothing_is_stale(cluster, erased_id)
        await _check_nothing_is_stale(cluster, erased_id, "docs")
    await settled(cluster)
    assert sum(bool(cluster.nodes[name].stored(erased_id).tombstone) for name in A) >= 2


@simulated(TWO, seeds=2)
async def test_write_just_before_the_load_balancer_switches_back_is_seen(cluster):
    await _fail_over(cluster)
    await cluster.restart(*A)
    await cluster.until(lambda: not unready(cluster, ["a1"]), 10.0, "a1 is not ready")
    with shipping_held, repairs_held:
        await asyncio.sleep(HANDOVER_S / 2)
        await cluster.put("b1", "last", "first", QUORUMS)
        await asyncio.sleep(2 * HANDOVER_S)
        assert not unready(cluster, A)
        with pytest.raises(IdempotencyKeyReused):
            await cluster.put("a1", "last", "second", QUORUMS)
    await settled(cluster)


@simulated(TWO, seeds=2)
async def test_both_sides_of_a_partition_stay_ready_and_confirm_requests(cluster):
    erased_id = await _fail_over(cluster, "cut")
    await settled(cluster, within_s=-1.0)
    with shipping_held, repairs_held:
        await cluster.heal()
        assert not unready(cluster, (*A, *B))
        await _check_nothing_is_stale(cluster, erased_id)
    await settled(cluster)


@simulated(TWO, seeds=2)
async def test_last_node_of_a_region_catches_up_when_its_quorum_returns(cluster):
    await settled(cluster)
    await cluster.lose("a2", "a3")
    with shipping_held, repairs_held:
        await cluster.put("b1", "new", "first", QUORUMS)
        await cluster.restart("a2", "a3")
        await asyncio.sleep(RECONNECT_WINDOW_S + 1.0)
        assert [*unready(cluster, A)] == [*A], "a node is ready too early"
    await settled(cluster)


@simulated(TWO, seeds=2)
async def test_restart_of_one_node_waits_for_no_other_region(cluster):
    """Even a watermark that has stalled does not delay it, and its peers notice nothing."""
    await settled(cluster)
    await cluster.lose("b3", "a1")
    restart = asyncio.ensure_future(cluster.restart("a1"))
    while not restart.done():
        await settled(cluster, A[1:], within_s=-1.0)
        await asyncio.sleep(0.02)
    await settled(cluster, A, within_s=1.0)
    await cluster.restart("b3")


@simulated(TWO, seeds=2)
async def test_region_that_can_reach_no_other_serves(cluster):
    created = await cluster.create("a1", "kept", write=3)
    cluster.kill(*A, *B)
    await cluster.restart(*A)
    await settled(cluster, A, within_s=RECONNECT_WINDOW_S + 1.0)
    started_s = cluster.loop.time()
    await cluster.read("a1", created.document_id)
    assert cluster.loop.time() - started_s < _LOCAL_S
    await cluster.put("a1", "new", "first", QUORUMS)
    await cluster.restart(*B)
    await settled(cluster)


@simulated(settings_of(regions="abc"))
async def test_cold_start_of_all_regions_does_not_deadlock(cluster):
    await cluster.create("a1", "unshipped")
    await cluster.create("b1", "unshipped too")
    cluster.kill(*cluster.nodes)
    await cluster.restart(*cluster.nodes)
    await cluster.until_none(lambda: unready(cluster, cluster.nodes), 8.0)
    await settled(cluster, cluster.nodes)


@simulated(settings_of(4, regions="ab"), seeds=2)
async def test_repairs_deliver_the_writes_of_a_coordinator_that_is_down(cluster):
    """Its outbox has them, so its region's watermark has stalled."""
    erased_id = await _fail_over_four(cluster)
    await cluster.lose("b1")
    # ``restart`` would wait for readiness, so the time limit below would not apply.
    for name in cluster.region("a"):
        cluster.nodes[name].start()
    await cluster.until_none(lambda: unready(cluster, ["a1"]), READY_AFTER_STALL_S - 2.0)
    owners = cluster.owners_in_region("a", erased_id)
    assert all(cluster.nodes[name].stored(erased_id).tombstone for name in owners)
    await settled(cluster, cluster.region("a"))
    await cluster.restart("b1")


async def _fail_over_four(cluster):
    old = await cluster.create("a1", "personal", write=3)
    await level(cluster)
    await cluster.lose(*cluster.region("a"))
    await cluster.delete("b1", old.document_id, write=3, erase=True)
    return old.document_id


@simulated(TWO)
async def test_region_that_cannot_catch_up_becomes_ready_and_keeps_confirming(cluster):
    erased_id = await _fail_over(cluster)
    with shipping_held, repairs_held:
        await cluster.restart(*A)
        await cluster.until_none(lambda: unready(cluster, A), READY_AFTER_STALL_S + 5.0)
        await _check_nothing_is_stale(cluster, erased_id)
    await settled(cluster)


@simulated(TWO)
async def test_unready_node_fails_a_request_that_a_slow_region_does_not_confirm(cluster):
    erased_id = await _fail_over(cluster)
    with shipping_held, repairs_held:
        await cluster.restart(*A)
        transport = cluster.nodes["a1"].serving.transport
        request = transport.request

        def time_out_reads(peer, op, *rest):
            if op is Op.READ_HERE:
                cluster.loop.call_soon(rest[-1], RpcFailure("timeout", "slow", False))
            else:
                request(peer, op, *rest)

        with (
            patch.object(transport, "request", time_out_reads),
            pytest.raises(Unavailable, match="catching up with region b"),
        ):
            await cluster.read("a1", erased_id)
    await settled(cluster)


@simulated(TWO)
async def test_watermark_of_a_region_whose_clocks_are_ahead_does_not_pass_early(cluster):
    await settled(cluster)
    for name in B:
        cluster.nodes[name].clock.jump(4.5)
    cluster.kill(*A)
    with shipping_held, repairs_held:
        await cluster.put("b1", "new", "first", QUORUMS)
        await asyncio.sleep(1.0)
        await cluster.restart(*A)
        await asyncio.sleep(RECONNECT_WINDOW_S + 1.0)
        assert [*unready(cluster, A)] == [*A], "a node is ready too early"
    await settled(cluster)
    cluster.history.clear()


@simulated(TWO, seeds=2)
async def test_region_that_starts_first_still_catches_up_with_one_that_starts_later(cluster):
    """Regression: it took the other region's return as proof that it had missed nothing."""
    with shipping_held, repairs_held:
        await cluster.lose(*A)
        await cluster.put("b1", "new", "first", QUORUMS)
        cluster.kill(*B)
        await cluster.restart(*A)
        await settled(cluster, A)
        restart = asyncio.ensure_future(cluster.restart(*B))
        await asyncio.sleep(RECONNECT_WINDOW_S + 2.0)
        assert consulting(cluster, A) == [*A], "a region ignores the other's backlog"
        assert (await cluster.get("a1", "new", QUORUMS)).stored_document.content == b"first"
    await restart
    await settled(cluster, within_s=30.0)


@simulated(TWO, seeds=2)
async def test_last_node_of_a_region_replays_a_create_that_another_region_has(cluster):
    """Regression: it needed a majority to store the other region's record, and got 503."""
    await settled(cluster)
    await cluster.lose("a2", "a3")
    with shipping_held:
        await cluster.create("b1", "text", key="used", write=2)
        assert (await cluster.create("a1", "text", key="used")).replayed
        assert not (await cluster.create("a1", "other", key="unused")).replayed
    await cluster.restart("a2", "a3")
