"""A node whose disk is full, with its ballast used up, among peers that have space."""

import asyncio

import pytest

from kvnode.errors import DiskLow, Unavailable
from kvnode.node import DISK_CHECK_INTERVAL_S
from tests.simulation import sickness
from tests.simulation.cluster import DOCS
from tests.simulation.run import simulated
from tests.simulation.support.lifecycle import PURGED_WITHIN_S, ending


def fill_disk(cluster, name):
    """Hold the node's next commit back indefinitely, as the engine does until there is space."""
    engine, cluster.nodes[name].space.is_low_on_space = cluster.nodes[name].engine, True
    engine.out_of_space, engine._start_writing_stored = True, lambda _: None
    # The real engine writes the note to a file.
    engine.call_when_durable_even_if_disk_full = lambda _, done: cluster.loop.call_soon(done)
    engine.put(b"\xff held back", b"")
    return engine


@simulated(ending(), seeds=2)
async def test_peer_requests_do_not_pile_up_on_a_node_with_a_full_disk(cluster):
    """Peers and document services keep requesting repairs, purges and layouts."""
    created = await cluster.create("a1", "a document", write=3)
    await cluster.delete("a1", created.document_id, write=3)
    engine = fill_disk(cluster, "a3")
    await asyncio.sleep(PURGED_WITHIN_S)
    waiting = len(engine._pending_barriers)
    await asyncio.sleep(PURGED_WITHIN_S)
    assert len(engine._pending_barriers) == waiting
    cluster.kill("a3")
    cluster.nodes["a3"].space.is_low_on_space = False
    await cluster.restart("a3")


@simulated(seeds=2)
async def test_node_with_a_full_disk_serves_reads_and_rejects_writes_with_a_suggested_fix(cluster):
    created = await cluster.create("a1", "a document", write=3)
    fill_disk(cluster, "a3")
    await asyncio.sleep(2 * DISK_CHECK_INTERVAL_S)
    await cluster.read("a3", created.document_id)
    advice = "node a3 is full: remove other files from it, or enlarge it"
    with pytest.raises(DiskLow, match=advice):
        await cluster.create("a3", "rejected")
    with pytest.raises(DiskLow, match=advice):
        await cluster.delete("a3", created.document_id)
    await cluster.delete("a1", created.document_id, write=2)
    cluster.kill("a3")
    cluster.nodes["a3"].space.is_low_on_space = False
    await cluster.restart("a3")


@simulated()
async def test_document_service_names_the_cause_if_all_disks_are_full(cluster):
    for machine in cluster.alive():
        sickness.fill_disk(machine)
    await asyncio.sleep(2 * DISK_CHECK_INTERVAL_S)
    with pytest.raises(Unavailable, match=r"could serve the request: the disk of node a\d is"):
        await cluster.create(DOCS, "rejected")
    for machine in cluster.alive():
        sickness.heal_disk(machine)
