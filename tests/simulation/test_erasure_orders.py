"""Erasing a subject, a tenant or a set: what a receipt reports is true, and the rest is intact."""

import asyncio

import pytest

from kvnode.admin.recovery import recover_deleted_document
from kvnode.errors import RejectedByRegion
from kvnode.rpc.erasure_messages import ProgressQuery, SearchRequest
from kvnode.rpc.operations import Op
from kvnode.runtime import work
from kvnode.services.background_throttle import BackgroundThrottle
from kvnode.services.removal.progress import summarize_order
from kvnode.topology.ids import format_document_id
from kvnode.views.erasure import (
    DocumentToErase,
)
from tests.simulation.cluster import DOCS
from tests.simulation.labels import hasher_of
from tests.simulation.run import simulated
from tests.simulation.support.erasure import DEADLINE_S, erasing, keep_old_values
from tests.simulation.support.erasure_orders import (
    SET_ID,
    as_application,
    create,
    erase_page,
    erase_subject,
    holders,
    states_after,
)
from tests.simulation.support.interception import intercept
from tests.simulation.support.nodes import on


@pytest.mark.slow
@simulated(erasing(4, "ab"), seeds=3)
async def test_subject_leaves_records_hints_and_outboxes_and_a_down_node_catches_up(cluster):
    keep_old_values(cluster)
    await create(cluster, "a1", "early", "ann")
    await asyncio.sleep(2)
    cluster.cut_off("b")
    await cluster.lose("a4")
    for number in range(12):
        via, key = f"a{1 + number % 3}", f"k{number}" if number % 2 else None
        await create(cluster, via, f"ann {number}", "ann", "bob", key=key)
        await create(cluster, via, f"bob {number}", "bob")
    status = await erase_subject(cluster, "a2", "ann")
    assert (status.result, status.document_count) == ("erased", 13)
    await asyncio.sleep(6)
    await create(cluster, "a1", "later", "ann")
    pending = await states_after(cluster, 2, "a3", status.erasure)
    assert pending == dict.fromkeys(["a4", *cluster.region("b")], "unreachable")
    assert all(holders(cluster, f"ann {number}") == [] for number in range(12))
    await cluster.heal()
    await cluster.restart("a4")
    assert await states_after(cluster, 20, "b1", status.erasure) == {}
    assert holders(cluster, "early") == []
    assert all(len(holders(cluster, name)) >= 6 for name in ("later", "bob 0", "bob 11"))


@simulated(erasing(), seeds=3)
async def test_only_copy_on_a_node_that_was_down_never_reaches_a_node_that_has_confirmed(cluster):
    keep_old_values(cluster)
    for name in ("a2", "a3"):
        await cluster.lose(name)
    await create(cluster, "a1", "only", "ann", quorum=1)
    subject_hash = cluster.nodes["a1"].serving.subject_hasher("").hash("ann")
    await cluster.lose("a1")
    for name in ("a2", "a3"):
        await cluster.restart(name)
    await asyncio.sleep(5)
    cluster.nodes["a2"].serving.state.clock_guard.accept_current_time()
    status = await erase_subject(cluster, "a2", "ann")
    assert status.result == "not_found"
    assert await states_after(cluster, 2, "a2", status.erasure) == {"a1": "unreachable"}
    await cluster.restart("a1")
    for _ in range(100):
        assert holders(cluster, "only") in ([], ["a1"])
        await asyncio.sleep(0.1)
    assert await states_after(cluster, 0, "a2", status.erasure) == {}
    assert holders(cluster, "only") == holders(cluster, subject_hash) == []


@simulated(erasing())
async def test_unknown_subject_stores_nothing_and_an_erased_one_is_already_erased(cluster):
    for _ in range(2):
        status = await erase_subject(cluster, "a1", "ann")
        assert (status.result, status.erasure) == ("not_found", None)
    for _ in range(2):
        assert (await erase_subject(cluster, "a1", "ann", missing_ok=True)).result == "not_found"
    assert await as_application(cluster, "a1", "erase_subject", "", "ann") is None
    await asyncio.sleep(6)
    document_id = await create(cluster, "a1", "x", "ann")
    status = await erase_subject(cluster, "a1", "ann", dry_run=True)
    assert (status.ids, status.erasure) == ([format_document_id(document_id)], None)
    assert (await erase_subject(cluster, "a1", "ann")).result == "erased"
    await asyncio.sleep(1)
    assert (await erase_subject(cluster, "a2", "ann")).result == "already_erased"


@simulated(erasing(), seeds=2)
async def test_application_erases_in_its_own_tenant_and_completes_by_the_deadline(cluster):
    keep_old_values(cluster)
    document_id = await create(cluster, "a1", "ours", "ann", tenant="shop")
    await create(cluster, "a1", "theirs", "ann", tenant="bank", quorum=3)
    erasure = await as_application(cluster, "a2", "erase_subject", "shop", "ann")
    assert (erasure.document_count, erasure.dropped_node_count) == (1, 3)
    assert not erasure.is_complete
    assert not any(machine.stored(document_id).create for machine in cluster.alive())
    assert (
        await as_application(cluster, "a3", "subject_erasure", "bank", erasure.erasure_id) is None
    )
    await asyncio.sleep(DEADLINE_S)
    later = await as_application(cluster, "a3", "subject_erasure", "shop", erasure.erasure_id)
    assert later.is_complete
    assert (holders(cluster, "ours"), len(holders(cluster, "theirs"))) == ([], 3)
    assert later.remaining_count == 0


@simulated(erasing())
async def test_create_from_a_slow_clock_is_rejected_instead_of_acknowledged_and_erased(cluster):
    await create(cluster, "a1", "x", "ann")
    cluster.nodes["a2"].clock.jump(2)
    await erase_subject(cluster, "a2", "ann")
    with pytest.raises(RejectedByRegion, match="has just been erased"):
        await create(cluster, "a1", "too early", "ann")
    await create(cluster, "a1", "another person", "bob")
    await asyncio.sleep(5)
    await create(cluster, "a1", "later", "ann")


@simulated(erasing())
async def test_cutoff_covers_the_fast_clock_of_a_down_node_and_spares_the_next_document(cluster):
    keep_old_values(cluster)
    for machine in cluster.nodes.values():
        machine.clock.jump(-machine.clock.ahead_s)
    cluster.cut_off("a3")
    cluster.nodes["a3"].clock.jump(2)
    await create(cluster, "a3", "unseen", "ann", quorum=1)
    cluster.kill("a3")
    status = await erase_subject(cluster, "a1", "ann")
    await create(cluster, "a1", "later", "ann")
    await cluster.heal()
    await cluster.restart("a3")
    assert await states_after(cluster, DEADLINE_S, "a1", status.erasure) == {}
    assert (holders(cluster, "unseen"), len(holders(cluster, "later"))) == ([], 3)


@simulated(erasing(4), seeds=2)
async def test_tenant_is_erased_despite_a_crash_and_unattributed_documents_are_counted(cluster):
    keep_old_values(cluster)
    for number in range(10):
        for tenant in ("shop", "bank", None):
            await create(cluster, "a1", f"{tenant} {number}", tenant=tenant, quorum=3)

    async def issue(node, *, is_dry_run):
        search = await node.erasures.search(SearchRequest("shop", None, None), 2)
        order = node.erasures.new_order(search, is_urgent=True)
        await node.erasures.send_order(order, search, 2, is_dry_run=is_dry_run)
        return order.id

    async def counts(order_id):
        query = ProgressQuery(order_id, None)
        outcomes = await on(cluster, "a3", lambda node: node.erasures.poll(query, 2))
        summary = summarize_order(outcomes.values())
        return summary.document_count, summary.unattributed_count

    dry_run = await on(cluster, "a1", lambda node: issue(node, is_dry_run=True))
    assert await states_after(cluster, 1, "a1", dry_run.hex()) == {}
    assert (await counts(dry_run), len(holders(cluster, "shop 0"))) == ((10, 10), 3)
    order_id = await on(cluster, "a1", lambda node: issue(node, is_dry_run=False))
    await cluster.lose("a2")
    await cluster.restart("a2")
    assert await states_after(cluster, 10, "a1", order_id.hex()) == {}
    assert await counts(order_id) == (10, 10)
    for number in range(10):
        assert holders(cluster, f"shop {number}") == []
        assert (
            len(holders(cluster, f"bank {number}")) == len(holders(cluster, f"None {number}")) == 3
        )


@pytest.mark.slow
@simulated(erasing(tombstone_retention_s=40))
async def test_order_expires_only_once_every_node_has_it(cluster):
    def order_counts():
        return [len(machine.serving.replica.erasure_orders.states) for machine in cluster.alive()]

    await create(cluster, "a1", "x", "ann")
    await cluster.lose("a3")
    await erase_subject(cluster, "a1", "ann")
    await asyncio.sleep(60)
    assert order_counts() == [1, 1]
    await cluster.restart("a3")
    await asyncio.sleep(30)
    assert order_counts() == [0, 0, 0]


@pytest.mark.slow
@simulated(erasing(4, tombstone_retention_s=40))
async def test_expiry_of_an_order_does_not_shut_out_an_older_one_from_a_cut_off_node(cluster):
    keep_old_values(cluster)
    cluster.cut_off("a4")
    await create(cluster, "a1", "of ann", "ann", key=cluster.key_of("a1", "a2", "a3"))
    await erase_subject(cluster, "a4", "ann")
    await asyncio.sleep(5)
    await erase_subject(cluster, "a1", "bob")
    await asyncio.sleep(60)
    intercept(cluster, "a4", Op.OFFER_ORDERS, lambda send, _: cluster.loop.call_later(10, send))
    await cluster.heal()
    await asyncio.sleep(15)
    del cluster.nodes["a4"].serving.transport.request
    await asyncio.sleep(30)
    assert holders(cluster, "of ann") == [], "the older order was never carried out"
    assert not any(node.serving.replica.erasure_orders.states for node in cluster.alive())


@simulated(erasing(4), seeds=2)
async def test_set_is_confirmed_only_by_nodes_that_have_all_its_pages(cluster):
    keep_old_values(cluster)
    ids = [await create(cluster, "a1", f"doc {number}", quorum=3) for number in range(6)]
    documents = [DocumentToErase(format_document_id(document_id)) for document_id in ids]
    first = await erase_page(cluster, "a1", 0, [*documents[:3], DocumentToErase(key="unknown")])
    assert [document.result for document in first] == ["erased"] * 3 + ["not_found"]
    await cluster.lose("a2")
    await cluster.restart("a2")
    await asyncio.sleep(5)
    await erase_page(cluster, "a3", 1, documents[3:5])
    assert await states_after(cluster, 2, "a4", SET_ID, 2) == {"a2": "interrupted"}
    again = await erase_page(cluster, "a1", 0, documents[:3])
    assert [document.result for document in again] == ["already_erased"] * 3
    assert await states_after(cluster, 2, "a4", SET_ID, 2) == {}
    assert [len(holders(cluster, f"doc {number}")) for number in range(6)] == [0] * 5 + [3]


@simulated(erasing())
async def test_recovered_copies_are_erased_with_the_original(cluster):
    keep_old_values(cluster)
    ids = [await create(cluster, "a1", "x", key="k")]
    for _ in range(2):
        await cluster.delete("a1", ids[-1], write=3)
        view = await on(cluster, "a1", lambda n: recover_deleted_document(n, "", ids[-1], b"", ""))
        ids.append(bytes.fromhex(view.id.replace("-", "")))
    (report,) = await erase_page(cluster, "a2", 0, [DocumentToErase(key="k")])
    assert report.recovered_copies == [format_document_id(copy_id) for copy_id in ids[1:]]
    assert await states_after(cluster, 2, "a3", SET_ID, 1) == {}
    assert holders(cluster, "x") == []


@simulated(erasing())
async def test_repeated_erasure_spares_a_keys_later_document_of_the_same_generation(cluster):
    keep_old_values(cluster)
    earlier_ms = cluster.nodes["a1"].serving.clock.wall_ms()
    await asyncio.sleep(10)
    await create(cluster, "a1", "later", key="k", quorum=3)
    document = DocumentToErase(key="k", generation=4, created_until_ms=earlier_ms)
    (report,) = await erase_page(cluster, "a1", 0, [document], missing_ok=True)
    assert report.result == "already_erased"
    assert await states_after(cluster, 2, "a1", SET_ID, 1) == {}
    assert len(holders(cluster, "later")) == 3


@simulated(erasing())
async def test_search_that_takes_several_slices_needs_no_task(cluster):
    """The HTTP server and the RPC handlers run their coroutines without one."""
    await asyncio.gather(*(create(cluster, "a1", f"ann {number}", "ann") for number in range(70)))

    async def erase_without_task(node):
        result = asyncio.get_running_loop().create_future()
        subject_hash, deadline_s = node.subject_hasher("").hash("ann"), node.clock.monotonic_s() + 5
        work.start(node.erasures.erase_subject("", subject_hash, deadline_s), result.set_result)
        return await result

    assert (await on(cluster, "a1", erase_without_task)).document_count == 70


@simulated(erasing(3))
async def test_throttled_background_work_does_not_delay_the_next_subject(cluster, monkeypatch):
    # A request would otherwise wait for the fastest clock.
    for machine in cluster.nodes.values():
        machine.clock.jump(-machine.clock.ahead_s)
    await asyncio.sleep(3)
    subjects = ["ann", "bob", "eve"]
    for subject in subjects:
        await create(cluster, "a1", subject, subject, quorum=3)
    monkeypatch.setattr(
        BackgroundThrottle, "required_pause_s", lambda *_, more: 2.0 if more else 0.0
    )
    for subject in subjects:
        started_s = cluster.loop.time()
        erasure = await on(
            cluster,
            "a1",
            lambda node, subject=subject: node.erasures.erase_subject(
                "", node.subject_hasher("").hash(subject), node.clock.monotonic_s() + 10
            ),
        )
        assert erasure.document_count == 1
        assert cluster.loop.time() - started_s < 0.5


@pytest.mark.parametrize("via", ["a1", DOCS])
@pytest.mark.parametrize(("timeout_s", "is_settled"), [(2.0, False), (8.0, True)])
@simulated(erasing(3, "a"))
async def test_application_gets_its_receipt_within_its_deadline_while_a_node_is_down(
    cluster, via, timeout_s, is_settled
):
    await create(cluster, "a1", "earlier", "ann")
    await cluster.lose("a3")
    machine, started_s = cluster.machines[via], cluster.now_s()
    arguments = "", hasher_of("").hash("ann"), machine.clock.monotonic_s() + timeout_s
    erasure = await cluster.loop.spawn(
        machine.process, machine.subject_eraser.erase_subject(*arguments)
    )
    assert cluster.now_s() - started_s < timeout_s
    assert (erasure.order is not None, erasure.dropped_node_count) == (True, 2)
    assert (erasure.settles_in_ms == 0) == is_settled
    await asyncio.sleep(erasure.settles_in_ms / 1000)
    await create(cluster, "a2", "later", "ann")
