"""A node trusts its disk only as long as other nodes confirm it."""

import asyncio
from math import inf
from unittest import mock

import pytest

from docservice.outcomes import DocumentNotFound, FoundDocument
from kvnode.admin.reports import report_status
from kvnode.errors import StoreError
from kvnode.rpc.response_types import FetchResult
from kvnode.state.cluster_state import Incarnations, decode_incarnations
from kvnode.storage.identity import ReplacedDatabaseMarker
from kvnode.storage.keys import PEER_INCARNATION_PREFIX, REPLACED_DATABASE_MARKER_KEY
from kvnode.topology.ids import NodeId
from kvnode.topology.settings import HintSettings
from kvnode.views.cluster import node_view_from_status
from kvnode.views.doctor import diagnose
from tests.simulation.checker.history import NoAnswer
from tests.simulation.cluster import settings_of
from tests.simulation.run import simulated
from tests.simulation.support.lifecycle import PURGED_WITHIN_S, ending, holders, purged, rebuilt
from tests.simulation.support.repairs import OFTEN

LINK_S = 0.5


async def shown(cluster, node, document_id):
    """The answer of a node to a read at R=1, or the error."""
    try:
        return await cluster.read(node, document_id)
    except (StoreError, NoAnswer) as error:
        return error


@pytest.mark.slow
@pytest.mark.parametrize("away", ["cut off", "paused", "suspended"])
@simulated(ending(hints=HintSettings(window_s=5.0)), seeds=4)
async def test_long_absent_node_serves_no_purged_document(cluster, away):
    """The node fences itself before the others purge, even if requests waited in its sockets.

    The monotonic clock of a suspended machine stands still, as on Linux, but leases end.
    """
    doomed = await cluster.create("a1", "deleted while a3 was away", write=3)
    kept = await cluster.create("a1", "kept", write=3)
    away_s = cluster.loop.time()
    if away == "cut off":
        cluster.loop.network.partition(["a3"], ["a1", "a2"])
        assert not isinstance(await shown(cluster, "a3", kept.document_id), StoreError)
    else:
        cluster.pause("a3")
    await cluster.delete("a1", doomed.document_id, write=2)
    await cluster.until(
        lambda: holders(cluster, doomed.document_id) == ["a3"], 2 * PURGED_WITHIN_S, "not purged"
    )
    if away == "cut off":
        assert isinstance(await shown(cluster, "a3", doomed.document_id), StoreError)
        cluster.loop.network.heal_all()
    else:
        slept_s = cluster.loop.time() - away_s if away == "suspended" else 0.0
        cluster.nodes["a3"].clock.sleep(slept_s)
        cluster.resume("a3")
    give_up_s = cluster.loop.time() + PURGED_WITHIN_S
    while holders(cluster, doomed.document_id):
        answer = await shown(cluster, "a3", doomed.document_id)
        assert not isinstance(answer, FoundDocument), answer
        assert cluster.loop.time() < give_up_s
        await asyncio.sleep(0.001)
    await rebuilt(cluster, "a3", (doomed.document_id, kept.document_id))
    assert cluster.nodes["a3"].events("node.fenced")


@simulated(ending(), seeds=4)
async def test_restarted_node_waits_for_all_connected_peers_to_verify_its_disk(cluster):
    """One replica has missed an incarnation and responds first. The other replica knows of it."""
    copy = dict(cluster.nodes["a3"].disk.values)
    cluster.loop.network.partition(["a1"], ["a2", "a3"])
    cluster.kill("a3")
    cluster.nodes["a3"].start()
    await cluster.until(lambda: cluster.agree("a2", "a3"), 30.0, "a2 and a3 are apart")
    created = await cluster.create("a3", "on a2 and a3", write=2)
    cluster.replace_disk("a3", copy)
    cluster.loop.network.heal_all()
    cluster.loop.network.latency_s["a2", "a3"] = (LINK_S, LINK_S)
    cluster.nodes["a3"].start()
    for _ in range(400):
        if cluster.nodes["a3"].documents is not None:
            answer = await shown(cluster, "a3", created.document_id)
            assert not isinstance(answer, DocumentNotFound), answer
        await asyncio.sleep(0.01)
    await rebuilt(cluster, "a3", (created.document_id,))


@simulated(ending(), seeds=4)
async def test_node_on_an_old_disk_copy_is_fenced_by_a_peer_that_knows_its_restart_from_gossip(
    cluster,
):
    """An old copy is detected even if all nodes that saw the incarnation directly are down."""
    copy = dict(cluster.nodes["a3"].disk.values)
    disks = [cluster.nodes[name].disk.values for name in ("a1", "a2")]
    incarnations = PEER_INCARNATION_PREFIX + b"a3"
    first = disks[1][incarnations]
    cluster.loop.network.partition(["a1"], ["a3"])
    cluster.kill("a3")
    cluster.nodes["a3"].start()
    await cluster.until(
        lambda: disks[1][incarnations] != first, 30.0, "a2 has not met a3's incarnation"
    )
    await cluster.until(
        lambda: len({decode_incarnations(disk[incarnations])[-1] for disk in disks}) == 1,
        10.0,
        "a1 has not heard of it",
    )
    cluster.kill("a2", "a3")
    cluster.replace_disk("a3", copy)
    cluster.loop.network.heal_all()
    cluster.nodes["a3"].start()
    await cluster.until(
        lambda: bool(cluster.nodes["a3"].events("node.fenced")), 20.0, "a3 is not untrusted"
    )


def in_doubt(cluster):
    """List the nodes that suspect that their own disk is an old copy."""
    return [
        one.name
        for one in cluster.alive()
        if report_status(one.serving).copied_files_detected_at_ms
    ]


async def restored(cluster, *names, where=b"restored"):
    """Kill nodes, and start them again on copies of their files."""
    for name in names:
        cluster.kill(name)
    for name in names:
        cluster.nodes[name].space.where = where
        cluster.nodes[name].start()
    await cluster.until(lambda: cluster.agree(*cluster.nodes), 30.0, "they are apart")


async def placed(cluster):
    """Wait until all nodes have recorded the location of their files."""
    await restored(cluster, *cluster.nodes, where=b"here")
    assert in_doubt(cluster) == []


@simulated(ending(), seeds=4)
async def test_operator_must_unfence_the_nodes_after_all_disks_are_restored_from_snapshots(cluster):
    """No node knows more than its disk. Each stays fenced across restarts until it is trusted."""
    await placed(cluster)
    await restored(cluster, "a1", "a2", "a3")
    assert in_doubt(cluster) == ["a1", "a2", "a3"]
    await restored(cluster, "a2")
    await asyncio.sleep(5.0)
    assert in_doubt(cluster) == ["a1", "a2", "a3"]
    for name in ("a1", "a2", "a3"):
        serving = cluster.nodes[name].serving
        serving.background.ledger.unfence_all()
        assert name not in in_doubt(cluster)
    # It is on their disks by then.
    await asyncio.sleep(1.0)
    await restored(cluster, "a1", "a2", "a3")
    assert in_doubt(cluster) == []


@simulated(ending(), seeds=4)
async def test_node_restored_from_a_snapshot_is_rebuilt_and_unfenced_automatically(cluster):
    """This holds even if its peers were started again after the copy was made."""
    await placed(cluster)
    copy = dict(cluster.nodes["a3"].disk.values)
    for name in ("a3", "a1", "a2"):
        await restored(cluster, name, where=b"here")
    cluster.replace_disk("a3", copy)
    await restored(cluster, "a3")
    await cluster.until(lambda: cluster.nodes["a3"].events("node.rebuilt"), 60.0, "fenced")
    assert in_doubt(cluster) == []


@simulated(ending(), seeds=4)
async def test_disks_restored_one_at_a_time_are_rebuilt_automatically(cluster):
    """The other nodes keep running, and know what was on the disks."""
    await placed(cluster)
    for name in cluster.nodes:
        await restored(cluster, name)
        await cluster.until_none(lambda: in_doubt(cluster), 10.0)


@simulated(ending(), seeds=2)
async def test_doctor_suggests_no_snapshot_that_would_bring_purged_documents_back(cluster):
    """The snapshot fences both rebuilt peers. Regression: it was chosen for its many documents."""
    doomed = [(await cluster.create("a1", f"doomed {n}", write=3)).document_id for n in range(3)]
    kept = (await cluster.create("a1", "kept", write=3)).document_id
    snapshot = await cluster.copied("a3")
    for document_id in doomed:
        await cluster.delete("a1", document_id, write=3)
    for document_id in doomed:
        await purged(cluster, document_id)
    for name in ("a1", "a2"):
        await cluster.copied(name)
        await asyncio.sleep(3.0)
        cluster.wipe(name)
        # This has the effect of a snapshot that is older than the history of starts.
        with mock.patch.object(Incarnations, "learn_own_history"):
            cluster.nodes[name].start()
            await rebuilt(cluster, name, (kept,), doomed)
    cluster.replace_disk("a3", snapshot)
    cluster.nodes["a3"].start()
    await asyncio.sleep(3.0)
    # The evidence must outlast a restart, which is the first thing that an operator tries.
    for name in cluster.nodes:
        await cluster.copied(name)
    await asyncio.sleep(3.0)
    views = [
        node_view_from_status(one.own, report_status(one.serving)) for one in cluster.nodes.values()
    ]
    findings = diagnose(cluster.settings, views, {"a": cluster.ring.owners})
    (stuck,) = (finding for finding in findings if finding.code == "copies-doubted")
    cluster.nodes[stuck.values["fullest"]].serving.background.ledger.unfence_all()
    for name in cluster.nodes:
        await rebuilt(cluster, name, (kept,), doomed)
        assert isinstance(await shown(cluster, name, kept), FoundDocument)


@simulated(OFTEN, seeds=3)
async def test_node_is_not_rebuilt_from_a_peer_whose_disk_may_be_an_old_copy(cluster):
    """The peer responds "unknown" to fetches, which does not mean that it has no records."""
    created = await cluster.create("a1", "only a3 has it", write=3)
    cluster.kill("a1", "a2")
    partitions = cluster.ring.partitions
    cluster.wipe("a1")
    in_doubt, machine = cluster.nodes["a3"].serving, cluster.nodes["a1"]
    in_doubt.replica.states.leased_until_s = [-inf] * partitions
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(in_doubt.lease_manager, "_renew_lease", lambda partition: None)
        machine.start()
        await cluster.until(lambda: bool(machine.events("node.fenced")), 10.0, "not untrusted")
        await asyncio.sleep(5.0)
        assert len(machine.serving.background.ledger.fenced_partitions()) == partitions
    await rebuilt(cluster, "a1", (created.document_id,))
    assert machine.stored(created.document_id) is not None


@simulated(OFTEN, seeds=3)
async def test_two_nodes_with_empty_disks_wait_for_the_replica_that_has_data(cluster):
    """Their databases are marked as new.

    Otherwise each would confirm any incarnation of the other.
    """
    created = await cluster.create("a1", "only a3 has it", write=3)
    cluster.kill("a1", "a2", "a3")
    for name in ("a1", "a2"):
        replaced = ReplacedDatabaseMarker(0, "an operator replaced it", "").encode()
        cluster.replace_disk(
            name, cluster.nodes[name].empty | {REPLACED_DATABASE_MARKER_KEY: replaced}
        )
        cluster.nodes[name].start()
    machine = cluster.nodes["a1"]
    await cluster.until(
        lambda: machine.documents is not None and machine.serving.transport.connected(NodeId("a2")),
        10.0,
        "they do not start",
    )
    for _ in range(40):
        said = machine.serving.replica.fetch(created.document_id, None)
        assert said[0] is FetchResult.UNKNOWN, "of a document that it has never heard of"
        await asyncio.sleep(0.1)
    cluster.nodes["a3"].start()
    await rebuilt(cluster, "a1", (created.document_id,))
    assert machine.stored(created.document_id) is not None


@pytest.mark.parametrize("replaced", [("a2", "a3"), ("a1", "a2", "a3")])
@simulated(settings_of(partitions=1), seeds=2)
async def test_old_snapshot_fences_no_peer_whose_disk_was_rebuilt_since(cluster, replaced):
    """The snapshot knows only early starts of its peers, which their new disks must learn."""
    document_id = (await cluster.create("a2", "kept", write=3)).document_id
    snapshot = await cluster.copied("a1")
    for name in "a2", "a3":
        cluster.kill(name)
        await cluster.restart(name)
    for name in replaced:
        cluster.wipe(name)
        await cluster.restart(name)
        await rebuilt(cluster, name, (document_id,))
    cluster.replace_disk("a1", snapshot)
    cluster.nodes["a1"].start()
    for _ in range(100):
        await asyncio.sleep(0.1)
        assert not any(
            cluster.nodes[name].serving.replica.states.fenced[0] for name in ("a2", "a3")
        )
    await rebuilt(cluster, "a1", (document_id,))
    assert isinstance(await cluster.read("a1", document_id, read=3), FoundDocument)
