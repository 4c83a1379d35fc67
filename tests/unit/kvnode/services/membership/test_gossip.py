"""Gossip: membership converges, unresponsive nodes are probed, and changes are announced."""

from collections import Counter
from functools import partial
from random import Random
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from kvnode.clocks.guard import ClockGuard
from kvnode.rpc.connection import RpcFailure, parse_outcome
from kvnode.rpc.liveness import HEARTBEAT_INTERVAL_S, PROBE_TIMEOUT_S, SUSPECT_PEER_TIMEOUT_S
from kvnode.rpc.operations import Op
from kvnode.rpc.response_types import GossipResponse
from kvnode.services.membership.clocks import ClockSkewMonitor
from kvnode.services.membership.gossip import Gossip
from kvnode.state.cluster_state import Incarnation
from kvnode.topology.ids import NodeId
from kvnode.topology.membership import (
    INTERVALS_UNTIL_DEAD,
    MemberStatusChange,
    Status,
)
from kvnode.topology.settings import GossipSettings, LifecycleSettings
from kvnode.topology.watching import MONITORING_RING_COUNT, neighbours_to_monitor
from tests.support.context import context_of
from tests.support.handcranked import HandCrankedLoop
from tests.support.rings import member, rings_with
from tests.support.wire import fields_of, received, response_fields

A1, A2, A3 = (NodeId(name) for name in ("a1", "a2", "a3"))
_LATENCY_S = 0.001
_DOUBTED_S = HEARTBEAT_INTERVAL_S + PROBE_TIMEOUT_S
#: Long enough for every node to complete one gossip exchange.
ROUNDS_S = 5


class World:
    """Nodes and their links. Messages sent on a failed link are lost."""

    def __init__(self, nodes, other_region=0, *, loss=0.0):
        self.clock = HandCrankedLoop()
        self.random = Random(1)
        self.loss = loss
        #: Pairs of nodes whose link is cut, and nodes that hang.
        self.cut = set()
        self.hung = set()
        names = {
            region: [NodeId(f"{region}{number}") for number in range(1, size + 1)]
            for region, size in (("a", nodes), ("b", other_region))
            if size
        }
        self.rings = rings_with({region: [tuple(own)] for region, own in names.items()})
        self.nodes = {}
        for node in self.rings.nodes:
            self.start(node)

    def start(self, name, incarnation=5):
        node = self.nodes[name] = Node(self, name, incarnation)
        for other in self.nodes.values():
            if other is not node:
                other.linked[name], node.linked[other.name] = node, other
        for other in self.nodes.values():
            if other is not node:
                other.gossip.peer_connected(name)
                node.gossip.peer_connected(other.name)

    def kill(self, name):
        del self.nodes[name]
        for other in self.nodes.values():
            other.part(name)

    def reaches(self, one, other):
        return frozenset((one, other)) not in self.cut and not {one, other} & self.hung

    async def run(self, seconds):
        end_s = self.clock.now_s + seconds
        while self.clock.now_s < end_s:
            turns = self.random.sample(sorted(self.nodes), len(self.nodes))
            for name in turns:
                self.clock.run_until(self.clock.now_s + 1.0 / len(turns))
                if name not in self.hung:
                    await self.nodes[name].gossip.run_once()

    def statuses(self, of):
        return {
            member.status
            for node in self.nodes.values()
            for member in node.gossip.membership.members()
            if member.node == of != node.name
        }

    def events(self):
        return Counter(event for node in self.nodes.values() for event, _ in node.events)


class Node:
    #: No link is closed for being idle.
    idle_peers = SimpleNamespace(set_persistent_peers=lambda nodes: None)

    def __init__(self, world, name, incarnation):
        self.world, self.name, self.ahead_ms = world, name, 0
        self.linked, self.response_stats = {}, {}
        self.watched = set()
        self.doubted = set()
        self.sent = []
        self.events = []
        self.changes = 0
        log = SimpleNamespace(info=self._note, warning=self._note)
        lifecycle = LifecycleSettings(clock_skew_max_s=1.0)
        self.guard = ClockGuard(self, lifecycle)
        context = context_of(
            name,
            rings=world.rings,
            incarnation=Incarnation(incarnation, bytes(8)),
            gossip=GossipSettings(interval_s=1.0),
            lifecycle=lifecycle,
            node_state=SimpleNamespace(clock_guard=self.guard),
            transport=self,
            clock=self,
            entropy=SimpleNamespace(uniform=world.random.uniform),
            log=log,
        )
        self.clocks = ClockSkewMonitor(context, watermarks=None)
        # Probes are disabled here, because the simulation tests them.
        self.clocks._filter_connected = lambda _: ()
        self.gossip = Gossip(context, self._on_change, self.clocks.record_peer_clock_reading)

    def _note(self, event, **fields):
        self.events.append((event, fields.get("member") or fields.get("peer")))
        self.fields = fields

    def _on_change(self):
        self.changes += 1

    def monotonic_s(self):
        return self.world.clock.now_s

    monotonic_with_suspend_s = monotonic_s

    def wall_ms(self):
        return self.world.clock.wall_ms() + self.ahead_ms

    now_ms = wall_ms

    # kvnode.rpc.transport.Transport

    def connected(self, node):
        return node in self.linked

    def peers_with_open_connection(self):
        return list(self.linked)

    def set_monitored_peers(self, nodes):
        for node in set(nodes) - self.watched:
            self.world.clock.call_later(_DOUBTED_S, self._look, node)
        self.watched = set(nodes)

    def _look(self, node):
        if node not in self.watched or node not in self.linked or self.name in self.world.hung:
            return
        if not self.world.reaches(self.name, node):
            self.gossip.peer_unresponsive(node)
            self.probe_suspect_peers([node])
        self.world.clock.call_later(1.0, self._look, node)

    def probe_suspect_peers(self, nodes):
        for node in set(nodes) - self.doubted:
            self.doubted.add(node)
            self.world.clock.call_later(SUSPECT_PEER_TIMEOUT_S, self._end_doubt, node)

    def _end_doubt(self, node):
        self.doubted.discard(node)
        if node in self.linked and not self.world.reaches(self.name, node):
            self.part(node)

    def part(self, node):
        if self.linked.pop(node, None) is not None:
            self.gossip.peer_disconnected(node)

    def request(self, node, op, _, request, *rest):
        fields = fields_of(op, request)
        self.sent.append((node, op, fields))
        there, on_outcome = self.linked.get(node), rest[-1]
        lost = self.world.random.random() < self.world.loss
        if there is None or lost or not self.world.reaches(self.name, node):
            self.world.clock.call_soon(
                on_outcome, RpcFailure("timeout", "it got lost", may_have_executed=True)
            )
            return
        self.world.clock.call_later(_LATENCY_S, there.serve, op, fields, on_outcome)

    def serve(self, op, fields, on_outcome):
        answers = []
        connection = SimpleNamespace(reply=lambda *answer: answers.append(answer))
        self.gossip.handlers()[op](connection, 1, 1.0, fields)
        ((_, answer, size_bytes),) = answers
        assert response_fields(answer) or not size_bytes
        answer = received(op, answer)
        self.world.clock.call_later(_LATENCY_S, on_outcome, answer)


@pytest.mark.slow
@pytest.mark.parametrize("size", [3, 9, 40])
async def test_idle_node_sends_only_one_membership_hash_per_second(size):
    """This holds for any cluster size, once all nodes agree."""
    world = World(size)
    await world.run(ROUNDS_S)
    for node in world.nodes.values():
        node.sent.clear()
    await world.run(20)
    for node in world.nodes.values():
        assert {op for _, op, _ in node.sent} == {Op.SUMMARY}
        assert 19 <= len(node.sent) <= 21
        assert len(node.watched) <= 2 * MONITORING_RING_COUNT
    known = {node.gossip.membership.members() for node in world.nodes.values()}
    assert len(known) == 1
    assert {(one.heartbeat, one.ring_epoch) for one in next(iter(known))} == {(1, 1)}
    assert not world.events()
    # A gossip round updates one peer, but every node forwards an urgent update.
    for epoch, knowing in ((1, 2), (2, size)):
        node.gossip.membership.increment_heartbeat(epoch)
        await node.gossip.run_once() if epoch == 1 else node.gossip._spread_urgent_updates()
        world.clock.run_until(world.clock.now_s + 0.1)
        known = [one.gossip.membership.members() for one in world.nodes.values()]
        assert known.count(node.gossip.membership.members()) == knowing


async def test_each_status_change_is_logged_once():
    world = World(3)
    await world.run(10)
    world.kill(A3)
    await world.run(INTERVALS_UNTIL_DEAD + 5)
    world.start(A3, incarnation=6)
    await world.run(ROUNDS_S)
    events = ["member.suspected", "member.declared_dead", "member.revived"]
    for one in (A1, A2):
        assert world.nodes[one].events == [(event, A3) for event in events]
        assert world.nodes[one].changes == 3
    assert world.statuses(A3) == {Status.ALIVE}


@pytest.mark.parametrize(("size", "other"), [(2, 0), (3, 3), (9, 0), (20, 10)])
async def test_hung_node_is_declared_dead_by_all_at_about_the_same_time(size, other):
    """This includes other regions, where few nodes monitor it. No other node is suspected."""
    world = World(size, other)
    await world.run(ROUNDS_S)
    world.hung.add(A1)
    await world.run(_DOUBTED_S + 1.0 + SUSPECT_PEER_TIMEOUT_S + 1.0)
    left = [node for node in world.nodes.values() if node.name != A1]
    assert all(set(node.linked) == {one.name for one in left} - {node.name} for node in left)
    await world.run(INTERVALS_UNTIL_DEAD + 2)
    assert world.statuses(A1) == {Status.DEAD}
    assert {member for node in left for _, member in node.events} == {A1}


@pytest.mark.parametrize("size", [3, 12])
async def test_indirectly_reachable_node_is_never_suspected(size):
    world = World(size)
    await world.run(ROUNDS_S)
    world.cut.add(frozenset((A1, A2)))
    world.nodes[A1].part(A2)
    world.nodes[A2].part(A1)
    await world.run(60)
    assert not world.events()
    assert world.nodes[A1].gossip.membership.seconds_since_activity(A2, world.clock.now_s) < 4.0


@pytest.mark.parametrize("size", [3, 9, 20])
async def test_failure_detection_stays_accurate_under_message_loss(size):
    world = World(size, loss=1 / 3)
    await world.run(60)
    assert not world.events()
    world.kill(A1)
    await world.run(15)
    assert world.statuses(A1) == {Status.SUSPECT}
    world.start(A1, incarnation=6)
    await world.run(15)
    assert world.statuses(A1) == {Status.ALIVE}
    assert {member for node in world.nodes.values() for _, member in node.events} == {A1}


async def test_node_that_is_suspected_of_being_down_tells_all_neighbours_that_it_is_alive():
    """The node that raised the suspicion may be gone by then."""
    world = World(3)
    await world.run(1.0)
    node = world.nodes[A1]
    node.sent.clear()
    doubts = tuple(node.gossip.membership.liveness_queries_for([A1]))
    node.gossip.handlers()[Op.DOUBT](SimpleNamespace(reply=lambda *_: None), 1, 1.0, [doubts])
    assert [op for _, op, _ in node.sent] == [Op.NEWS] * 2
    node.gossip.peer_unresponsive(A2)
    assert node.doubted >= {A2, A3}, "it may be this node that was cut off"


async def test_cluster_reconverges_after_a_long_network_partition():
    world = World(6)
    await world.run(ROUNDS_S)
    halves = sorted(world.nodes)[:3], sorted(world.nodes)[3:]
    world.cut |= {frozenset((one, other)) for one in halves[0] for other in halves[1]}
    await world.run(60)
    assert all(len(node.gossip.membership.up) == 3 for node in world.nodes.values())
    world.cut.clear()
    for one in halves[0]:
        for other in halves[1]:
            for node, peer in ((one, other), (other, one)):
                world.nodes[node].linked[peer] = world.nodes[peer]
                world.nodes[node].gossip.peer_connected(peer)
    await world.run(ROUNDS_S)
    for node in world.nodes.values():
        assert len(node.gossip.membership.up) == 6
        assert node.gossip.neighbours.local == neighbours_to_monitor(node.name, node.linked)


async def test_clock_skew_is_logged_once_when_it_appears_and_once_when_it_ends():
    world = World(3)
    await world.run(ROUNDS_S)
    world.nodes[A3].ahead_ms = 600
    await world.run(2 * ROUNDS_S)
    assert world.nodes[A1].events == [("clock.diverged", A3)]
    assert sorted(world.nodes[A3].events) == [("clock.diverged", A1), ("clock.diverged", A2)]
    skew = world.nodes[A1].guard.skews.get(A3)
    assert skew.peer_ahead_s == pytest.approx(0.6, abs=0.01)
    world.nodes[A3].ahead_ms = 0
    await world.run(2 * ROUNDS_S)
    assert world.nodes[A1].events == [("clock.diverged", A3), ("clock.converged", A3)]


async def test_logged_times_are_rounded_to_milliseconds():
    node = World(3).nodes[A1]
    node.gossip._log_changes([MemberStatusChange(A2, Status.ALIVE, Status.SUSPECT, 1.2345678)])
    assert (node.fields["silent_s"], node.changes) == (1.235, 1)
    node.gossip.neighbours.needs_refresh = False
    layout = node.world.rings.layouts["a"]
    node.world.rings.install_layout(replace(layout, members=(*layout.members, member("a4"))))
    node.gossip.layout_changed()
    assert node.gossip.neighbours.needs_refresh
    assert len(node.gossip.membership.up) == 4
    assert [(peer, op) for peer, op, _ in node.sent] == [(A2, Op.NEWS), (A3, Op.NEWS)]
    node.clocks.record_peer_clock_reading(
        A3, node.wall_ms() + 1, 0
    )  # The local clock was set back.
    node.gossip._on_gossip_response(
        A2, node.wall_ms() - 1, GossipResponse((), (), node.wall_ms() + 934)
    )
    assert (node.fields["ahead_s"], node.fields["error_s"]) == (0.934, 0.002)


@pytest.mark.parametrize("answer", [[], [[], []], [[], [], None], [[["a3", 1]], [], 5], [[], 7, 5]])
async def test_malformed_response_changes_nothing(answer):
    node = World(3).nodes[A1]
    before = node.gossip.membership.members()
    node.sent.clear()
    gossip = node.gossip
    gossip._on_response(
        A2, partial(gossip._on_gossip_response, A2, 0), parse_outcome(Op.GOSSIP, answer)
    )
    gossip._on_response(
        A2,
        partial(gossip._on_membership_hash_response, A2, 0),
        parse_outcome(Op.SUMMARY, [*answer, 1, 2, 3]),
    )
    gossip._on_response(A2, gossip._on_refutations, parse_outcome(Op.DOUBT, [*answer, 1, 2, 3]))
    with pytest.raises(ValueError, match="Expected `bytes`"):
        gossip.handlers()[Op.SUMMARY](None, 1, 1.0, [answer])
    assert node.events == [("gossip.refused", A2)] * 3
    assert (node.gossip.membership.members(), node.sent) == (before, [])
