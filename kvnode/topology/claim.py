"""Assigns partitions to nodes: balanced, across zones, and moving as little data as possible.

Theory
------
Nodes may own a partition together when at most d of them share a host and at most c a zone. d is
the lowest bound under which ``copies`` nodes can be found at all, then c the lowest for that d:
where there are enough zones c is 1; with fewer zones but enough hosts d is 1 and no zone holds more
than it must; and so on down. Such groups are the independent sets of a laminar matroid, which
splits the problem into parts that can be solved exactly, one after the other:

1. *Quotas*, the number of partitions that each node gets. One replica after another goes to the
   node whose load per weight stays lowest, while its host and zone have room (D'Hondt's method).
   Greedy is optimal here: no assignment that keeps the zones apart loads the most loaded node less.
   It stays within 1.05 of the mean whenever that is possible. Where several nodes could get the
   last replica at the same price, the choice is left to the next part.
2. *Owners.* Every node keeps what it may of what it had, and the empty places are filled along
   cheapest paths (``_Shares``): an empty place goes to a node that already has its
   quota, one of that node's places goes to another node, and so on until a node is reached that is
   below its quota. A replica in a new place costs 1, one that moves back home gains 1, so this is a
   minimum-cost flow by successive shortest paths: no assignment of this balance moves less. (Of the
   cheapest paths, one with the fewest steps is taken, which leaves every partition that it touches
   valid.) In N zones, exactly the replicas of a node that leaves, or the share of one that joins,
   are moved. In more zones some direct moves are barred, and the way around them costs a little.
3. *First owners* are spread in the same way, each partition choosing among its owners: every node
   is first in one N-th of its partitions, rounded up or down. No data moves.

Rules
-----
1. The result depends only on the arguments, and not on the order of the candidates.
2. If zones and weights conflict, zones win, because safety matters more than balance. With N = 3 in
   three zones, each zone holds one replica of everything, and weights only divide that replica
   among the zone's nodes.
3. A host belongs to one zone: the same host name in two zones counts as two hosts.
4. With fewer nodes than copies, every node holds every partition.
5. Nodes are numbers and sets of nodes are bit masks, so a thousand nodes are checked as fast as
   ten.
6. Ties between partitions go to the one whose holders changed least recently. Ties between nodes
   are broken by a deterministic pseudo-random draw.

Source: DeCandia et al., "Dynamo", SOSP 2007, section 6.2 (the problem); Balinski and Young, "Fair
Representation", 1982 (quotas); Schrijver, "Combinatorial Optimization", 2003, sections 41.3 and 42
(weighted matroid intersection and union by shortest paths).
"""

from bisect import bisect
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import lru_cache
from heapq import heapify, heappop, heapreplace
from itertools import accumulate
from typing import Final, NamedTuple

import msgspec

from kvnode.topology.ring import Owners, scatter
from kvnode.topology.settings import NodeSettings

#: The holders of each partition, or its owners, as numbers of nodes.
Places = tuple[tuple[int, ...], ...]

#: A set of nodes.
_Nodes = int
#: From which node another one takes a place; ``_EMPTY`` if nobody has it.
_Source = int
_EMPTY: Final = -1
#: The costs of a single step.
_COSTS: Final = (-1, 0, 1)
#: By cost, the nodes that may take a place.
_Takers = tuple[_Nodes, _Nodes, _Nodes]


class _Limits(msgspec.Struct, frozen=True):
    """How many owners a partition has, and how many of them may share a zone or a host."""

    owners: int
    zone_max: int
    host_max: int


def claim(
    candidates: Sequence[NodeSettings],
    partitions: int,
    copies: int,
    previous: Owners | None = None,
) -> Owners:
    """Assign every partition to ``copies`` nodes (to all of them, where there are fewer).

    Args:
        candidates: The nodes of one region, without those that leave; at least one.
        previous: The present owners, whatever the candidates and the number of copies were then.
            None for a new cluster.
    """
    nodes = sorted(candidates, key=lambda each: each.id)
    names, shape = [each.node_id for each in nodes], _shape(nodes)
    if previous is None:
        found = _first_claim(shape, partitions, copies)
    else:
        places = {node: place for place, node in enumerate(names)}
        found = _claim(
            shape,
            copies,
            tuple(tuple(places[own] for own in owners if own in places) for owners in previous),
        )
    return tuple(tuple(names[place] for place in owners) for owners in found)


class _Place(NamedTuple):
    zone: int
    host: int
    weight: float


#: By the number of each node.
_Shape = tuple[_Place, ...]


def _shape(nodes: Sequence[NodeSettings]) -> _Shape:
    zones = {zone: at for at, zone in enumerate(dict.fromkeys(each.zone for each in nodes))}
    hosts = {
        host: at for at, host in enumerate(dict.fromkeys((each.zone, each.host) for each in nodes))
    }
    return tuple(
        _Place(zones[each.zone], hosts[each.zone, each.host], each.weight) for each in nodes
    )


@lru_cache(maxsize=8)
def _first_claim(shape: _Shape, partitions: int, copies: int) -> Places:
    """The owners in a new region.

    Names make no difference, and most regions of a cluster have the same shape. So a node that
    starts need not compute the same for each of them.
    """
    return _claim(shape, copies, ((),) * partitions)


def _claim(shape: _Shape, copies: int, before: Places) -> Places:
    limits = _limits(shape, min(copies, len(shape)))
    low, high = _quotas(shape, len(before), limits)
    in_zone, on_host = defaultdict[int, int](int), defaultdict[int, int](int)
    for number, place in enumerate(shape):
        in_zone[place.zone] |= 1 << number
        on_host[place.host] |= 1 << number

    def with_room(_: int, others: Sequence[int]) -> int:
        zones = [shape[other].zone for other in others]
        hosts = [shape[other].host for other in others]
        barred = 0
        for other, zone, host in zip(others, zones, hosts, strict=True):
            barred |= 1 << other
            if zones.count(zone) >= limits.zone_max:
                barred |= in_zone[zone]
            if hosts.count(host) >= limits.host_max:
                barred |= on_host[host]
        return ~barred

    owners = _Shares(before, limits.owners, low, with_room)
    owners.fill(low)
    owners.fill(high)
    owning = [sum(1 << owner for owner in holders) for holders in owners.holders]

    def is_owner(partition: int, others: Sequence[int]) -> int:
        return owning[partition] & ~sum(1 << other for other in others)

    low = [load // limits.owners for load in owners.loads]
    high = [-(-load // limits.owners) for load in owners.loads]
    firsts = _Shares(tuple(kept[:1] for kept in before), 1, low, is_owner)
    firsts.fill(low)
    firsts.fill(high)
    return tuple(
        (first, *_in_order(old, [owner for owner in new if owner != first]))
        for (first,), old, new in zip(firsts.holders, before, owners.holders, strict=True)
    )


def _in_order(old: Sequence[int], new: Sequence[int]) -> list[int]:
    return [owner for owner in old if owner in new] + [owner for owner in new if owner not in old]


def _limits(shape: _Shape, owners: int) -> _Limits:
    """The tightest bounds under which ``owners`` nodes can be found. Hosts are spread first."""
    nodes_by_host = Counter((place.zone, place.host) for place in shape)

    def places(zone_max: int, host_max: int) -> int:
        by_zone = Counter[int]()
        for (zone, _), count in nodes_by_host.items():
            by_zone[zone] += min(host_max, count)
        return sum(min(zone_max, count) for count in by_zone.values())

    bounds = range(1, owners + 1)
    host_max = next(bound for bound in bounds if places(owners, bound) >= owners)
    zone_max = next(bound for bound in bounds if places(bound, host_max) >= owners)
    return _Limits(owners, zone_max, host_max)


def _quotas(shape: _Shape, partitions: int, limits: _Limits) -> tuple[list[int], list[int]]:
    """The least and the most partitions for each node, with the lowest possible load per weight.

    The two differ by one where the last replica of one node could equally go to another.
    """

    def bid(node: int, load: int) -> float:
        return load / shape[node].weight

    numbers = range(len(shape))
    #: The host, the zone and the region of each node.
    groups = [(("host", place.host), ("zone", place.zone), ("region", 0)) for place in shape]
    left = dict[tuple[str, int], int]()
    for host, zone, region in groups:
        left[host] = limits.host_max * partitions
        left[zone] = limits.zone_max * partitions
        left[region] = limits.owners * partitions
    quotas = [0] * len(shape)
    bids = [(bid(node, 1), node) for node in numbers]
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
        heapreplace(bids, (bid(node, quotas[node] + 1), node))

    def full(node: int) -> tuple[str, int]:
        """The smallest group (host, zone, region) without room for another replica."""
        return next(group for group in groups[node] if not left[group])

    won = {(group, bid(node, quotas[node])) for node in numbers for group in groups[node]}
    lost = {
        node: (full(node), bid(node, quota + 1))
        for node, quota in enumerate(quotas)
        if quota < partitions
    }
    at_par = set(lost.values())
    low, high = list(quotas), list(quotas)
    for node, quota in enumerate(quotas):
        low[node] -= any((group, bid(node, quota)) in at_par for group in groups[node])
        high[node] += lost.get(node) in won
    return low, high


class _Shares:
    """Who holds which place in which partition.

    Taking a place costs 1. Taking one where the node was before costs nothing, and a place whose
    holder was not there before is given up for -1.
    """

    def __init__(
        self,
        before: Places,
        places: int,
        quotas: Sequence[int],
        joining: Callable[[int, Sequence[int]], _Nodes],
    ) -> None:
        """Let each node keep what it may of what it held before.

        Args:
            before: By partition its holders until now.
            quotas: By node, how many partitions it keeps at most.
            joining: The nodes that may hold a partition beside these others.
        """
        self._places = places
        self._joining = joining
        self._before = [sum(1 << node for node in nodes) for nodes in before]
        self._had_holders = any(before)
        self.loads = [0] * len(quotas)
        self.holders: list[list[int]] = [[] for _ in before]
        for partition, nodes in enumerate(before):
            holders = self.holders[partition]
            for node in nodes:
                fits = len(holders) < places and joining(partition, holders) >> node & 1
                if fits and self.loads[node] < quotas[node]:
                    holders.append(node)
                    self.loads[node] += 1
        #: All partitions in the order of rule 6, with the answers of ``_takers``.
        self._partitions: dict[int, dict[_Source, _Takers]] = {
            partition: {} for partition in range(len(before))
        }
        #: Those with an empty place, in the same order, with the nodes that may take it.
        self._open = {
            partition: self._takers(partition, _EMPTY)
            for partition, holders in enumerate(self.holders)
            if len(holders) < places
        }
        #: What ``_one_step_away`` has found for this cost: the nodes that have a partition to join,
        #: by the first one, and the nodes that have none.
        self._cost = 0
        self._first: dict[int, _Nodes] = {}
        self._near: _Nodes = 0
        self._far: _Nodes = 0

    def fill(self, quotas: Sequence[int]) -> None:
        """Fill empty places until there are none left, or every node has its quota.

        Some assignment must have these loads; then a path exists as long as one is needed.
        """
        empty = self._places * len(self.holders) - sum(self.loads)
        missing = [max(0, quota - load) for quota, load in zip(quotas, self.loads, strict=True)]
        sinks = sum(1 << node for node, count in enumerate(missing) if count)
        cost = 0
        for _ in range(empty):
            if not sinks:
                return
            # Costs never fall from one path to the next, so a single step at the last cost is a
            # cheapest path. Most paths are found in this way.
            if found := self._one_step_away(sinks, cost):
                end = _draw(missing if found == sinks else _among(found, missing))
                first = next(one for one, nodes in self._first.items() if nodes >> end & 1)
                came = {end: (_EMPTY, first)}
            else:
                labels, came = self._cheapest_paths(sinks)
                best = min(labels[node] for node in _each(sinks) if node in labels)
                found = sum(1 << node for node in _each(sinks) if labels.get(node) == best)
                end, cost = _draw(_among(found, missing)), best[0]
            self._follow(came, end)
            missing[end] -= 1
            if not missing[end]:
                sinks ^= 1 << end

    def _takers(self, partition: int, source: _Source) -> _Takers:
        known = self._partitions[partition]
        if source not in known:
            holders, before = self.holders[partition], self._before[partition]
            others = [holder for holder in holders if holder != source]
            free = self._joining(partition, others)
            if source != _EMPTY:
                free &= ~(1 << source)
            home, away = free & before, free & ~before
            was_there = source == _EMPTY or before >> source & 1
            known[source] = (0, home, away) if was_there else (home, away, 0)
        return known[source]

    def _one_step_away(self, sinks: _Nodes, cost: int) -> _Nodes:
        """Those of the nodes that may take an empty place at this cost."""
        if cost not in _COSTS:
            return 0
        if cost != self._cost:
            self._cost, self._first, self._near, self._far = cost, {}, 0, 0
        unknown = sinks & ~(self._near | self._far)
        for partition, takers in self._open.items() if unknown else ():
            if found := takers[cost + 1] & unknown:
                self._first[partition] = self._first.get(partition, 0) | found
                self._near |= found
                unknown ^= found
                if not unknown:
                    break
        self._far |= unknown
        return sinks & self._near

    def _changed(self, partition: int) -> None:
        """Forget what was found out about a partition, as its holders have changed."""
        del self._partitions[partition]
        self._partitions[partition] = {}
        self._near ^= self._first.pop(partition, 0)
        self._open.pop(partition, None)
        if len(self.holders[partition]) < self._places:
            takers = self._open[partition] = self._takers(partition, _EMPTY)
            self._far &= ~takers[self._cost + 1]

    def _cheapest_paths(
        self, sinks: _Nodes
    ) -> tuple[dict[_Source, tuple[int, int]], dict[int, tuple[_Source, int]]]:
        """The cheapest paths from the empty place to the nearest sinks (Bellman, Ford).

        Returns:
            The cost and the number of steps to each node, and the last step of its path: from whom
            it takes a place, and in which partition.
        """
        held = defaultdict[_Source, list[int]](list, {_EMPTY: list(self._open)})
        for partition in self._partitions:
            for source in self.holders[partition]:
                held[source].append(partition)
        every = (1 << len(self.loads)) - 1
        labels: dict[_Source, tuple[int, int]] = {_EMPTY: (0, 0)}
        labelled = defaultdict[tuple[int, int], _Nodes](int)
        came: dict[int, tuple[_Source, int]] = {}
        turn: list[_Source] = [_EMPTY]
        # As many rounds as there are places, for a cheapest path visits none twice.
        for _ in range(len(self.loads) + 1):
            improved: dict[_Source, None] = {}
            for source in turn:
                cost, steps = labels[source]
                takers = [(one, self._takers(one, source)) for one in held[source]]
                nearer = 0
                for step in _COSTS:
                    label = cost + step, steps + 1
                    left = every - sum(its for other, its in labelled.items() if other <= label)
                    for partition, by_cost in takers if left else ():
                        if not (found := by_cost[step + 1] & left):
                            continue
                        for node in _each(found):
                            if node in labels:
                                labelled[labels[node]] ^= 1 << node
                            labels[node], came[node] = label, (source, partition)
                        labelled[label] |= found
                        left ^= found
                        nearer |= found
                improved |= dict.fromkeys(_each(nearer))
            turn = list(improved)
            if not self._had_holders and turn:
                # No step costs less than nothing, so what is further away than a sink leads to none
                # that is nearer.
                reached = [labels[node] for node in _each(sinks) if node in labels]
                if reached and min(reached) <= min(labels[node] for node in turn):
                    turn = []
        assert not turn, "moving in a circle gains something: the paths so far were not cheapest"
        return labels, came

    def _follow(self, came: Mapping[int, tuple[_Source, int]], end: int) -> None:
        node = end
        while node != _EMPTY:
            source, partition = came[node]
            if source != _EMPTY:
                self.holders[partition].remove(source)
                self.loads[source] -= 1
            self.holders[partition].append(node)
            self.loads[node] += 1
            self._changed(partition)
            node = source


def _each(nodes: _Nodes) -> Iterator[int]:
    while nodes:
        lowest = nodes & -nodes
        yield lowest.bit_length() - 1
        nodes ^= lowest


def _among(nodes: _Nodes, missing: Sequence[int]) -> list[int]:
    """The number of replicas that each node lacks, and 0 for those that are not in the set."""
    return [count if nodes >> node & 1 else 0 for node, count in enumerate(missing)]


def _draw(missing: Sequence[int]) -> int:
    """Draw one of the nodes at random, weighted by the number of replicas that it lacks.

    If the neediest node were always chosen, the same few groups of nodes would share all
    partitions, and two others instead of all would take over the load of a node that fails.
    """
    upto = list(accumulate(missing))
    return bisect(upto, scatter(upto[-1], "urn") % upto[-1])
