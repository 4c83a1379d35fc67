"""Assigns partitions to nodes: balanced, spread across zones, and with minimal data movement.

Below, N is the replication factor. An *owner* or *holder* of a partition is a node that stores a
replica of it. Each partition has N *slots*, one for each replica. A node's *load* is the number of
partitions that it holds.

Spreading replicas
------------------
At most ``replicas_per_host_max`` replicas of a partition share a host, and at most
``replicas_per_zone_max`` share a zone. Each limit is as low as the nodes allow, and the host limit
is chosen first. Both are 1 if there are enough zones.

Algorithm
---------
The algorithm has three parts, which run in sequence, and each finds an exact optimum. (This works
because the sets of nodes that satisfy both limits form a laminar matroid.)

1. *Quotas*: decide how many partitions each node gets. Replicas are handed out one at a time (the
   D'Hondt method). Each goes to the node that will then have the lowest load per weight, among the
   nodes whose host and zone have room. If several nodes tie for the last replica, part 2 chooses
   between them.

   This greedy method is optimal: no assignment that respects the zones has a lower maximum load.
   The maximum load is at most 1.05 times the mean whenever that is possible.

2. *Owners*: decide which partitions each node gets (``_ReplicaAssignmentSolver``). Every node keeps
   as many of its partitions as it may. Each empty slot is then filled by a chain of moves. For
   example, the slot goes to a node that is already at its quota, and that node passes one of its
   other slots on. The chain ends at a node that is below its quota.

   The cheapest chain is chosen. Moving a replica to a new node costs 1, and undoing such a move
   costs -1. Among equally cheap chains the shortest is chosen, which keeps every partition in the
   chain within the limits. This is a minimum-cost flow by successive shortest paths, so no equally
   balanced assignment moves less data.

   With N zones, only the replicas of a leaving node, or those for a joining node, are moved. With
   more zones, the limits forbid some direct moves, so slightly more data is moved.

3. *First owners*: decide which owner comes first in each partition's preference list, with the
   method of part 2. Every node comes first in 1/N of its partitions, rounded up or down. This moves
   no data.

Replica sets
------------
A partition's owners form its *replica set*. Writes are batched by peer, so they cost less if each
node shares its partitions with few peers. Among equally good assignments, part 2 therefore prefers
a *grouped* one, with few replica sets:

- In a new region, and in a region that grows from N nodes, any assignment with the same loads moves
  the same amount of data. The replicas are then dealt out afresh (``_group_replicas``).
- In any other change, one node is filled after another, so each takes a run of partitions.

Clusters whose files lack ``initial_placement`` start from a *scattered* assignment instead.

Rules
-----
1. The result depends only on the arguments, and not on the order of the candidates.
2. If zones and weights conflict, zones win, because safety matters more than balance. With N = 3 in
   three zones, each zone holds one replica of every partition. Weights then only divide the
   partitions among the nodes of a zone.
3. A host belongs to one zone: the same host name in two zones counts as two hosts.
4. With fewer than N nodes, every node holds every partition.
5. For speed, a node is represented as a number, and a set of nodes as a bit mask. Checking a
   thousand nodes is then as fast as checking ten.
6. Ties between partitions go to the partition whose holders changed least recently. Ties between
   nodes go to the lowest number. A deterministic pseudo-random draw breaks them instead in a
   scattered assignment, and between first owners.
7. Both initial assignments must never change. Nodes store a layout only once it has changed, and
   until then compute it from the cluster file at every start
   (``tests/unit/kvnode/topology/test_claim_replica_sets.py``).

Source: DeCandia et al., "Dynamo", SOSP 2007, section 6.2 (the problem); Balinski and Young, "Fair
Representation", 1982 (quotas); Schrijver, "Combinatorial Optimization", 2003, sections 41.3 and 42
(weighted matroid intersection and union by shortest paths); McNaughton, "Scheduling with Deadlines
and Loss Functions", Management Science 6(1), 1959 (the wrap-around rule).
"""

from bisect import bisect
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import lru_cache
from heapq import heapify, heappop, heapreplace
from itertools import accumulate
from typing import Final, NamedTuple

import msgspec

from kvnode.topology.ring import Owners, stable_hash
from kvnode.topology.settings import NodeSettings, Placement

#: The holders of each partition, as node numbers.
OwnerIndexesByPartition = tuple[tuple[int, ...], ...]

#: A set of nodes, as a bit mask.
_NodeMask = int
#: The node that gives up a replica slot in a move, or ``_EMPTY_REPLICA_SLOT`` if no node held the
#: slot.
_DonorNode = int
_EMPTY_REPLICA_SLOT: Final = -1
#: A move costs 1 if it copies a replica to a new node, -1 if it undoes such a move, and otherwise
#: 0.
_POSSIBLE_MOVE_COSTS: Final = (-1, 0, 1)
#: The nodes that may take a replica slot at a cost of -1, 0 and 1, in that order.
_NodeMasksByMoveCost = tuple[_NodeMask, _NodeMask, _NodeMask]


class _ReplicaPlacementLimits(msgspec.Struct, frozen=True):
    """A partition's number of replicas, and how many of them may share a zone or a host."""

    replicas_per_partition: int
    replicas_per_zone_max: int
    replicas_per_host_max: int


def assign_owners(
    candidates: Sequence[NodeSettings],
    partitions: int,
    copies: int,
    previous: Owners | None = None,
    *,
    initial_placement: Placement = "scattered",
) -> Owners:
    """Assign every partition to ``copies`` nodes, or to all nodes if there are fewer.

    Args:
        candidates: The nodes of one region, excluding those that are leaving; at least one.
        previous: The current owners, which may be based on other candidates and another number of
            copies. None for a new cluster.
        initial_placement: The kind of assignment that a new cluster gets.
    """
    nodes = sorted(candidates, key=lambda member: member.id)
    names, shape = [member.node_id for member in nodes], _node_locations(nodes)
    if previous is None:
        found = _initial_assignment(shape, partitions, copies, initial_placement)
    else:
        node_numbers = {node: number for number, node in enumerate(names)}
        found = _assign_partitions(
            shape,
            copies,
            tuple(
                tuple(node_numbers[owner] for owner in owners if owner in node_numbers)
                for owners in previous
            ),
            "grouped",
        )
    return tuple(tuple(names[number] for number in owners) for owners in found)


class _NodeLocationAndWeight(NamedTuple):
    zone: int
    host: int
    weight: float


#: The zone, host and weight of each node, indexed by node number.
_NodeLocations = tuple[_NodeLocationAndWeight, ...]


def _node_locations(nodes: Sequence[NodeSettings]) -> _NodeLocations:
    zones = {zone: index for index, zone in enumerate(dict.fromkeys(node.zone for node in nodes))}
    hosts = {
        host: index
        for index, host in enumerate(dict.fromkeys((node.zone, node.host) for node in nodes))
    }
    return tuple(
        _NodeLocationAndWeight(zones[node.zone], hosts[node.zone, node.host], node.weight)
        for node in nodes
    )


@lru_cache(maxsize=8)
def _initial_assignment(
    shape: _NodeLocations, partitions: int, copies: int, placement: Placement
) -> OwnerIndexesByPartition:
    """Return the initial assignment of partitions to nodes for a new region.

    The result depends on the nodes' zones, hosts and weights (``shape``), but not on their names.
    It is cached, because those values are usually the same in all regions of a cluster.
    """
    return _assign_partitions(shape, copies, ((),) * partitions, placement)


def _assign_partitions(
    shape: _NodeLocations, copies: int, before: OwnerIndexesByPartition, placement: Placement
) -> OwnerIndexesByPartition:
    limits = _replica_placement_limits(shape, min(copies, len(shape)))
    low, high = _partition_quotas_per_node(shape, len(before), limits)
    in_zone, on_host = defaultdict[int, int](int), defaultdict[int, int](int)
    for number, location in enumerate(shape):
        in_zone[location.zone] |= 1 << number
        on_host[location.host] |= 1 << number

    def allowed_nodes(_: int, others: Sequence[int]) -> int:
        zones = [shape[other].zone for other in others]
        hosts = [shape[other].host for other in others]
        barred = 0
        for other, zone, host in zip(others, zones, hosts, strict=True):
            barred |= 1 << other
            if zones.count(zone) >= limits.replicas_per_zone_max:
                barred |= in_zone[zone]
            if hosts.count(host) >= limits.replicas_per_host_max:
                barred |= on_host[host]
        return ~barred

    owners = _ReplicaAssignmentSolver(before, limits.replicas_per_partition, low, allowed_nodes)
    pick_node = _pick_lowest_node if placement == "grouped" else _pick_node_weighted_by_shortfall
    owners.fill_empty_replica_slots(low, pick_node)
    owners.fill_empty_replica_slots(high, pick_node)
    replica_sets = owners.holders
    if placement == "grouped" and len(set(map(frozenset, before))) == 1:
        replica_sets = _group_replicas(shape, limits, owners.partition_count_by_node)
    owning = [sum(1 << owner for owner in holders) for holders in replica_sets]

    def allowed_first_owners(partition: int, others: Sequence[int]) -> int:
        return owning[partition] & ~sum(1 << other for other in others)

    low = [load // limits.replicas_per_partition for load in owners.partition_count_by_node]
    high = [-(-load // limits.replicas_per_partition) for load in owners.partition_count_by_node]
    firsts = _ReplicaAssignmentSolver(
        tuple(kept[:1] for kept in before), 1, low, allowed_first_owners
    )
    firsts.fill_empty_replica_slots(low, _pick_node_weighted_by_shortfall)
    firsts.fill_empty_replica_slots(high, _pick_node_weighted_by_shortfall)
    return tuple(
        (first, *_keep_previous_owner_order(old, [owner for owner in new if owner != first]))
        for (first,), old, new in zip(firsts.holders, before, replica_sets, strict=True)
    )


def _group_replicas(
    shape: _NodeLocations, limits: _ReplicaPlacementLimits, loads: Sequence[int]
) -> list[list[int]]:
    """Return each partition's holders, with the given loads and at most one replica set per node.

    One node after another takes a run of consecutive partitions, and the runs wrap around N times.
    The nodes of a zone or a host follow each other. A zone or a host whose load is within its limit
    therefore wraps onto no partition more often than that limit allows.
    """
    # Otherwise hosts are ignored, so that a node can move to another host of its zone.
    do_hosts_matter = limits.replicas_per_host_max < limits.replicas_per_zone_max

    def position(node: int) -> tuple[int, int, int]:
        # Sorting by load makes the runs of similar zones end at the same partitions.
        return shape[node].zone, shape[node].host if do_hosts_matter else 0, -loads[node]

    slots = [node for node in sorted(range(len(shape)), key=position) for _ in range(loads[node])]
    partitions = len(slots) // limits.replicas_per_partition
    # The order varies, so that no single peer comes second in all of a failed node's partitions.
    return [
        sorted(slots[partition::partitions], key=lambda node: stable_hash(partition, str(node)))
        for partition in range(partitions)
    ]


def _keep_previous_owner_order(old: Sequence[int], new: Sequence[int]) -> list[int]:
    return [owner for owner in old if owner in new] + [owner for owner in new if owner not in old]


def _replica_placement_limits(shape: _NodeLocations, owners: int) -> _ReplicaPlacementLimits:
    """Return the limits on a partition's replicas per host and per zone.

    The limits are the lowest that still leave room for ``owners`` replicas. The host limit is
    minimised first.
    """
    nodes_by_host = Counter((place.zone, place.host) for place in shape)

    def replica_capacity(zone_max: int, host_max: int) -> int:
        by_zone = Counter[int]()
        for (zone, _), count in nodes_by_host.items():
            by_zone[zone] += min(host_max, count)
        return sum(min(zone_max, count) for count in by_zone.values())

    bounds = range(1, owners + 1)
    host_max = next(bound for bound in bounds if replica_capacity(owners, bound) >= owners)
    zone_max = next(bound for bound in bounds if replica_capacity(bound, host_max) >= owners)
    return _ReplicaPlacementLimits(owners, zone_max, host_max)


def _partition_quotas_per_node(
    shape: _NodeLocations, partitions: int, limits: _ReplicaPlacementLimits
) -> tuple[list[int], list[int]]:
    """Return the minimum and the maximum number of partitions for each node.

    The numbers minimise the highest load per unit of weight. A node's maximum exceeds its minimum
    if a replica could equally well go to another node.
    """

    def load_per_weight(node: int, load: int) -> float:
        return load / shape[node].weight

    numbers = range(len(shape))
    #: The host, the zone and the region of each node.
    groups = [(("host", place.host), ("zone", place.zone), ("region", 0)) for place in shape]
    left = dict[tuple[str, int], int]()
    for host, zone, region in groups:
        left[host] = limits.replicas_per_host_max * partitions
        left[zone] = limits.replicas_per_zone_max * partitions
        left[region] = limits.replicas_per_partition * partitions
    quotas = [0] * len(shape)
    bids = [(load_per_weight(node, 1), node) for node in numbers]
    heapify(bids)
    while left["region", 0]:
        _, node = bids[0]
        if quotas[node] == partitions or not all(left[group] for group in groups[node]):
            # A node whose host or zone is full stays full.
            heappop(bids)
            continue
        quotas[node] += 1
        for group in groups[node]:
            left[group] -= 1
        heapreplace(bids, (load_per_weight(node, quotas[node] + 1), node))

    def smallest_full_group(node: int) -> tuple[str, int]:
        """Return the node's host if it is full, else its zone if that is full, else its region.

        "Full" means that it has reached its limit of replicas.
        """
        return next(group for group in groups[node] if not left[group])

    won = {
        (group, load_per_weight(node, quotas[node])) for node in numbers for group in groups[node]
    }
    lost = {
        node: (smallest_full_group(node), load_per_weight(node, quota + 1))
        for node, quota in enumerate(quotas)
        if quota < partitions
    }
    tied = set(lost.values())
    low, high = list(quotas), list(quotas)
    for node, quota in enumerate(quotas):
        low[node] -= any((group, load_per_weight(node, quota)) in tied for group in groups[node])
        high[node] += lost.get(node) in won
    return low, high


class _ReplicaAssignmentSolver:
    """Assigns nodes to the replica slots of each partition, using minimum-cost flow.

    The cost is the number of replicas that must be copied. Giving a partition to a node costs 1, or
    0 if the node already held it in the previous assignment. Reverting a move of cost 1 has cost
    -1.
    """

    def __init__(
        self,
        before: OwnerIndexesByPartition,
        slots_per_partition: int,
        quotas: Sequence[int],
        allowed_nodes: Callable[[int, Sequence[int]], _NodeMask],
    ) -> None:
        """Start from the previous assignment, keeping as much of it as the limits allow.

        Args:
            before: The previous holders of each partition.
            quotas: The maximum number of partitions that each node keeps.
            allowed_nodes: Returns the nodes that may hold a partition alongside the given ones.
        """
        self._slots_per_partition = slots_per_partition
        self._allowed_nodes = allowed_nodes
        self._previous_holder_masks = [sum(1 << node for node in nodes) for nodes in before]
        self._has_previous_assignment = any(before)
        self.partition_count_by_node = [0] * len(quotas)
        self.holders: list[list[int]] = [[] for _ in before]
        for partition, nodes in enumerate(before):
            holders = self.holders[partition]
            for node in nodes:
                fits = (
                    len(holders) < slots_per_partition
                    and allowed_nodes(partition, holders) >> node & 1
                )
                if fits and self.partition_count_by_node[node] < quotas[node]:
                    holders.append(node)
                    self.partition_count_by_node[node] += 1
        #: The cached results of ``_candidate_nodes_by_move_cost`` for every partition. The
        #: partition whose holders changed least recently comes first, so that it wins ties (rule
        #: 6).
        self._candidate_cache_by_partition: dict[int, dict[_DonorNode, _NodeMasksByMoveCost]] = {
            partition: {} for partition in range(len(before))
        }
        #: Maps each partition with an empty replica slot to the nodes that may take the slot. The
        #: least recently changed partition comes first.
        self._unfilled_partitions = {
            partition: self._candidate_nodes_by_move_cost(partition, _EMPTY_REPLICA_SLOT)
            for partition, holders in enumerate(self.holders)
            if len(holders) < slots_per_partition
        }
        #: The move cost for which ``_direct_candidates_for_slot`` has cached the next three
        #: attributes.
        self._cost_of_cached_candidates = 0
        #: The nodes that can fill an empty slot directly, by the first partition that they can
        #: join.
        self._cached_direct_candidates: dict[int, _NodeMask] = {}
        #: Cached bitmask of the nodes that can fill an empty replica slot at the current cost,
        #: without moving another replica.
        self._nodes_able_to_fill_slot: _NodeMask = 0
        #: Cached bitmask of the nodes that cannot fill any empty replica slot at the current cost
        #: without moving another replica.
        self._nodes_unable_to_fill_slot: _NodeMask = 0

    def fill_empty_replica_slots(
        self, quotas: Sequence[int], pick_node: Callable[[Sequence[int]], int]
    ) -> None:
        """Fill empty replica slots until none is left, or every node has reached its quota.

        The caller must pass quotas that can be met within the host and zone limits. This method
        relies on that to find a node for each slot. ``pick_node`` breaks a tie between nodes, given
        how far each is below its quota.
        """
        empty = self._slots_per_partition * len(self.holders) - sum(self.partition_count_by_node)
        missing = [
            max(0, quota - load)
            for quota, load in zip(quotas, self.partition_count_by_node, strict=True)
        ]
        sinks = sum(1 << node for node, count in enumerate(missing) if count)
        cost = 0
        for _ in range(empty):
            if not sinks:
                return
            # Costs never fall from one path to the next, so a single step at the last cost is a
            # cheapest path. Most paths are found in this way.
            if found := self._direct_candidates_for_slot(sinks, cost):
                end = pick_node(
                    missing if found == sinks else _quota_shortfall_per_node(found, missing)
                )
                first = next(
                    candidate
                    for candidate, nodes in self._cached_direct_candidates.items()
                    if nodes >> end & 1
                )
                last_steps = {end: (_EMPTY_REPLICA_SLOT, first)}
            else:
                labels, last_steps = self._cheapest_replica_move_chains(sinks)
                best = min(labels[node] for node in _nodes_in_mask(sinks) if node in labels)
                found = sum(1 << node for node in _nodes_in_mask(sinks) if labels.get(node) == best)
                end, cost = pick_node(_quota_shortfall_per_node(found, missing)), best[0]
            self._apply_replica_move_chain(last_steps, end)
            missing[end] -= 1
            if not missing[end]:
                sinks ^= 1 << end

    def _candidate_nodes_by_move_cost(
        self, partition: int, source: _DonorNode
    ) -> _NodeMasksByMoveCost:
        known = self._candidate_cache_by_partition[partition]
        if source not in known:
            holders, before = self.holders[partition], self._previous_holder_masks[partition]
            others = [holder for holder in holders if holder != source]
            free = self._allowed_nodes(partition, others)
            if source != _EMPTY_REPLICA_SLOT:
                free &= ~(1 << source)
            home, away = free & before, free & ~before
            was_there = source == _EMPTY_REPLICA_SLOT or before >> source & 1
            known[source] = (0, home, away) if was_there else (home, away, 0)
        return known[source]

    def _direct_candidates_for_slot(self, sinks: _NodeMask, cost: int) -> _NodeMask:
        """Return the nodes that can fill an empty replica slot directly, with a single move.

        Args:
            sinks: The nodes to consider, which are those below their quota of replicas.
            cost: The cost that the move must have: 1 if it copies data, and 0 if it does not.
        """
        if cost not in _POSSIBLE_MOVE_COSTS:
            return 0
        if cost != self._cost_of_cached_candidates:
            (
                self._cost_of_cached_candidates,
                self._cached_direct_candidates,
                self._nodes_able_to_fill_slot,
                self._nodes_unable_to_fill_slot,
            ) = cost, {}, 0, 0
        unknown = sinks & ~(self._nodes_able_to_fill_slot | self._nodes_unable_to_fill_slot)
        for partition, takers in self._unfilled_partitions.items() if unknown else ():
            if found := takers[cost + 1] & unknown:
                self._cached_direct_candidates[partition] = (
                    self._cached_direct_candidates.get(partition, 0) | found
                )
                self._nodes_able_to_fill_slot |= found
                unknown ^= found
                if not unknown:
                    break
        self._nodes_unable_to_fill_slot |= unknown
        return sinks & self._nodes_able_to_fill_slot

    def _invalidate_partition_caches(self, partition: int) -> None:
        """Invalidate the cached results for a partition whose holders have changed."""
        del self._candidate_cache_by_partition[partition]
        self._candidate_cache_by_partition[partition] = {}
        self._nodes_able_to_fill_slot ^= self._cached_direct_candidates.pop(partition, 0)
        self._unfilled_partitions.pop(partition, None)
        if len(self.holders[partition]) < self._slots_per_partition:
            takers = self._unfilled_partitions[partition] = self._candidate_nodes_by_move_cost(
                partition, _EMPTY_REPLICA_SLOT
            )
            self._nodes_unable_to_fill_slot &= ~takers[self._cost_of_cached_candidates + 1]

    def _cheapest_replica_move_chains(
        self, sinks: _NodeMask
    ) -> tuple[dict[_DonorNode, tuple[int, int]], dict[int, tuple[_DonorNode, int]]]:
        """Find the cheapest ways to fill an empty replica slot, with the Bellman-Ford algorithm.

        A *path* is a chain of moves: one node takes the empty slot and passes another slot to a
        second node, and so on. The goal is to reach ``sinks``, the nodes that are below their
        quota.

        Returns two mappings, keyed by the node at which a path ends. The first gives the path's
        (cost, length). The second gives its last move, as (node that gives up the slot, partition).
        """
        held = defaultdict[_DonorNode, list[int]](
            list, {_EMPTY_REPLICA_SLOT: list(self._unfilled_partitions)}
        )
        for partition in self._candidate_cache_by_partition:
            for source in self.holders[partition]:
                held[source].append(partition)
        every = (1 << len(self.partition_count_by_node)) - 1
        labels: dict[_DonorNode, tuple[int, int]] = {_EMPTY_REPLICA_SLOT: (0, 0)}
        labelled = defaultdict[tuple[int, int], _NodeMask](int)
        last_steps: dict[int, tuple[_DonorNode, int]] = {}
        frontier: list[_DonorNode] = [_EMPTY_REPLICA_SLOT]
        # One round per node is enough, because a cheapest path visits no node twice.
        for _ in range(len(self.partition_count_by_node) + 1):
            improved: dict[_DonorNode, None] = {}
            for source in frontier:
                cost, steps = labels[source]
                takers = [
                    (candidate, self._candidate_nodes_by_move_cost(candidate, source))
                    for candidate in held[source]
                ]
                nearer = 0
                for step in _POSSIBLE_MOVE_COSTS:
                    label = cost + step, steps + 1
                    left = every - sum(
                        nodes_at for other, nodes_at in labelled.items() if other <= label
                    )
                    for partition, by_cost in takers if left else ():
                        if not (found := by_cost[step + 1] & left):
                            continue
                        for node in _nodes_in_mask(found):
                            if node in labels:
                                labelled[labels[node]] ^= 1 << node
                            labels[node], last_steps[node] = label, (source, partition)
                        labelled[label] |= found
                        left ^= found
                        nearer |= found
                improved |= dict.fromkeys(_nodes_in_mask(nearer))
            frontier = list(improved)
            if not self._has_previous_assignment and frontier:
                # No step has a negative cost here, so a node that is further than a sink cannot
                # lead to a nearer one.
                reached = [labels[node] for node in _nodes_in_mask(sinks) if node in labels]
                if reached and min(reached) <= min(labels[node] for node in frontier):
                    frontier = []
        assert not frontier, "negative cycle: an earlier path was not the cheapest"
        return labels, last_steps

    def _apply_replica_move_chain(
        self, last_steps: Mapping[int, tuple[_DonorNode, int]], end: int
    ) -> None:
        node = end
        while node != _EMPTY_REPLICA_SLOT:
            source, partition = last_steps[node]
            if source != _EMPTY_REPLICA_SLOT:
                self.holders[partition].remove(source)
                self.partition_count_by_node[source] -= 1
            self.holders[partition].append(node)
            self.partition_count_by_node[node] += 1
            self._invalidate_partition_caches(partition)
            node = source


def _nodes_in_mask(nodes: _NodeMask) -> Iterator[int]:
    while nodes:
        lowest = nodes & -nodes
        yield lowest.bit_length() - 1
        nodes ^= lowest


def _quota_shortfall_per_node(nodes: _NodeMask, missing: Sequence[int]) -> list[int]:
    """Return how many more replicas each node in the bit mask ``nodes`` needs to reach its quota.

    The result is a copy of ``missing``, which has that number for every node, with 0 for the nodes
    outside the mask.
    """
    return [count if nodes >> node & 1 else 0 for node, count in enumerate(missing)]


def _pick_lowest_node(missing: Sequence[int]) -> int:
    """Choose the node with the lowest number among those that are below their quota."""
    return next(node for node, count in enumerate(missing) if count)


def _pick_node_weighted_by_shortfall(missing: Sequence[int]) -> int:
    """Choose a node pseudo-randomly, weighted by how far it is below its quota of replicas."""
    cumulative = list(accumulate(missing))
    return bisect(cumulative, stable_hash(cumulative[-1], "urn") % cumulative[-1])
