"""Request plans: the targets of a write, the candidates for a read, and the hedge delay."""

from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode.coordinator.placement import (
    HEDGE_DELAY_MIN_S,
    HEDGE_QUANTILE,
    INITIAL_LATENCY_ESTIMATE_S,
    PeerLatencyEstimator,
    Placement,
    WritePlan,
)
from kvnode.topology.claim import assign_owners
from kvnode.topology.ids import NodeId, PartitionId
from kvnode.topology.ring import MovingPartitionOwners, ReplicaTarget, Ring
from tests.support.rings import candidate

PARTITIONS = 16


class Region:
    """A ring and the set of live nodes. A test changes ``up`` and calls ``placement.refresh``."""

    def __init__(self, nodes, copies, up, *, is_client):
        self.nodes = [NodeId(f"a{number}") for number in range(nodes)]
        self.zones = {node: f"z{i % 3}" for i, node in enumerate(self.nodes)}
        candidates = [candidate(node, self.zones[node], "h", 1.0) for node in self.nodes]
        self.ring = Ring(1, PARTITIONS, copies, assign_owners(candidates, PARTITIONS, copies))
        self.self_node = None if is_client else self.nodes[0]
        self.up = {node for i, node in enumerate(self.nodes) if i in up}
        self.latency_s = {}
        self.placement = self.new_placement()

    def new_placement(self):
        return Placement(self.ring, self.self_node, self.zones, self.is_up, self.latency_s)

    def is_up(self, node):
        return node == self.self_node or node in self.up


def plans_of(placement):
    """Return all plans of a placement, which caches them from then on."""
    return [placement.fraction_of_partitions_with_quorum(required) for required in (1, 2, 3)], [
        (plan(PartitionId(one), sloppy=sloppy), placement.owns_partition(one))
        for plan in (placement.write_plan, placement.read_plan)
        for one in range(PARTITIONS)
        for sloppy in (False, True)
    ]


regions = st.builds(
    Region,
    st.integers(1, 7),
    st.integers(1, 3),
    st.frozensets(st.integers(0, 6)),
    is_client=st.booleans(),
)
partitions = st.integers(0, PARTITIONS - 1).map(PartitionId)


@given(regions, partitions, st.booleans())
def test_write_plan_accounts_for_every_primary_replica_exactly_once(region, partition, sloppy):
    """Every primary is a target, has a fallback node, or is listed as down without one."""
    primaries = region.ring.primaries(partition)
    plan = region.placement.write_plan(partition, sloppy=sloppy)
    nodes = [target.node for target in plan.targets]
    served = [target.hint_for or target.node for target in plan.targets]
    assert sorted([*served, *plan.down_replicas_without_fallback]) == sorted(primaries)
    assert all(map(region.is_up, nodes))
    assert not any(map(region.is_up, plan.down_replicas_without_fallback))
    for target in plan.targets:
        stands_in = target.node not in primaries
        assert stands_in == (target.hint_for is not None)
        assert not stands_in or (sloppy and not region.is_up(target.hint_for))
    # A fallback node that is already a target would add no copy.
    asked = [*nodes, *plan.fallbacks]
    assert len(set(asked)) == len(asked)
    assert all(map(region.is_up, plan.fallbacks))
    assert not set(plan.fallbacks) & set(primaries)
    if sloppy:
        assert set(asked) == set(filter(region.is_up, region.nodes))
    else:
        assert plan.fallbacks == ()
    # The coordinator's own copy needs no network hop.
    assert region.self_node not in nodes[1:]
    assert plan.all_replicas_healthy == all(map(region.is_up, primaries))
    assert (plan.local_target is not None) == (
        plan.all_replicas_healthy and region.self_node in primaries
    )
    assert tuple(filter(None, (plan.local_target, *plan.peer_targets))) == (
        plan.targets if plan.all_replicas_healthy else ()
    )


@given(regions, st.booleans())
def test_write_plans_in_the_same_batching_group_have_the_same_targets(region, sloppy):
    seen = {}
    for partition in range(PARTITIONS):
        plan = region.placement.write_plan(PartitionId(partition), sloppy=sloppy)
        shared = (
            set(plan.targets),
            set(plan.down_replicas_without_fallback),
            plan.extra_acks_while_rebalancing,
            plan.bootstrapping_nodes,
        )
        assert seen.setdefault(plan.replica_set_key, shared) == shared


@given(regions, partitions, st.booleans())
def test_read_plan_lists_every_primary_once_with_reachable_ones_first(region, partition, sloppy):
    """Down replicas stay in the plan, because absence needs a majority of all replicas."""
    primaries = region.ring.primaries(partition)
    order = region.placement.read_plan(partition, sloppy=sloppy)
    nodes = [target.node for target in order]
    assert len(set(nodes)) == len(nodes)
    assert sorted(t.node for t in order if t.hint_for is None) == sorted(primaries)
    reachable = [region.is_up(node) for node in nodes]
    assert reachable == sorted(reachable, reverse=True)
    assert sloppy or len(nodes) == len(primaries)
    assert not region.placement.owns_partition(partition) or nodes[0] == region.self_node


@given(regions)
def test_node_owns_exactly_the_partitions_that_the_ring_assigns_to_it(region):
    """It may report documents as absent only in these partitions. A client owns none."""
    every = [set(region.ring.primaries(PartitionId(p))) for p in range(PARTITIONS)]
    is_fully_replicated = region.placement.every_node_stores_all_partitions(region.ring.copies)
    assert not is_fully_replicated or every == [set(region.nodes)] * PARTITIONS
    owned = [PartitionId(p) for p in range(PARTITIONS) if region.placement.owns_partition(p)]
    assert tuple(owned) == region.placement.readable_partitions
    assert owned == [
        p for p in range(PARTITIONS) if region.self_node in region.ring.primaries(PartitionId(p))
    ]


@pytest.mark.slow
@given(regions, st.lists(st.integers(0, 6)))
def test_cached_plans_are_recomputed_only_when_placement_is_notified_of_a_peer_change(
    region, changes
):
    """Peers are updated one at a time, to avoid scanning a large region for every connection."""
    for change in changes:
        node, before = NodeId(f"a{change}"), plans_of(region.placement)
        region.up ^= {node} & set(region.nodes)
        assert plans_of(region.placement) == before
        for one in (node, node, NodeId("z9")):
            region.placement.on_peer_status_changed(one)
        assert plans_of(region.placement) == plans_of(region.new_placement())
    region.up ^= set(region.nodes)
    region.placement.drop_stale_routing_plans()
    assert plans_of(region.placement) == plans_of(region.new_placement())


@given(regions, st.integers(1, 7))
def test_adopting_a_new_ring_discards_cached_plans(region, nodes):
    plans, region.placement.ring = plans_of(region.placement), None
    assert plans_of(region.placement) == plans, "each was made once"
    new = Region(nodes, 3, frozenset(range(nodes)), is_client=region.self_node is None)
    region.up, region.ring, region.zones = new.up, new.ring, new.zones
    region.placement.switch_to_ring(new.ring, new.zones)
    assert plans_of(region.placement) == plans_of(region.new_placement())


def test_read_plan_prefers_the_local_zone_then_low_latency():
    """Latencies are read at the time when the plan is built."""
    region = Region(6, 3, frozenset(range(6)), is_client=False)
    partition = next(
        PartitionId(p) for p in range(PARTITIONS) if not region.placement.owns_partition(p)
    )
    primaries = region.ring.primaries(partition)
    near = next(node for node in primaries if region.zones[node] == region.zones[NodeId("a0")])
    slow, fast = [node for node in primaries if node != near]
    region.latency_s.update({slow: 0.5, fast: 0.1})
    order = region.placement.read_plan(partition, sloppy=True)
    assert [target.node for target in order] == [near, fast, slow]
    region.latency_s[fast] = 1.0
    region.placement.drop_stale_routing_plans()
    order = region.placement.read_plan(partition, sloppy=True)
    assert [target.node for target in order] == [near, slow, fast]


def test_rebuilding_replica_and_its_fallback_do_not_count_towards_the_quorum():
    a1, a2, a3, a4 = [NodeId(f"a{number}") for number in range(1, 5)]
    targets = (ReplicaTarget(a1), ReplicaTarget(a2), ReplicaTarget(a4, hint_for=a3))
    for bootstrapping_nodes, quorum_target_count in (
        ((), 3),
        ((a2,), 2),
        ((a3,), 2),
        ((a4,), 3),
        ((a1, a3), 1),
    ):
        assert (
            WritePlan(
                targets, (), (), bootstrapping_nodes=bootstrapping_nodes
            ).quorum_eligible_node_count
            == quorum_target_count
        )


def test_reads_use_a_new_replica_only_after_it_has_its_data():
    """Until then it may lack older documents, although it receives all new writes."""
    old, new, other = [NodeId(f"a{number}") for number in range(1, 4)]
    zones = dict.fromkeys((old, new, other), "z1")
    moving = Ring(2, 2, 1, ((old, new), (other,)), {0: MovingPartitionOwners((old,), (new,))})
    for node, answered in ((old, {0}), (new, set()), (other, {1})):
        placement = Placement(moving, node, zones, lambda _: True, {})
        assert {one for one in range(2) if placement.serves_reads_by_partition[one]} == answered
    # The readers still differ from the primaries, so W primaries are not enough.
    moving = Ring(2, 2, 1, ((old, new), (other,)), {0: MovingPartitionOwners((old, other), ())})
    placement = Placement(moving, old, zones, lambda _: True, {})
    assert not placement.write_plan(PartitionId(0), sloppy=True).all_replicas_healthy
    assert not placement.every_node_stores_all_partitions(len(zones))


PEER, OTHER = NodeId("a2"), NodeId("a3")
SETTLING, MEASURED = 2_000, 6_000

SHAPES = {
    "uniform": lambda rng: rng.uniform(0.5, 1.5),
    "exponential": lambda rng: rng.expovariate(1.0),
    "long tail": lambda rng: rng.lognormvariate(0.0, 1.0),
    "a pause now and then": lambda rng: 1.0 if rng.random() < 0.97 else 100.0,
}


@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.parametrize("scale_s", [2e-4, 1e-2, 1.0])
def test_latency_estimate_converges_to_the_95th_percentile(shape, scale_s):
    """This holds across orders of magnitude, so that one read in twenty is hedged."""
    rng = Random(f"{shape}/{scale_s}")
    latencies = PeerLatencyEstimator()
    below = 0
    for number in range(SETTLING + MEASURED):
        sample_s = scale_s * SHAPES[shape](rng)
        if number >= SETTLING:
            below += sample_s <= latencies.estimate_s_by_node[PEER]
        latencies.add(PEER, sample_s)
    assert below / MEASURED == pytest.approx(HEDGE_QUANTILE, abs=0.02)


@given(st.lists(st.floats(0, 1e6), max_size=200))
def test_latency_estimate_stays_positive_and_finite(samples_s):
    """The estimate must be able to rise again after a thousand samples of zero."""
    latencies = PeerLatencyEstimator()
    for sample_s in samples_s:
        latencies.add(PEER, sample_s)
        assert (
            0
            < latencies.estimate_s_by_node[PEER]
            <= max(INITIAL_LATENCY_ESTIMATE_S, 1.05 * max(samples_s))
        )


def test_latency_estimate_adapts_quickly_when_a_peer_slows_down():
    """It must rise a hundredfold within a hundred responses. Until then every read is hedged."""
    latencies = PeerLatencyEstimator()
    for _ in range(1000):
        latencies.add(PEER, 0.001)
    for _ in range(100):
        latencies.add(PEER, 0.1)
    assert latencies.hedge_delay_s(PEER) > 0.09
    assert latencies.hedge_delay_s(OTHER) == INITIAL_LATENCY_ESTIMATE_S, "no other one looks slow"


def test_hedge_delay_has_a_lower_limit():
    """Below a few milliseconds, a delay is more likely to be local than the peer's."""
    latencies = PeerLatencyEstimator()
    for _ in range(10_000):
        latencies.add(PEER, 0.0)
    assert latencies.hedge_delay_s(PEER) == HEDGE_DELAY_MIN_S


@pytest.mark.parametrize("nodes", [3, 6, 12])
def test_each_node_sends_its_writes_first_to_one_zone_and_all_zones_get_the_same_share(nodes):
    region, first_zones = Region(nodes, 3, range(nodes), is_client=False), []
    for node, own in region.zones.items():
        placement = Placement(region.ring, node, region.zones, region.is_up, {})
        plans = [placement.write_plan(PartitionId(p), sloppy=False) for p in range(PARTITIONS)]
        assert {region.zones[plan.nearest_replica] for plan in plans if not plan.local_target} <= {
            own
        }
        [zone] = {region.zones[plan.peer_targets[0].node] for plan in plans if plan.local_target}
        first_zones.append(zone)
    assert sorted(first_zones) == sorted(region.zones.values())
