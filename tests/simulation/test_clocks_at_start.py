"""A process that starts with its clock set back stores no document that would expire early."""

import asyncio

import pytest

from kvnode.errors import Unavailable
from tests.simulation.clocks import NOTICED_S, YEAR_S, jump
from tests.simulation.cluster import DOCS, settings_of
from tests.simulation.run import simulated
from tests.simulation.support.reads import read


@simulated()
async def test_wiped_node_accepts_no_ttl_before_it_has_a_steady_time(cluster):
    """The request arrives before any reply to the node's first clock probes."""
    await asyncio.sleep(6)
    cluster.wipe("a1")
    cluster.cut_off("a1")
    jump(cluster, -YEAR_S, "a1")
    cluster.nodes["a1"].start()
    await asyncio.sleep(0.16)
    with pytest.raises(Unavailable, match="has a new disk"):
        await cluster.create("a1", "dated a year ago", ttl_s=600, write=1)
    jump(cluster, YEAR_S, "a1")
    await cluster.heal()
    await asyncio.sleep(NOTICED_S)
    await cluster.create("a1", "dated now", ttl_s=600)


@simulated()
async def test_coordinator_rejects_a_ttl_or_a_delete_from_a_clock_far_behind(cluster):
    """The document service has compared its clock only with others that were behind too."""
    await asyncio.sleep(6)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(cluster.docs._client.clock_guard, "_update_state", lambda: None)
        jump(cluster, -40, DOCS)
        with pytest.raises(Unavailable, match="would expire early"):
            await cluster.create(DOCS, "brief", ttl_s=10)
        permanent = await cluster.create(DOCS, "permanent")
        for request in (cluster.delete, cluster.take):
            with pytest.raises(Unavailable, match="would be purged early"):
                await request(DOCS, permanent.document_id)
        jump(cluster, 40, DOCS)


@simulated(settings_of(1, copies=1))
async def test_only_node_detects_a_step_back_after_a_crash_right_after_its_first_start(cluster):
    await asyncio.sleep(0.01)
    cluster.kill("a1")
    jump(cluster, -40, "a1")
    await cluster.restart("a1")
    assert cluster.nodes["a1"].serving.clock.rejects_ttls


@pytest.mark.parametrize("is_disk_low", [False, True])
@simulated(settings_of(1, copies=1))
async def test_corrected_step_back_is_not_applied_to_a_later_one(cluster, is_disk_low):
    """The node is down during both steps, so it witnesses only the correction."""
    node = cluster.nodes["a1"]
    await asyncio.sleep(1)
    cluster.kill("a1")
    jump(cluster, -YEAR_S, "a1")
    await cluster.restart("a1")
    await asyncio.sleep(1)
    with pytest.MonkeyPatch.context() as patch:
        disk_low = property(lambda _: is_disk_low, lambda *_: None)
        patch.setattr(type(node.serving.replica), "disk_low", disk_low, raising=False)
        jump(cluster, YEAR_S, "a1")
        await asyncio.sleep(NOTICED_S)
    cluster.kill("a1")
    jump(cluster, -40, "a1")
    await cluster.restart("a1")
    assert node.serving.clock.seconds_until_confirmed <= 40
    jump(cluster, 40, "a1")
    await asyncio.sleep(NOTICED_S)
    assert not node.serving.clock.rejects_ttls


@simulated(settings_of(partitions=1))
async def test_clocks_that_are_partly_corrected_during_an_outage_expire_nothing_early(cluster):
    await asyncio.sleep(20)
    expiring = (await cluster.create("a1", "expiring", ttl_s=600, write=3)).document_id
    permanent = (await cluster.create("a1", "permanent", write=3)).document_id
    jump(cluster, -3600, *cluster.machines)
    await asyncio.sleep(70)
    cluster.kill(*cluster.nodes)
    await asyncio.sleep(10)
    jump(cluster, 3570, *cluster.machines)
    for machine in cluster.nodes.values():
        machine.start()
    await asyncio.sleep(30)
    assert await read(cluster, "a1", expiring) == "found"
    await cluster.delete(DOCS, permanent)
    jump(cluster, 30, *cluster.machines)
