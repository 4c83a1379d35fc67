"""The checker knows whether a delete could read its replicas, and excuses it only if not."""

import asyncio
from contextlib import suppress

from docservice.keys import object_quorums
from kvnode.errors import IdempotencyKeyDeleted, WriteTimeout
from tests.simulation.cluster import DOCS, settings_of
from tests.simulation.convergence import settle
from tests.simulation.reachability import can_read_majority
from tests.simulation.run import simulate, simulated


@simulated(settings_of(partitions=1))
async def test_machine_can_read_only_while_it_reaches_a_majority(cluster):
    def readers():
        return [via for via in cluster.machines if can_read_majority(cluster, via, bytes(16))]

    assert readers() == ["a1", "a2", "a3", DOCS]
    cluster.cut_off("a1")
    assert readers() == ["a2", "a3"]
    await cluster.heal()
    await cluster.delete("a1", bytes(16))
    assert cluster.history[-1] in cluster.watch.started_unhindered


def test_delete_that_is_cut_off_needs_the_exemption_to_block_an_expired_key():
    async def scenario(cluster):
        key, quorums = cluster.key_of("a1", "a2", "a3"), object_quorums(cluster.settings)
        first = await cluster.put("a1", key, "first", quorums, ttl_s=1)
        cluster.cut_off("a4")
        await asyncio.sleep(5)
        with suppress(WriteTimeout):
            await cluster.delete("a4", first.document_id)
        await cluster.heal()
        await settle(cluster)
        with suppress(IdempotencyKeyDeleted):
            await cluster.put("a1", key, "second", quorums)

    assert simulate(scenario, 0, settings_of(4)).watch.exempt.counts == {"unread_delete": 1}
