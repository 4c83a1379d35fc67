"""The consistent-hashing ring of a region: preference lists, fallback nodes and read order.

A ring is a value on which all nodes agree. Each node decides for itself which nodes are up.

Rules
-----
1. A ring is immutable. A layout change produces a new ring with a higher epoch
   (``kvnode.topology.layout``).
2. Fallback nodes are not stored in the ring. Every node derives the same ones from the partition,
   its primaries and the zones.
3. A request has at most one target per primary, and no node appears twice. A primary that is up is
   always a target.
4. A fallback node replaces exactly one primary that is down, and stores a hint for that primary.
5. Too few targets is not an error. The caller's quorum decides how many are enough.

Source: DeCandia et al., "Dynamo", SOSP 2007, sections 4.2, 4.3 (preference list), 4.6 (sloppy
quorum) and 6.2 (strategy 3: fixed, equal partitions). The order of fallback nodes is rendezvous
hashing: Thaler and Ravishankar, "Using Name-Based Mappings to Increase Hit Rates", IEEE/ACM
Transactions on Networking 6(1), 1998.
"""

import hashlib
from collections import Counter, defaultdict
from collections.abc import Callable, Container, Mapping, Sequence
from functools import cached_property
from typing import Final

import msgspec

from kvnode.topology.ids import NodeId, PartitionId

#: A partition tolerates this many failed fallback nodes. A longer list would only cost memory.
FALLBACKS_MAX: Final = 99

#: The primaries of each partition, in preference order.
Owners = tuple[tuple[NodeId, ...], ...]


class Move(msgspec.Struct, frozen=True):
    """The roles of a partition's owners while the partition is being moved."""

    #: The owners that reads ask, in preference order: as many as there are copies.
    readers: tuple[NodeId, ...]
    #: New owners that are still being filled, so their acknowledgements don't count yet.
    filling: tuple[NodeId, ...]


class Ring(msgspec.Struct, frozen=True, dict=True):
    """The owners of every partition in one region, as built from a validated layout."""

    #: Grows with each change of owners; 1 is the ring of a new cluster.
    epoch: int
    #: A power of two, the same in every ring of a cluster.
    partitions: int
    #: Primaries of each partition (N); there are fewer where the region has fewer nodes.
    copies: int
    #: The primaries of each partition. While it is moved, both its old and its new owner are among
    #: them.
    owners: Owners
    #: The partitions that are being moved (``kvnode.topology.layout``).
    moves: Mapping[int, Move] = {}

    def primaries(self, partition: PartitionId) -> tuple[NodeId, ...]:
        """The owners in preference order: as many as ``copies``, and one more while it is moved."""
        return self.owners[partition]

    def _move(self, partition: PartitionId) -> Move:
        return self.moves.get(partition) or Move(self.owners[partition], ())

    def readers(self, partition: PartitionId) -> tuple[NodeId, ...]:
        return self._move(partition).readers

    def filling(self, partition: PartitionId) -> tuple[NodeId, ...]:
        """The primaries that get writes, but whose acknowledgements don't count yet."""
        return self._move(partition).filling

    def voters(self, partition: PartitionId) -> tuple[NodeId, ...]:
        filling = self.filling(partition)
        return tuple(node for node in self.owners[partition] if node not in filling)

    def extra_acks(self, partition: PartitionId) -> int:
        """How many acknowledgements a write needs beyond W while its partition is moved.

        With that many more, both the readers before the move and those after it have W among them.
        """
        move = self.moves.get(partition)
        return 0 if move is None else len(self.voters(partition)) - len(move.readers)

    def partitions_of(self, node: NodeId) -> tuple[PartitionId, ...]:
        return tuple(self._partitions_of.get(node, ()))

    @cached_property
    def _partitions_of(self) -> dict[NodeId, list[PartitionId]]:
        found = defaultdict[NodeId, list[PartitionId]](list)
        for partition, primaries in enumerate(self.owners):
            for node in primaries:
                found[node].append(PartitionId(partition))
        return found

    def quorum_share(self, required: int, is_up: Callable[[NodeId], bool]) -> float:
        served = 0
        for partition, primaries in enumerate(self.owners):
            move = self.moves.get(partition)
            readers = primaries if move is None else move.readers
            served += sum(map(is_up, readers)) >= min(required, len(readers))
        return served / self.partitions

    def under_replicated(self, is_up: Callable[[NodeId], bool]) -> int:
        return sum(not all(map(is_up, primaries)) for primaries in self.owners)


def fallback_nodes(
    ring: Ring, partition: PartitionId, zones: Mapping[NodeId, str]
) -> tuple[NodeId, ...]:
    """The members that can stand in for a partition's primaries, in the order in which they do.

    The next one always comes from a zone that has the fewest primaries and fallback nodes so far,
    so a fallback node adds a zone where it can. Within a zone the order differs from partition to
    partition, so the load of a node that fails is spread over all others. In a large region, these
    are an even sample of the members.

    Costs a hash per fallback node: callers keep the answer with the ring.
    """
    primaries = ring.primaries(partition)
    taken = Counter(zones[node] for node in primaries)
    others = [node for node in zones if node not in primaries]
    if (count := len(others)) > FALLBACKS_MAX:
        others.sort()
        start = scatter(partition, "stand-ins")
        steps = (place * count // FALLBACKS_MAX for place in range(FALLBACKS_MAX))
        others = [others[(start + step) % count] for step in steps]
    others.sort(key=lambda node: (scatter(partition, node), node))
    places: dict[NodeId, int] = {}
    for node in others:
        places[node] = taken[zones[node]]
        taken[zones[node]] += 1
    return tuple(sorted(others, key=places.__getitem__))


class Target(msgspec.Struct, frozen=True, gc=False):
    """One node to ask; ``hint_for`` names the primary that it stands in for, if any."""

    node: NodeId
    hint_for: NodeId | None = None


def preference_list(
    primaries: Sequence[NodeId],
    fallbacks: Sequence[NodeId],
    up: Container[NodeId],
    *,
    sloppy: bool = True,
) -> tuple[Target, ...]:
    """Choose the nodes that serve a partition, with fallback nodes for primaries that are down.

    Args:
        fallbacks: Those of the partition, in the order in which they are used.
        sloppy: Whether fallback nodes may take part. If not, targets are primaries that are up.
    """
    fallbacks_up = iter([node for node in fallbacks if node in up] if sloppy else ())
    targets: list[Target] = []
    for primary in primaries:
        if primary in up:
            targets.append(Target(primary))
        elif (fallback := next(fallbacks_up, None)) is not None:
            targets.append(Target(fallback, hint_for=primary))
    return tuple(targets)


def read_order(
    targets: Sequence[Target],
    self_node: NodeId | None,
    zones: Mapping[NodeId, str],
    latency_s: Mapping[NodeId, float],
) -> tuple[Target, ...]:
    """The targets in the order in which a read asks them: the likely fastest first.

    Primaries come before fallback nodes, because a fallback node holds only what was written since
    the primary went down, and its "absent" proves nothing. Among each, the reader itself comes
    first, then nodes of its zone, then those with the lowest latency. Ties keep their order; they
    cause no hot spot, because ``kvnode.topology.claim`` spreads first owners evenly.

    Args:
        self_node: The reader; None if it is no member of the region.
        latency_s: Smoothed response time by node. A node without one was never measured, and counts
            as fast so that it will be.
    """
    self_zone = None if self_node is None else zones.get(self_node)

    def distance(target: Target) -> tuple[bool, bool, bool, float]:
        node = target.node
        return (
            target.hint_for is not None,
            node != self_node,
            zones.get(node) != self_zone,
            latency_s.get(node, 0.0),
        )

    return tuple(sorted(targets, key=distance))


def scatter(partition: int, key: str) -> int:
    """A 64-bit hash of both arguments that is the same on every node."""
    digest = hashlib.blake2b(f"{partition}/{key}".encode(), digest_size=8).digest()
    return int.from_bytes(digest, "big")
