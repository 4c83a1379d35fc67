"""Region watermarks: the slowest node counts, and large regions aggregate them in a tree."""

from collections import Counter
from random import Random
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from kvnode.replica.watermarks import Watermarks
from kvnode.rpc.connection import RpcFailure
from kvnode.rpc.operations import Op
from kvnode.rpc.request_types import RegionWatermark, SlowestNodeWatermark, WatermarkReport
from kvnode.rpc.response_types import WatermarkResponse
from kvnode.services.regions.reachability import ReachabilityTracker
from kvnode.services.regions.watermark_tree import (
    TREE_CHILDREN_MAX,
    WatermarkAggregator,
    parent_in_watermark_tree,
)
from kvnode.topology.ids import NodeId
from kvnode.topology.settings import RegionSettings
from kvnode.topology.watching import SMALL_CLUSTER_NODES_MAX
from tests.support.context import context_of
from tests.support.rings import rings_with
from tests.support.wire import fields_of, received

INTERVAL_S = 2.0


def named(count, region="a"):
    return [NodeId(f"{region}{number:03}") for number in range(count)]


@given(st.integers(1, 400))
def test_watermark_reporting_tree_has_bounded_fanout_and_depth(count):
    """Three levels are enough for hundreds of nodes."""
    nodes = named(count)
    upwards = {
        node: parent_in_watermark_tree(node, [one for one in nodes if one != node])
        for node in nodes
    }
    assert [node for node, one in upwards.items() if one is None] == [nodes[0]]
    assert max(Counter(upwards.values()).values()) <= TREE_CHILDREN_MAX
    for node in nodes:
        steps, at = 0, upwards[node]
        while at is not None:
            steps, at = steps + 1, upwards[at]
        assert steps <= 3


class Cluster:
    """Regions in which each node has a watermark for the other regions."""

    def __init__(self, **sizes):
        self.nodes = [node for region, count in sizes.items() for node in named(count, region)]
        rings = rings_with(
            {region: [tuple(named(count, region))] for region, count in sizes.items()}
        )
        self.until_ms = dict.fromkeys(self.nodes, 0)
        self.now_s = 0.0
        self.down = set()
        self.unsure = set()
        #: Nodes that have yet to notice that they can reach others.
        self.alone = set()
        #: Pairs that can't reach each other.
        self.cut = set()
        #: Nodes with a watermark that is not on their disk yet.
        self.undurable = set()
        #: The peers' clock readings, and when they were requested.
        self.clocks = []
        self.sent, self.heard = Counter(), Counter()
        self.rings = {node: rings.copy() for node in self.nodes}
        self.known = {node: Watermarks(self.rings[node], node) for node in self.nodes}
        self.watermark_tree = {node: self._reports(node) for node in self.nodes}

    def _reports(self, node):
        rings = self.rings[node]

        def tell(_):
            self.undurable.add(node)
            return self.until_ms[node]

        async def durable():
            self.undurable.discard(node)

        outbox = SimpleNamespace(
            regions=tuple(rings.other_regions(node)), advance_sent_watermark=tell
        )
        clock = SimpleNamespace(
            monotonic_s=lambda: self.now_s,
            now_ms=lambda: int(1000 * self.now_s) + 50 * (node[0] == "b"),
        )

        def reached(peer):
            return not self.down & {node, peer} and frozenset((node, peer)) not in self.cut

        def request(peer, op, *request):
            fields, on_answer = fields_of(op, request[1]), request[-1]
            self.sent[node] += 1
            assert node not in self.undurable, "it is never taken back"
            if op is Op.WATERMARK:
                self.known[peer].update_node_watermark(node, *fields)
                on_answer(
                    WatermarkResponse(7)
                    if reached(peer)
                    else RpcFailure("unreachable", "", may_have_executed=False)
                )
                return
            if not reached(peer):
                on_answer(RpcFailure("unreachable", "", may_have_executed=False))
                return
            self.heard[peer] += 1
            self._serve(peer, op, [node, *fields], on_answer)

        def far():
            if node in self.alone:
                return []
            firsts = [
                next((one for one in rings.nodes_of(region) if reached(one)), None)
                for region in outbox.regions
            ]
            return [one for one in firsts if one is not None]

        return WatermarkAggregator(
            context_of(
                node,
                replica=SimpleNamespace(
                    outbox=outbox, disk=SimpleNamespace(wait_until_durable=durable)
                ),
                rings=rings,
                regions=RegionSettings(ship_interval_s=INTERVAL_S / 10),
                transport=SimpleNamespace(
                    connected_peers=lambda: [
                        one for one in self.nodes if one != node and reached(one)
                    ],
                    request=request,
                ),
                clock=clock,
                node_state=SimpleNamespace(clock_guard=SimpleNamespace(wall_ms=clock.now_ms)),
            ),
            self.known[node],
            neighbours=far,
            checked_in_peers=lambda peers: [] if node in self.unsure else list(peers),
            observe_clock=lambda *heard: self.clocks.append(heard),
        )

    def _serve(self, peer, op, fields, on_answer):
        answers = SimpleNamespace(reply=lambda _, answer, __: on_answer(received(op, answer)))
        self.watermark_tree[peer].handlers()[op](answers, 1, 1.0, fields)

    async def run(self, rounds):
        for _ in range(rounds):
            self.now_s += INTERVAL_S
            for node in self.nodes:
                if node not in self.down:
                    await self.watermark_tree[node].run_once()

    def seen(self, region, there):
        return {
            self.known[node].region_watermark_ms(region)
            for node in self.nodes
            if node.startswith(there) and node not in self.down
        }


@pytest.mark.slow
@pytest.mark.parametrize("size", [10, 60])
async def test_all_nodes_learn_the_minimum_watermark_with_bounded_work(size):
    cluster = Cluster(a=size, b=size, c=3)
    cluster.until_ms.update({node: 500 + number for number, node in enumerate(cluster.nodes)})
    await cluster.run(8)
    assert cluster.seen("a", "b") == cluster.seen("a", "c") == {500}
    assert cluster.seen("b", "a") == {500 + size}
    cluster.sent.clear()
    cluster.heard.clear()
    cluster.clocks.clear()
    await cluster.run(10)
    first = {NodeId(f"{region}000") for region in "abc"}
    assert {cluster.sent[node] for node in cluster.nodes if node not in first} == {10}
    assert {cluster.sent[node] for node in first} == {20}
    assert max(cluster.heard.values()) <= 10 * (TREE_CHILDREN_MAX + 2)
    assert {theirs - sent for peer, sent, theirs in cluster.clocks if peer[0] == "b"} == {0, 50}
    assert {tree.interval_s for tree in cluster.watermark_tree.values()} == {INTERVAL_S}
    cluster.until_ms = dict.fromkeys(cluster.nodes, 9000)
    cluster.watermark_tree[cluster.nodes[5]]._outbox.regions = ("b",)
    await cluster.run(8)
    assert max(cluster.seen("a", "c")) < min(cluster.seen("a", "b")) == 9000


async def test_nodes_of_a_small_cluster_send_watermarks_directly():
    cluster = Cluster(a=SMALL_CLUSTER_NODES_MAX - 3, b=3)
    cluster.until_ms.update({node: 500 + number for number, node in enumerate(cluster.nodes)})
    await cluster.run(1)
    assert cluster.seen("a", "b") == {500}
    assert cluster.watermark_tree[cluster.nodes[0]].interval_s == INTERVAL_S / 2
    assert {cluster.sent[node] for node in named(SMALL_CLUSTER_NODES_MAX - 3)} == {3}
    first, *others = cluster.nodes
    assert Counter(peer for peer, _, _ in cluster.clocks)[first] == 3
    assert {one[1:] for one in cluster.clocks} == {(2000, 7), (2050, 7)}
    cluster.sent.clear()
    cluster.clocks.clear()
    cluster.unsure = {*others}
    cluster.down = {NodeId("b000")}
    await cluster.run(1)
    assert cluster.sent == {first: 3}
    assert [peer for peer, _, _ in cluster.clocks] == named(3, "b")[1:]


async def test_watermark_aggregation_ignores_reports_from_nodes_of_another_region():
    """Its bitmap refers to the members of another layout."""
    cluster = Cluster(a=SMALL_CLUSTER_NODES_MAX, b=3)
    cluster.until_ms = dict.fromkeys(cluster.nodes, 500)
    cluster.down = {cluster.nodes[5]}
    await cluster.run(4)
    report = [cluster.watermark_tree["a000"]._rings.layouts["a"].epoch, b"\xff\xff\0"]
    cluster._serve("a000", Op.REPORT, ["b000", [*report, [["b", 500, "b000"]]], []], Mock())
    await cluster.run(2)
    assert cluster.seen("a", "b") == {0}


async def test_single_region_cluster_sends_no_watermark_reports():
    """No node would use the reports, however large the region is."""
    cluster = Cluster(a=2 * SMALL_CLUSTER_NODES_MAX)
    await cluster.run(2)
    assert not cluster.sent


@pytest.mark.parametrize("why", ["down", "unsure"])
async def test_unresponsive_member_holds_back_the_region_watermark(why):
    """It may have writes that have not arrived. The other region learns which member it is."""
    cluster = Cluster(a=30, b=4)
    cluster.until_ms = dict.fromkeys(cluster.nodes, 100)
    await cluster.run(8)
    silent = NodeId("a000")
    getattr(cluster, why).update({silent, NodeId("a011")})
    # Its last report still counts for a while.
    await cluster.run(4)
    cluster.until_ms = dict.fromkeys(cluster.nodes, 200)
    await cluster.run(8)
    assert cluster.seen("a", "b") == {100}
    assert cluster.known[NodeId("b003")].slowest_node("a") == silent
    getattr(cluster, why).clear()
    await cluster.run(8)
    assert cluster.seen("a", "b") == {200}


async def test_watermark_report_from_a_non_member_is_not_counted():
    cluster = Cluster(a=20, b=4)
    outside = cluster.watermark_tree[NodeId("a019")]
    outside._node = NodeId("a999")
    assert outside._combine_subtree_watermarks(
        (SlowestNodeWatermark("b", 5, outside._node),)
    ).covered_nodes_bitmap == bytes(3)


async def test_node_with_an_unverified_disk_reports_no_watermark():
    """Its disk may have lost writes. This holds even if no peer is available to verify the disk."""
    cluster = Cluster(a=20, b=4)
    cluster.until_ms = dict.fromkeys(cluster.nodes, 100)
    node = NodeId("a007")
    cluster.unsure.add(node)
    cluster.alone.add(node)
    await cluster.run(8)
    assert cluster.seen("a", "b") == {0}


async def test_watermarks_from_an_older_layout_are_ignored():
    """A member that has just joined may already have accepted writes."""
    cluster = Cluster(a=20, b=4)
    cluster.until_ms = dict.fromkeys(cluster.nodes, 100)
    await cluster.run(8)
    knowing = NodeId("b002")
    layout = cluster.rings[knowing].layouts["a"]
    cluster.rings[knowing].install_layout(replace(layout, epoch=layout.epoch + 1))
    cluster.until_ms = dict.fromkeys(cluster.nodes, 200)
    await cluster.run(8)
    assert {node: cluster.known[node].region_watermark_ms("a") for node in named(4, "b")} == {
        node: 100 if node == knowing else 200 for node in named(4, "b")
    }
    for epoch, until_ms in ((layout.epoch, 200), (layout.epoch + 1, 0)):
        unheard = WatermarkReport(epoch, bytes(3), ())
        told = cluster.watermark_tree[cluster.nodes[0]]._compute_region_watermark("b", unheard)
        assert (told.replicated_until_ms, told.slowest_node) == (until_ms, "a000")
    for node in cluster.nodes:
        if cluster.rings[node].layouts["a"].epoch == layout.epoch:
            cluster.rings[node].install_layout(replace(layout, epoch=layout.epoch + 1))
    await cluster.run(8)
    assert cluster.seen("a", "b") == {200}


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(10))
async def test_watermark_never_exceeds_delivered_writes_under_network_faults(seed):
    chance = Random(seed)
    cluster = Cluster(a=25, b=6)
    for _ in range(30):
        pairs = [frozenset(chance.sample(cluster.nodes, 2)) for _ in range(chance.choice([0, 60]))]
        cluster.cut = set(pairs)
        cluster.down = set(chance.sample(cluster.nodes, chance.choice([0, 0, 3])))
        for node in chance.sample(cluster.nodes, 20):
            cluster.until_ms[node] += chance.randrange(100)
        await cluster.run(1)
        for region, there in ("ab", "ba"):
            least_ms = min(cluster.until_ms[node] for node in cluster.nodes if node[0] == region)
            assert max(cluster.seen(region, there)) <= least_ms
    cluster.cut, cluster.down = set(), set()
    await cluster.run(8)
    assert cluster.seen("a", "b") == {min(cluster.until_ms[node] for node in named(25))}


B = [NodeId(name) for name in ("b1", "b2")]
RINGS = rings_with({"a": [(NodeId("a1"),)], "b": [tuple(B)]})


@given(st.lists(st.tuples(st.sampled_from(B), st.integers(0, 1 << 48))))
def test_region_watermark_is_that_of_its_slowest_node(told):
    """A node that has not reported yet may have any backlog, but earlier reports remain valid."""
    watermarks = Watermarks(RINGS, NodeId("a1"))
    for node, watermark_ms in told:
        watermarks.update_node_watermark(node, watermark_ms)

    latest = {node: max((ms for one, ms in told if one == node), default=0) for node in B}
    assert (
        watermarks.region_watermark_ms("b")
        == min(latest.values())
        == latest[watermarks.slowest_node("b")]
    )


def test_node_rejects_replication_watermarks_from_its_own_region_and_from_unknown_nodes():
    """They could hold the watermark back, or advance it too far."""
    watermarks = Watermarks(RINGS, NodeId("a1"))

    for name in ("a1", "c1"):
        with pytest.raises(ValueError, match=name):
            watermarks.update_node_watermark(NodeId(name), 5)
    assert watermarks.regions == ["b"]
    watermarks.update_region_watermark(RegionWatermark("a", 9, 9, 9, NodeId("a1")))
    assert watermarks.region_watermarks() == ()


def test_replication_watermark_of_a_new_member_starts_at_that_of_its_region():
    b1, b2, b3 = *B, NodeId("b3")
    rings = rings_with({"a": [(NodeId("a1"),)], "b": [(b1, b2)]})
    watermarks = Watermarks(rings, NodeId("a1"))
    watermarks.update_node_watermark(b1, 50)
    watermarks.update_node_watermark(b2, 70)
    (later,) = rings_with({"b": [(b2, b3)]}).layouts.values()
    rings.region_of[b3] = "b"
    watermarks.update_node_watermark(b3, 90)
    assert watermarks.node_watermark_ms(b3) == 0, "it is no member yet"
    rings.install_layout(replace(later, epoch=2))
    watermarks.refresh_tracked_nodes()
    assert (
        watermarks.node_watermark_ms(b1),
        watermarks.node_watermark_ms(b2),
        watermarks.node_watermark_ms(b3),
    ) == (0, 70, 50)
    assert (watermarks.region_watermark_ms("b"), watermarks.slowest_node("b")) == (50, b3)
    watermarks.update_node_watermark(b3, 90)
    assert (watermarks.region_watermark_ms("b"), watermarks.slowest_node("b")) == (70, b2)


def test_brief_clock_jump_does_not_freeze_the_region_watermark():
    watermarks = Watermarks(RINGS, NodeId("a1"))
    epoch = RINGS.layouts["b"].epoch
    for computed_at_ms, until_ms in ((1 << 48, 50), (100, 70), (101, 60)):
        watermarks.update_region_watermark(
            RegionWatermark("b", epoch, computed_at_ms, until_ms, B[0])
        )
    assert watermarks.region_watermark_ms("b") == 70


STRANGERS = [NodeId("a1")]


@given(st.lists(st.tuples(st.sampled_from([*B, *STRANGERS]), st.booleans()), max_size=30))
def test_region_is_unreachable_from_the_time_its_last_connection_closed(changes):
    reachability = ReachabilityTracker(RINGS, NodeId("a1"), 0)
    connected = set()
    since_ms = 0
    for now_ms, (peer, is_connected) in enumerate(changes, 1):
        before = since_ms
        if peer in B:
            (connected.add if is_connected else connected.discard)(peer)
            since_ms = None if connected else now_ms if before is None else before

        told = reachability.connection_changed(peer, is_connected, now_ms)

        assert reachability.region_unreachable_since_ms("b") == since_ms
        assert told == ("b" if (since_ms is None) != (before is None) else None)
