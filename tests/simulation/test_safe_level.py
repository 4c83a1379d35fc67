"""Requests that name no level are as right as a strict quorum, yet one replica serves a read."""

import asyncio
from functools import partial
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from docservice.operations.keys import KeyNotFound, object_quorums
from docservice.outcomes import DocumentDeleted
from kvnode.errors import IdempotencyKeyReused, Unavailable, WriteTimeout
from kvnode.replica.hints import Hints
from kvnode.replica.read_leases import LEASE_S, LeaseGrants
from kvnode.rpc import transport
from kvnode.rpc.handshake import FEATURES, SAFE_LEVEL_FEATURE
from kvnode.rpc.operations import Op
from kvnode.topology.layout import RebalancePhase, start_raising_copies
from kvnode.topology.settings import DocumentSettings, HintSettings
from tests.simulation.catching_up import caught_up, staying_behind
from tests.simulation.clients import SAFE, id_of_key
from tests.simulation.cluster import DOCS, settings_of
from tests.simulation.run import simulated
from tests.simulation.sickness import hang_disk, heal_disk
from tests.simulation.support.interception import intercept
from tests.simulation.support.reads import leased, read

#: Without hints, only a repair brings a replica the tombstone that it has missed.
_NO_HINTS = {"hints": HintSettings(total_bytes_max=0), "partitions": 4}
_no_repairs_for_hints = patch.object(Hints, "schedule_repair", lambda *_: None)
_ENDINGS = {
    "delete": lambda cluster, via, document_id: cluster.delete(via, document_id, write=SAFE),
    "take": lambda cluster, via, document_id: cluster.take(via, document_id),
}


async def document(cluster, *holders, key=None):
    """Create a document on all replicas, and wait until some of them hold its lease."""
    await caught_up(cluster)
    content = f"document {len(cluster.history)}"
    created = await cluster.create("a1", content, key=key, write=3)
    await leased(cluster, created.document_id, *holders)
    return created.document_id


async def outcomes_during(cluster, request, via, document_id, after_s=2 * LEASE_S):
    """Keep reading during a request, and return the outcomes of the reads that follow it."""
    running, reads = asyncio.ensure_future(request), []
    while not running.done():
        reads.append(asyncio.ensure_future(read(cluster, via, document_id, SAFE)))
        await asyncio.wait([running], timeout=0.05)
    await running
    until_s, later = cluster.now_s() + after_s, []
    while cluster.now_s() < until_s:
        later.append(asyncio.ensure_future(read(cluster, via, document_id, SAFE)))
        await asyncio.sleep(0.02)
    await asyncio.gather(*reads)
    return set(await asyncio.gather(*later))


def break_link(cluster, one, other):
    cluster.note(f"cut {one} {other}")
    cluster.loop.network.partition([one], [other])


# The cost.


@simulated(settings_of(partitions=4))
async def test_replica_with_a_lease_answers_alone_and_an_idle_one_requests_none(cluster):
    document_id = await document(cluster, "a3")
    with patch.object(LeaseGrants, "grant", autospec=True, side_effect=LeaseGrants.grant) as grant:
        for _ in range(100):
            found = await cluster.read("a3", document_id, read=SAFE)
            assert found.read_result.response_count == 1
            await asyncio.sleep(0.02)
        assert grant.call_count <= 11
        grant.reset_mock()
        await asyncio.sleep(10.0)
        assert not grant.called
    found = await cluster.read("a3", document_id, read=SAFE)
    assert found.read_result.response_count == 2


@simulated(settings_of(partitions=4))
async def test_delete_that_reaches_all_replicas_revokes_nothing(cluster):
    document_id = await document(cluster, "a1", "a2", "a3")
    with patch.object(LeaseGrants, "revoke") as revoke:
        await cluster.delete("a1", document_id, write=SAFE)
    assert not revoke.called


@pytest.mark.parametrize("fault", ["kill", "pause", "cut_off"])
@simulated(settings_of(partitions=4), seeds=2)
async def test_two_nodes_serve_every_call_without_the_third(cluster, fault):
    kept = await document(cluster, "a1", "a2", "a3")
    getattr(cluster, fault)("a3")
    for number in range(25):
        via, started_s = f"a{1 + number % 2}", cluster.now_s()
        created = await cluster.create(via, f"content {number}", write=SAFE)
        assert created.acks.acked == 2
        assert await read(cluster, via, kept, SAFE) == "found"
        assert cluster.now_s() - started_s < 0.1
        await cluster.delete(via, created.document_id, write=SAFE)
        assert cluster.now_s() - started_s < 0.8
        await asyncio.sleep(0.1)
    await leased(cluster, kept, "a1", "a2")
    await cluster.calm()


# The lease.


@pytest.mark.parametrize("via", ["a3", DOCS])
@pytest.mark.parametrize("ending", _ENDINGS)
@simulated(settings_of(partitions=4), seeds=2)
async def test_node_that_is_cut_off_serves_no_ended_document(cluster, ending, via):
    document_id = await document(cluster, "a3")
    cluster.note("a3 is cut off")
    cluster.loop.network.partition(["a3", DOCS], ["a1", "a2"])
    ended = _ENDINGS[ending](cluster, "a1", document_id)
    assert await outcomes_during(cluster, ended, via, document_id, 6.0) == {"unavailable"}
    with pytest.raises(Unavailable, match="send consistency=one, which may return"):
        await cluster.read(via, document_id, read=SAFE)
    assert await read(cluster, via, document_id, 1) == "found"
    await cluster.calm()


@pytest.mark.parametrize("ending", _ENDINGS)
@_no_repairs_for_hints
@simulated(settings_of(**_NO_HINTS), seeds=3)
async def test_grantor_ends_the_lease_of_a_replica_that_the_coordinator_cannot_reach(
    cluster, ending
):
    # The first grantor of a1 is a2.
    document_id = await document(cluster, "a1")
    break_link(cluster, "a1", "a3")
    with staying_behind:
        ended = _ENDINGS[ending](cluster, "a3", document_id)
        outcomes = await outcomes_during(cluster, ended, "a1", document_id)
    assert outcomes == {"deleted"}
    await cluster.calm()
    await leased(cluster, document_id, "a1")


@pytest.mark.parametrize("fault", ["silence", "reset"])
@_no_repairs_for_hints
@simulated(settings_of(**_NO_HINTS), seeds=2)
async def test_delete_that_has_no_time_to_outlast_a_lease_is_not_acknowledged(cluster, fault):
    document_id = await document(cluster, "a1")
    break_link(cluster, "a1", "a3")
    if fault == "reset":
        cluster.loop.call_later(0.02, cluster.loop.network.reset, "a1", "a3")
    with pytest.raises(WriteTimeout, match="a1 may still serve"):
        await cluster.delete("a3", document_id, write=SAFE, timeout_s=0.2)
    await cluster.calm()


@_no_repairs_for_hints
@simulated(settings_of(**_NO_HINTS), seeds=3)
async def test_restarted_grantor_honours_the_grants_of_its_earlier_process(cluster):
    document_id = await document(cluster, "a1")
    cluster.cut_off("a1")
    cluster.kill("a2")
    cluster.machines["a2"].start()
    await cluster.until(lambda: cluster.nodes["a2"].documents, 1.0, "a2 starts", poll_s=0.001)
    revoked = asyncio.Event()
    cluster.nodes["a2"].serving.coordinator.context.lease_grants.revoke(["a1"], revoked.set)
    await revoked.wait()
    assert await read(cluster, "a1", document_id, SAFE) == "unavailable"
    await cluster.calm()


@simulated(settings_of(partitions=4), seeds=2)
async def test_suspend_counts_against_the_lease(cluster):
    document_id = await document(cluster, "a3")
    cluster.cut_off("a3")
    cluster.loop.network.reset("a1", "a3")
    cluster.pause("a3")
    paused_s = cluster.now_s()
    await cluster.delete("a1", document_id, write=SAFE)
    cluster.nodes["a3"].clock.sleep(cluster.now_s() - paused_s)
    cluster.resume("a3")
    assert await read(cluster, "a3", document_id, SAFE) == "unavailable"
    await cluster.calm()


@simulated(settings_of(partitions=4), seeds=2)
async def test_pause_after_the_check_of_a_lease_lets_no_later_read_through(cluster):
    document_id = await document(cluster, "a3")
    cluster.cut_off("a3")
    states = cluster.nodes["a3"].serving.replica.states

    def check_and_pause(partition):
        del states.has_read_lease
        assert states.has_read_lease(partition)
        cluster.pause("a3")
        return True

    states.has_read_lease = check_and_pause
    earlier = asyncio.ensure_future(read(cluster, "a3", document_id, SAFE))
    await cluster.delete("a1", document_id, write=SAFE)
    later = asyncio.ensure_future(read(cluster, "a3", document_id, SAFE))
    await asyncio.sleep(0.01)
    cluster.resume("a3")
    # The earlier read began before the delete, so it may return the document.
    assert (await earlier, await later) == ("found", "unavailable")
    await cluster.calm()


@_no_repairs_for_hints
@simulated(settings_of(**_NO_HINTS), seeds=2)
async def test_replica_that_may_have_lost_the_tombstone_grants_no_lease(cluster):
    document_id = await document(cluster, "a1")
    await cluster.lose("a1")
    await cluster.delete("a2", document_id, write=SAFE)
    cluster.cut_off("a3")
    cluster.wipe("a2")
    for name in ("a1", "a2"):
        cluster.machines[name].start()
    await cluster.until(lambda: cluster.agree("a1", "a2"), 10.0, "they are apart")
    assert "found" not in await outcomes_during(cluster, asyncio.sleep(0), "a1", document_id, 8.0)
    await cluster.calm()


@simulated(settings_of(5, copies=3, **_NO_HINTS), seeds=2)
async def test_node_that_is_no_replica_relies_only_on_a_replica_with_a_lease(cluster):
    await caught_up(cluster)
    document_id = (await cluster.create("a1", "content", write=3)).document_id
    stale, *others = cluster.owners(document_id)
    outsider = next(name for name in cluster.nodes if name not in (stale, *others))
    await leased(cluster, document_id, stale)
    assert await read(cluster, outsider, document_id, SAFE) == "found"
    cluster.note("a replica and its client are cut off")
    cluster.loop.network.partition([stale, outsider], [*cluster.nodes.keys() - {stale, outsider}])
    ended = cluster.delete(others[0], document_id, write=SAFE)
    assert await outcomes_during(cluster, ended, outsider, document_id) == {"unavailable"}
    await cluster.calm()


@_no_repairs_for_hints
@simulated(replace(settings_of(**_NO_HINTS), documents=DocumentSettings(reuse_deleted_keys=True)))
async def test_put_ends_the_leases_that_a_failed_delete_has_left(cluster):
    quorums = object_quorums(cluster.settings)
    await caught_up(cluster)
    await cluster.put("a3", "key", "old", quorums)
    await leased(cluster, id_of_key("key"), "a1")
    break_link(cluster, "a1", "a3")

    async def set_again():
        with patch.object(LeaseGrants, "revoke"), pytest.raises(WriteTimeout):
            await cluster.delete_key("a3", "key", quorums, timeout_s=0.3)
        await cluster.put("a3", "key", "new", quorums)

    with staying_behind:
        await outcomes_during(cluster, set_again(), "a1", id_of_key("key"), 0.0)
        assert (await cluster.get("a1", "key", quorums)).stored_document.content == b"new"
    await cluster.calm()


@pytest.mark.parametrize("repeat", ["delete", "take"])
@_no_repairs_for_hints
@simulated(settings_of(**_NO_HINTS))
async def test_repeat_that_finds_a_key_deleted_ends_the_leases(cluster, repeat):
    quorums, document_id = object_quorums(cluster.settings), id_of_key("key")
    await caught_up(cluster)
    await cluster.put("a3", "key", "old", quorums)
    await leased(cluster, document_id, "a1")
    break_link(cluster, "a1", "a3")

    async def end_twice():
        with patch.object(LeaseGrants, "revoke"), pytest.raises(WriteTimeout):
            await cluster.delete_key("a3", "key", quorums, timeout_s=0.3)
        delete = partial(cluster.delete_key, quorums=quorums)
        with pytest.raises(KeyNotFound):
            await (delete if repeat == "delete" else cluster.take_key)("a3", "key", timeout_s=3.0)

    with staying_behind:
        assert await outcomes_during(cluster, end_twice(), "a1", document_id) == {"deleted"}
    await cluster.calm()


@simulated(settings_of(partitions=4))
async def test_node_that_is_cut_off_does_not_report_a_key_as_deleted(cluster):
    document_id = await document(cluster, key="key")
    await cluster.delete("a1", document_id, write=SAFE)
    cluster.cut_off("a3")
    assert await read(cluster, "a3", document_id, SAFE) == "unavailable"
    await cluster.calm()


@simulated(settings_of(partitions=4))
async def test_nodes_of_the_previous_release_get_no_new_requests(cluster):
    document_id = await document(cluster)
    older = tuple(feature for feature in FEATURES if feature != SAFE_LEVEL_FEATURE)
    with patch.object(transport, "FEATURES", older):
        cluster.kill("a1", "a2", "a3")
        await cluster.restart("a1", "a2", "a3")
        await caught_up(cluster)
        with patch.object(LeaseGrants, "grant") as grant:
            for via in cluster.machines:
                found = await cluster.read(via, document_id, read=SAFE)
                assert found.read_result.response_count == 1
        assert not grant.called
        await cluster.lose("a3")
        await cluster.delete(DOCS, document_id, write=SAFE)


# The last node.


@pytest.mark.parametrize("order", ["a1 a2 a3", "a3 a2 a1"])
@simulated(settings_of(partitions=4), seeds=2)
async def test_last_node_serves_after_its_peers_have_died_in_turn(cluster, order):
    *dying, last = order.split()
    kept, ended = await document(cluster), await document(cluster, key="ended")
    await cluster.delete("a1", ended, write=SAFE)
    for name in dying:
        cluster.kill(name)
        await asyncio.sleep(5.0)
    await asyncio.sleep(30.0)
    created = await cluster.create(last, "new", write=SAFE)
    for via in (last, DOCS):
        documents = (kept, ended, created.document_id)
        assert [await read(cluster, via, each, SAFE) for each in documents] == [
            "found",
            "deleted",
            "found",
        ]
    with pytest.raises(Unavailable, match="consistency=one"):
        await cluster.delete(last, kept, write=SAFE)


@_no_repairs_for_hints
@simulated(settings_of(**_NO_HINTS), seeds=2)
async def test_last_node_that_has_missed_a_delete_serves_nothing(cluster):
    document_id = await document(cluster, "a1")
    cluster.cut_off("a1")
    await cluster.delete("a2", document_id, write=SAFE)
    cluster.kill("a2", "a3")
    cluster.loop.network.heal_all()
    assert await outcomes_during(cluster, asyncio.sleep(0), "a1", document_id, 10.0) == {
        "unavailable"
    }
    await cluster.calm()


@_no_repairs_for_hints
@simulated(settings_of(**_NO_HINTS), seeds=2)
async def test_last_node_stops_serving_once_its_peers_may_have_run_again(cluster):
    document_id = await document(cluster)
    for name in ("a2", "a3"):
        cluster.kill(name)
        await asyncio.sleep(5.0)
    assert await read(cluster, "a1", document_id, SAFE) == "found"
    cluster.cut_off("a1")
    for name in ("a2", "a3"):
        cluster.machines[name].start()
    await cluster.until(lambda: cluster.agree("a2", "a3"), 10.0, "they are apart")
    await cluster.delete("a2", document_id, write=SAFE)
    cluster.kill("a2", "a3")
    cluster.loop.network.heal_all()
    assert await outcomes_during(cluster, asyncio.sleep(0), "a1", document_id, 10.0) == {
        "unavailable"
    }
    await cluster.calm()


@simulated(settings_of(partitions=4))
async def test_last_node_is_not_current_while_it_has_stepped_aside(cluster):
    document_id = await document(cluster)
    cluster.kill("a2")
    await asyncio.sleep(5.0)
    states = cluster.nodes["a1"].serving.replica.states
    assert states.is_in_every_majority(0)
    hang_disk(cluster.nodes["a1"])
    await cluster.create("a3", "keeps a commit open", write=1)
    await asyncio.sleep(1.0)
    assert states.aside_count
    assert states.is_in_every_majority(0)
    states.step_aside()
    cluster.cut_off("a3")
    assert await read(cluster, "a1", document_id, SAFE) == "unavailable"
    heal_disk(cluster.nodes["a1"])
    await cluster.calm()


@simulated(settings_of(partitions=4))
async def test_replica_that_has_rejected_a_delete_needs_a_repair_for_its_next_lease(cluster):
    document_id = await document(cluster, "a1")
    states = cluster.nodes["a1"].serving.replica.states
    with staying_behind:
        states.on_missed_delete()
        for _ in range(40):
            assert not states.has_read_lease(0)
            await asyncio.sleep(0.05)
    await leased(cluster, document_id, "a1")


@simulated(settings_of(partitions=4, copies=2))
async def test_node_that_has_missed_the_switch_to_three_copies_serves_no_deleted_document(cluster):
    await caught_up(cluster)
    ids = [(await cluster.create("a1", f"text {n}", write=2)).document_id for n in range(12)]
    document_id = next(each for each in ids if "a3" in cluster.owners(each))
    first, stale = cluster.nodes["a1"], cluster.nodes["a3"].serving.layouts
    adopt = type(stale)._adopt_layout

    def miss_the_switch(self, layout, *rest, **options):
        if self is stale and layout.phase is RebalancePhase.SWITCH:
            return None
        return adopt(self, layout, *rest, **options)

    with patch.object(type(stale), "_adopt_layout", miss_the_switch):
        layouts = first.serving.layouts
        raised = start_raising_copies(layouts.own_region_layout, 3)
        first.process.call(layouts.begin_layout_change, raised)
        await cluster.until(
            lambda: layouts.own_region_layout.phase is RebalancePhase.SWITCH, 120.0, "early"
        )
        cluster.cut_off("a3")
        await asyncio.sleep(5.0)
        await cluster.delete("a1", document_id, write=SAFE)
        assert await read(cluster, "a3", document_id, SAFE) != "found"
    await cluster.calm()


# Writes.


@simulated(settings_of(partitions=4), seeds=2)
async def test_create_has_one_copy_only_once_no_other_node_is_connected(cluster):
    assert (await cluster.create("a1", "healthy", write=SAFE)).acks.acked > 1
    cluster.cut_off("a1")
    with pytest.raises(WriteTimeout, match="no other responded in time"):
        await cluster.create("a1", "unnoticed", write=SAFE)
    await cluster.until(lambda: not cluster.holds_for_up("a1", "a2"), 10.0, "a2 is connected")
    await cluster.until(lambda: not cluster.holds_for_up("a1", "a3"), 10.0, "a3 is connected")
    assert (await cluster.create("a1", "noticed", write=SAFE)).acks.acked == 1
    await cluster.calm()


@simulated(settings_of(5, partitions=4))
async def test_fallback_node_stores_the_second_copy_for_replicas_that_reject_it(cluster):
    first, *others = owners = cluster.ring.owners[0]
    key = next(cluster.keys_of(*owners))
    for name in others:
        cluster.nodes[name].space.is_low_on_space = True
    await cluster.until(
        lambda: all(cluster.nodes[name].serving.replica.disk_low for name in others),
        30.0,
        "not low",
    )
    created = await cluster.create(first, "content", key=key, is_unique=True, write=SAFE)
    assert created.acks.acked > 1


@simulated(settings_of(partitions=4), seeds=2)
async def test_node_that_is_cut_off_neither_deletes_nor_creates_a_chosen_key(cluster):
    document_id = await document(cluster)
    await cluster.lose("a2", "a3")
    with pytest.raises(Unavailable) as deleted:
        await cluster.delete("a1", document_id, write=SAFE)
    with pytest.raises(Unavailable) as created:
        await cluster.create("a1", "content", key="name", write=SAFE)
    assert deleted.value.outcome == created.value.outcome == "not_applied"
    await cluster.create("a1", "unique content", key="unique", is_unique=True, write=SAFE)


@simulated(settings_of(1, copies=1, regions="ab", partitions=4))
async def test_put_is_elected_in_every_region(cluster):
    quorums = object_quorums(cluster.settings)
    await cluster.put("a1", "name", "ann", quorums)
    with pytest.raises(IdempotencyKeyReused):
        await cluster.put("b1", "name", "bob", quorums)
    await cluster.lose("b1")
    with pytest.raises(Unavailable, match="with consistency=quorum it needs only this one"):
        await cluster.put("a1", "other", "cy", quorums)
    await cluster.create("a1", "content", key="created", write=SAFE)


@pytest.mark.parametrize("ending", ["erasing delete", "take at home"])
@simulated(settings_of(regions="abc", partitions=4))
async def test_erasure_waits_for_each_region_that_is_reachable(cluster, ending):
    await caught_up(cluster)
    created = await cluster.create("a1", "private", home="a", write=2, each_region=True)
    await cluster.lose(*cluster.region("c"))
    if ending == "take at home":
        await cluster.take("a1", created.document_id)
    else:
        await cluster.delete("a1", created.document_id, write=SAFE, erase=True)
    with pytest.raises(DocumentDeleted):
        await cluster.read("b1", created.document_id, read=SAFE)
    assert cluster.nodes["b2"].stored(created.document_id).create is None


@pytest.mark.slow
@simulated(replace(settings_of(30, partitions=256), initial_placement="grouped"), seeds=1)
async def test_node_of_a_large_cluster_gets_all_its_leases_from_one_peer(cluster):
    await caught_up(cluster)
    node, asked = cluster.nodes["a1"], []
    states = node.serving.replica.states
    intercept(cluster, "a1", Op.READ_LEASE, lambda send, peer: (asked.append(peer), send()))
    owned = [*filter(states.owns, range(256))]
    for step in range(200):
        if step == 100:
            asked.clear()
        leased = node.process.context.copy().run(lambda: [*filter(states.has_read_lease, owned)])
        await asyncio.sleep(0.02)
    assert (leased, len(set(asked))) == (owned, 1)
    assert len(asked) <= 10


@pytest.mark.parametrize("alone", ["a1", "a2", "a3"])
@simulated(settings_of(partitions=1), seeds=1)
async def test_document_service_passes_over_a_node_that_is_cut_off(cluster, alone):
    document_id = await document(cluster, key="old")
    cluster.loop.network.partition([alone], [name for name in cluster.nodes if name != alone])
    await asyncio.sleep(5)
    assert await read(cluster, DOCS, document_id, SAFE) == "found"
    await cluster.create(DOCS, "new", key="new", write=SAFE)
    await cluster.delete(DOCS, document_id, write=SAFE)
    assert await read(cluster, DOCS, document_id, SAFE) == "deleted"


@pytest.mark.parametrize("alone", ["a1", "a2", "a3"])
@simulated(settings_of(partitions=1), seeds=1)
async def test_document_services_takes_pass_over_a_node_that_is_cut_off(cluster, alone):
    document_id, secrets = await document(cluster), cluster.secrets
    taken, withdrawn = await secrets.create("a1", 600), await secrets.create("a1", 600)
    await asyncio.sleep(1)
    cluster.loop.network.partition([alone], [name for name in cluster.nodes if name != alone])
    await asyncio.sleep(5)
    await cluster.take(DOCS, document_id)
    await secrets.take(DOCS, taken)
    await secrets.withdraw(DOCS, withdrawn)
    assert await secrets.status(DOCS, taken) == "taken"
    assert await read(cluster, DOCS, document_id, SAFE) == "deleted"
