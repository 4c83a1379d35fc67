"""Failure detection, and what both sides of a network partition can still do."""

import asyncio

import pytest

from kvnode.rpc.links import DIAL_BACK_REQUEST_INTERVAL_MAX_S
from kvnode.rpc.liveness import PROBE_TIMEOUT_S, SUSPECT_PEER_TIMEOUT_S
from kvnode.topology import watching
from kvnode.topology.ids import NodeId
from kvnode.topology.membership import INTERVALS_UNTIL_DEAD, Status
from kvnode.topology.watching import neighbours_to_monitor
from tests.simulation.cluster import settings_of
from tests.simulation.convergence import converge
from tests.simulation.network import SimNetwork
from tests.simulation.run import simulated

#: The silence after which a node is suspected, and some more (``kvnode.topology.membership``).
SUSPECTED_S = 8.0
#: Enough for a few rounds of gossip.
ROUNDS_S = 5.0
DOUBTS = ("member.suspected", "member.declared_dead")


def seen(cluster, watcher, name):
    """What one node knows of another."""
    members = cluster.nodes[watcher].serving.gossip.membership.members()
    return next(member for member in members if member.node == name)


@simulated(settings_of(5), seeds=3)
async def test_node_declared_dead_is_seen_as_alive_after_it_restarts(cluster):
    """The node is suspected, then declared dead. Its next incarnation overrides both states."""
    await asyncio.sleep(ROUNDS_S)
    cluster.kill("a3")
    await asyncio.sleep(SUSPECTED_S)
    assert seen(cluster, "a1", "a3").status is Status.SUSPECT
    await asyncio.sleep(INTERVALS_UNTIL_DEAD)
    for watcher in ("a1", "a2", "a4", "a5"):
        assert seen(cluster, watcher, "a3").status is Status.DEAD
    await cluster.restart("a3")
    await asyncio.sleep(ROUNDS_S)
    for watcher in cluster.nodes:
        assert seen(cluster, watcher, "a3").status is Status.ALIVE
        assert seen(cluster, watcher, "a3").incarnation == 2
    assert not [line for event in DOUBTS for line in cluster.nodes["a3"].events(event)]


#: A byte of a frame's length. With these bits set, the length grows almost to its upper bound.
_LENGTH_PLACE, _LENGTH_BITS = 1, 0x0F


@simulated(seeds=4)
async def test_corrupt_frame_length_stalls_a_connection_only_briefly(cluster, monkeypatch):
    """The frame would end after a megabyte, hours later, and all data until then would be lost."""
    waiting = {"damage"}
    carried = SimNetwork.carried

    def damaged(network, source, target, part):
        if (source, target) != ("a1", "a2") or not waiting:
            return carried(network, source, target, part)
        waiting.clear()
        changed = bytearray(part)
        changed[_LENGTH_PLACE] ^= _LENGTH_BITS
        return bytes(changed)

    monkeypatch.setattr(SimNetwork, "carried", damaged)

    await cluster.until(lambda: not waiting, 2.0, "nothing is sent")
    peers = cluster.nodes["a2"].serving.transport.usable_links
    connection = peers[NodeId("a1")]
    await cluster.until(lambda: peers.get(NodeId("a1")) is not connection, 15.0, "stuck")
    await cluster.ready()
    await cluster.create("a1", "for all", write=3, sloppy=False)


#: By then all nodes have disconnected from a hung node, allowing for cross-region latency.
GIVEN_UP_S = 3.9
#: By then gossip has settled, and every node has chosen the peers that it monitors.
SETTLED_S = 4.0


def strangers(cluster):
    """Return two nodes of the first region that don't monitor each other. The first one dials."""
    nodes = sorted(cluster.region("a"))
    for one in nodes:
        watched = neighbours_to_monitor(
            NodeId(one), [NodeId(other) for other in nodes if other != one]
        )
        for other in nodes:
            if other > one and other not in watched:
                return one, other
    raise AssertionError("all nodes watch each other")


def connected(cluster, one, other):
    """Whether a node considers itself connected to another."""
    return cluster.nodes[one].serving.transport.connected(NodeId(other))


@simulated(settings_of(8, regions="ab"), seeds=4)
async def test_hung_node_is_detected_everywhere_within_five_seconds(cluster):
    """Four nodes monitor it, and notify the rest of both regions."""
    await asyncio.sleep(SETTLED_S)
    cluster.pause("a5")
    await asyncio.sleep(GIVEN_UP_S)
    believers = [one for one in cluster.nodes if one != "a5" and connected(cluster, one, "a5")]
    assert not believers, f"still connected to a5: {believers}"
    for machine in cluster.nodes.values():
        lost = {line.fields["peer"] for line in machine.events("peer.disconnected")}
        assert lost <= {"a5"}, f"{machine.name} lost {lost}"


@simulated(settings_of(6, regions="ab"), seeds=4)
async def test_region_partition_is_detected_everywhere_within_five_seconds(cluster):
    """Each node monitors one remote node, and probes all others when that one is unresponsive."""
    await asyncio.sleep(SETTLED_S)
    cluster.loop.network.partition(cluster.region("a"), cluster.region("b"))
    await asyncio.sleep(GIVEN_UP_S)
    for machine in cluster.nodes.values():
        assert len(machine.events("region.cut_off")) == 1, machine.name
    cluster.loop.network.heal_all()
    await cluster.ready()


@simulated(settings_of(8), seeds=4)
async def test_half_open_connection_is_reestablished(cluster):
    """The node that noticed is not the dialling side, so it asks its peer to dial again."""
    await asyncio.sleep(SETTLED_S)
    dials, waits = strangers(cluster)
    cluster.loop.network.partition([dials], [waits])
    cluster.nodes[waits].serving.transport.probe_suspect_peers([NodeId(dials)])
    await asyncio.sleep(SUSPECT_PEER_TIMEOUT_S + PROBE_TIMEOUT_S + 0.1)
    assert connected(cluster, dials, waits)
    assert not connected(cluster, waits, dials)
    cluster.loop.network.heal_all()
    await cluster.until(
        lambda: connected(cluster, waits, dials), 2 * DIAL_BACK_REQUEST_INTERVAL_MAX_S, "no link"
    )
    assert not cluster.loop.network.half_open()


@simulated(settings_of(6), seeds=4)
async def test_one_way_link_failure_causes_no_suspicion(cluster):
    """Each end asks other nodes about its peer, and both refute the suspicion."""
    await asyncio.sleep(SETTLED_S)
    cluster.loop.network.cut("a1", "a2")
    cluster.loop.network.cut("a3", "a4")
    await asyncio.sleep(60.0)
    assert not connected(cluster, "a1", "a2")
    for machine in cluster.nodes.values():
        doubts = machine.events("member.suspected")
        assert not doubts, f"{machine.name} logs {doubts[0].event}"
    await cluster.calm()
    await converge(cluster)


#: By then all nodes have disconnected from a hung node, including those that learn of it
#: indirectly.
TOLD_S = 4.0
#: By then every node has chosen the peers that it follows, and unused links are closed.
RESTING_S = 8.0
#: With so few partitions, most nodes of two regions own nothing together.
SETTINGS = settings_of(8, regions="ab", partitions=2)


@pytest.fixture
def large(monkeypatch):
    """Make two small regions behave like those of a large cluster."""
    monkeypatch.setattr(watching, "FULL_MESH_NODES_MAX", 8)
    monkeypatch.setattr("kvnode.services.membership.neighbours._CONNECTIONS_PER_REGION", 2)
    monkeypatch.setattr("kvnode.rpc.links.IDLE_CLOSE_AFTER_S", 2.0)
    monkeypatch.setattr("kvnode.rpc.links.IDLE_CHECK_INTERVAL_S", 0.5)


def apart(cluster):
    """Yield the pairs of nodes that count as connected without having a direct link."""
    for one, machine in cluster.nodes.items():
        peers = machine.serving.transport
        for other in map(NodeId, cluster.nodes):
            if peers.connected(other) and not peers.has_open_connection(other):
                yield one, other


def believers(cluster, name):
    """List the other nodes that consider a node connected."""
    return [
        one
        for one, machine in cluster.nodes.items()
        if one != name and machine.serving.transport.connected(NodeId(name))
    ]


@pytest.mark.usefixtures("large")
@simulated(SETTINGS, seeds=4)
async def test_failures_and_recoveries_reach_nodes_without_a_direct_link(cluster):
    """One node of each region relays the news."""
    await asyncio.sleep(RESTING_S)
    pairs = list(apart(cluster))
    assert len(pairs) > 40
    assert all(one[0] != other[0] for one, other in pairs), "a region stays linked"
    name = max((other for _, other in pairs), key=[other for _, other in pairs].count)
    cluster.pause(name)
    await asyncio.sleep(TOLD_S)
    assert not believers(cluster, name)
    cluster.resume(name)
    await cluster.ready()
    assert len(believers(cluster, name)) == len(cluster.nodes) - 1
    for machine in cluster.nodes.values():
        lost = {line.fields["peer"] for line in machine.events("peer.disconnected")}
        assert lost <= {name} or machine.name == name, f"{machine.name} lost {lost}"


@pytest.mark.usefixtures("large")
@simulated(SETTINGS, seeds=4)
async def test_all_nodes_report_a_partitioned_region_and_reconnect_when_it_heals(cluster):
    """This includes the region's nodes to which no outside node had a link."""
    await asyncio.sleep(RESTING_S)
    cluster.loop.network.partition(cluster.region("a"), cluster.region("b"))
    await asyncio.sleep(TOLD_S)
    for machine in cluster.nodes.values():
        assert len(machine.events("region.cut_off")) == 1, machine.name
    assert not [pair for pair in apart(cluster) if pair[0][0] != pair[1][0]]
    cluster.loop.network.heal_all()
    await cluster.ready()
    await asyncio.sleep(RESTING_S)
    assert len(list(apart(cluster))) > 40
    await cluster.create("a1", "after the cut", write=3)
    await converge(cluster)
