"""An application's erasure is accepted only if a majority has it. An operator's needs none."""

import asyncio
from functools import partial
from itertools import product

import pytest

from kvnode.errors import CutOff, WriteTimeout
from kvnode.rpc.operations import Op
from kvnode.services.removal import subject_search
from tests.simulation.catching_up import staying_behind
from tests.simulation.cluster import settings_of
from tests.simulation.run import simulated
from tests.simulation.support.erasure_orders import (
    as_application,
    create,
    erase_subject,
    via_service,
)
from tests.simulation.support.reads import leased


def cut_off_from_nodes(cluster, name):
    """Cut a node's links to its peers, but not those to the document service."""
    for other in cluster.nodes.keys() - {name}:
        cluster.loop.network.cut(name, other)
        cluster.loop.network.cut(other, name)


def erase(cluster, via):
    return as_application(cluster, via, "erase_subject", "", "ann")


def nodes_with_an_order(cluster):
    return [node.name for node in cluster.alive() if node.serving.replica.erasure_orders.states]


def is_erased_on(cluster, name, document_id):
    return cluster.nodes[name].stored(document_id).create is None


@pytest.mark.parametrize("after_s", [0.0, 10.0], ids=["unnoticed", "noticed"])
@simulated()
async def test_cut_off_node_rejects_an_erasure_and_stores_nothing(cluster, after_s):
    document_id = await create(cluster, "a2", "session", "ann", quorum=3)
    cut_off_from_nodes(cluster, "a1")
    await asyncio.sleep(after_s)
    with pytest.raises(CutOff, match="a1 reaches no majority") as raised:
        await erase(cluster, "a1")
    assert (raised.value.outcome, raised.value.out_of_service) == ("not_applied", True)
    assert nodes_with_an_order(cluster) == []
    await erase(cluster, "a2")
    assert all(is_erased_on(cluster, name, document_id) for name in ("a2", "a3"))


@simulated(seeds=3)
async def test_subject_that_takes_long_to_search_is_erased(cluster):
    """A search of all its documents would outlast the request, so every node would look cut off."""
    document_ids = [await create(cluster, "a1", f"{n}", "ann", quorum=3) for n in range(30)]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(subject_search, "_ROWS_PER_SLICE", 1)
        patch.setattr(subject_search, "next_iteration", partial(asyncio.sleep, 0.1))
        erasure = await erase(cluster, "a1")
    assert (erasure.dropped_node_count, erasure.document_count) == (3, 30)
    assert all(is_erased_on(cluster, *pair) for pair in product(cluster.nodes, document_ids))


@simulated(seeds=3)
async def test_busy_nodes_are_not_reported_as_pending(cluster):
    """With other writes in flight, a node finishes its search one commit before its drop."""

    async def write(via):
        for number in range(100):
            await create(cluster, via, f"{via}-{number}")

    async def erase_after(delay_s, subject):
        await asyncio.sleep(delay_s)
        return await as_application(cluster, "a1", "erase_subject", "", subject)

    subjects = [f"user{number}" for number in range(40)]
    for subject in subjects:
        await create(cluster, "a2", subject, subject, quorum=3)
    writing = asyncio.gather(*map(write, cluster.nodes))
    erasures = await asyncio.gather(*(erase_after(n / 250, s) for n, s in enumerate(subjects)))
    await writing
    assert {erasure.dropped_node_count for erasure in erasures} == {3}


@simulated()
async def test_document_service_moves_on_from_a_cut_off_node(cluster):
    await create(cluster, "a2", "session", "ann", quorum=3)
    cut_off_from_nodes(cluster, "a1")
    assert (await via_service(cluster, "erase_subject", "ann")).dropped_node_count == 2
    assert nodes_with_an_order(cluster) == ["a2", "a3"]


@simulated()
async def test_erasure_whose_order_misses_the_majority_has_an_unknown_outcome(cluster):
    await create(cluster, "a2", "session", "ann", quorum=3)
    transport = cluster.nodes["a1"].serving.transport
    request = transport.request

    def cutting(peer, op, *rest):
        if op is Op.STORE_ORDERS:
            cut_off_from_nodes(cluster, "a1")
        request(peer, op, *rest)

    transport.request = cutting
    with pytest.raises(WriteTimeout, match="no majority has acknowledged"):
        await erase(cluster, "a1")


@simulated()
async def test_operator_erases_what_a_cut_off_node_reaches(cluster):
    document_id = await create(cluster, "a2", "session", "ann", quorum=3)
    cut_off_from_nodes(cluster, "a1")
    status = await erase_subject(cluster, "a1", "ann")
    assert [node.node for node in status.nodes if node.state == "unreachable"] == ["a2", "a3"]
    await cluster.until(lambda: is_erased_on(cluster, "a1", document_id), 5.0, "not erased")


@simulated(settings_of(1, copies=1))
async def test_single_node_is_its_own_majority(cluster):
    await asyncio.sleep(5.0)
    await create(cluster, "a1", "session", "ann", quorum=1)
    assert (await erase(cluster, "a1")).dropped_node_count == 1


@simulated(settings_of(regions="ab"))
async def test_only_the_own_region_needs_a_majority(cluster):
    await create(cluster, "a2", "session", "ann", quorum=3)
    await cluster.lose("b2", "b3")
    with pytest.raises(CutOff):
        await erase(cluster, "b1")
    await cluster.lose("b1", "a3")
    assert (await erase(cluster, "a1")).dropped_node_count == 2


@simulated(settings_of(6, zones=3, partitions=16))
async def test_erasure_is_accepted_while_a_few_partitions_have_no_majority(cluster):
    """In a large cluster, any two nodes that are down share some partition."""
    await create(cluster, "a3", "session", "ann", quorum=3)
    await cluster.lose("a1", "a2")
    assert cluster.nodes["a3"].serving.placement.fraction_of_partitions_with_quorum(2) < 1
    erasure = await erase(cluster, "a3")
    assert (erasure.dropped_node_count, erasure.node_count) == (4, 6)


@simulated(settings_of(partitions=1), seeds=2)
async def test_erasure_ends_the_read_lease_of_a_node_that_it_cannot_reach(cluster):
    document_id = await create(cluster, "a2", "session", "ann", quorum=3)
    await leased(cluster, document_id, "a1")
    cluster.loop.network.partition(["a1"], ["a3"])

    has_lease = partial(cluster.nodes["a1"].serving.replica.states.has_read_lease, 0)
    with staying_behind:
        erasing = asyncio.ensure_future(erase(cluster, "a3"))
        # Each check renews the lease, as a read does.
        while not erasing.done():
            has_lease()
            await asyncio.wait([erasing], timeout=0.02)
        await erasing
        assert not has_lease()
    await cluster.calm()
