"""The replication factor is raised while clients work, and the nodes' files keep the old one."""

import asyncio
import contextlib

import pytest
from msgspec.structs import replace

from docservice.outcomes import DocumentDeleted
from kvnode.errors import AdminRequestRefused, IdempotencyKeyReused, StoreError, Unavailable
from kvnode.services.layout.courier import LAYOUT_DELIVERY_MAX_S
from kvnode.topology.layout import RebalancePhase
from kvnode.topology.rings import build_initial_rings
from kvnode.topology.settings import HttpSettings, LifecycleSettings
from tests.simulation.cluster import DOCS, REGION, settings_of
from tests.simulation.histories import recovered
from tests.simulation.run import simulated
from tests.simulation.support.rebalancing import (
    begin,
    begun,
    changed,
    commit,
    raise_copies_to,
    reach,
    request_copies,
    spare,
    stage,
)

#: Clients send these as levels, counted for one copy (``Operation.is_by_level``).
QUORUM, ALL = 2, 3


def _settings(nodes, copies, **how):
    settings = settings_of(nodes, copies=copies, partitions=4, **how)
    return replace(settings, http=HttpSettings(request_timeout_ms=2000))


async def _start(cluster, name):
    machine = cluster.nodes[name]
    machine.start()
    await cluster.until(lambda: machine.documents is not None, 10.0, f"{name} is starting")


@simulated(_settings(3, 1))
async def test_an_interrupted_raise_resumes_and_outlasts_a_restart(cluster):
    created = [await cluster.create(DOCS, f"old {n}", key=f"key {n}") for n in range(8)]
    started = await request_copies(cluster, 3)
    assert (started.copies, started.target_copies) == (1, 3)
    assert await request_copies(cluster, 3) == started
    for phase in (RebalancePhase.LEVEL, RebalancePhase.SWITCH, RebalancePhase.STABLE):
        await reach(cluster, phase)
        cluster.kill(*cluster.nodes)
        await cluster.restart(*cluster.nodes)
    await changed(cluster)
    with pytest.raises(AdminRequestRefused, match="cannot be lowered from 3 to 2"):
        await request_copies(cluster, 2)
    assert {machine.documents.copies for machine in cluster.machines.values()} == {3}
    await cluster.lose("a1")
    for document in created:
        assert (await cluster.take("a2", document.document_id)).read_result.copies == 3


@pytest.mark.parametrize(
    "phase", [RebalancePhase.FILL, RebalancePhase.SWITCH, RebalancePhase.RETIRE]
)
@pytest.mark.parametrize("victim", ["a2", "a3"])
@simulated(_settings(1, 1, spares=2))
async def test_a_founder_keeps_its_data_while_its_first_peers_join(cluster, phase, victim):
    """The copies rise in the same change, so the loss of a new node's disk loses nothing."""
    created = [await cluster.create("a1", f"old {n}", key=f"key {n}") for n in range(8)]
    stage(cluster, add=[spare(cluster, "a2"), spare(cluster, "a3")], copies_up_to=5)
    await asyncio.sleep(3.0)
    commit(cluster, 1)
    layout = await begun(cluster, phase)
    assert all("a1" in owners for owners in (*layout.new, *layout.target))
    with contextlib.suppress(Unavailable):
        created.append(await cluster.create("a1", "during the change"))
    cluster.wipe(victim)
    await cluster.restart(victim)
    await changed(cluster)
    await recovered(cluster)
    assert {cluster.nodes[name].documents.copies for name in ("a1", "a2", "a3")} == {3}
    for document in created:
        await cluster.read(victim, document.document_id, read=ALL)


@simulated(_settings(2, 1))
async def test_takes_work_as_soon_as_they_need_the_new_replica(cluster):
    created = await cluster.create("a1", "once", key=cluster.key_of("a1"))
    await request_copies(cluster, 2)
    await asyncio.sleep(5.0)
    # As after copying a large partition.
    for partition in cluster.rings.layouts[REGION].partitions_gained_by("a2"):
        cluster.nodes["a2"].serving.replica.states.probation._start_in_memory(partition)
    await reach(cluster, RebalancePhase.LEVEL)
    await cluster.take("a1", created.document_id)


@simulated(_settings(2, 1))
async def test_an_outdated_document_service_gets_the_current_quorums(cluster):
    await raise_copies_to(cluster, 2)
    for number in range(4):
        rivals = (
            cluster.create(via, f"{via} {number}", key=f"key {number}", write=QUORUM)
            for via in ("a1", "a2")
        )
        outcomes = await asyncio.gather(*rivals, return_exceptions=True)
        assert sum(isinstance(one, IdempotencyKeyReused) for one in outcomes) == 1, "no election"
    created = await cluster.create(DOCS, "new", write=QUORUM)
    found = await cluster.read(DOCS, created.document_id, read=ALL)
    assert (created.acks.required, found.read_result.required) == (2, 2), "an outdated quorum"


@simulated(_settings(2, 1, regions="ab"))
async def test_each_quorum_needs_each_regions_own_majority(cluster):
    await raise_copies_to(cluster, 2, "b")
    # An election is rejected until its coordinator has the last layout of region b.
    await asyncio.sleep(2)
    how = {"sloppy": False, "each_region": True}
    for via in ("a1", "b1"):
        created = await cluster.create(via, f"via {via}", key=via, write=QUORUM, **how)
        found = await cluster.read(via, created.document_id, read=QUORUM, **how)
        taken = await cluster.take(via, created.document_id)
        results = created.acks, found.read_result, taken.read_result
        assert [result.required for result in results] == [1 + 2] * 3, "an outdated quorum"


@simulated(_settings(3, 2, lifecycle=LifecycleSettings(tombstone_retention_s=1000.0)))
async def test_a_lease_expires_once_two_other_replicas_could_purge_without_the_node(cluster):
    """The raise ends before the next regular renewal, after which the node may be cut off."""
    await raise_copies_to(cluster, 3)
    for machine in cluster.nodes.values():
        left_s = max(machine.serving.replica.states.leased_until_s)
        assert 0 < left_s - machine.clock.monotonic_with_suspend_s() < 1000, "an unlimited lease"


@simulated(_settings(2, 1))
async def test_a_disk_from_before_the_raise_does_not_serve_alone(cluster):
    created = await cluster.create("a1", "once", key=cluster.key_of("a1"))
    old_disk = await cluster.copied("a1")
    await raise_copies_to(cluster, 2)
    await cluster.take("a2", created.document_id)
    cluster.replace_disk("a1", old_disk)
    cluster.cut_off("a1")
    await _start(cluster, "a1")
    await asyncio.sleep(20.0)
    # The history checker verifies the result.
    with contextlib.suppress(StoreError):
        await cluster.take("a1", created.document_id)
    await cluster.heal()
    await recovered(cluster)
    with pytest.raises(DocumentDeleted):
        await cluster.read("a1", created.document_id)


@pytest.mark.parametrize("knows_peers", [True, False])
@simulated(_settings(1, 1, spares=1))
async def test_a_founder_with_an_empty_disk_is_rebuilt_and_does_not_serve_alone(
    cluster, knows_peers
):
    """Its file says that it is the only member, and may not even list the others."""
    begin(cluster, add=["a2"])
    await cluster.until(lambda: cluster.ring.epoch > 1, 1.0, "the layout is not stored")
    await changed(cluster)
    await raise_copies_to(cluster, 2)
    created = await cluster.create("a1", "first", key="key", write=QUORUM)
    cluster.wipe("a1")
    await asyncio.sleep(15.0)
    founder = cluster.nodes["a1"]
    if knows_peers:
        cluster.cut_off("a1")
    else:
        founder.settings = replace(cluster.settings, node=cluster.settings.node[:1])
        founder.rings = build_initial_rings(founder.settings)
    await _start(cluster, "a1")
    await asyncio.sleep(20.0 * knows_peers)
    for key in ("key", None):
        with pytest.raises(Unavailable):
            await cluster.create("a1", f"second {key}", key=key, write=QUORUM)
    cluster.loop.network.heal_all()
    await cluster.until(lambda: founder.documents.copies == 2, LAYOUT_DELIVERY_MAX_S, "a1 is alone")
    await recovered(cluster)
    assert founder.stored(created.document_id).create.content == b"first"


@simulated(_settings(1, 1))
async def test_a_node_that_really_is_alone_waits_only_while_it_is_empty(cluster):
    await asyncio.sleep(15.0)
    created = await cluster.create("a1", "alone")
    cluster.kill("a1")
    await _start(cluster, "a1")
    await cluster.take("a1", created.document_id)


@simulated(_settings(3, 3, spares=1))
async def test_a_node_can_leave_as_soon_as_the_previous_change_has_ended(cluster):
    node = cluster.nodes["a1"].serving
    begin(cluster, add=["a4"])
    await cluster.until(lambda: node.layouts.own_region_layout.is_stable, 99.0, "moving", 0.000_1)
    assert node.layout_changes.start_node_removal("a2").items_total
    await reach(cluster, RebalancePhase.LEVEL)
