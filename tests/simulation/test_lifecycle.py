"""Deletion and expiry: documents stay deleted, expired ones vanish, and disk space is freed."""

import asyncio

import pytest

from docservice.outcomes import DocumentDeleted, DocumentNotFound
from kvnode.errors import Unavailable
from kvnode.model.codec import encode
from kvnode.replica.hints import encode_hint
from kvnode.replica.quarantine import QuarantineState
from kvnode.rpc.connection import RpcFailure
from kvnode.rpc.liveness import HEARTBEAT_TIMEOUT_S
from kvnode.rpc.merges import MergeBatcher
from kvnode.rpc.operations import Op
from kvnode.rpc.requests import Requester
from kvnode.storage.keys import hint_key
from kvnode.topology.ids import NodeId, partition_of, uuid7
from kvnode.topology.settings import AntiEntropySettings, HintSettings, LifecycleSettings
from tests.simulation.catching_up import staying_behind
from tests.simulation.clocks import HOUR_S, NOTICED_S, jump
from tests.simulation.cluster import settings_of
from tests.simulation.forwarding import not_forwarding
from tests.simulation.machine import COMMIT_LATENCY_S
from tests.simulation.ports import START_MS
from tests.simulation.run import simulated
from tests.simulation.support.lifecycle import (
    PURGED_WITHIN_S,
    RETENTION_S,
    ending,
    holders,
    purged,
    rebuilt,
)
from tests.simulation.support.reads import read


@simulated(ending(), seeds=2)
async def test_expired_document_is_unreadable_and_then_purged(cluster):
    """This includes a replica that was down for the whole TTL. Nothing resurrects the document."""
    await cluster.lose("a3")
    created = await cluster.create("a1", "short-lived", ttl_s=10, write=2)
    document_id = created.document_id
    assert (await cluster.read("a2", document_id)).stored_document.content == b"short-lived"
    await asyncio.sleep(15.0)
    with pytest.raises((DocumentDeleted, DocumentNotFound)):
        await cluster.read("a1", document_id)
    # The hints for it arrive now.
    await cluster.restart("a3")
    await cluster.until_none(lambda: holders(cluster, document_id), 30.0)
    await asyncio.sleep(20.0)
    assert not holders(cluster, document_id)


@simulated(ending(), seeds=2)
async def test_purge_waits_for_a_down_node(cluster):
    """Scenario 12, dark data: the node returns with the document, and learns of the delete."""
    created = await cluster.create("a1", "known to all", write=3)
    document_id = created.document_id
    await cluster.lose("a3")
    await cluster.delete("a1", document_id, write=2)
    await asyncio.sleep(PURGED_WITHIN_S)
    partition = partition_of(document_id, cluster.ring.partitions)
    vetoes = [machine.serving.background.purge.vetoes.get(partition) for machine in cluster.alive()]
    # These are the vetoes because of a3.
    assert [veto.reason for veto in vetoes if veto is not None] == ["hints"]
    assert holders(cluster, document_id) == ["a1", "a2", "a3"]
    await cluster.restart("a3")
    await purged(cluster, document_id)


@simulated(ending(), seeds=2)
async def test_purge_is_postponed_if_an_absent_node_returns_during_the_vote(cluster):
    """The node did not vote, and is trusted again. It may have a copy without the tombstone."""
    created = await cluster.create("a1", "deleted", write=3)
    await cluster.delete("a1", created.document_id, write=3)
    await cluster.lose("a3")
    voted = []
    send_all = Requester.send_all

    async def until_it_returns(self, nodes, op, fields):
        answers = await send_all(self, nodes, op, fields)
        if op is Op.PROMISE and not any(
            isinstance(one, RpcFailure) or one.veto for _, one in answers
        ):
            voted.append("a3" in nodes)
        return answers

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Requester, "send_all", until_it_returns)
        for machine in cluster.alive():
            purge = machine.serving.background.purge
            patch.setattr(
                purge, "_is_down_beyond_retention", lambda node: node == "a3" and not voted
            )
        await cluster.until(lambda: bool(voted), PURGED_WITHIN_S, "nothing is purged")
        assert not voted[0]
        await asyncio.sleep(5.0)
        assert holders(cluster, created.document_id) == ["a1", "a2", "a3"]


@simulated(ending(), seeds=2)
async def test_isolated_replica_purges_nothing(cluster):
    """It considers the other replicas absent. Its purge would get the healthy nodes fenced."""
    created = await cluster.create("a1", "known to all", write=3)
    document_id = created.document_id
    await cluster.delete("a1", document_id, write=3)
    cluster.loop.network.partition(["a3"], ["a1", "a2"])
    await cluster.until(
        lambda: holders(cluster, document_id) == ["a3"],
        2 * PURGED_WITHIN_S,
        lambda: (holders(cluster, document_id), cluster.nodes["a3"].stored(document_id)),
    )
    await asyncio.sleep(PURGED_WITHIN_S)
    assert holders(cluster, document_id) == ["a3"]
    partition = partition_of(document_id, cluster.ring.partitions)
    veto = cluster.nodes["a3"].serving.background.purge.vetoes[partition]
    assert (veto.node, veto.reason) == ("a3", "minority")


@simulated(ending(5, hints=HintSettings(window_s=5.0), partitions=1, copies=5), seeds=3)
async def test_isolated_replicas_do_not_promise_a_purge_to_each_other(cluster):
    """The promise would keep the voter from being fenced when it learns of the majority's purge.

    The proposer restarts, so that it finds no node absent and keeps proposing.
    """
    earlier = await cluster.create("a1", "deleted everywhere", write=3)
    document_id = (await cluster.create("a1", "deleted by the majority", write=3)).document_id
    await cluster.delete("a1", earlier.document_id, write=3)
    proposer, voter, *majority = cluster.owners(document_id)
    cluster.loop.network.partition([proposer, voter], majority)
    await cluster.delete(majority[0], document_id, write=2)
    await asyncio.sleep(RETENTION_S)
    cluster.kill(proposer)
    cluster.nodes[proposer].start()
    await cluster.until(
        lambda: set(holders(cluster, document_id)) == {proposer, voter},
        PURGED_WITHIN_S,
        "the majority has not purged",
    )
    await cluster.heal()
    await purged(cluster, document_id)


@pytest.mark.parametrize("commit_latency_s", [COMMIT_LATENCY_S, (0.3, 0.3)])
@simulated(ending(hints=HintSettings(window_s=5.0)), seeds=3)
async def test_long_absent_node_is_fenced_and_resurrects_nothing(cluster, commit_latency_s):
    """The node's peers have purged without it. It has the document, and never saw the delete.

    A quarantined copy is not served, even while it is still being written to a slow disk.
    """
    doomed = await cluster.create("a1", "deleted while a3 was away", write=3)
    kept = await cluster.create("a1", "kept", write=3)
    await cluster.lose("a3")
    await cluster.delete("a1", doomed.document_id, write=2)
    await cluster.until(
        lambda: holders(cluster, doomed.document_id) == ["a3"],
        2 * PURGED_WITHIN_S,
        lambda: [machine.serving.background.purge.vetoes for machine in cluster.alive()],
    )
    cluster.nodes["a3"].commit_latency_s = commit_latency_s
    cluster.nodes["a3"].start()
    await rebuilt(cluster, "a3", [kept.document_id], gone=[doomed.document_id])
    # The node may have become ready only after the last read.
    await rebuilt(cluster, "a3", [kept.document_id], gone=[doomed.document_id])
    assert holders(cluster, doomed.document_id) == []
    assert len(holders(cluster, kept.document_id)) == 3
    assert cluster.nodes["a3"].events("node.fenced")
    assert cluster.nodes["a3"].events("node.rebuilt")


@simulated(
    ending(hints=HintSettings(target_bytes_max=0), partitions=1, sweep_interval_s=0.02), seeds=2
)
async def test_delete_known_only_to_a_returning_node_is_not_lost(cluster):
    """The delete was acknowledged. The node is fenced, but its peers still get the tombstone."""
    created = await cluster.create("a1", "deleted on a1 alone", write=3)
    cluster.loop.network.partition(["a1"], ["a2", "a3"])
    await cluster.delete("a1", created.document_id, write=1)
    cluster.kill("a1")
    cluster.loop.network.heal_all()
    await cluster.noticed("a1")
    other = await cluster.create("a2", "deleted by its peers", write=2)
    await asyncio.sleep(2 * RETENTION_S)
    await cluster.delete("a2", other.document_id, write=2)
    await purged(cluster, other.document_id)
    assert holders(cluster, created.document_id) == ["a1", "a2", "a3"]
    cluster.nodes["a1"].start()
    await rebuilt(cluster, "a1", [])
    assert cluster.nodes["a1"].events("node.fenced")
    await asyncio.sleep(1.0)
    for name in cluster.nodes:
        with pytest.raises(DocumentDeleted):
            await cluster.read(name, created.document_id, read=3)
    await purged(cluster, created.document_id)


async def plant_hint_of_purged_document(cluster, *, age_s=0.0):
    """Purge a document, then stop the node that is not its owner and put a hint on its disk."""
    created = await cluster.create("a1", "deleted for good", write=3)
    document_id, record = created.document_id, cluster.nodes["a1"].stored(created.document_id)
    assert record is not None
    (outsider,) = [name for name in cluster.nodes if name not in cluster.owners(document_id)]
    target = cluster.owners(document_id)[0]
    await cluster.delete(target, document_id, write=3)
    await purged(cluster, document_id)
    cluster.kill(outsider)
    held_ms = cluster.nodes[outsider].clock.wall_ms() - int(1000 * age_s)
    hint = encode_hint(held_ms, encode(document_id, record))
    key = hint_key(NodeId(target), document_id)
    cluster.nodes[outsider].disk.values[key] = hint
    cluster.nodes[outsider].disk.sorted_keys.append(key)
    cluster.nodes[outsider].disk.sorted_keys.sort()
    return document_id, outsider, target


@simulated(ending(4), seeds=2)
async def test_isolated_node_does_not_serve_an_old_hint_of_a_purged_document(cluster):
    document_id, outsider, _ = await plant_hint_of_purged_document(cluster, age_s=RETENTION_S)
    cluster.loop.network.partition([outsider], cluster.owners(document_id))
    cluster.nodes[outsider].start()
    await asyncio.sleep(2 * HEARTBEAT_TIMEOUT_S)
    with pytest.raises(Unavailable):
        await cluster.read(outsider, document_id)


@simulated(ending(4), seeds=2)
async def test_hint_on_an_old_disk_is_quarantined_and_not_served_if_its_document_was_purged(
    cluster,
):
    """A restored directory contains a hint for a document that was deleted and purged long ago."""
    document_id, outsider, target = await plant_hint_of_purged_document(cluster)
    await cluster.restart(outsider)
    quarantine = cluster.nodes[target].serving.replica.quarantine
    await cluster.until(
        lambda: quarantine.counts[QuarantineState.ORPHAN] == 1, 20.0, lambda: quarantine.counts
    )
    await cluster.until(
        lambda: bool(cluster.nodes[target].events("orphan.quarantined")), 1.0, "no line"
    )
    assert not holders(cluster, document_id)
    for name in cluster.nodes:
        with pytest.raises(DocumentNotFound):
            await cluster.read(name, document_id)


@simulated(ending(), seeds=3)
async def test_node_on_an_old_disk_snapshot_resurrects_nothing(cluster):
    """The disk is restored after a purge. The node is fenced before it serves, and then rebuilt."""
    doomed = await cluster.create("a1", "deleted for good", write=3)
    kept = await cluster.create("a1", "kept", write=3)
    copy = await cluster.copied("a3")
    later = await cluster.create("a2", "written after the copy", write=3)
    await cluster.delete("a1", doomed.document_id, write=3)
    await purged(cluster, doomed.document_id)
    cluster.replace_disk("a3", copy)
    cluster.nodes["a3"].start()
    await rebuilt(cluster, "a3", [kept.document_id], gone=[doomed.document_id])
    assert cluster.nodes["a3"].events("node.fenced")
    assert holders(cluster, doomed.document_id) == []
    for one in (kept, later):
        assert len(holders(cluster, one.document_id)) == 3
    with pytest.raises(DocumentNotFound):
        await cluster.read("a3", doomed.document_id)


@simulated(ending())
async def test_old_disk_serves_nothing_while_no_peer_can_check_it(cluster):
    doomed = (await cluster.create("a1", "purged", write=3)).document_id
    copy = await cluster.copied("a3")
    await cluster.delete("a1", doomed, write=3)
    await purged(cluster, doomed)
    cluster.replace_disk("a3", copy)
    cluster.cut_off("a3")
    cluster.nodes["a3"].start()
    await asyncio.sleep(5.0)
    assert await read(cluster, "a3", doomed) == "unavailable", "it served data which is gone"
    await cluster.heal()


@pytest.mark.parametrize("wiped", [True, False], ids=["wiped", "old copy"])
@simulated(ending(), seeds=2)
async def test_stale_disk_is_fenced_even_after_many_isolated_restarts(cluster, wiped):
    """Each restart brings its start count closer to the one that other nodes know (I22)."""
    copy = await cluster.copied("a3")
    created = await cluster.create("a1", "written after the copy", write=3)
    cluster.replace_disk("a3", cluster.nodes["a3"].empty if wiped else copy)
    cluster.loop.network.partition(["a3"], ["a1", "a2"])
    for _ in range(4):
        cluster.nodes["a3"].start()
        await asyncio.sleep(0.5)
        cluster.kill("a3")
    cluster.loop.network.heal_all()
    cluster.nodes["a3"].start()
    await rebuilt(cluster, "a3", [created.document_id])
    assert cluster.nodes["a3"].events("node.fenced")
    assert len(holders(cluster, created.document_id)) == 3


@simulated(ending(), seeds=2)
async def test_two_wiped_replicas_are_rebuilt_from_the_third(cluster):
    """Both are fenced and have no data for each other, so they must not wait for each other."""
    created = await cluster.create("a1", "kept", write=3)
    cluster.wipe("a2", "a3")
    for name in ("a2", "a3"):
        cluster.nodes[name].start()
    for name in ("a2", "a3"):
        await rebuilt(cluster, name, [created.document_id])
    assert len(holders(cluster, created.document_id)) == 3


@simulated(ending(partitions=1), seeds=2)
async def test_replica_that_voted_for_a_tombstone_purge_is_not_fenced_after_a_power_cut(cluster):
    """A replica that forgot its promise would be fenced when it learns of the purge."""
    created = await cluster.create("a1", "purged", write=3)
    await cluster.delete("a1", created.document_id, write=3)
    proposer, _, slow = cluster.owners(created.document_id)
    cluster.nodes[slow].commit_latency_s = (0.3, 0.3)
    lifecycle = cluster.nodes[proposer].serving.replica.lifecycle
    await cluster.until(
        lambda: lifecycle.purge_state(0).purged_up_to_bucket, PURGED_WITHIN_S, "no purge"
    )
    cluster.power_off(slow, tearing=False)
    cluster.nodes[slow].commit_latency_s = COMMIT_LATENCY_S
    await cluster.restart(slow)
    await purged(cluster, created.document_id)
    assert not cluster.nodes[slow].events("node.fenced"), "it forgot its promise"


#: Nodes repair only on request, and the coordinator is a fallback node, which schedules no repair.
_SETTINGS = settings_of(
    4,
    partitions=4,
    hints=HintSettings(total_bytes_max=0),
    antientropy=AntiEntropySettings(interval_s=36_000.0),
    lifecycle=LifecycleSettings(
        tombstone_retention_s=3.0, purge_bucket_s=1.0, sweep_interval_s=0.2
    ),
)
_DUE_S = 9.0
_SLOW_S = 3.0
#: After this long a silence a node closes the connection.
_SILENT_S = HEARTBEAT_TIMEOUT_S + 1.0


@staying_behind
@simulated(_SETTINGS)
async def test_stale_copy_pushed_during_a_purge_does_not_resurrect_the_document(cluster):
    """Regression: a copy that came from a replica was not checked against the purge mark."""
    send = MergeBatcher.send
    first, second, third = _owners(cluster)
    document_id = await _created(cluster, without=())
    await _deleted(cluster, document_id, without=(third,))

    def slowly(self, targets, *what, **how):
        if how.get("sender_purged") is not None and targets[0].node == second:
            _overtake(cluster, (third, second), first)
        send(self, targets, *what, **how)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(MergeBatcher, "send", slowly)
        await _purged_meanwhile(cluster, third, second, document_id)


@staying_behind
@simulated(_SETTINGS)
async def test_stale_copy_fetched_during_a_purge_does_not_resurrect_the_document(cluster):
    """Regression: a record requested before the purge was accepted after it."""
    send = Requester.send
    first, second, third = _owners(cluster)
    document_id = await _created(cluster, without=(third,))
    await _deleted(cluster, document_id, without=(second, third))

    def slowly(self, peer, op, *what):
        if op is Op.FETCH and peer == second:
            _overtake(cluster, (second, third), first)
        return send(self, peer, op, *what)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Requester, "send", slowly)
        await _purged_meanwhile(cluster, third, second, document_id)


def _owners(cluster):
    """The owners, in the order in which they propose a purge."""
    first, second, third = cluster.ring.owners[0]
    return first, second, third


def _fallback(cluster):
    (name,) = (name for name in cluster.nodes if name not in cluster.ring.owners[0])
    return name


async def _created(cluster, without):
    key = next(cluster.keys_of(*_owners(cluster)))
    created = []

    async def create(via, write):
        made = await cluster.create(via, "deleted", key=key, write=write, sloppy=False)
        created.append(made.document_id)

    await _missed_by(cluster, without, create)
    return created[0]


async def _deleted(cluster, document_id, without):
    async def delete(via, write):
        await cluster.delete(via, document_id, write=write, sloppy=False)

    await _missed_by(cluster, without, delete)
    await asyncio.sleep(_DUE_S)


async def _missed_by(cluster, missed, write):
    """Write to all replicas except the given ones, which don't get the write later either."""
    network, via = cluster.loop.network, _fallback(cluster)
    for name in missed:
        network.cut(via, name)
    with not_forwarding:
        await write(via, 3 - len(missed))
    # What was on its way is lost with its connection.
    await asyncio.sleep(_SILENT_S)
    network.heal_all()
    await cluster.ready()


def _compare(cluster, name, *peers):
    antientropy = cluster.nodes[name].serving.background.antientropy
    for peer in peers:
        antientropy.rounds[peer].next_round_at_s = 0.0
    # The service remembers when the next round is due, until it reviews who its peers are.
    antientropy.layout_changed()


def _overtake(cluster, slow, first):
    """Slow down a link, and let the replica that has the tombstone repair with both others."""
    if slow not in cluster.loop.network.latency_s:
        cluster.loop.network.latency_s[slow] = (_SLOW_S, _SLOW_S)
        _compare(cluster, first, *slow)


async def _purged_meanwhile(cluster, behind, peer, document_id):
    """Let the stale replica repair first. In the end the document is gone everywhere."""
    latency_s = cluster.loop.network.latency_s
    _compare(cluster, behind, peer)
    await cluster.until(lambda: bool(latency_s), 5.0, "nothing is on its way")
    await asyncio.sleep(0.9 * _SLOW_S)
    assert holders(cluster, document_id) == [], "not purged meanwhile"
    await asyncio.sleep(_SLOW_S)
    assert holders(cluster, document_id) == []
    with pytest.raises(DocumentNotFound):
        await cluster.read(peer, document_id, read=2)


@simulated(seeds=4)
async def test_delete_of_an_id_with_a_far_future_timestamp_stores_no_tombstone(cluster):
    """Such a tombstone would force every later create to look up its own id on disk.

    Wrong clocks generate such ids, and their documents can still be deleted.
    """
    made_up = uuid7(START_MS + 10**9, bytes(10))
    await cluster.delete("a1", made_up)
    assert not holders(cluster, made_up)
    jump(cluster, HOUR_S)
    await asyncio.sleep(NOTICED_S)
    early = await cluster.create("a1", "of a wrong clock")
    jump(cluster, -HOUR_S)
    await asyncio.sleep(NOTICED_S)
    await cluster.delete("a2", early.document_id, write=2)
    with pytest.raises(DocumentDeleted):
        await cluster.read("a3", early.document_id, read=2)


@simulated()
async def test_quorum_read_reports_a_delete_only_after_a_quorum_stores_the_tombstone(cluster):
    """Otherwise a later quorum without the tombstone's only replica would find the document."""
    document_id = (await cluster.create("a1", "deleted on one replica", write=3)).document_id
    await cluster.lose("a2", "a3")
    await cluster.delete("a1", document_id)
    with pytest.raises(Unavailable):
        await cluster.read("a1", document_id, read=2, sloppy=False)
    # The read alone must bring the tombstone to a second replica.
    cluster.nodes["a1"].serving.background.handoff._should_process_hints_for = lambda _: False
    await cluster.restart("a2")
    with pytest.raises(DocumentDeleted):
        await cluster.read("a1", document_id, read=2, sloppy=False)
    await cluster.lose("a1")
    await cluster.restart("a3")
    with pytest.raises(DocumentDeleted):
        await cluster.read("a3", document_id, read=2, sloppy=False)
