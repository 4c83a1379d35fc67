"""A receipt stays true if the node that plans an erasure cannot read a quorum of the replicas."""

import asyncio

import pytest

from docservice.consistency import DEFAULT_CONSISTENCY
from docservice.operations.keys import object_quorums
from kvnode.admin.lookup import serve_lookup
from kvnode.admin.recovery import recover_deleted_document
from kvnode.errors import AdminRequestRefused, WriteTimeout
from kvnode.rpc.operations import Op
from kvnode.topology.ids import format_document_id, parse_document_id
from kvnode.views.erasure import DocumentToErase, LookupRequest
from tests.simulation.clocks import NOTICED_S, jump
from tests.simulation.run import simulated
from tests.simulation.support.erasure import erasing, keep_old_values
from tests.simulation.support.erasure_orders import (
    SET_ID,
    create,
    erase_page,
    holders,
    states_after,
)
from tests.simulation.support.interception import decline_reads, intercept, lose_reads
from tests.simulation.support.key_erasure import (
    ID,
    KEY,
    QUORUMS,
    SETTINGS,
    finish,
    non_owner,
    request_erasure,
    reuse_key,
)
from tests.simulation.support.nodes import on


@pytest.mark.parametrize(("lost_count", "generation"), [(1, 1), (2, None), (3, None)])
@simulated(SETTINGS)
async def test_generation_is_reported_only_from_a_quorum(cluster, lost_count, generation):
    via, request = await reuse_key(cluster), LookupRequest(key=KEY, with_generation=True)
    with pytest.MonkeyPatch.context() as patch:
        lose_reads(patch, cluster, via, cluster.owners(ID)[:lost_count])
        (report,) = await erase_page(cluster, via, 0, [DocumentToErase(key=KEY)], dry_run=True)
        lookup = await on(cluster, via, lambda node: serve_lookup(node, request))
    assert report.generation == lookup.generation == generation, "the generation is a guess"


@pytest.mark.parametrize("fault", [lose_reads, decline_reads])
@pytest.mark.parametrize("hidden", ["generation", "recovered copy"])
@simulated(SETTINGS)
async def test_unread_replicas_confirm_only_a_repeated_page(cluster, hidden, fault):
    await reuse_key(cluster)
    hidden_id = ID
    if hidden == "recovered copy":
        await cluster.delete_key("a1", KEY, QUORUMS)
        view = await on(cluster, "a1", lambda node: recover_deleted_document(node, "", ID, b"", ""))
        hidden_id = parse_document_id(view.id)
        await asyncio.sleep(1)
    via, owners = non_owner(cluster, hidden_id), cluster.owners(hidden_id)
    with pytest.MonkeyPatch.context() as patch:
        fault(patch, cluster, via, owners)
        await erase_page(cluster, via, 0, [DocumentToErase(key=KEY)])
    states = await states_after(cluster, 2, via, SET_ID, 1)
    assert holders(cluster, "second")
    assert set(states.values()) == {"interrupted"}, "I43: the receipt is complete"
    await erase_page(cluster, via, 0, [DocumentToErase(key=KEY)])
    assert await states_after(cluster, 2, via, SET_ID, 1) == {}
    assert holders(cluster, "second") == []


@simulated(SETTINGS)
async def test_node_that_cannot_read_its_own_replica_does_not_confirm(cluster):
    await reuse_key(cluster)
    owners = cluster.owners(ID)
    with pytest.MonkeyPatch.context() as patch:
        decline_reads(patch, cluster, None, owners)
        await erase_page(cluster, owners[0], 0, [DocumentToErase(key=KEY)])
    assert set(await states_after(cluster, 2, "a1", SET_ID, 1)) == set(owners)


@simulated(erasing(3, "ab"))
async def test_region_that_declines_reads_confirms_if_it_has_nothing_newer(cluster):
    keep_old_values(cluster)
    ids = [await create(cluster, "a1", "x", key=key) for key in (None, KEY)]
    await asyncio.sleep(2)
    with pytest.MonkeyPatch.context() as patch:
        decline_reads(patch, cluster, None, cluster.region("b"))
        await erase_page(
            cluster, "a1", 0, [DocumentToErase(format_document_id(id_)) for id_ in ids]
        )
    assert await states_after(cluster, 2, "a1", SET_ID, 1) == {}, "I46: the erasure waits"
    assert holders(cluster, "x") == []


@simulated(SETTINGS)
async def test_poll_of_a_single_erasure_does_not_confirm_a_missed_generation(cluster):
    via = await reuse_key(cluster)
    with pytest.MonkeyPatch.context() as patch:
        lose_reads(patch, cluster, via, cluster.owners(ID))
        receipt = await request_erasure(cluster, via)
        await asyncio.sleep(2)
        polled = await request_erasure(cluster, via, erased_at_ms=receipt.erased_at_ms)
    assert "confirmed" not in {node.state for node in polled.nodes if node.node != via}
    with pytest.raises(AdminRequestRefused, match="may have missed generation 1"):
        await finish(cluster, receipt, generation=receipt.generation)
    await finish(cluster, await request_erasure(cluster))
    assert holders(cluster, "second") == []


@simulated(SETTINGS)
async def test_later_generation_is_acknowledged_only_by_a_majority(cluster):
    await reuse_key(cluster)
    await cluster.take_key("a1", KEY)
    via = cluster.owners(ID)[0]
    intercept(cluster, via, Op.MERGE, lambda send, _: cluster.loop.call_later(0.05, send))
    await cluster.put(
        via, KEY, "<third>", object_quorums(SETTINGS, DEFAULT_CONSISTENCY._replace(w=1))
    )
    stored = [cluster.nodes[name].stored(ID).generation for name in cluster.owners(ID)]
    assert stored.count(2) >= 2, "a quorum can miss the generation"


@simulated(SETTINGS)
async def test_repeat_of_a_later_generation_is_acknowledged_only_by_a_majority(cluster):
    await reuse_key(cluster)
    await cluster.take_key("a1", KEY)
    via, quorums = (
        cluster.owners(ID)[0],
        object_quorums(SETTINGS, DEFAULT_CONSISTENCY._replace(w=1)),
    )
    intercept(cluster, via, Op.MERGE, lambda send, _: cluster.loop.call_later(0.5, send))
    with pytest.raises(WriteTimeout):
        await cluster.put(via, KEY, "<third>", quorums, timeout_s=0.1)
    await cluster.put(via, KEY, "<third>", quorums)
    stored = [cluster.nodes[name].stored(ID).generation for name in cluster.owners(ID)]
    assert stored.count(2) >= 2, "a quorum can miss the generation"


@simulated(erasing())
async def test_cutoff_does_not_spare_a_key_that_a_fast_clock_has_dated(cluster):
    keep_old_values(cluster)
    jump(cluster, 40)
    await asyncio.sleep(NOTICED_S)
    await create(cluster, "a1", "secret", key="k", quorum=3)
    jump(cluster, -40)
    await asyncio.sleep(NOTICED_S)
    await cluster.lose("a3")
    selector = DocumentToErase(key="k", created_until_ms=cluster.nodes["a1"].clock.wall_ms())
    (first,) = await erase_page(cluster, "a1", 0, [selector])
    assert first.result == "erased", "the document was taken for a later one"
    # The replay comes after the document's date, so only the tombstone shows that it was wrong.
    await asyncio.sleep(45)
    await cluster.restart("a3")
    selector.generation = first.generation
    (replay,) = await erase_page(cluster, "a1", 0, [selector], missing_ok=True)
    assert replay.generation == 0
    assert await states_after(cluster, 2, "a1", SET_ID, 1) == {}
    assert holders(cluster, "secret") == []
