"""One test per safeguard of layout changes, showing what would go wrong without it.

A partition that is moved has four holders: one that *loses* it, two that stay, and the newcomer.
Each test breaks links so that some record is on one disk or in one place only.
"""

import asyncio
from typing import NamedTuple

import pytest

from docservice.outcomes import DocumentDeleted
from kvnode.errors import IdempotencyKeyReused, Unavailable
from kvnode.storage.keys import idempotency_vote_key, key_vote_key, record_key
from kvnode.topology.ids import NodeId, partition_of
from kvnode.topology.layout import RebalancePhase
from kvnode.topology.settings import HintSettings
from tests.simulation.catching_up import staying_behind
from tests.simulation.clients import id_of_key
from tests.simulation.cluster import REGION, settings_of
from tests.simulation.convergence import hints
from tests.simulation.run import simulated
from tests.simulation.support.rebalancing import begin, begun, changed, phases
from tests.simulation.support.traffic import deleted, on_all_owners, read_at

_PARTITIONS = 16
_NO_HINTS = HintSettings(total_bytes_max=0)


class Moved(NamedTuple):
    """Partitions that are moved in the same way."""

    loses: str
    stay: tuple[str, ...]
    newcomer: str
    #: The other members, in the order in which they stand in.
    outside: tuple[str, ...]
    partitions: tuple[int, ...]

    def of(self, documents):
        """Return documents that belong to these partitions."""
        return [one for one in documents if partition_of(one, _PARTITIONS) in self.partitions]


def moved(cluster, layout, newcomer):
    """The largest group of partitions that one node loses while the same others stay."""
    alike = {}
    for partition in layout.partitions_gained_by(NodeId(newcomer)):
        old, new = layout.old[partition], layout.new[partition]
        loses = next(one for one in old if one not in new)
        outside = cluster.nodes["a1"].serving.placement._fallbacks_of(partition)
        stay = sorted(one for one in old if one != loses)
        alike.setdefault((loses, *stay, *(one for one in outside if one != newcomer)), []).append(
            partition
        )
    nodes, partitions = max(alike.items(), key=lambda one: len(one[1]))
    return Moved(nodes[0], nodes[1:3], newcomer, nodes[3:], tuple(partitions))


def _cut(cluster, source, *targets):
    for target in targets:
        cluster.loop.network.cut(source, target)


async def _unconnected(cluster, name, *others):
    transport = cluster.nodes[name].serving.transport
    await cluster.until(
        lambda: not any(transport.connected(NodeId(other)) for other in others),
        20.0,
        f"{name} is connected with one of {others}",
    )


@staying_behind
@simulated(settings_of(nodes=4, spares=1, hints=_NO_HINTS))
async def test_write_in_flight_during_a_phase_change_reaches_the_new_replica(cluster):
    """The write reaches its only replica after LEVEL starts. An immediate repair would miss it."""
    documents = await on_all_owners(cluster)
    way = moved(cluster, begin(cluster, add=("a5",)), "a5")
    (via,) = way.outside
    network, ids = cluster.loop.network, way.of(documents)
    await _left_to(cluster, way.newcomer)
    _cut(cluster, via, *way.stay, way.newcomer)
    network.latency_s[via, way.loses] = (2.5, 2.5)
    under_way = [
        asyncio.ensure_future(cluster.delete(via, one, sloppy=False, timeout_s=4.0)) for one in ids
    ]
    await asyncio.sleep(0.05)
    # What was on its way to it is lost.
    network.reset(via, way.newcomer)
    network.heal(via, way.newcomer)
    await begun(cluster, RebalancePhase.LEVEL)
    _fast(cluster, way.newcomer)
    await asyncio.gather(*under_way)
    cluster.power_off(via)
    network.heal_all()
    network.latency_s.clear()
    await cluster.restart(via)
    await begun(cluster, RebalancePhase.SWITCH)
    for one in ids:
        await read_at(cluster, way.newcomer, one, read=3)
    await changed(cluster)


@simulated(settings_of(nodes=4, spares=1, hints=HintSettings(window_s=3)))
async def test_old_replica_hands_over_the_only_copy_of_a_record_before_dropping_it(cluster):
    """The other acknowledgement was a hint, which expired before it was delivered."""
    documents = await on_all_owners(cluster)
    way = moved(cluster, begin(cluster, add=("a5",)), "a5")
    (via,) = way.outside
    await begun(cluster, RebalancePhase.SWITCH)
    await asyncio.sleep(1.0)
    cluster.loop.network.partition((via, way.loses), (*way.stay, way.newcomer))
    await _unconnected(cluster, via, *way.stay, way.newcomer)
    ids = way.of(documents)
    await asyncio.gather(*(cluster.delete(via, one) for one in ids))
    await cluster.until_none(lambda: hints(cluster), 30.0)
    cluster.loop.network.heal_all()
    await changed(cluster)
    for one in ids:
        with pytest.raises(DocumentDeleted):
            await cluster.read(way.newcomer, one, read=3, sloppy=False)


@simulated(settings_of(nodes=4, spares=1, hints=_NO_HINTS))
async def test_old_replica_rejects_writes_from_an_outdated_coordinator(cluster):
    """The old replica may have handed over everything by then, and drops what it has."""
    documents = await on_all_owners(cluster)
    way = moved(cluster, begin(cluster, add=("a5",)), "a5")
    (via,) = way.outside
    await begun(cluster, RebalancePhase.SWITCH)
    await _left_to(cluster, way.newcomer)
    for name in cluster.nodes:
        if name != via:
            cluster.loop.network.cut(name, via)
    _fast(cluster, way.newcomer)
    former = cluster.nodes[way.loses].serving.layouts
    await cluster.until(
        lambda: former.own_region_layout.phase is RebalancePhase.RETIRE,
        5.0,
        lambda: phases(cluster),
    )
    assert cluster.nodes[via].serving.layouts.own_region_layout.phase is RebalancePhase.SWITCH
    await asyncio.gather(*(deleted(cluster, via, one) for one in way.of(documents)))
    cluster.loop.network.heal_all()
    await changed(cluster)


@pytest.mark.parametrize("killed", [False, True])
@simulated(settings_of(nodes=5, spares=1))
async def test_hint_for_an_old_replica_is_sent_to_a_current_one(cluster, killed):
    """The hint is the only copy.

    Its holder acknowledged it, lost power, and may be killed again.

    Regression: the hint stayed until its window had passed, because its target was unreachable.
    """
    documents = await on_all_owners(cluster)
    way = moved(cluster, begin(cluster, add=("a6",)), "a6")
    via, network = way.outside[0], cluster.loop.network
    network.partition([via], [way.loses])
    await _unconnected(cluster, via, way.loses)
    _cut(cluster, via, *way.stay, way.newcomer)
    ids = way.of(documents)
    await asyncio.gather(*(cluster.delete(via, one) for one in ids))
    cluster.power_off(via)
    network.heal_all()
    network.partition([via], [way.loses])
    cluster.nodes[via].start()
    assert all(cluster.hints_of(via, way.loses, one) for one in ids)
    holder = cluster.nodes[via]
    await cluster.until(
        lambda: (
            holder.node is not None
            and holder.serving.layouts.own_region_layout.phase is RebalancePhase.RETIRE
        ),
        120.0,
        lambda: phases(cluster),
        poll_s=0.001,
    )
    if killed:
        # The layout becomes durable meanwhile, but no hint may be delivered yet.
        network.partition([via], [*way.stay, way.newcomer])
        await asyncio.sleep(0.01)
        cluster.kill(via)
        assert all(cluster.hints_of(via, way.loses, one) for one in ids)
        network.heal_all()
        network.partition([via], [way.loses])
        holder.start()
    await cluster.until_none(lambda: hints(cluster), 30.0)
    network.heal_all()
    await changed(cluster)
    for one in ids:
        with pytest.raises(DocumentDeleted):
            await cluster.read(way.newcomer, one, read=3, sloppy=False)


@simulated(settings_of(spares=1, hints=_NO_HINTS))
async def test_wiped_node_is_not_rebuilt_from_a_new_replica_that_is_still_empty(cluster):
    """The wiped node would trust the empty replica, and report documents as absent."""
    documents = await on_all_owners(cluster)
    layout = begin(cluster, add=("a4",))
    way = moved(cluster, layout, "a4")
    lost, newcomer = cluster.nodes[way.stay[0]], cluster.nodes["a4"]
    await cluster.until(
        lambda: newcomer.serving.layouts.own_region_layout == layout,
        5.0,
        "not heard",
        poll_s=0.000_1,
    )
    others = [name for name in cluster.nodes if name not in (lost.name, "a4")]
    cluster.loop.network.partition((lost.name, "a4"), others)
    cluster.wipe(lost.name)
    lost.start()
    await asyncio.sleep(15.0)
    replica = lost.serving.replica
    missing = [
        one
        for one in way.of(documents)
        if replica.states.is_trusted(partition_of(one, _PARTITIONS)) and not lost.stored(one)
    ]
    assert missing == [], f"{lost.name} believes that there is nothing"
    cluster.loop.network.heal_all()
    await changed(cluster)


@simulated(settings_of(nodes=4, spares=1, hints=_NO_HINTS))
async def test_only_one_conflicting_create_succeeds_while_a_replica_is_added(cluster):
    """Another body was elected without the newcomer, and its coordinator has been paused since."""
    way = moved(cluster, begin(cluster, add=("a5",)), "a5")
    (via,), (one, _) = way.outside, way.stay
    network = cluster.loop.network
    keys = [key for n in range(60) if way.of([id_of_key(key := f"key {n}")])]
    assert keys
    others = [name for name in cluster.machines if name != way.loses]
    network.partition([way.loses], others)
    alone = [_claimed(cluster, way.loses, key, "later", timeout_s=0.1) for key in keys]
    for answer in await asyncio.gather(*alone, return_exceptions=True):
        assert isinstance(answer, Unavailable)
    for name in others:
        # No other node is asked for a vote.
        network.reset(way.loses, name)
    network.heal_all()
    await cluster.ready()
    await _left_to(cluster, way.newcomer)
    slow = [asyncio.ensure_future(_claimed(cluster, via, key, "first")) for key in keys]
    # A vote of the current election is deleted when its record arrives.
    kinds = idempotency_vote_key, key_vote_key, record_key
    rows = [{kind(id_of_key(key)) for kind in kinds} for key in keys]
    voters = [cluster.nodes[name].disk for name in way.stay]
    await cluster.until(
        lambda: all(disk.values.keys() & of_key for of_key in rows for disk in voters),
        # A body that loses at the first voter waits for a while before it asks the others.
        3.0,
        "not elected",
        poll_s=0.000_1,
    )
    cluster.pause(via)
    awake = cluster.nodes[one].serving.layouts
    await cluster.until(
        lambda: awake.own_region_layout.phase is RebalancePhase.LEVEL, 5.0, lambda: phases(cluster)
    )
    _fast(cluster, way.newcomer)
    prompt = [_claimed(cluster, one, key, "later", timeout_s=1.5) for key in keys]
    won = await asyncio.gather(*prompt, return_exceptions=True)
    cluster.resume(via)
    won += await asyncio.gather(*slow, return_exceptions=True)
    refused = [one for one in won if isinstance(one, BaseException)]
    assert all(isinstance(one, IdempotencyKeyReused | Unavailable) for one in refused), refused
    assert len(refused) >= len(keys), "both bodies were acknowledged"
    await changed(cluster)


async def _claimed(cluster, via, key, body, timeout_s=4.5):
    body = f"the {body} body of {key}"
    return await cluster.create(via, body, key=key, write=2, sloppy=False, timeout_s=timeout_s)


async def _left_to(cluster, newcomer):
    """Wait until a phase waits for nothing but the newcomer's report, which takes a while."""
    others = [name for name in cluster.nodes if name != newcomer]
    told = [cluster.nodes[name].serving.layouts for name in others]

    def all_finished_earlier_requests():
        newest = cluster.rings.layouts[REGION].epoch
        return all(
            one.own_region_layout.epoch == newest and one.is_previous_phase_drained()
            for one in told
        )

    def left():
        return all([*one.members_blocking_phase()] == [newcomer] for one in told)

    for met in (all_finished_earlier_requests, left):
        await cluster.until(met, 60.0, lambda: phases(cluster), poll_s=0.001)
        cluster.loop.network.latency_s.update({(newcomer, name): (0.6, 0.6) for name in others})


def _fast(cluster, newcomer):
    latency_s = cluster.loop.network.latency_s
    for link in [one for one in latency_s if one[0] == newcomer]:
        del latency_s[link]
