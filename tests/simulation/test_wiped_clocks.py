"""Nodes on new disks know of no clock jump, so their agreement must not confirm the time."""

import asyncio

import pytest

from kvnode.clocks.guard import EXACT_AFTER_MS
from kvnode.errors import Unavailable
from kvnode.model.codec import encode
from tests.simulation.clocks import HOUR_S, NOTICED_S, jump
from tests.simulation.run import simulated
from tests.simulation.support import erasure_orders
from tests.simulation.support.erasure import erasing, keep_old_values
from tests.simulation.support.lifecycle import ending, holders
from tests.simulation.support.nodes import guard_of, on
from tests.simulation.support.receipts import complete, create, start, with_erasers

_WAIT_S = EXACT_AFTER_MS / 1000 + 2


async def start_region_a_wiped_and_cut_off(cluster, jump_s):
    await asyncio.sleep(_WAIT_S)
    cluster.wipe(*cluster.region("a"))
    jump(cluster, jump_s)
    cluster.cut_off("a")
    for name in cluster.region("a"):
        cluster.nodes[name].start()
    await asyncio.sleep(_WAIT_S)


@with_erasers(regions="ab")
async def test_wiped_region_issues_no_order_by_its_own_clocks(cluster):
    await start_region_a_wiped_and_cut_off(cluster, HOUR_S)
    erasure = start(cluster, "tenant", "a1")
    await asyncio.sleep(6)
    assert not cluster.erasers.receipts.orders, "the cutoff is an hour ahead"
    assert "stele clocks --confirm" in str(erasure.status)
    jump(cluster, -HOUR_S)
    await cluster.heal()
    await complete(cluster, erasure)


@pytest.mark.parametrize("restarts", [False, True])
@with_erasers(regions="ab")
async def test_wiped_region_does_not_confirm_a_jump_for_the_others(cluster, restarts):
    await create(cluster, "b1", "brief", ttl_s=600, write=3)
    await start_region_a_wiped_and_cut_off(cluster, HOUR_S)
    for name in cluster.region("a") if restarts else ():
        cluster.kill(name)
        cluster.nodes[name].start()
    cluster.loop.network.heal_all()
    await asyncio.sleep(_WAIT_S)
    unaware = [name for name in cluster.nodes if not guard_of(cluster, name).jump_ms]
    assert not unaware, "the jump is confirmed"
    jump(cluster, -HOUR_S)


@with_erasers(regions="ab")
async def test_operator_can_confirm_the_time_of_a_wiped_region(cluster):
    await start_region_a_wiped_and_cut_off(cluster, 0)
    node = cluster.nodes["a2"]
    await cluster.loop.spawn(node.process, node.serving.clocks.accept_current_time())
    erasure = start(cluster, "tenant", "a1")
    await cluster.until(lambda: cluster.erasers.receipts.orders, 10.0, "no order was issued")
    await cluster.heal()
    await complete(cluster, erasure)


async def start_wiped_and_behind(cluster, names):
    await asyncio.sleep(_WAIT_S)
    cluster.wipe(*names)
    jump(cluster, -HOUR_S, *names)
    for name in names:
        cluster.nodes[name].start()
    await asyncio.sleep(_WAIT_S)


@with_erasers(regions="ab")
async def test_wiped_half_of_the_nodes_does_not_win_a_tie_of_clocks(cluster):
    await start_wiped_and_behind(cluster, cluster.region("a"))
    wrong = [name for name in cluster.nodes if guard_of(cluster, name).is_wrong]
    assert wrong == list(cluster.region("a")), "both halves serve"
    jump(cluster, HOUR_S, *wrong)


@with_erasers(regions="abc")
async def test_wiped_majority_rejects_ttls_while_the_other_clocks_disagree(cluster):
    wiped = [*cluster.region("a"), *cluster.region("b")]
    await start_wiped_and_behind(cluster, wiped)
    with pytest.raises(Unavailable, match="jumped back"):
        await cluster.create("a1", "would expire early", ttl_s=600)
    jump(cluster, HOUR_S, *wiped)
    await asyncio.sleep(_WAIT_S)
    await cluster.create("a1", "lasts", ttl_s=600)


@with_erasers()
async def test_restarted_node_issues_no_order_after_a_jump_that_a_peer_has_seen(cluster):
    await asyncio.sleep(_WAIT_S)
    await cluster.lose("a1", "a3")
    jump(cluster, HOUR_S)
    await asyncio.sleep(NOTICED_S)
    await cluster.restart("a1", "a3")
    erasure = start(cluster, "tenant", "a1")
    await asyncio.sleep(3)
    assert not cluster.erasers.receipts.orders, "the cutoff is an hour ahead"
    jump(cluster, -HOUR_S)
    await complete(cluster, erasure)


@simulated(ending(partitions=1), seeds=2)
async def test_wiped_majority_does_not_confirm_a_jump_for_the_last_copy(cluster):
    cluster.watch.judge_by_true_time()
    await asyncio.sleep(_WAIT_S)
    expiring = await cluster.create("a1", "lives for an hour", ttl_s=3600, write=3)
    cluster.wipe("a1", "a2")
    cluster.cut_off("a3")
    jump(cluster, 5 * HOUR_S)
    for name in ("a1", "a2"):
        cluster.nodes[name].start()
    await asyncio.sleep(_WAIT_S)
    cluster.loop.network.heal_all()
    await asyncio.sleep(_WAIT_S)
    assert "a3" in holders(cluster, expiring.document_id), "the last copy is removed"
    jump(cluster, -5 * HOUR_S)


@with_erasers(regions="ab")
async def test_new_cluster_with_an_unstarted_node_accepts_ttls_and_erasures(cluster):
    cluster.wipe(*cluster.nodes)
    for name in [*cluster.nodes][:-1]:
        cluster.nodes[name].start()
    await asyncio.sleep(NOTICED_S)
    await create(cluster, "a1", "brief", ttl_s=600)
    erasure = start(cluster, "tenant", "a1")
    await cluster.until(lambda: cluster.erasers.receipts.orders, 10.0, "no order was issued")
    assert not any(guard_of(cluster, one.name).is_proven for one in cluster.alive())
    await cluster.restart([*cluster.nodes][-1])
    await complete(cluster, erasure)
    await asyncio.sleep(NOTICED_S)
    assert all(guard_of(cluster, name).is_proven for name in cluster.nodes)


async def start_new_cluster_without_a3(cluster):
    cluster.wipe(*cluster.nodes)
    for name in ("a1", "a2"):
        cluster.nodes[name].start()
    await asyncio.sleep(_WAIT_S)


@simulated(ending(retention_s=600.0))
async def test_wait_of_new_disks_continues_after_a_restart(cluster):
    await start_new_cluster_without_a3(cluster)
    await asyncio.sleep(30)
    left_s = guard_of(cluster, "a1").seconds_until_confirmed
    cluster.kill("a1", "a2")
    for name in ("a1", "a2"):
        cluster.nodes[name].start()
    await asyncio.sleep(_WAIT_S)
    assert 0 < guard_of(cluster, "a1").seconds_until_confirmed < left_s, "the wait starts again"
    cluster.nodes["a3"].start()


@simulated(erasing(erasure_deadline_s=16.0, tombstone_retention_s=600.0))
async def test_new_cluster_with_an_unstarted_node_removes_its_own_expired_documents(cluster):
    await start_new_cluster_without_a3(cluster)
    keep_old_values(cluster)
    await cluster.create("a1", "a brief secret", ttl_s=2, write=2)
    await asyncio.sleep(1)
    assert erasure_orders.holders(cluster, b"a brief secret") == ["a1", "a2"]
    await asyncio.sleep(15)
    assert not guard_of(cluster, "a1").is_proven
    assert not erasure_orders.holders(cluster, b"a brief secret"), "the expired document is kept"
    cluster.nodes["a3"].start()


@simulated(ending(partitions=1, retention_s=600.0))
async def test_presumed_time_removes_no_document_from_before_its_start(cluster):
    cluster.watch.judge_by_true_time()
    await asyncio.sleep(_WAIT_S)
    document_id = (await cluster.create("a1", "for an hour", ttl_s=3600, write=3)).document_id
    encoded = encode(document_id, cluster.nodes["a3"].stored(document_id))
    cluster.wipe("a1", "a2")
    cluster.cut_off("a3")
    jump(cluster, 5 * HOUR_S)
    for name in ("a1", "a2"):
        cluster.nodes[name].start()
    await asyncio.sleep(_WAIT_S)

    async def deliver(node):
        """A hint may arrive before the response to a clock probe."""
        node.replica.merge_verified(document_id, encoded, vouched=True)

    await on(cluster, "a1", deliver)
    await asyncio.sleep(_WAIT_S)
    assert "a1" in holders(cluster, document_id), "a live document is removed"
    jump(cluster, -5 * HOUR_S)
