"""A replay erases the stale copies of a purged key, and leaves the key's next document alone."""

import asyncio
from unittest.mock import patch

import pytest

from kvnode.admin import erasure_routes
from kvnode.replica.quarantine import QuarantineState
from kvnode.services.repair.exchange import RepairSession
from kvnode.views.erasure import DocumentToErase
from tests.simulation.clients import id_of_key
from tests.simulation.convergence import level
from tests.simulation.run import simulated
from tests.simulation.support.erasure import keep_old_values
from tests.simulation.support.erasure_orders import (
    SET_ID,
    create,
    erase_page,
    holders,
    states_after,
)
from tests.simulation.support.lifecycle import ending, purged

ID = id_of_key("k")
SETTINGS = ending(partitions=1)


async def erase_and_purge(cluster):
    """Return the selector of the erasure's replay, and a copy of a3's disk from before it."""
    keep_old_values(cluster)
    await create(cluster, "a1", "old", key="k", quorum=3)
    disk = dict(cluster.nodes["a3"].disk.values)
    await erase_page(cluster, "a1", 0, [DocumentToErase(key="k")])
    selector = DocumentToErase(None, "k", "", 0, cluster.nodes["a1"].clock.wall_ms())
    await purged(cluster, ID)
    return selector, disk


async def replay(cluster, selector, **options):
    (report,) = await erase_page(cluster, "a1", 0, [selector], is_replay=True, **options)
    return report


@pytest.mark.parametrize("put_time", ["before", "during", "after"])
@simulated(SETTINGS)
async def test_replay_erases_a_quarantined_copy_and_spares_a_put(cluster, put_time):
    selector, disk = await erase_and_purge(cluster)
    cluster.kill("a3")
    cluster.replace_disk("a3", disk)
    await cluster.restart("a3")
    counts = cluster.nodes["a3"].serving.replica.quarantine.counts
    await cluster.until(lambda: counts[QuarantineState.ORPHAN], 60, "no quarantined copy")
    await level(cluster)
    write_deletes = erasure_routes.write_deletes

    async def put(now):
        if now == put_time:
            await create(cluster, "a2", "new", key="k", quorum=3)

    async def write_late(*arguments):
        await asyncio.sleep(2)
        await write_deletes(*arguments)

    await put("before")
    await replay(cluster, selector, dry_run=True)
    with patch.object(erasure_routes, "write_deletes", write_late):
        replaying = asyncio.ensure_future(replay(cluster, selector))
        await asyncio.sleep(1)
        assert holders(cluster, "old") == ["a3"]
        await put("during")
        report = await replaying
    assert await states_after(cluster, 3, "a1", SET_ID, 1) == {}
    await put("after")
    assert holders(cluster, "new") == ["a1", "a2", "a3"], "the replay has removed a put"
    assert holders(cluster, "old") == [], "the replay has left the quarantined copy"
    assert report.remaining == (1 if put_time == "before" else None)


@simulated(SETTINGS)
async def test_replay_erases_the_record_of_a_fenced_replica_and_leaves_the_key_free(cluster):
    selector, disk = await erase_and_purge(cluster)
    run, rebuild_s = RepairSession.run, cluster.loop.time() + 15

    async def run_late(*arguments):
        await asyncio.sleep(rebuild_s - cluster.loop.time())
        await run(*arguments)

    with patch.object(RepairSession, "run", run_late):
        cluster.kill("a3")
        cluster.replace_disk("a3", disk)
        cluster.nodes["a3"].start()
        await asyncio.sleep(5)
        assert cluster.nodes["a3"].stored(ID).create
        report = await replay(cluster, selector)
        assert await states_after(cluster, 3, "a1", SET_ID, 1) == {}
        assert holders(cluster, "old") == []
        await create(cluster, "a2", "new", key="k")
    assert (report.result, report.remaining) == ("erased", 0)
    await level(cluster)
    assert holders(cluster, "new") == ["a1", "a2", "a3"]
