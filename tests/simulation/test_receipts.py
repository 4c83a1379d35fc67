"""Erasures in situations that random histories seldom reach. ``checker.receipts`` judges them."""

import asyncio
from itertools import count
from unittest.mock import AsyncMock

import pytest

from kvnode.errors import StoreError, Unavailable, WriteTimeout
from kvnode.model.subjects import SUBJECT_PREFIX_BYTES
from kvnode.rpc.erasure_messages import ProgressQuery
from kvnode.rpc.operations import Op
from kvnode.services.vote_settler import VoteSettler
from kvnode.storage.keys import ERASURE_ORDER_PREFIX, key_vote_key
from tests.simulation.checker.history import NoAnswer
from tests.simulation.clients import id_of_key
from tests.simulation.clocks import HOUR_S, NOTICED_S, jump
from tests.simulation.cluster import DOCS
from tests.simulation.convergence import converge, level
from tests.simulation.forwarding import not_forwarding
from tests.simulation.labels import hasher_of
from tests.simulation.strikes import say
from tests.simulation.support.interception import intercept
from tests.simulation.support.receipts import complete, create, start, with_erasers


async def stays_incomplete(erasure, reason):
    """Check that a receipt is not complete, and that some node reports this reason."""
    await asyncio.sleep(10)
    assert not erasure.is_over, "I43: the receipt is complete"
    assert reason in str(erasure.status)


@pytest.mark.parametrize("kind", ["subject", "tenant"])
@with_erasers()
async def test_cutoff_covers_a_document_from_a_node_with_a_fast_clock(cluster, kind):
    cluster.nodes["a2"].clock.jump(2)
    await create(cluster, "a2", "from a fast clock", write=3)
    await complete(cluster, start(cluster, kind, "a1"))


@pytest.mark.parametrize("kind", ["subject", "tenant"])
@with_erasers()
async def test_cutoff_covers_a_document_from_a_document_service_with_a_fast_clock(cluster, kind):
    cluster.docs.clock.jump(2)
    await create(cluster, DOCS, "from a fast clock", write=3)
    await complete(cluster, start(cluster, kind, "a1"))


@pytest.mark.parametrize("cut_s", [0, 10])
@pytest.mark.parametrize(
    ("kind", "via"),
    [("subject", "a1"), ("tenant", "a1"), ("application", "a1"), ("application", DOCS)],
)
@with_erasers(regions="ab")
async def test_cut_off_region_keeps_a_document_that_follows_the_response(cluster, kind, via, cut_s):
    await create(cluster, "a1", "earlier", write=3)
    cluster.cut_off("b")
    await asyncio.sleep(cut_s)
    erasure = start(cluster, kind, via)
    await cluster.until(lambda: erasure.order_id, 10.0, lambda: "I46: there is no response")
    assert len(cluster.erasers.receipts.orders) == 1, "the request had to be repeated"
    await create(cluster, "b1", "later", write=3)
    later_id = cluster.history[-1].document_id
    await cluster.heal()
    await asyncio.sleep(20)
    assert cluster.nodes["b1"].stored(later_id).tombstone is None, "I45: it was erased"


@with_erasers()
async def test_subject_can_store_documents_again_after_an_erasure(cluster):
    await create(cluster, "a1", "earlier", write=3)
    await complete(cluster, start(cluster, "subject", "a1"))
    try:
        later = await create(cluster, "a1", "later", write=3)
    except StoreError as error:
        pytest.fail(f"I46: the later document cannot be created: {error}")
    await cluster.read("a2", later.document_id, read=3)


@with_erasers()
async def test_repeated_erasure_also_responds_only_after_the_cutoff(cluster):
    await create(cluster, "a1", "earlier", write=3)
    cluster.nodes["a2"].clock.jump(4)
    start(cluster, "application", "a1")
    await asyncio.sleep(1)
    repeat = start(cluster, "application", "a3")
    await cluster.until(lambda: repeat.order_id, 10.0, lambda: "I46: there is no response")
    await create(cluster, "a3", "later", write=3)


@with_erasers()
async def test_document_that_is_dated_in_the_future_prevents_a_complete_receipt(cluster):
    jump(cluster, HOUR_S)
    await asyncio.sleep(NOTICED_S)
    await create(cluster, "a2", "from the future", write=3)
    jump(cluster, -HOUR_S)
    await asyncio.sleep(NOTICED_S)
    await stays_incomplete(start(cluster, "subject", "a1"), "a wrong clock has dated")


@pytest.mark.parametrize("kind", ["subject", "tenant"])
@with_erasers()
async def test_erasure_during_a_jump_of_all_clocks_does_not_block_later_documents(cluster, kind):
    await create(cluster, "a1", "earlier", write=3)
    for machine in cluster.machines.values():
        machine.clock.jump(HOUR_S)
    erasure = start(cluster, kind, "a1")
    await asyncio.sleep(3)
    for machine in cluster.machines.values():
        machine.clock.jump(-HOUR_S)
    await complete(cluster, erasure)
    await asyncio.sleep(cluster.settings.lifecycle.clock_skew_max_s)
    await create(cluster, "a1", "later", write=3)


@pytest.mark.parametrize("how", ["was down", "lost its disk", "is cut off", "all restart"])
@with_erasers()
async def test_restart_does_not_hide_a_clock_jump_from_an_erasure(cluster, how):
    await asyncio.sleep(10)
    if how == "lost its disk":
        cluster.wipe("a1")
    elif how != "all restart":
        cluster.kill("a1")
    jump(cluster, HOUR_S)
    await asyncio.sleep(1)
    if how == "is cut off":
        cluster.cut_off("a1")
    restarted = list(cluster.nodes) if how == "all restart" else ["a1"]
    for name in restarted if how == "all restart" else ():
        cluster.kill(name)
    for name in restarted:
        cluster.nodes[name].start()
    await asyncio.sleep(1)
    erasure = start(cluster, "tenant", "a1")
    await asyncio.sleep(6)
    assert not cluster.erasers.receipts.orders, "the cutoff is an hour ahead"
    jump(cluster, -HOUR_S)
    await cluster.heal()
    await complete(cluster, erasure)
    await create(cluster, "a1", "later", write=3)


@with_erasers()
async def test_cut_off_node_that_starts_with_a_slow_clock_issues_no_order(cluster):
    """Its last trusted time precedes the documents from its downtime."""
    await asyncio.sleep(10)
    await cluster.lose("a1")
    await asyncio.sleep(10)
    await create(cluster, "a2", "earlier", write=2)
    jump(cluster, -HOUR_S, "a1")
    cluster.cut_off("a1")
    cluster.nodes["a1"].start()
    await asyncio.sleep(1)
    erasure = start(cluster, "tenant", "a1")
    await asyncio.sleep(6)
    assert not cluster.erasers.receipts.orders, "the cutoff is too early"
    jump(cluster, HOUR_S, "a1")
    await cluster.heal()
    await complete(cluster, erasure)


@with_erasers()
async def test_nodes_that_restart_with_fast_clocks_do_not_outvote_a_running_node(cluster):
    await asyncio.sleep(10)
    cluster.kill("a1", "a2")
    jump(cluster, HOUR_S, "a1", "a2")
    for name in ("a1", "a2"):
        cluster.nodes[name].start()
    erasure = start(cluster, "tenant", "a1")
    await asyncio.sleep(6)
    assert not cluster.erasers.receipts.orders, "the cutoff is an hour ahead"
    jump(cluster, -HOUR_S, "a1", "a2")
    await complete(cluster, erasure)


@with_erasers()
async def test_downtime_of_all_nodes_does_not_delay_an_erasure(cluster):
    await create(cluster, "a1", "earlier", write=3)
    await asyncio.sleep(10)
    for name in cluster.nodes:
        cluster.kill(name)
    await asyncio.sleep(120)
    await cluster.restart(*cluster.nodes)
    await complete(cluster, start(cluster, "subject", "a1"))
    assert cluster.nodes["a1"].serving.state.clock_guard.jump_ms > 0


@with_erasers(tombstone_retention_s=20)
async def test_create_dated_before_an_order_that_only_its_coordinator_has_dropped(cluster):
    await create(cluster, "a1", "earlier", write=3)
    await complete(cluster, start(cluster, "subject", "a1"))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(cluster.nodes["a3"].serving.replica.erasure_orders, "expire", lambda _: None)
        await asyncio.sleep(40)
        cluster.loop.network.cut(DOCS, "a3")
        for name in ("a1", "a2"):
            cluster.loop.network.latency_s[name, "a3"] = (0.05, 0.08)
        await asyncio.sleep(10)
        patch.setattr(cluster.docs._client.clock_guard, "_update_state", lambda: None)
        jump(cluster, -HOUR_S, DOCS)
        with pytest.raises(Unavailable, match="check the clock"):
            await create(cluster, DOCS, "later", write=1)
        jump(cluster, HOUR_S, DOCS)
    await cluster.heal()


@with_erasers(regions="ab", tombstone_retention_s=20)
async def test_order_outlasts_its_retention_for_a_region_that_is_declared_gone(cluster):
    await create(cluster, "a1", "known to both regions", write=3)
    cluster.cut_off("b")
    await create(cluster, "b1", "only in region b", write=3)
    say(cluster, "a1", "b", gone=True)
    start(cluster, "subject", "a1", is_polled=False)
    await asyncio.sleep(60)
    assert cluster.nodes["a1"].serving.replica.erasure_orders.states, "the order has expired"
    cluster.loop.network.heal_all()
    say(cluster, "a1", "b", gone=False)
    await asyncio.sleep(40)
    assert not list(
        cluster.erasers.receipts.copies(cluster.erasers.all[0].documents, in_files=True)
    )
    assert not any(node.serving.replica.erasure_orders.states for node in cluster.alive())


@with_erasers()
async def test_create_before_the_cutoff_is_rejected_after_the_clocks_jumped_and_returned(cluster):
    await create(cluster, "a1", "earlier", write=3)
    cluster.nodes["a2"].clock.jump(4)
    start(cluster, "subject", "a1")
    await asyncio.sleep(0.5)
    for jump_s in (HOUR_S, -HOUR_S):
        for machine in cluster.machines.values():
            machine.clock.jump(jump_s)
        await asyncio.sleep(1.2)
        await create(cluster, "a3", f"after a jump of {jump_s} s", "bob")
    with pytest.raises(Unavailable, match="not later than that erasure"):
        await create(cluster, "a3", "later", write=3)


@with_erasers()
async def test_subject_whose_hash_starts_alike_is_not_erased(cluster):
    names_by_prefix = {}
    for name in map(str, count()):
        twin = names_by_prefix.setdefault(hasher_of("shop").hash(name)[:SUBJECT_PREFIX_BYTES], name)
        if twin != name:
            break
    await create(cluster, "a1", "erased", name, write=3)
    await create(cluster, "a1", "kept", twin, write=3)
    await complete(cluster, cluster.erasers.start("subject", tenant="shop", subject=name))
    await converge(cluster)


async def with_only_a_hint(cluster):
    """Store a document as a hint on a4, and nowhere else."""
    key = cluster.key_of("a1", "a2", "a3")
    cluster.cut_off("a4")
    await cluster.until(lambda: not cluster.agree("a4", "a1"), 10.0, "a1 is up")
    await asyncio.sleep(5)
    intercept(cluster, "a4", Op.MERGE, lambda *_: None)
    await create(cluster, "a4", "only in a hint", key=key)
    await cluster.heal()


@pytest.mark.parametrize("kind", ["subject", "set"])
@with_erasers(4)
async def test_document_is_erased_from_a_hint(cluster, kind):
    await with_only_a_hint(cluster)
    await complete(cluster, start(cluster, kind, "a1", tenant=""))


@with_erasers()
async def test_node_that_was_cut_off_erases_its_only_copy_without_a_further_request(cluster):
    cluster.cut_off("a1")
    await create(cluster, "a1", "the only copy")
    erasure = start(cluster, "application", "a2", is_polled=False)
    await cluster.until(lambda: erasure.order_id or erasure.is_over, 20.0, "no response")
    await cluster.heal()
    await cluster.erasers.finish()


@with_erasers()
async def test_unreadable_record_prevents_a_complete_receipt_until_it_is_repaired(cluster):
    created = await create(cluster, "a1", "a secret", write=3)
    cluster.watch.atlas.damages("a2", created.document_id)
    cluster.nodes["a2"].damage(created.document_id)
    start(cluster, "subject", "a1")
    await level(cluster)
    await cluster.erasers.finish()


@not_forwarding
@with_erasers(4)
async def test_order_waits_for_a_vote_that_holds_a_covered_document(cluster):
    key, disk = cluster.key_of("a1", "a2", "a3"), cluster.nodes["a1"].disk
    for name in ("a1", "a2", "a3"):
        intercept(cluster, name, Op.PREPARE, lambda *_: None)
    intercept(cluster, "a4", Op.ACCEPT, lambda send, peer: peer == "a1" and send())
    creating = asyncio.ensure_future(create(cluster, "a4", "in a vote", key=key, write=2))
    await cluster.until(lambda: key_vote_key(id_of_key(key)) in disk.values, 1.0, "no vote")
    cluster.kill("a4")
    with pytest.raises(NoAnswer):
        await creating
    await cluster.restart("a4")
    intercept(cluster, "a4", Op.PREPARE, lambda *_: None)
    await stays_incomplete(start(cluster, "subject", "a2", tenant=""), "has yet to finish")


@with_erasers()
async def test_fingerprint_of_a_conflicts_loser_is_erased_with_its_subject(cluster):
    cluster.cut_off("a1")
    await create(cluster, "a2", "the winner", "bob", key="k")
    await create(cluster, "a1", "the loser", key="k")
    await create(cluster, "a1", "another document", key="other")
    await cluster.heal()
    await converge(cluster)
    await complete(cluster, start(cluster, "subject", "a1", tenant=""))


@with_erasers()
async def test_order_is_carried_out_after_a_crash(cluster):
    await create(cluster, "a1", "a secret", write=3)
    erasure = start(cluster, "tenant", "a1", is_polled=False)
    disk = cluster.nodes["a2"].disk
    await cluster.until(
        lambda: any(key.startswith(ERASURE_ORDER_PREFIX) for key in disk.values), 1.0, "no order", 0
    )
    cluster.kill("a2")
    await cluster.restart("a2")
    # The client may send another order, which would hide that this one is forgotten.
    first, *_ = cluster.nodes["a2"].serving.replica.erasure_orders.states.values()
    await cluster.until(lambda: first.confirmed_at_ms, 20.0, "I46: the order is not resumed")
    await cluster.until(lambda: erasure.order_id, 20.0, "no response")
    await cluster.erasers.finish()


@with_erasers()
async def test_node_that_lost_its_disk_gets_an_order_again(cluster):
    await create(cluster, "a1", "a secret", write=3)
    await complete(cluster, erasure := start(cluster, "subject", "a1"))
    await asyncio.sleep(5)
    cluster.wipe("a2")
    await cluster.restart("a2")
    holders = cluster.erasers.receipts.orders[erasure.order_id].stored_s
    await cluster.until(lambda: "a2" in holders, 10.0, "I46: a2 lacks the order")
    await level(cluster)


@not_forwarding
@with_erasers(4)
async def test_create_in_flight_leaves_no_hint_after_a_complete_receipt(cluster):
    key = cluster.key_of("a1", "a2", "a3")
    cluster.loop.network.cut("a4", "a3")
    await create(cluster, "a4", "a secret", key=key, timeout_s=4.0)
    await complete(cluster, start(cluster, "set", "a1"))
    await asyncio.sleep(10)


@with_erasers()
async def test_create_through_a_node_that_lacks_the_order_has_an_unknown_outcome(cluster):
    """The other replicas erase the document on arrival, and respond with its tombstone."""
    cluster.nodes["a2"].clock.jump(2)
    await create(cluster, "a1", "earlier", write=3)
    for name in ("a2", "a3"):
        intercept(cluster, name, Op.STORE_ORDERS, lambda send, peer: peer != "a1" and send())
    start(cluster, "subject", "a2")
    await asyncio.sleep(0.1)
    with pytest.raises(WriteTimeout, match="has just been erased"):
        await create(cluster, "a1", "from a slow clock", write=3)


async def leave_a_vote_on_a1(cluster, patch):
    """Interrupt an election, which stays unfinished until ``patch`` is undone."""
    key, disk = cluster.key_of("a1", "a2", "a3"), cluster.nodes["a1"].disk
    patch.setattr(VoteSettler, "_settle", AsyncMock())
    intercept(cluster, "a2", Op.ACCEPT_FIRST, lambda send, peer: peer == "a1" and send())
    intercept(cluster, "a2", Op.MERGE, lambda *_: None)
    creating = asyncio.ensure_future(create(cluster, "a2", "in a vote", key=key, write=2))
    await cluster.until(lambda: key_vote_key(id_of_key(key)) in disk.values, 1.0, "no vote", 0.0001)
    cluster.kill("a2")
    with pytest.raises(NoAnswer):
        await creating
    await cluster.restart("a2")
    await asyncio.sleep(3)


@with_erasers()
async def test_vote_that_spreads_after_a_confirmation_leaves_the_files_too(cluster):
    with pytest.MonkeyPatch.context() as patch:
        await leave_a_vote_on_a1(cluster, patch)
        erasure = start(cluster, "subject", "a3", tenant="", is_polled=True)
        await stays_incomplete(erasure, "has yet to finish")
    await complete(cluster, erasure)
    for name, machine in cluster.nodes.items():
        assert b"in a vote" not in repr(machine.disk.old_values).encode(), f"I43: {name} has it"


@with_erasers()
async def test_poll_reports_no_confirmation_that_a_vote_has_withdrawn_meanwhile(cluster):
    with pytest.MonkeyPatch.context() as patch:
        await leave_a_vote_on_a1(cluster, patch)
        start(cluster, "subject", "a3", tenant="", is_polled=False)
        await asyncio.sleep(10)
        node, held = cluster.nodes["a3"].serving, []
        (order_id,) = node.replica.erasure_orders.states
        intercept(
            cluster,
            "a3",
            Op.ERASURE_PROGRESS,
            lambda send, peer: held.append(send) if peer == "a1" and not held else send(),
        )
        polling = asyncio.ensure_future(node.erasures.poll(ProgressQuery(order_id, None), 30.0))
        await asyncio.sleep(1)
    states = {
        name: machine.serving.replica.erasure_orders.states[order_id]
        for name, machine in cluster.nodes.items()
    }
    await cluster.until(lambda: states["a1"].confirmed_at_ms, 20.0, "a1 does not confirm")
    held[0]()
    for name, report in (await polling).items():
        assert "vote" in report.locations_with_content, f"I43: {name}'s report predates its vote"
