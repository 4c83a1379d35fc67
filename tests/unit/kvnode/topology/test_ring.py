"""The ring: partition ownership, fallback nodes, and the order in which reads query replicas."""

import hashlib
from collections import Counter
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.planner import plan_cluster, plan_new_node
from kvnode.topology.claim import _initial_assignment, assign_owners
from kvnode.topology.ids import NodeId, PartitionId
from kvnode.topology.layout import build_initial_layout, start_layout_change
from kvnode.topology.ring import (
    FALLBACK_NODES_MAX,
    ReplicaTarget,
    Ring,
    fallback_nodes,
    preference_list,
    sort_targets_fastest_first,
    stable_hash,
)
from kvnode.topology.rings import build_initial_rings
from tests.support.layouts import steps
from tests.support.rings import candidate, member

A, B, C, D = (NodeId(name) for name in "abcd")


@given(st.lists(st.integers(0, 3), min_size=1, max_size=9), st.data())
def test_next_fallback_is_in_the_zone_with_the_fewest_copies(zone_of, data):
    """So a fallback adds a new zone whenever possible, and every member gets its turn."""
    zones = {NodeId(f"n{i}"): f"z{zone}" for i, zone in enumerate(zone_of)}
    primaries = tuple(data.draw(st.permutations(list(zones)))[: data.draw(st.integers(1, 4))])
    serving = Counter(zones[node] for node in primaries)
    left = zones.keys() - primaries
    expected = []
    while left:
        following = min(left, key=lambda node: (serving[zones[node]], stable_hash(0, node)))
        serving[zones[following]] += 1
        left -= {following}
        expected.append(following)
    assert fallback_nodes(Ring(1, 1, 4, (primaries,)), PartitionId(0), zones) == tuple(expected)


def test_fallback_nodes_in_a_large_region_are_limited_and_span_all_zones():
    """The choice does not depend on the order in which the members are listed."""
    names = [NodeId(f"z{zone}-{i}") for zone in range(3) for i in range(300)]
    zones = {node: node.partition("-")[0] for node in names}
    backwards = dict(reversed(zones.items()))
    ring = Ring(1, 64, 3, ((names[0], names[300], names[600]),) * 64)
    first = Counter[NodeId]()
    for partition in map(PartitionId, range(ring.partitions)):
        found = fallback_nodes(ring, partition, zones)
        assert found == fallback_nodes(ring, partition, backwards)
        assert len(set(found)) == FALLBACK_NODES_MAX
        assert len({zones[node] for node in found[:3]}) == 3
        first[found[0]] += 1
    assert max(first.values()) <= 4


@pytest.mark.parametrize("zone_count", [1, 3, 9])
def test_load_of_a_failed_node_is_spread_over_all_others(zone_count):
    """A single fallback node for all partitions would have its load doubled by a failure."""
    candidates = [candidate(NodeId(f"n{i}"), f"z{i % zone_count}", f"h{i}") for i in range(9)]
    zones = {each.node_id: each.zone for each in candidates}
    ring = Ring(1, 256, 3, assign_owners(candidates, 256, 3))
    for failed in zones:
        partitions = ring.partitions_of(failed)
        first = Counter(fallback_nodes(ring, partition, zones)[0] for partition in partitions)
        assert len(first) == 8
        assert max(first.values()) <= len(partitions) / 3  # an eighth each, spread by hashing


SETTINGS = plan_cluster(cluster_id="ab" * 16, nodes=3, regions=2, port_base=8000, config=None)


def agrees_with_its_layouts(rings):
    layouts = rings.layouts.values()
    assert rings.layout_versions == [(one.region, one.epoch, one.digest()) for one in layouts]
    assert rings.nodes == [node for one in layouts for node in one.ids]
    for layout in layouts:
        ring = layout.ring()
        assert rings.by_region[layout.region] == ring
        assert rings.nodes_of(layout.region) == list(layout.ids)
        for node in layout.ids:
            assert rings.region_of[node] == layout.region
            partitions = tuple(one for one, own in enumerate(ring.owners) if node in own)
            assert rings.partitions_of(node) == ring.partitions_of(node) == partitions
            assert rings.other_regions(node) == [one for one in "ab" if one != layout.region]
    for partition in map(PartitionId, range(rings.partitions)):
        near, far = (rings.owners_in_region(region, partition) for region in "ab")
        assert rings.owners(partition) == [*near, *far]
        readers = rings.by_region["a"].replicas_serving_reads(partition)
        others = [node for node in rings.nodes_of("a") if node not in readers]
        assert rings.nodes_in_read_order("a", partition) == [*readers, *others]


def test_ring_lookups_follow_each_phase_of_a_layout_change():
    """A copy of the rings is unaffected, so that tools can try out changes."""
    rings = build_initial_rings(SETTINGS)
    replication = SETTINGS.replication
    assert rings.partitions == replication.partitions
    assert [len(rings.owners(one)) for one in (0, rings.partitions - 1)] == [6, 6]
    agrees_with_its_layouts(rings)
    before = rings.copy()
    joins = plan_new_node(SETTINGS, "a9", region=None, zone="z9", weight=1.0)
    for layout in steps(
        start_layout_change(rings.layouts["a"], add=[joins], remove=[NodeId("a1")])
    ):
        rings.install_layout(layout)
        agrees_with_its_layouts(rings)
    assert rings.region_of[NodeId("a1")] == "a", "it may still be connected"
    assert NodeId("a9") not in before.region_of
    assert before.layout_versions == build_initial_rings(SETTINGS).layout_versions


def digest_of(owners):
    return hashlib.blake2b(repr(owners).encode(), digest_size=8).hexdigest()


def test_initial_layout_matches_the_partition_assignment_algorithm():
    nodes = [(f"a{n}", f"z{n % 3}", f"127.0.0.{1 + n % 2}", 1.0 + (n == 4)) for n in range(7)]
    members = [member(node, "a", zone, host=host, weight=more) for node, zone, host, more in nodes]
    candidates = [candidate(NodeId(node), *rest) for node, *rest in nodes]
    owners = assign_owners(candidates, 32, 2)
    assert build_initial_layout("a", members, 32, 2).new == owners
    assert digest_of(owners) == "802a191e7b5f12be"


def test_partition_assignment_is_stable_across_processes_and_releases():
    """Nodes that compute different replicas lose each other's documents, hence a golden value."""
    nodes = [candidate(NodeId(f"n{i}"), f"z{i % 3}", f"h{i}", 1.0 + (i == 4)) for i in range(9)]
    # Compute it here, instead of using a result that another test has cached.
    _initial_assignment.cache_clear()
    owners = assign_owners(nodes, 256, 3)
    assert digest_of(owners) == "d63b780be78acd89"
    # One node computes a change and sends it to the others, so a release may change this value.
    random, told, previous = Random(1), b"", None
    for _ in range(80):
        zones, hosts = random.choice([1, 2, 3, 4]), random.choice([1, 2, 4])
        nodes = [
            candidate(
                NodeId(f"n{i}"),
                f"z{random.randrange(zones)}",
                f"h{random.randrange(hosts)}",
                random.choice([0.5, 1.0, 1.0, 3.0]),
            )
            for i in random.sample(range(11), random.randint(1, 9))
        ]
        previous = assign_owners(nodes, 16, random.randint(1, 4), previous)
        told += digest_of(previous).encode()
    assert digest_of(told) == "86e96dd7001edda8"


NODES = [NodeId(f"n{i}") for i in range(9)]
ZONES = {node: f"z{i % 3}" for i, node in enumerate(NODES)}


@st.composite
def situations(draw):
    """Generate primaries, fallback nodes, and the set of nodes that are up."""
    nodes = draw(st.permutations(NODES))[: draw(st.integers(1, len(NODES)))]
    copies = draw(st.integers(1, len(nodes)))
    return nodes[:copies], nodes[copies:], draw(st.frozensets(st.sampled_from(nodes)))


@given(situations())
def test_preference_list_replaces_a_down_primary_with_the_next_fallback(situation):
    """So there are N targets while N nodes are up. Dynamo, section 4.6."""
    primaries, fallbacks, up = situation
    left, expected = [node for node in fallbacks if node in up], []
    for primary in primaries:
        if primary in up:
            expected.append(ReplicaTarget(primary))
        elif left:
            expected.append(ReplicaTarget(left.pop(0), hint_for=primary))
    assert preference_list(primaries, fallbacks, up) == tuple(expected)
    strict = tuple(ReplicaTarget(primary) for primary in primaries if primary in up)
    assert preference_list(primaries, fallbacks, up, sloppy=False) == strict


@pytest.mark.slow
@given(situations(), st.sampled_from([None, *NODES]), st.data())
def test_a_read_asks_nearer_replicas_first_and_fallback_nodes_last(situation, reader, data):
    """The order is the local node, its zone, then by latency.

    Ties keep the ring's order. A fallback node holds only recent hints, so querying it first would
    usually waste a hop.
    """
    targets = preference_list(*situation)
    latency_s = data.draw(st.dictionaries(st.sampled_from(NODES), st.sampled_from([0.001, 0.002])))
    ordered = sort_targets_fastest_first(targets, reader, ZONES, latency_s)
    assert sorted(ordered, key=repr) == sorted(targets, key=repr)
    keys = [
        (
            bool(one.hint_for),
            one.node != reader,
            reader is None or ZONES[one.node] != ZONES[reader],
            latency_s.get(one.node, 0.0),
            targets.index(one),
        )
        for one in ordered
    ]
    assert keys == sorted(keys)
