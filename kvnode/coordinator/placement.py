"""Chooses the nodes that a read or write is sent to, and the order in which they are tried.

``Placement`` combines the ring with the state of the nodes: which are reachable, and how fast each
responds (``PeerLatencyEstimator``). The resulting list of nodes is called a *plan*. Plans are
cached by partition, so a request only needs a lookup. The cache is cleared whenever a peer connects
or disconnects.

``PeerLatencyEstimator`` estimates the 95th percentile of each peer's response times without storing
samples. A response that is slower than the estimate raises it by 95 % of a step, and a faster
response lowers it by 5 % of a step. These changes cancel out when 5 % of the responses are slower,
so the estimate converges to the 95th percentile. The step size is proportional to the estimate, so
the method works for both microseconds and seconds.

Source: stochastic approximation (Robbins and Monro, 1951); hedged requests: Dean and Barroso, "The
Tail at Scale", CACM 2013.
"""

from collections.abc import Callable, Hashable, Mapping, Sequence
from hashlib import blake2b
from itertools import compress
from typing import Final

import msgspec

from kvnode.topology.ids import NodeId, PartitionId
from kvnode.topology.ring import (
    ReplicaTarget,
    Ring,
    fallback_nodes,
    preference_list,
    sort_targets_fastest_first,
)

#: A read queries another replica once a peer is slower than this quantile of its response times.
HEDGE_QUANTILE: Final = 0.95
#: The estimate for a peer that was never measured.
INITIAL_LATENCY_ESTIMATE_S: Final = 0.02
#: The shortest wait before a hedged request. A response that is late by less than this may have
#: been delayed by this process itself.
HEDGE_DELAY_MIN_S: Final = 0.005
#: The step size for adjusting a latency estimate, as a fraction of the estimate.
_LATENCY_ESTIMATE_LEARNING_RATE: Final = 0.05
_LATENCY_ESTIMATE_MIN_S: Final = 1e-5


class PeerLatencyEstimator:
    """Running estimates of the 95th percentile of each peer's response times."""

    def __init__(self) -> None:
        #: By peer, in seconds. Peers that were never measured are missing.
        self.estimate_s_by_node: dict[NodeId, float] = {}

    def add(self, node: NodeId, sample_s: float) -> None:
        """Update a peer's estimate with one response time."""
        estimate_s = self.estimate_s_by_node.get(node, INITIAL_LATENCY_ESTIMATE_S)
        step_s = _LATENCY_ESTIMATE_LEARNING_RATE * estimate_s
        if sample_s > estimate_s:
            estimate_s += step_s * HEDGE_QUANTILE
        else:
            estimate_s = max(_LATENCY_ESTIMATE_MIN_S, estimate_s - step_s * (1 - HEDGE_QUANTILE))
        self.estimate_s_by_node[node] = estimate_s

    def hedge_delay_s(self, node: NodeId) -> float:
        """Return how long a read waits for a peer before it also queries another replica.

        This is the 95th percentile of the peer's response times, but at least HEDGE_DELAY_MIN_S.
        """
        return max(HEDGE_DELAY_MIN_S, self.estimate_s_by_node.get(node, INITIAL_LATENCY_ESTIMATE_S))


class WritePlan(msgspec.Struct, frozen=True):
    """The nodes that a write is sent to."""

    #: The replicas that are up. For a sloppy quorum, also a fallback node for each replica that is
    #: down.
    targets: tuple[ReplicaTarget, ...]
    #: Replicas that are down and have no fallback node. The coordinator stores their hints.
    down_replicas_without_fallback: tuple[NodeId, ...]
    #: Fallback nodes that are up and not yet targets. They replace targets that fail.
    fallbacks: tuple[NodeId, ...]
    #: How many acknowledgements are required beyond W while the partition is moving
    #: (``kvnode.topology.layout``).
    extra_acks_while_rebalancing: int = 0
    #: New replicas that are still receiving the partition. Their acknowledgements don't count.
    bootstrapping_nodes: tuple[NodeId, ...] = ()
    #: Whether all replicas are up and the partition is not moving, so that no hints are needed.
    all_replicas_healthy: bool = False
    #: This node, if it is one of the targets. Set only if ``all_replicas_healthy`` is true.
    local_target: ReplicaTarget | None = None
    #: The targets other than this node. Set only if ``all_replicas_healthy`` is true.
    peer_targets: tuple[ReplicaTarget, ...] = ()
    #: Plans with the same value here have the same targets, so their documents can share a write.
    replica_set_key: Hashable = None
    #: The first target, if this node is not a replica. Set only if ``all_replicas_healthy`` is
    #: true.
    nearest_replica: NodeId | None = None
    #: A write quorum below this needs one more acknowledgement (``Ring.extra_ack_below_quorum``).
    extra_ack_below_quorum: int = 0

    def required_acks(self, quorum: int) -> int:
        """Return how many acknowledgements a write with the write quorum ``quorum`` needs."""
        return quorum + self.extra_acks_while_rebalancing + (quorum < self.extra_ack_below_quorum)

    @property
    def quorum_eligible_node_count(self) -> int:
        """The number of nodes in this plan whose acknowledgements count toward the write quorum."""
        if not self.bootstrapping_nodes:
            return len(self.targets)
        return sum(
            (target.hint_for or target.node) not in self.bootstrapping_nodes
            for target in self.targets
        )


class Placement:
    """Chooses the nodes that reads and writes are sent to, and caches the choice by partition.

    Args:
        zones: The zone of every member of the region.
        is_up: Whether a request to a member can succeed now; always true for ``self_node``.
        latency_s: Recent response times by node. Reads use them to prefer faster replicas.
    """

    def __init__(
        self,
        ring: Ring,
        self_node: NodeId | None,
        zones: Mapping[NodeId, str],
        is_up: Callable[[NodeId], bool],
        latency_s: Mapping[NodeId, float],
    ) -> None:
        self.self_node = self_node
        self._is_up = is_up
        self._latency_s_by_node = latency_s
        self._live_nodes: frozenset[NodeId] = frozenset()
        #: Cached plans, by partition and by whether the quorum is sloppy.
        self._write_plans: dict[tuple[int, bool], WritePlan] = {}
        self._read_plans: dict[tuple[int, bool], tuple[ReplicaTarget, ...]] = {}
        #: Cached results of ``fraction_of_partitions_with_quorum``, which health checks poll.
        self._quorum_fraction_cache: dict[int, float] = {}
        self._owns_partition: list[bool] = []
        #: Returns whether this node is one of a partition's replicas. Every write calls it.
        self.owns_partition: Callable[[int], bool] = self._owns_partition.__getitem__
        #: By partition, whether reads query this node. It changes in place, so callers may keep it.
        self.serves_reads_by_partition: list[bool] = []
        self.switch_to_ring(ring, zones)

    def switch_to_ring(self, ring: Ring, zones: Mapping[NodeId, str]) -> None:
        """Switch to a new ring and its members' zones, and discard the cached request plans."""
        self.ring = ring
        self._zone_by_node = zones
        owned = frozenset(ring.partitions_of(self.self_node) if self.self_node else ())
        self._owns_partition[:] = [partition in owned for partition in range(ring.partitions)]
        every = [PartitionId(partition) for partition in range(ring.partitions)]
        self.serves_reads_by_partition[:] = [
            self.self_node in ring.replicas_serving_reads(partition) for partition in every
        ]
        #: The partitions for which this node serves reads.
        self.readable_partitions = tuple(compress(every, self.serves_reads_by_partition))
        self._fallbacks_by_partition: dict[int, tuple[NodeId, ...]] = {}
        self._set_live_nodes(self._find_live_nodes())

    def drop_stale_routing_plans(self) -> None:
        """Clear the cached read plans, so that reads use the latest latencies.

        The cached write plans are cleared too if a peer has gone up or down.
        """
        up = self._find_live_nodes()
        if up != self._live_nodes:
            self._set_live_nodes(up)
        self._read_plans.clear()

    def on_peer_status_changed(self, node: NodeId) -> None:
        """Discard the cached request plans if the given node has gone up or down."""
        if node in self._zone_by_node and self._is_up(node) != (node in self._live_nodes):
            self._set_live_nodes(self._live_nodes ^ {node})

    def _find_live_nodes(self) -> frozenset[NodeId]:
        return frozenset(node for node in self._zone_by_node if self._is_up(node))

    def _set_live_nodes(self, up: frozenset[NodeId]) -> None:
        """Record which nodes are up, and drop all cached plans."""
        self._live_nodes = up
        self._quorum_fraction_cache.clear()
        self._write_plans.clear()
        self._read_plans.clear()

    def every_node_stores_all_partitions(self, copies: int) -> bool:
        """Return whether every node stores every partition, so all writes go to the same nodes."""
        return len(self._zone_by_node) == copies and not self.ring.moving_partitions

    def write_plan(self, partition: PartitionId, *, sloppy: bool) -> WritePlan:
        """Return the nodes that a write to a partition is sent to."""
        plan = self._write_plans.get((partition, sloppy))
        if plan is None:
            plan = self._write_plans[partition, sloppy] = self._plan_write(partition, sloppy=sloppy)
        return plan

    def read_plan(self, partition: PartitionId, *, sloppy: bool) -> tuple[ReplicaTarget, ...]:
        """Return the nodes that a read may query: nearest first, and nodes that are down last.

        With ``sloppy``, the list includes a fallback node for each replica that is down, because it
        may hold hints. Fallback nodes come after the replicas that are up.
        """
        order = self._read_plans.get((partition, sloppy))
        if order is None:
            readers = self.ring.replicas_serving_reads(partition)
            reachable = preference_list(
                readers, self._fallbacks_of(partition), self._live_nodes, sloppy=sloppy
            )
            near = sort_targets_fastest_first(
                reachable, self.self_node, self._zone_by_node, self._latency_s_by_node
            )
            far = tuple(ReplicaTarget(node) for node in readers if node not in self._live_nodes)
            order = self._read_plans[partition, sloppy] = near + far
        return order

    def fraction_of_partitions_with_quorum(self, required: int) -> float:
        """Return the fraction of partitions that have at least ``required`` replicas up."""
        share = self._quorum_fraction_cache.get(required)
        if share is None:
            share = self.ring.fraction_of_partitions_with_quorum(
                required, self._live_nodes.__contains__
            )
            self._quorum_fraction_cache[required] = share
        return share

    def under_replicated_partition_count(self) -> int:
        """Return the number of partitions that have a replica down."""
        return self.ring.count_under_replicated_partitions(self._live_nodes.__contains__)

    def _fallbacks_of(self, partition: PartitionId) -> tuple[NodeId, ...]:
        found = self._fallbacks_by_partition.get(partition)
        if found is None:
            found = self._fallbacks_by_partition[partition] = fallback_nodes(
                self.ring, partition, self._zone_by_node
            )
        return found

    def _plan_write(self, partition: PartitionId, *, sloppy: bool) -> WritePlan:
        primaries = self.ring.primaries(partition)
        others = self._fallbacks_of(partition)
        targets = preference_list(primaries, others, self._live_nodes, sloppy=sloppy)
        used = [target.node for target in targets]
        served = [target.hint_for or target.node for target in targets]
        targets = self._in_order_of_preference(targets)
        all_replicas_healthy = (
            self._live_nodes.issuperset(primaries) and partition not in self.ring.moving_partitions
        )
        is_local = all_replicas_healthy and self.self_node in primaries
        # Otherwise the fallback nodes or the move make the plan specific to its partition.
        is_shared = all_replicas_healthy or self.every_node_stores_all_partitions(len(primaries))
        return WritePlan(
            targets=targets,
            down_replicas_without_fallback=tuple(node for node in primaries if node not in served),
            fallbacks=tuple(
                node for node in others if node in self._live_nodes and node not in used
            )
            if sloppy
            else (),
            extra_acks_while_rebalancing=self.ring.extra_write_acks_during_move(partition),
            bootstrapping_nodes=self.ring.replicas_still_copying(partition),
            all_replicas_healthy=all_replicas_healthy,
            local_target=targets[0] if is_local else None,
            peer_targets=(targets[1:] if is_local else targets) if all_replicas_healthy else (),
            replica_set_key=frozenset(primaries) if is_shared else partition,
            nearest_replica=targets[0].node if all_replicas_healthy and not is_local else None,
            extra_ack_below_quorum=self.ring.extra_ack_below_quorum(partition),
        )

    def _in_order_of_preference(
        self, targets: Sequence[ReplicaTarget]
    ) -> tuple[ReplicaTarget, ...]:
        """Order a write's targets, so that few different peers get the requests that it waits for.

        This node comes first, because its own copy costs no hop and completes a write with W=1. The
        zones follow in a cycle from this node's, which gives each zone the same load. Within a
        zone, each node has its own fixed order of the others. Fallback nodes come last.
        """
        me, zone_of = self.self_node, self._zone_by_node
        here = "" if me is None else zone_of.get(me, "")

        def preference(target: ReplicaTarget) -> tuple[bool, bool, bool, str, bytes]:
            node, zone = target.node, zone_of.get(target.node, "")
            order = blake2b(f"{me} {node}".encode(), digest_size=8).digest()
            return node != me, target.hint_for is not None, zone < here, zone, order

        return tuple(sorted(targets, key=preference))
