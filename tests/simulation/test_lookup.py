"""An erasure reports what it found, and a repeated erasure does not find what the first did not."""

import asyncio
from unittest.mock import patch

from kvnode.admin.document_erasure import erase
from kvnode.admin.lookup import look_up
from kvnode.errors import AdminRequestRefused
from kvnode.services.repair.handoff import Handoff
from kvnode.services.service import RunOutcome
from kvnode.views.erasure import DocumentSelector, EraseRequest
from tests.simulation.clients import id_of_key
from tests.simulation.run import simulated
from tests.simulation.support.erasure import DEADLINE_S, erasing, keep_old_values, traces
from tests.simulation.support.nodes import on


async def result_of(cluster, via="a1", **request):
    """The result of an erasure, or "rejected" if it was rejected as not found."""
    try:
        receipt = await on(cluster, via, lambda node: erase(node, EraseRequest(**request), ""))
    except AdminRequestRefused as error:
        assert "was not found" in str(error)  # noqa: PT017
        return "rejected"
    return receipt.result


async def lookup_of(cluster, via="a1", **selector):
    return await on(cluster, via, lambda node: look_up(node, DocumentSelector(**selector)))


@simulated(erasing(4))
async def test_result_follows_the_history_of_the_document(cluster):
    for key in ("live", "deleted", "taken", "erased by a client"):
        await cluster.create("a1", "a secret", key=key, write=3)
    await cluster.delete("a1", id_of_key("deleted"), write=3)
    await cluster.take("a1", id_of_key("taken"))
    await cluster.delete("a1", id_of_key("erased by a client"), write=3, erase=True)
    await cluster.delete("a1", id_of_key("deleted unseen"), write=3)
    await cluster.create("a1", "a secret", key="expired", ttl_s=1, write=3)
    await asyncio.sleep(1.1)
    expected = {
        "expired": ["erased", "already_erased"],
        "live": ["erased", "already_erased"],
        "deleted": ["erased", "already_erased"],
        "taken": ["already_erased"] * 2,
        "erased by a client": ["already_erased"] * 2,
        "deleted unseen": ["rejected"] * 2,
        "unknown": ["rejected"] * 2,
    }
    assert {
        key: [await result_of(cluster, via, key=key) for via in ("a1", "a4")] for key in expected
    } == expected
    # A mistyped key stays free.
    await cluster.create("a1", "new", key="unknown", write=3)


@simulated(erasing(4, "ab"))
async def test_forced_erasure_of_an_unknown_id_never_becomes_a_success(cluster):
    for via in ("a1", "b1", "a2"):
        assert await result_of(cluster, via, key="k", missing_ok=True) == "not_found"
        for _ in range(2):
            assert await result_of(cluster, "b2", key="k") == "rejected"
            await asyncio.sleep(5)


@simulated(erasing(recovery_window_s=1.0))
async def test_end_of_the_recovery_window_does_not_turn_an_unknown_id_into_a_document(cluster):
    await cluster.create("a1", "a secret", key="real", write=3)
    for key in ("real", "unknown"):
        await cluster.delete("a1", id_of_key(key), write=3)
    await asyncio.sleep(DEADLINE_S)
    assert cluster.nodes["a1"].stored(id_of_key("unknown")).tombstone.erased
    assert await result_of(cluster, key="real") == "already_erased"
    assert await result_of(cluster, key="unknown") == "rejected"


@simulated(erasing(4, "ab"), seeds=2)
async def test_erasure_reaches_a_document_that_only_unreachable_nodes_have(cluster):
    keep_old_values(cluster)
    cluster.cut_off("b")
    created = await cluster.create("b1", "a secret", key="k", write=3)
    lookup = await lookup_of(cluster, key="k")
    assert (lookup.state, sorted(lookup.unchecked_nodes)) == ("not_found", cluster.region("b"))
    assert [await result_of(cluster, key=key) for key in ("k", "k", "typo")] == ["not_found"] * 3
    await cluster.calm()
    await asyncio.sleep(DEADLINE_S)
    assert traces(cluster.alive(), created) == []
    assert await result_of(cluster, key="typo") == "rejected"


@simulated(erasing(4))
async def test_document_is_found_in_a_hint(cluster):
    owners = cluster.owners(id_of_key("k"))
    (holder,) = set(cluster.region("a")) - set(owners)
    await cluster.lose(*owners[:2])
    await cluster.create(holder, "a secret", key="k")
    await cluster.lose(owners[2])
    assert (await lookup_of(cluster, holder, key="k")).state == "stored"


@simulated(erasing(3, "ab"))
async def test_document_is_found_in_another_region_before_it_is_replicated(cluster):
    await cluster.create("b1", "a secret", key="k")
    assert not any(cluster.nodes[name].stored(id_of_key("k")) for name in cluster.region("a"))
    assert await result_of(cluster, key="k") == "erased"


@simulated(erasing())
async def test_unresponsive_node_does_not_delay_the_lookup_of_a_stored_document(cluster):
    await cluster.create("a1", "a secret", key="k", write=3)
    cluster.pause("a2")
    started_s = cluster.loop.time()
    assert (await lookup_of(cluster, key="k")).state == "stored"
    assert cluster.loop.time() - started_s < 0.5
    assert list((await lookup_of(cluster, key="typo")).unchecked_nodes) == ["a2"]
    cluster.resume("a2")


@simulated(erasing(3, "ab"))
async def test_blind_tombstone_does_not_hide_the_content_of_a_hint(cluster):
    cluster.cut_off("b")
    await cluster.lose("b2")
    await cluster.create("b1", "a secret", key="k")
    assert await result_of(cluster, key="k") == "not_found"
    with patch.object(Handoff, "_start_hint_deliveries", lambda _: RunOutcome.IDLE):
        cluster.nodes["b2"].start()
        await asyncio.sleep(3)
        cluster.loop.network.heal_all()
        await cluster.until(
            lambda: cluster.nodes["b1"].stored(id_of_key("k")).tombstone, 10, "no tombstone"
        )
        await asyncio.sleep(1)
        assert not (await lookup_of(cluster, key="k")).is_certainly_missing
