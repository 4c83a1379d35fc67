"""Nodes on new disks know of no clock jump, so their agreement must not confirm the time."""

import asyncio

import pytest

from kvnode.clocks.guard import PEER_JUMP_REPORT_TIMEOUT_MS
from kvnode.errors import Unavailable
from tests.simulation.clocks import HOUR_S, NOTICED_S, jump
from tests.simulation.support.nodes import guard_of
from tests.simulation.support.receipts import complete, create, start, with_erasers

_WAIT_S = PEER_JUMP_REPORT_TIMEOUT_MS / 1000 + 2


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
    with pytest.raises(Unavailable, match="set back"):
        await cluster.create("a1", "would expire early", ttl_s=600)
    jump(cluster, HOUR_S, *wiped)
    await asyncio.sleep(_WAIT_S)
    await cluster.create("a1", "lasts", ttl_s=600)


@with_erasers()
async def test_restarted_node_issues_no_order_after_hearing_of_a_jump_of_unknown_size(cluster):
    """a2 has seen the jump, but reports no size while it takes its own clock for wrong."""
    await asyncio.sleep(_WAIT_S)
    await cluster.lose("a1", "a3")
    jump(cluster, HOUR_S)
    await asyncio.sleep(NOTICED_S)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(guard_of(cluster, "a2"), "jump_size_to_report_ms", lambda: None)
        await cluster.restart("a1", "a3")
        erasure = start(cluster, "tenant", "a1")
        await asyncio.sleep(3)
        assert not cluster.erasers.receipts.orders, "the cutoff is an hour ahead"
    jump(cluster, -HOUR_S)
    await complete(cluster, erasure)
