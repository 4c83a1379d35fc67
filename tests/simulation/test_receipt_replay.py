"""The replay of an application's receipt erases the same documents, whenever it happens."""

import asyncio

import pytest

from kvnode.admin import erasure_routes
from kvnode.errors import AdminRequestRefused
from kvnode.model.erasure_order import ErasureOrder
from kvnode.model.erasure_receipt import SubjectClaim
from kvnode.services.membership.clocks import ClockSkewMonitor
from kvnode.views.erasure import ReplayRequest
from tests.simulation.run import simulate, simulated
from tests.simulation.support.erasure import erasing, keep_old_values
from tests.simulation.support.erasure_orders import (
    as_application,
    create,
    holders,
    states_after,
    via_service,
)
from tests.simulation.support.nodes import on


def lost_order(cluster, subject, ahead_ms=0):
    """Return an order that no node has, as after a restore."""
    node = cluster.nodes["a1"].serving
    now_ms = node.clock.wall_ms() + ahead_ms
    order = ErasureOrder(bytes(16), "", now_ms, now_ms)
    return order.for_subject(node.subject_hasher("").hash(subject))


def replay(cluster, order, **options):
    def call(node):
        receipt = node.receipt_signer().sign(SubjectClaim.from_order(order))
        return erasure_routes.replay_erasure(node, ReplayRequest(receipt, **options), "op")

    return on(cluster, "a1", call)


@simulated(erasing(4, tombstone_retention_s=60))
async def test_replay_outlasts_expired_orders_and_waits_for_a_node_that_is_down(cluster):
    keep_old_values(cluster)
    for number in range(8):
        await create(cluster, "a1", f"old {number}", "ann", quorum=3)
    await create(cluster, "a1", "other", "bob")
    await asyncio.sleep(2)
    order = lost_order(cluster, "ann")
    await asyncio.sleep(2)
    await create(cluster, "a1", "later", "ann")
    await as_application(cluster, "a1", "erase_subject", "", "bob")
    await asyncio.sleep(150)
    assert not any(node.serving.replica.erasure_orders.states for node in cluster.alive())
    assert len((await replay(cluster, order, dry_run=True)).ids) == 8
    cluster.pause("a4")
    status = await replay(cluster, order)
    assert (status.result, status.document_count) == ("erased", 8)
    assert await states_after(cluster, 3, "a2", status.erasure) == {"a4": "unreachable"}
    cluster.resume("a4")
    assert await states_after(cluster, 20, "a2", status.erasure) == {}
    assert (holders(cluster, b"<old"), len(holders(cluster, "later"))) == ([], 3)


@simulated(erasing(erasure_deadline_s=86_400))
async def test_replay_of_a_pending_erasure_rewrites_the_files_at_once(cluster):
    keep_old_values(cluster)
    await create(cluster, "a1", "old", "ann", quorum=3)
    await asyncio.sleep(2)
    # An application's erasure leaves the tables of unsealed rows to the regular pass.
    for machine in cluster.alive():
        machine.serving.replica.erasure_marks.mark_row(b"h")
    order = (await via_service(cluster, "erase_subject", "ann")).order
    assert len(await states_after(cluster, 3, "a2", order.id.hex())) == 3
    status = await replay(cluster, order)
    assert await states_after(cluster, 3, "a2", status.erasure) == {}
    assert holders(cluster, "old") == []


@simulated(erasing())
async def test_receipt_from_the_future_is_rejected(cluster):
    with pytest.raises(AdminRequestRefused, match="in the future"):
        await replay(cluster, lost_order(cluster, "ann", ahead_ms=10**9))


def test_only_node_replays_before_its_first_clock_check(monkeypatch):
    async def scenario(cluster):
        await create(cluster, "a1", "old", "ann", quorum=1)
        assert (await replay(cluster, lost_order(cluster, "ann"))).result == "erased"

    monkeypatch.setattr(ClockSkewMonitor, "run_once", lambda _: asyncio.Event().wait())
    simulate(scenario, 0, erasing(1))
