"""A disk that leaves the cluster is either erased, or named until an operator has wiped it."""

import asyncio
from functools import partial
from unittest.mock import patch

import pytest

from kvnode.admin.erasure_routes import erasure_status
from kvnode.admin.health import findings_by_check
from kvnode.errors import AdminRequestRefused
from kvnode.rpc.operations import Op
from kvnode.services.layout.departure import Departure
from kvnode.storage.commit import DiskErasureFailed
from kvnode.storage.identity import ReplacedDatabaseMarker
from kvnode.storage.keys import REPLACED_DATABASE_MARKER_KEY, record_key
from kvnode.topology.settings import AntiEntropySettings, LifecycleSettings
from kvnode.views.erasure import ErasureStatusRequest
from kvnode.views.findings import describe_finding
from tests.simulation.cluster import settings_of
from tests.simulation.run import simulated
from tests.simulation.strikes import say
from tests.simulation.support.erasure import keep_old_values, traces
from tests.simulation.support.interception import intercept
from tests.simulation.support.rebalancing import begin, changed

REPAIRED = AntiEntropySettings(interval_s=4.0)
THREE, FOUR = (settings_of(nodes, partitions=4, antientropy=REPAIRED) for nodes in (3, 4))


def unwiped(cluster, name):
    return {entry.node: entry.reason for entry in cluster.nodes[name].serving.unwiped_nodes()}


async def until_all_name(cluster, *names, observers=None):
    observers = observers or [machine.name for machine in cluster.alive()]
    await cluster.until_none(
        lambda: [
            f"{observer} names {unwiped(cluster, observer)} as unwiped"
            for observer in observers
            if unwiped(cluster, observer).keys() != {*names}
        ],
        10,
    )


def confirm(cluster, via, name):
    machine = cluster.nodes[via]
    machine.process.context.copy().run(partial(machine.serving.former_disks.confirm_wiped, name))


async def leave(cluster):
    begin(cluster, remove=["a4"])
    await changed(cluster)


@simulated(settings_of(4, partitions=4, regions="ab", antientropy=REPAIRED), seeds=1)
async def test_a_node_has_erased_its_files_when_it_has_left(cluster):
    keep_old_values(cluster)
    await cluster.lose("a3")
    created = [await cluster.create("a4", f"secret {n:02}", key=f"k{n}") for n in range(12)]
    await cluster.restart("a3")
    leaver = [cluster.nodes["a4"]]
    assert {"h", "r", "w"} <= {prefix for doc in created for _, prefix in traces(leaver, doc)}
    await leave(cluster)
    cluster.kill("a4")
    assert not [doc for doc in created if traces(leaver, doc)], "a4 still has content"
    await until_all_name(cluster)


@simulated(
    settings_of(
        4,
        partitions=4,
        antientropy=REPAIRED,
        lifecycle=LifecycleSettings(
            tombstone_retention_s=3.0, purge_bucket_s=0.5, sweep_interval_s=0.3
        ),
    ),
    seeds=1,
)
async def test_a_leaving_node_passes_on_a_quarantined_copy_that_no_replica_knows(cluster):
    keep_old_values(cluster)
    leaver = cluster.nodes["a4"]
    created = await cluster.create("a4", "perhaps the last copy", write=3)
    key = record_key(created.document_id)
    encoded = leaver.disk.values[key]
    await cluster.delete("a4", created.document_id)
    await cluster.until_none(lambda: [m.name for m in cluster.alive() if key in m.disk.values], 60)
    quarantine = leaver.serving.replica.quarantine
    leaver.process.context.copy().run(quarantine.add, created.document_id, encoded)
    await cluster.until(lambda: quarantine.state_of(created.document_id) == "orphan", 60, "orphan")
    await leave(cluster)
    assert not traces([leaver], created)
    assert any(m.serving.replica.quarantine.state_of(created.document_id) for m in cluster.alive())
    assert not [machine.name for machine in cluster.alive() if key in machine.disk.values]


async def _fail(*_):
    raise DiskErasureFailed("a block is corrupt")


@pytest.mark.parametrize(
    ("method", "replacement", "remains"),
    [
        ("old_database_directories", lambda: ["/d/damaged-1"], "is in /d/damaged-1"),
        ("destroy_dropped_keys", _fail, "a block is corrupt"),
    ],
)
@simulated(FOUR, seeds=1)
async def test_a_leaving_node_reports_what_it_cannot_erase(cluster, method, replacement, remains):
    await cluster.create("a4", "a secret")
    setattr(cluster.nodes["a4"].engine, method, replacement)
    with patch("kvnode.services.layout.departure.GIVE_UP_AFTER_S", 1.0):
        await leave(cluster)
    await until_all_name(cluster, "a4")
    assert remains in unwiped(cluster, "a1")["a4"]


@simulated(FOUR, seeds=1)
async def test_a_node_that_leaves_without_erasing_is_named(cluster):
    """A node of release 0.2 does that."""
    with patch.object(Departure, "is_pending", False):
        await leave(cluster)
    await until_all_name(cluster, "a4")


@simulated(THREE, seeds=1)
async def test_a_replaced_disk_is_named_until_it_is_confirmed_as_wiped(cluster):
    with pytest.raises(AdminRequestRefused, match="no former disk"):
        confirm(cluster, "a1", "a2")
    for _ in range(2):
        await cluster.lose("a3")
        cluster.wipe("a2")
        await cluster.restart("a2")
        await until_all_name(cluster, "a2")
        (finding,) = findings_by_check(cluster.nodes["a1"].serving)["unwiped"]
        assert describe_finding(finding).suggested_command == "stele wiped a2"
        await asyncio.sleep(1)
        cluster.kill("a1", "a2")
        await cluster.restart("a1", "a2", "a3")
        await until_all_name(cluster, "a2")
        await cluster.lose("a2")
        confirm(cluster, "a3", "a2")
        await cluster.restart("a2")
        await until_all_name(cluster)


@simulated(THREE, seeds=1)
async def test_a_peer_that_missed_a_replacement_does_not_undo_its_confirmation(cluster):
    await cluster.lose("a3")
    cluster.kill("a2")
    await cluster.restart("a2")
    cluster.wipe("a2")
    await cluster.restart("a2")
    confirm(cluster, "a2", "a2")
    await cluster.restart("a3")
    await asyncio.sleep(2)
    await until_all_name(cluster)


@simulated(THREE, seeds=1)
async def test_a_database_that_was_set_aside_on_the_same_disk_is_no_former_disk(cluster):
    marker = ReplacedDatabaseMarker(1, "it was corrupt", "damaged-1").encode()
    cluster.replace_disk("a2", cluster.nodes["a2"].empty | {REPLACED_DATABASE_MARKER_KEY: marker})
    await cluster.restart("a2")
    await until_all_name(cluster)


@simulated(THREE, seeds=1)
async def test_the_original_of_copied_files_is_named(cluster):
    for place in (b"the old host", b"the new host"):
        cluster.kill("a2")
        cluster.nodes["a2"].space.where = place
        await cluster.restart("a2")
    await until_all_name(cluster, "a2")


@simulated(settings_of(partitions=4, regions="ab", antientropy=REPAIRED), seeds=1)
async def test_the_nodes_of_a_region_are_named_while_it_is_gone(cluster):
    staying = cluster.region("a")
    say(cluster, "a1", "b", gone=True)
    await until_all_name(cluster, "b1", "b2", "b3", observers=staying)
    confirm(cluster, "a2", "b1")
    await until_all_name(cluster, "b2", "b3", observers=staying)
    say(cluster, "a1", "b", gone=False)
    await until_all_name(cluster)
    say(cluster, "a1", "b", gone=True)
    await until_all_name(cluster, "b1", "b2", "b3", observers=staying)


@simulated(settings_of(3, regions="ab"))
async def test_gone_region_is_named_until_this_node_knows_of_its_return(cluster):
    """The closed records can arrive before the region's state, by which the node sends requests."""
    await declare_b_gone(cluster)
    cluster.cut_off("a2")
    say(cluster, "a1", "b", gone=False)
    machine = cluster.nodes["a2"]
    for disk in cluster.nodes["a1"].serving.former_disks.all():
        assert disk.wiped_at_s
        machine.process.context.copy().run(machine.serving.access_sync.set_former_disk, disk)
    assert [*unwiped(cluster, "a2")] == cluster.region("b"), "region b is not named"
    cluster.loop.network.heal_all()
    await until_all_name(cluster)


@simulated(settings_of(3, regions="ab"))
async def test_receipt_names_a_region_that_returns_while_the_others_are_queried(cluster):
    await declare_b_gone(cluster)
    machine, held = cluster.nodes["a1"], []
    intercept(cluster, "a1", Op.ERASURE_PROGRESS, lambda send, _: held.append(send))
    request = erasure_status(machine.serving, ErasureStatusRequest("00" * 16))
    response = cluster.loop.spawn(machine.process, request)
    await cluster.until(lambda: held, 10, "nothing was sent")
    say(cluster, "a1", "b", gone=False)
    for send in held:
        send()
    receipt = await response
    named = {entry.node for entry in (*receipt.nodes, *receipt.unwiped_nodes)}
    assert named == {*cluster.nodes}, "region b is not named"


async def declare_b_gone(cluster):
    cluster.cut_off("b")
    say(cluster, "a1", "b", gone=True)
    await until_all_name(cluster, *cluster.region("b"), observers=cluster.region("a"))
