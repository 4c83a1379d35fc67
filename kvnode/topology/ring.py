"""The consistent-hashing ring of a region: preference lists, fallback nodes and read order.

All nodes agree on the ring, but each node decides for itself which nodes are up. A partition's
*primaries* are its regular replicas. A *fallback node* stands in for a primary that is down.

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

#: The limit on a partition's list of fallback nodes. A longer list would only waste memory.
FALLBACK_NODES_MAX: Final = 99

#: The primaries of each partition, in preference order.
Owners = tuple[tuple[NodeId, ...], ...]


class MovingPartitionOwners(msgspec.Struct, frozen=True):
    """The roles of a partition's owners while the partition is being moved."""

    #: The owners that serve reads, in preference order. There are ``copies`` of them.
    replicas_serving_reads: tuple[NodeId, ...]
    #: New owners that are still being filled, so their acknowledgements don't count yet.
    replicas_still_copying: tuple[NodeId, ...]


class Ring(msgspec.Struct, frozen=True, dict=True):
    """The owners of every partition in one region, as built from a validated layout."""

    #: Increases with each layout change. A new cluster's ring has epoch 1.
    epoch: int
    #: A power of two, the same in every ring of a cluster.
    partitions: int
    #: The replication factor (N) in effect. A region with fewer nodes has fewer primaries.
    copies: int
    #: The primaries of each partition. During a move they include both the old and the new owner.
    owners: Owners
    #: The partitions that are being moved (``kvnode.topology.layout``).
    moving_partitions: Mapping[int, MovingPartitionOwners] = {}

    def primaries(self, partition: PartitionId) -> tuple[NodeId, ...]:
        """Return a partition's replicas in preference order.

        There are ``copies`` of them, or one more while the partition is being moved.
        """
        return self.owners[partition]

    def _owners_during_move(self, partition: PartitionId) -> MovingPartitionOwners:
        return self.moving_partitions.get(partition) or MovingPartitionOwners(
            self.owners[partition], ()
        )

    def replicas_serving_reads(self, partition: PartitionId) -> tuple[NodeId, ...]:
        return self._owners_during_move(partition).replicas_serving_reads

    def replicas_still_copying(self, partition: PartitionId) -> tuple[NodeId, ...]:
        """Return a partition's new replicas that are still copying its data.

        They receive writes, but their acknowledgements do not count towards a quorum yet.
        """
        return self._owners_during_move(partition).replicas_still_copying

    def replicas_counted_in_quorum(self, partition: PartitionId) -> tuple[NodeId, ...]:
        """Return the replicas of a partition that count towards a quorum.

        This omits new replicas that are still copying the partition's data.
        """
        if partition not in self.moving_partitions:
            return self.owners[partition]
        filling = self.replicas_still_copying(partition)
        return tuple(node for node in self.owners[partition] if node not in filling)

    def extra_write_acks_during_move(self, partition: PartitionId) -> int:
        """Return how many extra acknowledgements a write needs while its partition is being moved.

        They are added to the write quorum. The write then reaches a quorum of the old replicas and
        also a quorum of the new ones.
        """
        move = self.moving_partitions.get(partition)
        return (
            0
            if move is None
            else len(self.replicas_counted_in_quorum(partition)) - len(move.replicas_serving_reads)
        )

    def extra_ack_below_quorum(self, partition: PartitionId) -> int:
        """Return the write quorum below which a write needs one more acknowledgement, or 0.

        This applies while reads switch to a higher replication factor. Some nodes still read only
        the old owners, and would miss a write that relies on the added one.
        """
        move = self.moving_partitions.get(partition)
        is_switching = move is not None and move.replicas_serving_reads == self.owners[partition]
        return self.copies // 2 + 1 if is_switching else 0

    def partitions_of(self, node: NodeId) -> tuple[PartitionId, ...]:
        return tuple(self._partitions_by_node.get(node, ()))

    @cached_property
    def _partitions_by_node(self) -> dict[NodeId, list[PartitionId]]:
        found = defaultdict[NodeId, list[PartitionId]](list)
        for partition, primaries in enumerate(self.owners):
            for node in primaries:
                found[node].append(PartitionId(partition))
        return found

    def fraction_of_partitions_with_quorum(
        self, required: int, is_up: Callable[[NodeId], bool]
    ) -> float:
        """Return the fraction of partitions in which at least ``required`` replicas are up.

        Only replicas that serve reads count. If a partition has fewer than ``required`` such
        replicas, it counts only if all of them are up.
        """
        served = 0
        for partition, primaries in enumerate(self.owners):
            move = self.moving_partitions.get(partition)
            readers = primaries if move is None else move.replicas_serving_reads
            served += sum(map(is_up, readers)) >= min(required, len(readers))
        return served / self.partitions

    def count_under_replicated_partitions(self, is_up: Callable[[NodeId], bool]) -> int:
        """Return the number of partitions that have at least one replica down."""
        return sum(not all(map(is_up, primaries)) for primaries in self.owners)


def fallback_nodes(
    ring: Ring, partition: PartitionId, zones: Mapping[NodeId, str]
) -> tuple[NodeId, ...]:
    """Return the nodes that can substitute for a partition's replicas, in order of use.

    The order spreads the copies over as many zones as possible. Each node in the list comes from
    the zone that has the fewest copies so far, counting the replicas and the earlier nodes in the
    list. Within a zone, the order differs between partitions, so a failed node's load is spread
    over all other nodes.

    In a large region, only an evenly spaced sample of the members is returned.

    This function computes one hash per fallback node, so callers cache the result for each ring.
    """
    primaries = ring.primaries(partition)
    per_zone = Counter(zones[node] for node in primaries)
    others = [node for node in zones if node not in primaries]
    if (count := len(others)) > FALLBACK_NODES_MAX:
        others.sort()
        start = stable_hash(partition, "stand-ins")
        steps = (index * count // FALLBACK_NODES_MAX for index in range(FALLBACK_NODES_MAX))
        others = [others[(start + step) % count] for step in steps]
    others.sort(key=lambda node: (stable_hash(partition, node), node))
    ranks: dict[NodeId, int] = {}
    for node in others:
        ranks[node] = per_zone[zones[node]]
        per_zone[zones[node]] += 1
    return tuple(sorted(others, key=ranks.__getitem__))


class ReplicaTarget(msgspec.Struct, frozen=True, gc=False):
    """A node to contact. If it is a fallback node, ``hint_for`` is the primary that it replaces."""

    node: NodeId
    hint_for: NodeId | None = None


def preference_list(
    primaries: Sequence[NodeId],
    fallbacks: Sequence[NodeId],
    up: Container[NodeId],
    *,
    sloppy: bool = True,
) -> tuple[ReplicaTarget, ...]:
    """Choose the nodes that serve a partition, with fallback nodes for primaries that are down.

    Args:
        fallbacks: The partition's fallback nodes, in order of use.
        sloppy: Whether to use fallback nodes. If false, only live primaries are returned.
    """
    fallbacks_up = iter([node for node in fallbacks if node in up] if sloppy else ())
    targets: list[ReplicaTarget] = []
    for primary in primaries:
        if primary in up:
            targets.append(ReplicaTarget(primary))
        elif (fallback := next(fallbacks_up, None)) is not None:
            targets.append(ReplicaTarget(fallback, hint_for=primary))
    return tuple(targets)


def sort_targets_fastest_first(
    targets: Sequence[ReplicaTarget],
    self_node: NodeId | None,
    zones: Mapping[NodeId, str],
    latency_s: Mapping[NodeId, float],
) -> tuple[ReplicaTarget, ...]:
    """Sort the targets of a read so that the likely fastest comes first.

    Primaries precede fallback nodes, because a fallback node has only the writes since the primary
    went down, and may lack a document that exists. Within each group the order is: this node, nodes
    in its zone, then by latency. Ties keep their preference order. That causes no hot spot, because
    each node comes first equally often (``kvnode.topology.claim``).

    Args:
        self_node: The reading node; None if it is not a member of the region.
        latency_s: The smoothed response time of each node. An unmeasured node counts as fast, so
            that it gets measured.
    """
    self_zone = None if self_node is None else zones.get(self_node)

    def distance(target: ReplicaTarget) -> tuple[bool, bool, bool, float]:
        node = target.node
        return (
            target.hint_for is not None,
            node != self_node,
            zones.get(node) != self_zone,
            latency_s.get(node, 0.0),
        )

    return tuple(sorted(targets, key=distance))


def stable_hash(partition: int, key: str) -> int:
    """Return a 64-bit hash of both arguments that is the same on every node."""
    digest = hashlib.blake2b(f"{partition}/{key}".encode(), digest_size=8).digest()
    return int.from_bytes(digest, "big")
