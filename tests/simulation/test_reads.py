"""Reads from replicas that differ: absence, corruption, tombstones, and read repair.

The last tests check that the next request sees an acknowledged write (I29), as in the first table
of docs/guarantees.md: while all replicas are healthy, while one is down, and once it is back.
"""

import asyncio
import contextlib
from unittest.mock import patch

import pytest

from docservice.outcomes import DocumentDeleted, DocumentNotFound
from kvnode.errors import ReadTimeout, StoreError, Unavailable
from kvnode.model.codec import HEADER_BYTES
from kvnode.rpc.liveness import PROBE_TIMEOUT_S
from kvnode.storage.keys import record_key
from kvnode.topology.ids import DocumentId
from kvnode.topology.settings import HintSettings
from tests.simulation.checker.checks import judge_next
from tests.simulation.checker.history import NoAnswer
from tests.simulation.clients import id_of_key
from tests.simulation.cluster import DOCS, SimCluster, settings_of
from tests.simulation.convergence import delivered, hints, settle
from tests.simulation.run import simulated

NODES = ("a1", "a2", "a3")
#: There is no room for hints, so only reads heal replicas.
NO_HINTS = HintSettings(total_bytes_max=0)
CONTENT = "some content"


@simulated(settings_of(4))
async def test_read_does_not_wait_for_one_replica_after_another_beyond_its_deadline(cluster):
    created = await cluster.create("a1", CONTENT, write=3, key=cluster.key_of(*NODES))
    cluster.loop.network.partition(["a4"], NODES)
    started_s, latencies = (
        cluster.now_s(),
        cluster.nodes["a4"].serving.coordinator.context.latencies,
    )
    with (
        patch.object(type(latencies), "hedge_delay_s", return_value=1.0),
        pytest.raises(ReadTimeout),
    ):
        await cluster.read("a4", created.document_id, timeout_s=0.01)
    assert cluster.now_s() - started_s < 0.1


async def create_on(cluster, *holders):
    """Create a document that only these owners still have."""
    created = await cluster.create("a1", CONTENT, write=3)
    for name in NODES:
        if name not in holders:
            cluster.nodes[name].disk.lose(record_key(created.document_id))
    return created.document_id


@simulated()
async def test_corrupt_records_are_never_served(cluster):
    """Each byte of a record is inverted in turn.

    Other replicas serve, and corruption is counted.
    """
    created = await cluster.create("a1", CONTENT, write=3)
    damaged = cluster.nodes["a1"]
    size = len(damaged.disk.values[record_key(created.document_id)])
    assert size > HEADER_BYTES
    counted = 0
    for position in range(size):
        damaged.damage(created.document_id, position)
        for via, level in ("a1", 1), ("a2", 3):
            if level == 3:
                # Only two owners can vouch for anything.
                with pytest.raises(Unavailable):
                    await cluster.read(via, created.document_id, read=level)
            else:
                found = await cluster.read(via, created.document_id, read=level)
                assert found.stored_document == created.stored_document
        assert damaged.serving.replica.corrupt_record_count > counted
        counted = damaged.serving.replica.corrupt_record_count
        damaged.damage(created.document_id, position)
    await cluster.read("a1", created.document_id, read=3)


@simulated(settings_of(hints=NO_HINTS), seeds=2)
async def test_read_repair_updates_every_stale_replica_that_responded(cluster):
    """This includes a replica that matched the first copy, after a newer one was already found.

    a2 and a3 have the create, a1 alone the tombstone. a2 asks both, and a3 answers last.
    """
    created = await cluster.create("a1", CONTENT, write=3)
    document_id = created.document_id
    await cluster.lose("a2", "a3")
    await cluster.delete("a1", document_id, write=1)
    await cluster.restart("a2", "a3")
    cluster.loop.network.latency_s["a3", "a2"] = (0.01, 0.01)
    await asyncio.sleep(0.1)
    with pytest.raises(DocumentDeleted):
        await cluster.read("a2", document_id, read=3)
    await settle(cluster)
    for via in NODES:
        with pytest.raises(DocumentDeleted):
            await cluster.read(via, document_id, read=1)


@simulated(seeds=2)
async def test_quorum_read_repairs_a_document_found_on_only_one_replica(cluster):
    """One replica took a create that was never acknowledged. Once read, it stays (scenario 45)."""
    document_id = await create_on(cluster, "a1")
    await cluster.read("a1", document_id, read=2)
    await asyncio.sleep(0.1)
    await cluster.lose("a1")
    for via in ("a2", "a3"):
        for level in (1, 2):
            await cluster.read(via, document_id, read=level)


@simulated(settings_of(5), seeds=2)
async def test_write_stored_only_as_hints_is_readable_while_all_replicas_are_down(cluster):
    """Hints alone are durable and readable. The owners get them when they are back."""
    owners = ["a1", "a2", "a3"]
    key = cluster.key_of(*owners)
    document_id = id_of_key(key)
    await cluster.lose(*owners)
    # This is the weak mode, for no owner is left to vote on the key's body.
    created = await cluster.create("a4", "orphan", key=key, write=1)
    assert (created.acks.acked, created.acks.hints) == (1, 1)

    def both_hold():
        return all(
            any(cluster.hints_of(holder, owner, document_id) for owner in owners)
            for holder in ("a4", "a5")
        )

    await cluster.until(both_hold, 1.0, "a fallback node holds nothing")
    for via in ("a4", "a5", DOCS):
        for level in (1, 2):
            found = await cluster.read(via, document_id, read=level)
            assert found.stored_document == created.stored_document
    await cluster.restart(*owners)
    await settle(cluster)
    for owner in owners:
        record = cluster.nodes[owner].stored(document_id)
        assert record.create == created.stored_document


@simulated(settings_of(5), seeds=2)
async def test_fallback_nodes_cannot_report_a_document_as_absent(cluster):
    owners = ("a1", "a2", "a3")
    created = await cluster.create("a1", "only on its owners", key=cluster.key_of(*owners), write=3)
    await cluster.lose(*owners)
    for via in ("a4", "a5", DOCS):
        with pytest.raises(Unavailable):
            await cluster.read(via, created.document_id)


@simulated(settings_of(5), seeds=2)
async def test_hint_on_a_fallback_node_is_not_served_after_the_document_is_deleted(cluster):
    """The hint has the create, the owners have the tombstone (scenario 2).

    While the cut lasts the fallback node serves the document, because it can't know of the delete.
    """
    owners, fallbacks = ("a1", "a2", "a3"), ("a4", "a5")
    await cluster.lose(*owners)
    created = await cluster.create("a4", "on fallback nodes", key=cluster.key_of(*owners))
    cluster.loop.network.partition(owners, (*fallbacks, DOCS))
    for owner in owners:
        cluster.machines[owner].start()
    await cluster.until(lambda: cluster.agree(*owners), 10.0, "the owners are apart")
    await cluster.delete("a1", created.document_id, write=3)
    found = await cluster.read("a4", created.document_id)
    assert found.stored_document == created.stored_document
    cluster.loop.network.heal_all()
    await cluster.ready()
    assert hints(cluster)
    for via in cluster.machines:
        for level in (1, 2, 3):
            with pytest.raises(DocumentDeleted):
                await cluster.read(via, created.document_id, read=level)
    await settle(cluster)


NOBODYS = DocumentId(bytes(16))


@simulated(seeds=2)
async def test_document_service_fails_fast_when_all_nodes_are_down(cluster):
    """The service knows that it has no connection, so there is nothing to wait for."""
    await cluster.lose("a1", "a2", "a3")
    started_s = cluster.loop.time()
    with pytest.raises(Unavailable):
        await cluster.create(DOCS, "nowhere")
    with pytest.raises(Unavailable):
        await cluster.read(DOCS, NOBODYS)
    assert cluster.loop.time() - started_s < 0.1


@simulated(seeds=2)
async def test_reads_never_return_data_that_is_not_durable(cluster):
    """The create is not yet on any disk.

    A client that read it now could see a write that is lost.
    """
    nodes = list(cluster.nodes)
    for machine in cluster.nodes.values():
        machine.commit_latency_s = (0.5, 0.5)
    create = asyncio.create_task(cluster.create("a1", "under way", key="key"))
    await asyncio.sleep(0.1)
    for via in nodes:
        for level in (1, 2, 3):
            with pytest.raises(DocumentNotFound):
                await cluster.read(via, id_of_key("key"), read=level)
    cluster.power_off(*nodes, tearing=False)
    with pytest.raises(NoAnswer):
        await create
    await cluster.restart(*nodes)
    with pytest.raises(DocumentNotFound):
        await cluster.read("a1", id_of_key("key"), read=3)


#: Slow, but far from PROBE_TIMEOUT_S.
SLOW_COMMIT_S = (0.001, 0.15)
SLOW_LINK_S = (0.001, 0.05)
STRUCK = "a3"
CLIENTS = 4
#: The pause between two documents of a client. Requests for one document have no pause.
PAUSE_S = (0.0, 0.2)
#: Some clusters have nodes that own nothing of a document.
_COUNTS = (3, 5)


async def work(cluster, for_s, *, without=""):
    """Have clients follow each write at once with another request, through any machine but one."""
    until_s = cluster.now_s() + for_s
    vias = [name for name in cluster.machines if name != without]

    async def client(chance):
        while cluster.now_s() < until_s:
            await asyncio.sleep(chance.uniform(*PAUSE_S))
            content = f"{chance.random()}"
            key = chance.choice([None, content])
            # The history has recorded what failed.
            with contextlib.suppress(StoreError, NoAnswer):
                created = await cluster.create(chance.choice(vias), content, key=key)
                await cluster.read(chance.choice(vias), created.document_id)
                await cluster.delete(chance.choice(vias), created.document_id)
                if key is not None and chance.random() < 0.5:
                    await cluster.create(chance.choice(vias), content, key=key)
                await cluster.read(chance.choice(vias), created.document_id)

    streams = (cluster.loop.stream(f"client {number}/{until_s}") for number in range(CLIENTS))
    await asyncio.gather(*map(client, streams))


def slow_down(cluster):
    """Make some replicas receive writes long after the others have acknowledged them."""
    for machine in cluster.nodes.values():
        machine.commit_latency_s = SLOW_COMMIT_S
        for other in cluster.machines:
            if other != machine.name:
                cluster.loop.network.latency_s[machine.name, other] = SLOW_LINK_S


@pytest.mark.slow
@simulated(lambda seed: settings_of(_COUNTS[seed % 2]), seeds=8)
async def test_next_request_sees_an_acknowledged_write(cluster):
    """This holds at the default consistency level, with and without keys."""
    slow_down(cluster)
    await work(cluster, 3.0)
    cluster.watch.violations += judge_next(cluster.history)


@pytest.mark.slow
@pytest.mark.parametrize("strike", [SimCluster.kill, SimCluster.pause, SimCluster.cut_off])
@simulated(lambda seed: settings_of(_COUNTS[seed % 2]), seeds=4)
async def test_down_node_does_not_affect_clients_of_other_nodes(cluster, strike):
    """This holds even before the failure is detected.

    Once the node has received its hints, it holds for that node's clients too.
    """
    await work(cluster, 1.0)
    await asyncio.sleep(PROBE_TIMEOUT_S)
    strike(cluster, STRUCK)
    await work(cluster, 5.0, without=STRUCK)
    cluster.watch.violations += judge_next(cluster.history, unwell=[STRUCK])
    await cluster.calm()
    await delivered(cluster)
    healed_s = cluster.now_s()
    await work(cluster, 1.0)
    cluster.watch.violations += judge_next(cluster.history, since_s=healed_s)
