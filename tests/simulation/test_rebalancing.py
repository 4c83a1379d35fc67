"""Layouts change while clients write, read and delete. Nothing is lost or resurrected.

A partition that is moved has four holders. If a quorum acknowledges a write in one half of a region
that is cut in two, no read at a quorum in the other half may miss it (``kvnode.topology.layout``,
rules 2 and 3).
"""

import asyncio
import contextlib
from itertools import product
from unittest.mock import patch

import pytest

from docservice.outcomes import DocumentNotFound, FoundDocument
from kvnode.errors import StoreError
from kvnode.services.layout.phases import LayoutPhaseService
from kvnode.services.membership.lease_manager import LeaseManager
from kvnode.topology.ids import NodeId, partition_of
from kvnode.topology.layout import RebalancePhase
from kvnode.topology.settings import AntiEntropySettings, HintSettings
from tests.simulation.checker.history import NoAnswer
from tests.simulation.clients import id_of_key
from tests.simulation.cluster import DOCS, REGION, settings_of
from tests.simulation.convergence import level
from tests.simulation.run import simulated
from tests.simulation.strikes import say
from tests.simulation.support.rebalancing import FOUR, begin, begun, changed, phases
from tests.simulation.support.region_loss import purged
from tests.simulation.support.regions import COMPARED
from tests.simulation.support.traffic import ANY, deleted, on_all_owners, read_at


@simulated(FOUR)
async def test_newly_joined_node_acts_as_fallback_for_a_failed_node(cluster):
    """An earlier failure, when there was no fallback node, must leave no stale routing behind."""
    keys = [next(cluster.keys_in(partition)) for partition in range(cluster.ring.partitions)]
    await cluster.lose("a3")
    for via in ("a1", "a2", DOCS):
        for key in keys:
            await cluster.create(via, f"before {key}", key=f"{key}", write=2)
    await cluster.restart("a3")
    begin(cluster, add=("a4",))
    await changed(cluster)
    await cluster.lose("a2")
    for via in ("a1", "a3", "a4", DOCS):
        for key in keys:
            again = await cluster.create(via, f"before {key}", key=key, write=3)
            assert again.replayed


@simulated(settings_of(spares=1), seeds=3)
async def test_node_on_an_old_disk_snapshot_does_not_use_its_stale_layout(cluster):
    """The node would treat the former replicas as a quorum, while reads query the current ones."""
    copy = await cluster.copied("a2")
    begin(cluster, add=("a4",))
    await cluster.until(
        lambda: cluster.rings.layouts[REGION].phase is RebalancePhase.SWITCH,
        60,
        lambda: phases(cluster),
    )
    await asyncio.sleep(1.0)
    await cluster.lose("a2", "a3")
    cluster.replace_disk("a2", copy)
    for link in (("a2", "a4"), ("a4", "a2")):
        cluster.loop.network.cut(*link)
    old = cluster.nodes["a2"]
    # The current layout or a check-in would usually overtake the writes, and fence the replica.
    with (
        patch.object(LayoutPhaseService, "_merge_peer_message", lambda *_: None),
        patch.object(LeaseManager, "_send_checkin", lambda *_: None),
    ):
        old.start()
        await cluster.until(
            lambda: (
                old.documents is not None and "a1" in old.serving.layouts._peer_epochs_at_handshake
            ),
            30.0,
            "a1 and a2 have not completed a handshake",
        )
        await asyncio.sleep(0.1)
        await asyncio.gather(*(_created(cluster, "a2", f"by an old copy {n}") for n in range(60)))
    cluster.kill("a2")
    cluster.loop.network.heal_all()
    await cluster.restart("a3")
    acknowledged = [operation for operation in cluster.history if operation.acknowledged]
    for operation in acknowledged:
        assert operation.document_id is not None
        # The history checker verifies the result.
        with contextlib.suppress(StoreError):
            await cluster.read("a4", operation.document_id, read=2, sloppy=False)
    await cluster.restart("a2")
    await changed(cluster)


async def _created(cluster, via, content):
    # The history has recorded the failure.
    with contextlib.suppress(StoreError, NoAnswer):
        await cluster.create(via, content, write=2, sloppy=False)


TWO_REGIONS = settings_of(regions="ab", spares=1)


@simulated(TWO_REGIONS, seeds=2)
async def test_joining_node_keeps_accepting_writes_across_rebalancing_phases(cluster):
    """Regression: in each phase it rejected writes until all nodes there knew of that phase."""
    refused = []
    begin(cluster, add=("a4",))
    layouts = cluster.nodes["a4"].serving.layouts
    await cluster.until(lambda: layouts.may_coordinate_writes, 5.0, lambda: phases(cluster))
    while not cluster.rings.layouts[REGION].is_stable:
        if not layouts.may_coordinate_writes:
            refused.append(cluster.loop.time())
        await asyncio.sleep(0.001)
    assert refused == []


@pytest.mark.parametrize("has_left", [False, True])
@simulated(TWO_REGIONS)
async def test_node_outside_the_layout_rejects_writes_from_its_start(cluster, has_left):
    """The node would keep a copy in its outbox, which no erasure reaches and no purge waits for."""
    if has_left:
        for change in ({"add": ("a4",)}, {"remove": ("a4",)}):
            begin(cluster, **change)
            await changed(cluster)
    outsider = cluster.nodes["a4"]
    await cluster.lose("a4")
    outsider.start()
    await cluster.until(lambda: outsider.documents is not None, 5.0, "a4 is down", poll_s=0.001)
    for number in range(50):
        with pytest.raises(StoreError):
            await cluster.create("a4", f"number {number}")
        await asyncio.sleep(0.01)


@simulated(TWO_REGIONS, seeds=2)
async def test_queued_write_reaches_the_other_region_after_its_partition_moves(cluster):
    """Regression: the write's coordinator had no copy left, and treated it as expired."""
    cluster.cut_off("b")
    documents = await on_all_owners(cluster)
    members = [cluster.nodes[name].serving for name in ("a1", "a2", "a3", "a4")]
    begin(cluster, add=("a4",))
    await cluster.until(
        lambda: all(
            one.layouts.own_region_layout.phase is RebalancePhase.RETIRE
            and one.background.transfer.is_done()
            for one in members
        ),
        60.0,
        lambda: phases(cluster),
    )
    await cluster.heal()
    await changed(cluster)
    for one in documents:
        await cluster.read("b1", one, read=2)


@simulated(
    settings_of(
        spares=1,
        hints=HintSettings(total_bytes_max=0),
        antientropy=AntiEntropySettings(interval_s=5.0),
    ),
    seeds=2,
)
async def test_writes_accepted_under_a_stale_layout_reach_the_current_replicas(cluster):
    """Regression: an isolated former replica accepted writes, and never handed them off."""
    copy = await cluster.copied("a1")
    begin(cluster, add=("a4",))
    await changed(cluster)
    cluster.kill("a1", "a2", "a3", "a4")
    cluster.replace_disk("a1", copy)
    alone = cluster.nodes["a1"]
    alone.start()
    await cluster.until(lambda: alone.documents is not None, 10.0, "a1 does not start")
    created = [await cluster.create("a1", f"alone {n}", write=1) for n in range(20)]
    await cluster.restart("a2", "a3", "a4")
    await level(cluster)
    moved = [one for one in created if "a1" not in cluster.owners(one.document_id)]
    assert moved
    for one in moved:
        assert alone.stored(one.document_id) is None
        assert (await cluster.read("a2", one.document_id, read=2)).stored_document is not None


@simulated(
    settings_of(
        regions="ab",
        spares=1,
        between=COMPARED.regions,
        antientropy=COMPARED.antientropy,
        lifecycle=COMPARED.lifecycle,
    ),
    seeds=2,
)
async def test_region_declared_gone_during_rebalancing_does_not_block_purges(cluster):
    """Regression: the others waited for the end of a change that no node was left to finish."""
    doomed = await cluster.create("b1", "to be purged", write=3)
    begin(cluster, add=("a4",))
    there = cluster.region("b")
    await cluster.until(
        lambda: all(not cluster.nodes[one].serving.rings.layouts["a"].is_stable for one in there),
        5.0,
        lambda: phases(cluster),
    )
    cluster.kill("a1", "a2", "a3", "a4")
    say(cluster, "b1", "a", gone=True)
    await cluster.delete("b2", doomed.document_id, write=3)
    await purged(cluster, there, doomed.document_id)


_ALL = ("a1", "a2", "a3", "a4")
_HALVES = (("a1", "a2"), ("a1", "a3"), ("a1", "a4"), ("a2", "a3"), ("a2", "a4"), ("a3", "a4"))
_AT_ONCE = 4
#: Nothing repairs replicas but the change itself.
_SETTINGS = settings_of(spares=1, hints=HintSettings(total_bytes_max=0))


@pytest.mark.parametrize("after_s", [0.0, 1.0])
@simulated(_SETTINGS, seeds=2)
async def test_delete_is_visible_across_a_network_partition_during_rebalancing(cluster, after_s):
    """This holds while only some nodes know of a phase, and when all do."""
    documents = await on_all_owners(cluster)
    layout = begin(cluster, add=("a4",))
    moved = _of(documents, layout.partitions_gained_by(NodeId("a4")))
    halves = cluster.loop.stream("halves")
    for phase in (
        RebalancePhase.FILL,
        RebalancePhase.LEVEL,
        RebalancePhase.SWITCH,
        RebalancePhase.RETIRE,
    ):
        await begun(cluster, phase)
        await asyncio.sleep(after_s)
        here = halves.choice(_HALVES)
        there = [name for name in _ALL if name not in here]
        ids = [moved.pop() for _ in range(_AT_ONCE)]
        await _apart(cluster, here, there, ids)
    await changed(cluster)


async def _apart(cluster, here, there, ids):
    """Partition the nodes, delete on one side and read on the other. The checker compares."""
    network = cluster.loop.network
    for one in here:
        for other in there:
            network.cut(one, other)
            network.cut(other, one)
    cluster.note(f"{here} are cut off from {there}")
    await asyncio.gather(*(deleted(cluster, here[n % 2], one) for n, one in enumerate(ids)))
    await asyncio.gather(*(read_at(cluster, there[n % 2], one) for n, one in enumerate(ids)))
    network.heal_all()
    cluster.note("they are whole again")
    await cluster.ready()


@simulated(_SETTINGS, seeds=2)
async def test_write_stored_only_on_the_old_replica_reaches_the_new_one(cluster):
    """The write was acknowledged at W = 1 after the new replica was filled. A read queries all."""
    documents = await on_all_owners(cluster)
    layout = begin(cluster, add=("a4",))
    moved = _of(documents, layout.partitions_gained_by(NodeId("a4")))
    await cluster.until(lambda: not any(_fenced(cluster)), 60, lambda: phases(cluster))
    assert cluster.rings.layouts[REGION].phase is RebalancePhase.FILL
    # The repair that ends a probation would bring the writes too, if it came late enough.
    probation = cluster.nodes["a4"].serving.replica.states.probation
    for partition in list(probation.started_at_s):
        probation.end(partition)
    old = next(
        node for node in layout.old[layout.partitions_gained_by(NodeId("a4"))[0]] if node == "a1"
    )
    for name in _ALL:
        if name != old:
            cluster.loop.network.cut(old, name)
    ids = [one for one in moved if old in _owners(layout.old, one)][:_AT_ONCE]
    await asyncio.gather(*(deleted(cluster, old, one, write=1) for one in ids))
    assert sum(op.acknowledged for op in cluster.history if op.via == old) >= len(ids)
    cluster.power_off(old)
    cluster.loop.network.heal_all()
    await cluster.restart(old)
    await begun(cluster, RebalancePhase.SWITCH)
    for one in ids:
        await read_at(cluster, "a4", one, read=3)
    await changed(cluster)


@simulated(_SETTINGS, seeds=2)
async def test_quorum_reads_are_monotonic_during_rebalancing(cluster):
    """One quorum uses the old replicas, and the other the new.

    Each sees what the other returned.
    """
    layout = begin(cluster, add=("a4",))
    partitions = layout.partitions_gained_by(NodeId("a4"))
    keys = [key for n in range(40) if _of([id_of_key(key := f"key {n}")], partitions)]
    await begun(cluster, RebalancePhase.LEVEL)
    latency_s = cluster.loop.network.latency_s
    # It is the last one to finish.
    latency_s.update({("a4", name): (0.2, 0.2) for name in _ALL})
    newcomer = cluster.nodes["a4"].serving

    def only_it_is_left():
        told = [
            cluster.nodes[name].serving.layouts.members_blocking_phase() for name in ("a2", "a4")
        ]
        return newcomer.background.transfer.is_done() and all(list(one) == ["a4"] for one in told)

    await cluster.until(only_it_is_left, 60.0, lambda: phases(cluster), poll_s=0.000_2)
    latency_s.clear()
    for old, new in product(("a1", "a3"), ("a2", "a4")):
        cluster.loop.network.cut(old, new)
        cluster.loop.network.cut(new, old)
    for key in keys:
        with contextlib.suppress(*ANY):
            await cluster.create("a3", key, key=key, write=1, sloppy=False, timeout_s=0.1)
    await cluster.until(
        lambda: newcomer.layouts.own_region_layout.phase is RebalancePhase.SWITCH,
        5.0,
        lambda: phases(cluster),
    )
    for key in keys:
        await read_at(cluster, "a3", id_of_key(key))
        await read_at(cluster, "a4", id_of_key(key))
    shown = [op.document_id for op in cluster.history if isinstance(op.answer, FoundDocument)]
    missed = [op.document_id for op in cluster.history if isinstance(op.answer, DocumentNotFound)]
    assert missed
    again = [one for one in missed if one in shown]
    assert again == [], "what one quorum has read a later one misses"
    cluster.loop.network.heal_all()
    await changed(cluster)


def _of(documents, partitions):
    return [one for one in documents if partition_of(one, 16) in partitions]


def _owners(owners, document_id):
    return owners[partition_of(document_id, 16)]


def _fenced(cluster):
    newcomer = cluster.nodes["a4"].serving
    if newcomer.layouts.own_region_layout.phase is RebalancePhase.STABLE:
        return [True]
    return [
        newcomer.replica.states.fenced[one]
        for one in newcomer.layouts.own_region_layout.partitions_gained_by(NodeId("a4"))
    ]
