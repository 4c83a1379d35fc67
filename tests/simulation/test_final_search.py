"""No clock certifies a receipt, and no receipt rests on old or missing evidence."""

import asyncio
from unittest.mock import AsyncMock, patch

import pytest
from msgspec.structs import replace

from kvnode.admin import document_erasure, health
from kvnode.admin.recovery import recover_deleted_document
from kvnode.errors import AdminRequestRefused, CorruptRecord, Unavailable
from kvnode.model.erasure_order import Coverage
from kvnode.rpc.erasure_messages import NodeProgress
from kvnode.rpc.operations import Op
from kvnode.services.removal.order_execution import OrderExecutor
from kvnode.services.service import RunOutcome
from kvnode.topology.ids import format_document_id, parse_document_id, partition_of
from kvnode.views.erasure import DocumentToErase
from kvnode.views.formatting import format_iso_time
from tests.simulation.clients import id_of_key
from tests.simulation.clocks import HOUR_S, jump
from tests.simulation.run import simulated
from tests.simulation.strikes import say
from tests.simulation.support import erasure_orders
from tests.simulation.support.erasure import erasing, keep_old_values
from tests.simulation.support.key_erasure import ID, KEY, QUORUMS, SETTINGS, reuse_key
from tests.simulation.support.nodes import on
from tests.simulation.support.receipts import complete, create, start, with_erasers


async def erase_while_b_has_a_misdated_document(cluster, kind, **options):
    """Region b is cut off, and has a document from before the erasure with a later date."""
    await create(cluster, "a1", "first", write=3)
    await asyncio.sleep(3)
    cluster.cut_off("b")
    jump(cluster, 4.5, *cluster.region("b"))
    created = await create(cluster, "b1", "misdated", write=3, sloppy=False)
    jump(cluster, -4.5, *cluster.region("b"))
    erasure = start(cluster, kind, "a1", **options)
    await cluster.until(lambda: erasure.order_id, 20.0, "no response")
    return erasure, created.document_id


@pytest.mark.parametrize("kind", ["subject", "tenant"])
@with_erasers(regions="ab")
async def test_receipt_counts_an_earlier_document_that_a_clock_has_dated_later(cluster, kind):
    erasure, _ = await erase_while_b_has_a_misdated_document(cluster, kind)
    await cluster.heal()
    await complete(cluster, erasure)
    assert erasure.remaining == 1, "I43: the document is not reported"
    await complete(cluster, again := start(cluster, kind, "a1"))
    assert again.remaining == 0


@simulated(erasing(erasure_deadline_s=86_400.0))
async def test_nothing_remains_only_once_a_spared_document_has_left_the_files(cluster):
    keep_old_values(cluster)
    await erasure_orders.create(cluster, "a1", "first", "ann", quorum=3)
    erasure = bytes.fromhex((await erasure_orders.erase_subject(cluster, "a1", "ann")).erasure)

    async def poll(after_s=1.0):
        await asyncio.sleep(after_s)
        state = await erasure_orders.as_application(cluster, "a2", "subject_erasure", "", erasure)
        assert state.is_complete
        return state.remaining_count

    assert await poll() == 0
    # Nothing distinguishes this from an earlier document that a node delivers late.
    document_id = await erasure_orders.create(cluster, "a1", "spared", "ann", quorum=3)
    assert await poll() == 1
    for machine in cluster.alive():
        record = machine.stored(document_id)
        tombstone = machine.serving.replica.erasure_orders.states[erasure].order.tombstone_for(
            document_id, record, record.created_at_ms, 10**9
        )
        machine.serving.replica.erase_stored_record(document_id, tombstone)
    # Its keys are destroyed within a second.
    assert (await poll(0.05), len(erasure_orders.holders(cluster, "spared"))) == (None, 3), "I43"
    assert (await poll(), erasure_orders.holders(cluster, "spared")) == (0, [])


@simulated(erasing())
async def test_remaining_is_unknown_with_a_node_that_is_down(cluster):
    await erasure_orders.create(cluster, "a1", "first", "ann", quorum=3)
    erasure = await erasure_orders.as_application(cluster, "a1", "erase_subject", "", "ann")
    assert erasure.remaining_count == 0
    await cluster.lose("a3")
    polled = await erasure_orders.as_application(
        cluster, "a1", "subject_erasure", "", erasure.erasure_id
    )
    assert polled.remaining_count is None


@pytest.mark.parametrize("kind", ["subject", "tenant", "application"])
@pytest.mark.parametrize("skew_s", [-2.4, -0.5, 2.4])
@with_erasers(regions="ab")
async def test_erasure_is_exact_while_clocks_are_within_the_margin(cluster, kind, skew_s):
    jump(cluster, skew_s, *cluster.region("b"))
    await create(cluster, "a1", "first", write=3)
    cluster.cut_off("b")
    await asyncio.sleep(15)
    earlier = await create(cluster, "b1", "earlier", write=3, sloppy=False)
    erasure = start(cluster, kind, "a1")
    await cluster.until(lambda: erasure.order_id, 10.0, "no response", 0.005)
    later = await create(cluster, "b1", "later", write=3, sloppy=False)
    await cluster.heal()
    await asyncio.sleep(12)
    assert cluster.nodes["b1"].stored(later.document_id).tombstone is None, "I45: it was erased"
    assert cluster.nodes["b1"].stored(earlier.document_id).create is None, "I46: it was spared"


@with_erasers()
async def test_node_that_responds_to_the_search_but_misses_the_order_loses_nothing(cluster):
    jump(cluster, -2.4, "a3")
    await create(cluster, "a1", "first", write=3)
    operations = cluster.nodes["a3"].serving.background.local_erasure._methods
    working = operations[Op.STORE_ORDERS]
    operations[Op.STORE_ORDERS] = AsyncMock(side_effect=Unavailable("not now"))
    erasure = start(cluster, "subject", "a1")
    await cluster.until(lambda: erasure.order_id, 10.0, "no response", 0.005)
    assert cluster.nodes["a3"].clock.wall_ms() > erasure.created_until_ms, "I45: it is covered"
    operations[Op.STORE_ORDERS] = working


@with_erasers()
async def test_repeated_erasure_covers_a_document_that_was_taken_since(cluster):
    await create(cluster, "a1", "first", write=3)
    await complete(cluster, first := start(cluster, "subject", "a1"))
    await cluster.take("a1", (await create(cluster, "a1", "taken", write=3)).document_id)
    again = start(cluster, "application", "a1")
    await cluster.until(lambda: again.order_id or again.is_over, 10.0, "no response")
    assert again.order_id not in (None, first.order_id), "there is no new order"
    assert not again.status.is_complete


@pytest.mark.parametrize("kind", ["subject", "application"])
@with_erasers(regions="ab")
async def test_gone_region_counts_as_not_searched(cluster, kind):
    cluster.cut_off("b")
    created = await create(cluster, "b1", "only in region b", write=3)
    say(cluster, "a1", "b", gone=True)
    await asyncio.sleep(3)
    erasure = start(cluster, kind, "a1", is_polled=False)
    await cluster.until(lambda: erasure.order_id or erasure.is_over, 20.0, "no response")
    assert erasure.order_id, "I44: nothing was stored"
    cluster.loop.network.heal_all()
    say(cluster, "a1", "b", gone=False)
    await asyncio.sleep(20)
    assert cluster.nodes["b1"].stored(created.document_id).create is None


async def restart_ahead(cluster, *names):
    await asyncio.sleep(10)
    cluster.kill(*names)
    jump(cluster, HOUR_S, *names)
    for name in names:
        cluster.nodes[name].start()
    await asyncio.sleep(8)


@with_erasers(regions="ab")
async def test_cut_off_nodes_that_start_ahead_issue_no_order(cluster):
    await asyncio.sleep(1)
    cluster.cut_off("a")
    await restart_ahead(cluster, *cluster.region("a"))
    erasure = start(cluster, "tenant", "a1")
    await asyncio.sleep(6)
    assert not cluster.erasers.receipts.orders, "the cutoff is an hour ahead"
    assert "stele clocks --confirm" in str(erasure.status)
    jump(cluster, -HOUR_S, *cluster.region("a"))
    await cluster.heal()
    await complete(cluster, erasure)


@with_erasers()
async def test_error_and_finding_name_the_date_until_which_a_subject_is_blocked(cluster):
    await create(cluster, "a1", "first", write=3)
    await restart_ahead(cluster, *cluster.nodes)
    await complete(cluster, erasure := start(cluster, "subject", "a1"))
    jump(cluster, -HOUR_S, *cluster.nodes)
    await asyncio.sleep(8)
    with pytest.raises(Unavailable, match=format_iso_time(erasure.created_until_ms + 1000)):
        await create(cluster, "a1", "later")
    findings = health._erasure_findings(cluster.nodes["a1"].serving)
    assert [finding.code for finding in findings] == ["erasure-ahead"]


@with_erasers()
async def test_replay_of_a_set_counts_a_key_that_only_a_clock_spares(cluster):
    await create(cluster, "a1", "secret", key="k", write=3)
    set_back_ms = cluster.nodes["a1"].clock.wall_ms() - 40_000
    selector = DocumentToErase(key="k", created_until_ms=set_back_ms)
    (report,) = await erasure_orders.erase_page(cluster, "a1", 0, [selector], is_replay=True)
    assert (report.remaining, report.is_skipped) == (1, True), "I43: the key is not reported"


@simulated(erasing(3, "ab"))
async def test_replay_leaves_a_free_key_and_an_unseen_document_alone(cluster):
    erased_ms = cluster.nodes["a1"].clock.wall_ms()
    await asyncio.sleep(10)
    cluster.cut_off("b")
    await erasure_orders.create(cluster, "b1", "later", key="reused", quorum=3)
    selectors = [DocumentToErase(None, key, "", 0, erased_ms) for key in ("free", "reused")]
    reports = await erasure_orders.erase_page(
        cluster, "a1", 0, selectors, missing_ok=True, is_replay=True
    )
    assert [report.remaining for report in reports] == [None, None]
    await cluster.heal()
    await asyncio.sleep(10)
    assert cluster.nodes["a1"].stored(id_of_key("free")) is None, "the key is blocked"
    assert cluster.nodes["b1"].stored(id_of_key("reused")).create is not None
    states = await erasure_orders.states_after(cluster, 1, "a1", erasure_orders.SET_ID, 1)
    assert states == dict.fromkeys(cluster.region("b"), "interrupted")


@simulated(erasing(3, "ab"))
async def test_replay_spares_a_document_that_is_created_between_its_read_and_its_lookup(cluster):
    selector = DocumentToErase(None, "reused", "", 0, cluster.nodes["a1"].clock.wall_ms())
    await asyncio.sleep(10)
    look_up = document_erasure.look_up

    async def look_up_late(*arguments):
        await asyncio.sleep(1)
        return await look_up(*arguments)

    async def create_meanwhile():
        await asyncio.sleep(0.5)
        await erasure_orders.create(cluster, "a2", "later", key="reused", quorum=3)

    with patch.object(document_erasure, "look_up", look_up_late):
        (report,), _ = await asyncio.gather(
            erasure_orders.erase_page(
                cluster, "a1", 0, [selector], missing_ok=True, is_replay=True
            ),
            create_meanwhile(),
        )
    await asyncio.sleep(5)
    assert cluster.nodes["a1"].stored(id_of_key("reused")).create is not None
    assert (report.result, report.remaining) == ("already_erased", 1)


async def delete_and_recover(cluster):
    await cluster.delete_key("a1", KEY, QUORUMS)
    view = await on(cluster, "a1", lambda node: recover_deleted_document(node, "", ID, b"", ""))
    await asyncio.sleep(1)
    return view.id


@simulated(SETTINGS)
async def test_erasing_a_key_erases_the_copies_of_its_earlier_documents(cluster):
    await reuse_key(cluster)
    copies = []
    for number in range(4):
        copies.append(await delete_and_recover(cluster))
        await cluster.put("a1", KEY, f"<value {number}>", QUORUMS)
    with pytest.raises(AdminRequestRefused, match="4 earlier documents"):
        await delete_and_recover(cluster)
    (report,) = await erasure_orders.erase_page(cluster, "a1", 0, [DocumentToErase(key=KEY)])
    assert sorted(report.recovered_copies) == sorted(copies), "I43: a copy is left"
    assert await erasure_orders.states_after(cluster, 2, "a1", erasure_orders.SET_ID, 1) == {}
    assert (
        erasure_orders.holders(cluster, "second")
        == erasure_orders.holders(cluster, b"<value")
        == []
    )


@simulated(SETTINGS)
async def test_erasing_a_generation_spares_the_copy_of_a_later_one(cluster):
    await reuse_key(cluster)
    earlier = await delete_and_recover(cluster)
    await cluster.put("a1", KEY, "<third>", QUORUMS)
    later = parse_document_id(await delete_and_recover(cluster))
    selector = DocumentToErase(format_document_id(ID), generation=1)
    (report,) = await erasure_orders.erase_page(cluster, "a1", 0, [selector])
    assert (report.recovered_copies, report.remaining) == ([earlier], 2)
    assert cluster.nodes[cluster.owners(later)[0]].stored(later).create is not None


@with_erasers(regions="ab", tombstone_retention_s=8, purge_bucket_s=1, sweep_interval_s=1)
async def test_returning_region_does_not_quarantine_a_document_that_an_order_covers(cluster):
    await asyncio.sleep(3)
    cluster.cut_off("b")
    created = await create(cluster, "b1", "only in region b", key="k", write=3)
    say(cluster, "a1", "b", gone=True)
    await asyncio.sleep(3)
    # The purge of this tombstone makes every older document of the partition suspect.
    key = next(cluster.keys_in(partition_of(created.document_id, cluster.rings.partitions)))
    other = await create(cluster, "a1", "purged", "bob", key=key, write=3)
    await cluster.delete("a1", other.document_id, write=3)
    start(cluster, "subject", "a1", tenant="", is_polled=False)
    await cluster.until(lambda: not cluster.nodes["a1"].stored(other.document_id), 60, "no purge")
    with pytest.MonkeyPatch.context() as patch:
        # The rebuild meets the document before the order's search does.
        patch.setattr(OrderExecutor, "run_once", lambda _: asyncio.sleep(1, RunOutcome.IDLE))
        cluster.loop.network.heal_all()
        say(cluster, "a1", "b", gone=False)
        await asyncio.sleep(10)
    assert not any(node.stored(created.document_id) for node in cluster.alive())
    assert not list(
        cluster.erasers.receipts.copies(cluster.erasers.all[0].documents, in_files=False)
    )


@with_erasers(erasure_deadline_s=4.0)
async def test_application_repeats_an_erasure_that_a_future_date_has_failed(cluster):
    await asyncio.sleep(6)
    jump(cluster, 20)
    await asyncio.sleep(3)
    await create(cluster, "a1", "misdated", write=3)
    jump(cluster, -20)
    await asyncio.sleep(3)
    failed = start(cluster, "application", "a1")
    await asyncio.sleep(25)
    assert (failed.status.is_complete, failed.status.remaining_count) == (False, 1)
    assert failed.status.dropped_node_count == 0
    await complete(cluster, repeat := start(cluster, "application", "a1"))
    assert repeat.remaining == 0
    await cluster.erasers.finish()


async def create_while_all_clocks_are_fast(cluster, ahead_s):
    await asyncio.sleep(6)
    jump(cluster, ahead_s)
    await asyncio.sleep(3)
    await create(cluster, "a1", "misdated", write=3)
    jump(cluster, -ahead_s)
    await asyncio.sleep(3)


async def poll(cluster, erasure):
    return await erasure_orders.as_application(
        cluster, "a2", "subject_erasure", "shop", erasure.order_id
    )


def like_release_0_5(executor):
    """Make a node report its orders as release 0.5 has stored them, without their coverage."""
    original = executor.poll

    def report(order_id):
        progress: NodeProgress = original(order_id)
        order = progress.order and replace(progress.order, coverage=Coverage.UNKNOWN)
        return replace(progress, order=order)

    executor.poll = report


@pytest.mark.parametrize("older", [(), ("a1", "a2", "a3")])
@with_erasers()
async def test_document_from_a_corrected_clock_is_not_reported_as_unreadable(cluster, older):
    for name in older:
        like_release_0_5(cluster.nodes[name].serving.background.local_erasure.executor)
    await create_while_all_clocks_are_fast(cluster, 120)
    erasure = start(cluster, "application", "a1")
    await cluster.until(lambda: erasure.order_id, 10.0, "no response")
    for state in (erasure.status, await poll(cluster, erasure)):
        assert (state.dropped_node_count, state.remaining_count) == (0, 1), "I44"
    for machine in cluster.alive():
        progress = machine.serving.background.local_erasure.executor.poll(erasure.order_id)
        assert not progress.is_dropped


@with_erasers()
async def test_order_fails_if_only_its_search_shows_that_a_document_is_misdated(cluster):
    """The date is just beyond the latest cutoff, and within the tolerance of the faster nodes."""
    await create_while_all_clocks_are_fast(cluster, 9.0)
    jump(cluster, 2.0, "a2", "a3")
    erasure = start(cluster, "application", "a1")
    await cluster.until(lambda: erasure.order_id, 10.0, "no response")
    await asyncio.sleep(3)
    assert (await poll(cluster, erasure)).confirmed_node_count == 0, "I43"


@with_erasers(regions="ab", erasure_deadline_s=4.0)
async def test_misdated_document_of_an_unsearched_region_is_not_reported_as_unreadable(cluster):
    erasure, _ = await erase_while_b_has_a_misdated_document(cluster, "application")
    await cluster.heal()
    await complete(cluster, erasure)
    assert erasure.status.dropped_node_count < erasure.status.node_count, "I44"
    await complete(cluster, again := start(cluster, "application", "a1"))
    assert again.status.dropped_node_count == again.status.node_count


@with_erasers(erasure_deadline_s=4.0)
async def test_erasure_stays_unreadable_when_its_subject_returns(cluster):
    await create(cluster, "a1", "earlier", write=3)
    await complete(cluster, erasure := start(cluster, "application", "a1"))
    await create(cluster, "a1", "later", write=3)
    state = await poll(cluster, erasure)
    assert (state.dropped_node_count, state.remaining_count) == (3, 1)


@with_erasers(erasure_deadline_s=4.0)
async def test_record_that_an_order_fails_to_read_is_not_reported_as_unreadable(cluster):
    await create(cluster, "a1", "earlier", write=3)
    executor = cluster.nodes["a3"].serving.background.local_erasure.executor
    with patch.object(executor, "_is_covered", side_effect=CorruptRecord("a read has failed")):
        erasure = start(cluster, "application", "a1")
        await cluster.until(lambda: erasure.order_id, 1.0, "no response")
        assert erasure.status.dropped_node_count == 2, "I44"
    await complete(cluster, erasure)
    assert erasure.status.dropped_node_count == 3


@with_erasers(regions="ab")
async def test_unreadable_leaves_out_a_region_only_if_it_was_gone_for_that_report(cluster):
    cluster.cut_off("b")
    await create(cluster, "b1", "only in region b", write=3)
    say(cluster, "a1", "b", gone=True)
    await asyncio.sleep(3)
    erasure = start(cluster, "application", "a1", is_polled=False)
    await asyncio.sleep(1)
    assert not erasure.status, "the client is still waiting for the cutoff"
    say(cluster, "a1", "b", gone=False)
    await cluster.until(lambda: erasure.status, 20.0, "no response")
    state = erasure.status
    assert (state.node_count, state.dropped_node_count, state.unwiped_node_count) == (3, 3, 3)
    assert not cluster.watch.violations
    state = await poll(cluster, erasure)
    assert state.dropped_node_count < state.node_count == 6
    with patch.object(cluster.watch, "violations", []) as violations:
        cluster.erasers.receipts.unreadable(erasure)
    assert violations, "the same claim is false after the region's return"
