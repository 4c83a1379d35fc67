"""Partition placement (``assign_owners``), checked against independent oracles."""

from collections import Counter
from itertools import combinations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvnode.topology.claim import _initial_assignment, _ReplicaAssignmentSolver, assign_owners
from kvnode.topology.ids import NodeId
from tests.support.rings import candidate, candidates_of_a_region

placements = st.sampled_from(["grouped", "scattered"])


@st.composite
def histories(draw):
    """Generate successive clusters in which nodes leave, join, move or change weight."""
    return [
        (draw(candidates_of_a_region()), draw(st.integers(1, 5)))
        for _ in range(draw(st.integers(1, 3)))
    ]


def loads_of(owners):
    return Counter(node for primaries in owners for node in primaries)


def moves(before, after):
    """Count the replicas that moved to a node that did not have them."""
    return sum(len(set(new) - set(old)) for old, new in zip(before, after, strict=True))


def crowding(group):
    """Return the largest number of a group's nodes on one host, and in one zone."""
    hosts = Counter((each.zone, each.host) for each in group)
    zones = Counter(each.zone for each in group)
    return max(hosts.values()), max(zones.values())


def room_for(candidates, copies):
    """Return the lowest possible crowding by brute force, ranking hosts before zones."""
    return min(crowding(group) for group in combinations(candidates, min(copies, len(candidates))))


def can_hold_all(candidates, partitions, copies, most):
    """Return whether all replicas can be placed with no node holding more than ``most``.

    The condition is exact: each host and zone takes as much as its nodes may hold, up to its limit
    per partition, and the total must cover all replicas.
    """
    host_max, zone_max = room_for(candidates, copies)
    by_host, by_zone = Counter[tuple[str, str]](), Counter[str]()
    for each in candidates:
        by_host[each.zone, each.host] += min(partitions, most[each.node_id])
    for (zone, _), count in by_host.items():
        by_zone[zone] += min(host_max * partitions, count)
    places = sum(min(zone_max * partitions, count) for count in by_zone.values())
    return places >= partitions * min(copies, len(candidates))


def fewest_moves(candidates, copies, before, after):
    """Return by brute force the fewest moves that reach a balance as good as ``after``."""
    room = room_for(candidates, copies)
    wanted = min(copies, len(candidates))
    groups = [
        frozenset(each.node_id for each in group)
        for group in combinations(candidates, wanted)
        if all(crowd <= bound for crowd, bound in zip(crowding(group), room, strict=True))
    ]
    reached = {(0,) * len(candidates): 0}
    for old in before:
        following = {}
        for loads, moved in reached.items():
            for group in groups:
                more = tuple(
                    load + (each.node_id in group)
                    for load, each in zip(loads, candidates, strict=True)
                )
                cost = moved + len(group - set(old))
                following[more] = min(cost, following.get(more, cost))
        reached = following

    def imbalance(loads):
        """Return each node's load per unit of weight, highest first."""
        ratios = (load / each.weight for load, each in zip(loads, candidates, strict=True))
        return sorted(ratios, reverse=True)

    accepted = imbalance([loads_of(after)[each.node_id] for each in candidates])
    return min(moved for loads, moved in reached.items() if imbalance(loads) <= accepted)


@settings(max_examples=20)
@given(histories(), placements)
def test_replicas_are_spread_over_zones_and_hosts(history, placement):
    """After any changes, replicas use distinct zones if possible, else hosts, else nodes."""
    owners = None
    for candidates, copies in history:
        owners = assign_owners(candidates, 16, copies, owners, initial_placement=placement)
        by_name = {each.node_id: each for each in candidates}
        host_max, zone_max = room_for(candidates, copies)
        for primaries in owners:
            assert len(set(primaries)) == len(primaries) == min(copies, len(candidates))
            in_hosts, in_zones = crowding([by_name[node] for node in primaries])
            assert in_hosts <= host_max
            assert in_zones <= zone_max


@settings(max_examples=20)
@given(histories(), st.sampled_from([16, 64]), placements)
def test_placement_minimises_the_highest_load_relative_to_node_weight(
    history, partitions, placement
):
    """The result is optimal given the zones, so it is within 1.05 of even where possible."""
    owners = None
    for candidates, copies in history:
        owners = assign_owners(candidates, partitions, copies, owners, initial_placement=placement)
        loads = loads_of(owners)
        worst = max(loads[each.node_id] / each.weight for each in candidates)
        less = {
            each.node_id: next(
                load
                for load in range(partitions, -1, -1)
                if load == 0 or load / each.weight < worst
            )
            for each in candidates
        }
        assert not can_hold_all(candidates, partitions, copies, less)


@pytest.mark.parametrize("placement", ["grouped", "scattered"])
def test_large_region_stays_balanced_with_minimal_moves(monkeypatch, placement):
    """Every node computes the placement at startup, so it must also be fast."""
    calls = Counter[str]()

    def counted(method):
        return lambda *given: calls.update([method.__name__]) or method(*given)

    for method in (
        _ReplicaAssignmentSolver._cheapest_replica_move_chains,
        _ReplicaAssignmentSolver._candidate_nodes_by_move_cost,
    ):
        monkeypatch.setattr(_ReplicaAssignmentSolver, method.__name__, counted(method))
    nodes = [candidate(NodeId(f"n{i}"), f"z{i % 3}", f"h{i}") for i in range(300)]
    _initial_assignment.cache_clear()
    before = assign_owners(nodes, 1024, 3, initial_placement=placement)
    assert set(loads_of(before).values()) == {10, 11}
    without = assign_owners(nodes[1:], 1024, 3, before)
    assert moves(before, without) == loads_of(before)[nodes[0].node_id]
    assert calls["_cheapest_replica_move_chains"] <= 30
    assert calls["_candidate_nodes_by_move_cost"] < 27_000


@settings(max_examples=20)
@given(histories(), placements)
def test_each_node_is_the_first_replica_of_a_fair_share_of_the_partitions(history, placement):
    """This spreads the first replica's extra work like the data, to within one partition."""
    owners = None
    for candidates, copies in history:
        owners = assign_owners(candidates, 32, copies, owners, initial_placement=placement)
        loads, first = loads_of(owners), Counter(primaries[0] for primaries in owners)
        for each in candidates:
            share = loads[each.node_id] / min(copies, len(candidates))
            assert abs(first[each.node_id] - share) < 1


@settings(max_examples=20)
@given(histories(), st.randoms(use_true_random=False))
def test_replica_placement_does_not_depend_on_the_order_in_which_nodes_are_listed(history, random):
    """Every node computes the ring by itself, from files that may list nodes differently."""
    owners = None
    for candidates, copies in history:
        shuffled = random.sample(candidates, len(candidates))
        assert assign_owners(shuffled, 16, copies, owners) == assign_owners(
            candidates, 16, copies, owners
        )
        owners = assign_owners(candidates, 16, copies, owners)


@settings(max_examples=30)
@given(st.data())
def test_rebalancing_moves_the_fewest_replicas_possible(data):
    """Compared with brute force, for any change of nodes, zones, weights and replica count."""
    few_candidates, few_copies = candidates_of_a_region(nodes_max=5), st.integers(1, 3)
    before = assign_owners(data.draw(few_candidates), 4, data.draw(few_copies))
    candidates, copies = data.draw(few_candidates), data.draw(few_copies)

    after = assign_owners(candidates, 4, copies, before)

    assert moves(before, after) == fewest_moves(candidates, copies, before, after)
