"""Neighbour selection: each node monitors few peers, and updates reach all nodes in few hops."""

import asyncio
from collections import Counter
from math import log2
from random import Random
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from kvnode.errors import Unavailable
from kvnode.rpc.connection import RpcFailure
from kvnode.rpc.operations import Op
from kvnode.services.membership.neighbours import NeighbourMonitor, StartupDialDelayPolicy
from kvnode.topology import watching
from kvnode.topology.ids import NodeId
from kvnode.topology.watching import (
    MONITORING_RING_COUNT,
    MONITORS_PER_REMOTE_REGION,
    choose_remote_region_monitors,
    neighbours_to_monitor,
    rank_remote_nodes_to_monitor,
)
from tests.support.context import context_of
from tests.support.handcranked import HandCrankedLoop
from tests.support.owners import virtually
from tests.support.rings import rings_with
from tests.support.wire import fields_of, parsing, response_fields

SIZES = [2, 3, 5, 9, 27, 99, 300]


def names(count, region="a"):
    return [NodeId(f"{region}{number}") for number in range(1, count + 1)]


def graph(nodes):
    return {
        node: neighbours_to_monitor(node, [one for one in nodes if one != node]) for node in nodes
    }


def hops(watched, start):
    """Return the number of hops that an update needs from one node to each of the others."""
    found, last = {start: 0}, [start]
    while last:
        last = [other for node in last for other in watched[node] if other not in found]
        found |= dict.fromkeys(last, max(found.values()) + 1)
    return found


@pytest.mark.parametrize("size", SIZES)
def test_number_of_neighbours_is_bounded_for_any_cluster_size(size):
    """Monitoring is mutual, so one frame per second serves both nodes."""
    watched = graph(names(size))
    for node, chosen in watched.items():
        assert min(size - 1, 2) <= len(chosen) <= min(size - 1, 2 * MONITORING_RING_COUNT)
        assert all(node in watched[other] for other in chosen)
        assert node not in chosen


@pytest.mark.parametrize("seed", range(20))
def test_updates_reach_all_live_nodes_in_few_hops(seed):
    """Even if half of a region is down, the remaining nodes close the gaps."""
    random = Random(seed)
    nodes = names(random.choice(SIZES))
    left = random.sample(nodes, random.randint(1, len(nodes)))
    reached = hops(graph(left), left[0])
    assert set(reached) == set(left)
    assert max(reached.values()) <= 2 + 1.5 * log2(len(left))


def test_updates_reach_nearly_all_nodes_despite_undetected_failures():
    """One node in ten has just failed. Regular gossip later reaches the few that are missed."""
    nodes = names(300)
    watched = graph(nodes)
    missed = []
    for seed in range(20):
        gone = set(Random(seed).sample(nodes, 30))
        left = {node: tuple(set(of) - gone) for node, of in watched.items() if node not in gone}
        missed.append(len(left) - len(hops(left, next(iter(left)))))
    assert sum(missed) <= 2


@pytest.mark.parametrize(("own", "other"), [(1, 1), (1, 5), (5, 1), (3, 9), (9, 3), (27, 27)])
def test_remote_contact_nodes_are_spread_evenly(own, other):
    here, there = names(own), names(other, "b")
    chosen = Counter(rank_remote_nodes_to_monitor(node, here, there)[0] for node in here)
    assert len(chosen) == min(own, other)
    assert max(chosen.values()) == -(-own // other)


def test_a_few_nodes_are_chosen_to_monitor_each_remote_region():
    """Each node monitors few regions, and all nodes agree on the choice."""
    nodes, regions = names(100), "bcdefgh"
    chosen = {region: choose_remote_region_monitors(region, nodes) for region in regions}
    assert all(len(set(found)) == MONITORS_PER_REMOTE_REGION for found in chosen.values())
    assert max(Counter(one for found in chosen.values() for one in found).values()) <= 3
    for region, (first, *others) in chosen.items():
        left = [one for one in reversed(nodes) if one != first]
        assert [*choose_remote_region_monitors(region, left)][: len(others)] == others
    assert [*choose_remote_region_monitors("b", nodes[:2])] in (nodes[:2], nodes[1::-1])


def test_each_node_has_a_failover_order_of_remote_nodes_to_monitor():
    here, there = names(3), names(3, "b")
    assert rank_remote_nodes_to_monitor(here[1], here, there) == [there[1], there[2], there[0]]
    assert (
        rank_remote_nodes_to_monitor(there[1], here, there)
        == rank_remote_nodes_to_monitor(here[1], here, [])
        == ()
    )


HERE, THERE = ([NodeId(f"{region}{number}") for number in range(1, 9)] for region in "ab")
RINGS = rings_with({"a": [tuple(HERE)], "b": [tuple(THERE)]})


@pytest.fixture(autouse=True)
def _large(monkeypatch):
    """Lower the limit, so that these few nodes count as a large cluster."""
    monkeypatch.setattr(watching, "FULL_MESH_NODES_MAX", len(HERE))


class Node:
    def __init__(self, name):
        self.name, self.gone = name, set()
        self.idle_peers = self
        self.watched = set()
        self.doubted = set()
        self.seen = set()
        self.sent = []
        clock = HandCrankedLoop()
        entropy = SimpleNamespace(random_bytes=Random(name).randbytes)
        self.is_reconnecting = False
        replica = SimpleNamespace(
            states=SimpleNamespace(
                pauses=SimpleNamespace(is_reconnecting=lambda: self.is_reconnecting)
            ),
            disk=None,
        )
        context = context_of(
            name, rings=RINGS, transport=self, clock=clock, entropy=entropy, replica=replica
        )
        self.neighbours = NeighbourMonitor(context)

    def has_open_connection(self, node):
        return node in self.peers_with_open_connection()

    connected = has_open_connection

    def peers_with_open_connection(self):
        return [node for node in HERE + THERE if node not in {self.name, *self.gone}]

    def set_monitored_peers(self, nodes):
        self.watched = {*nodes}

    def set_persistent_peers(self, nodes):
        self.kept = {*nodes}

    def probe_suspect_peers(self, nodes):
        self.doubted |= {*nodes}

    def set_peers_reported_up(self, nodes):
        self.seen = {*nodes}

    def lose(self, *nodes):
        self.gone |= {*nodes}
        for node in nodes:
            self.neighbours.peer_connection_changed(node)

    def hear(self, op, *fields):
        heard = []
        answers = SimpleNamespace(
            reply=lambda request_id, response, size_bytes: heard.append(
                (request_id, response_fields(response), size_bytes)
            )
        )
        self.neighbours.handlers()[op](answers, 1, 1.0, [*fields])
        return heard

    def request(self, node, op, _, request, size_bytes, on_outcome):
        fields = fields_of(op, request)
        assert fields or not size_bytes
        self.sent.append((node, op, fields))
        self.answer = parsing(op, on_outcome)


def test_only_a_few_nodes_open_monitoring_connections_to_another_region():
    """So an unresponsive region costs few probes, whatever the cluster's size."""
    nodes = [Node(name) for name in HERE]
    for node in nodes:
        node.neighbours.refresh_monitored_peers()
    looking = [node for node in nodes if node.watched & {*THERE}]
    assert len(looking) == watching.MONITORS_PER_REMOTE_REGION
    nodes[0].watched.clear()
    nodes[0].neighbours.refresh_monitored_peers()
    assert not nodes[0].watched, "no connection has changed"


@virtually
async def test_node_tells_subscribers_in_other_regions_which_local_nodes_are_alive():
    """A failure is reported at once, and simultaneous failures are reported together."""
    node = Node(HERE[0])
    node.lose(HERE[7])
    for follower in THERE[:2]:
        ((_, fields, _),) = node.hear(Op.FOLLOW, follower)
        assert fields == [HERE[:7]]
    for lost in (HERE[4:6], HERE[3:4]):
        node.lose(*lost, THERE[1])
        await asyncio.sleep(0.1)
    assert node.sent == [
        (THERE[0], Op.SEEN, [[one for one in HERE[:7] if one not in gone]])
        for gone in (HERE[4:6], HERE[3:6])
    ]


@virtually
async def test_node_reports_no_live_nodes_while_it_reconnects_after_a_pause():
    """Its subscribers would consider the nodes down that have yet to reconnect."""
    node = Node(HERE[0])
    node.hear(Op.FOLLOW, THERE[0])
    node.is_reconnecting = True
    node.lose(*HERE[1:])
    with pytest.raises(Unavailable):
        node.hear(Op.FOLLOW, THERE[1])
    await asyncio.sleep(1.0)
    node.gone, node.is_reconnecting = {HERE[7]}, False
    await asyncio.sleep(0.1)
    assert node.sent == [(THERE[0], Op.SEEN, [HERE[:7]])]


def test_liveness_of_a_remote_region_is_learned_from_one_of_its_nodes():
    node = Node(HERE[0])
    node.neighbours.refresh_monitored_peers()
    ((followed, _, _),) = node.sent
    other = next(one for one in THERE if one != followed)
    assert len(node.kept) == 3, "one of them may die"
    node.answer([[*THERE, HERE[1], "z9"]])
    assert node.seen == {*THERE}
    for teller, nodes in ((followed, THERE[:5]), (other, THERE[:2])):
        assert node.hear(Op.SEEN, teller, nodes) == [(1, [], 0)]
        assert node.seen == {*THERE[:5]}
    with pytest.raises(ValueError, match="is not a node of this cluster"):
        node.hear(Op.SEEN, "z9", THERE)
    node.lose(followed)
    node.gone.clear()
    node.neighbours.refresh_monitored_peers()
    assert len(node.sent) == 2, "it may have missed something meanwhile"
    node.lose(followed)
    node.neighbours.refresh_monitored_peers()
    assert node.sent[-1][0] != followed, "it follows the next one"
    assert node.seen == {*THERE[:5]}
    node.lose(*THERE)
    assert not node.seen


def test_idle_connection_may_close_only_if_the_peer_is_remote_and_shares_no_partition(monkeypatch):
    """Connections stay open to the local region, to co-replicas, and to a few more nodes."""
    owners = {"a": [(one,) for one in HERE], "b": [(one,) for one in THERE]}
    rings = rings_with(owners)
    may_go_idle = StartupDialDelayPolicy(rings, HERE[0])
    assert [one for one in HERE + THERE if may_go_idle(one)] == THERE[3:]
    needed = may_go_idle._peers_needed_at_start
    assert may_go_idle(THERE[3])
    assert may_go_idle._peers_needed_at_start is needed, "it is computed once"
    layout, owners = rings.layouts["b"], owners["b"][::-1]
    rings.install_layout(replace(layout, epoch=2, old=owners, new=owners, target=owners))
    assert [one for one in THERE if may_go_idle(one)] == THERE[3:7]
    assert [watching.is_too_large_for_full_mesh(len(HERE) + more) for more in (0, 1)] == [
        False,
        True,
    ]
    monkeypatch.setattr(watching, "FULL_MESH_NODES_MAX", len(HERE + THERE))
    assert not any(map(may_go_idle, THERE)), "there are few"


def test_failed_subscription_to_liveness_updates_from_a_remote_region_is_retried():
    node = Node(HERE[0])
    for _ in range(2):
        node.neighbours.refresh_monitored_peers()
        node.answer(RpcFailure("timeout", "", may_have_executed=True))
    assert [op for _, op, _ in node.sent] == [Op.FOLLOW] * 2


def test_suspicion_that_a_region_is_down_spreads_to_all_nodes():
    nodes = {name: Node(name) for name in HERE}
    for node in nodes.values():
        node.neighbours.refresh_monitored_peers()
        node.sent.clear()
    nodes[HERE[0]].neighbours.probe_all_nodes_in_region("a")
    assert not nodes[HERE[0]].sent, "its own region is heard by everybody"
    for wrong in (("z", b"token"), ("b", "token")):
        with pytest.raises(ValueError, match=r"unknown region|Expected `bytes`"):
            nodes[HERE[0]].hear(Op.SILENT, *wrong)
    nodes[HERE[0]].neighbours.probe_all_nodes_in_region("b")
    told = []
    while news := [one for node in nodes.values() for one in node.sent]:
        for node in nodes.values():
            node.sent.clear()
        for name, op, fields in news:
            told.append(name)
            assert len(told) < 1000, "they tell one another the same for ever"
            assert nodes[name].hear(op, *fields) == [(1, [], 0)]
    assert all(node.doubted >= {*THERE} for node in nodes.values())
    assert len(told) == sum(len(node.neighbours.local) for node in nodes.values())
