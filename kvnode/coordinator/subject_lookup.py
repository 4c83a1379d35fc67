"""``SubjectLookup`` collects a page of a subject's candidates from the nodes of all voting regions.

``kvnode.model.subject_lookup`` describes the results.

Rules
-----
1. Every node is queried, because a write at W=1 may be on any one replica.
2. A node that fails counts as not searched.
3. A write may also exist only as a hint, on a fallback node or on a replica that has rejected the
   write itself. So all nodes are first queried for hints. A hint that is delivered after that round
   has been reported, and one that was delivered before it is in the replica's index during the
   second round.
"""

from collections.abc import Iterable, Mapping
from typing import Final

import msgspec

from kvnode.coordinator.admission import SUBJECT, Admission
from kvnode.coordinator.context import CoordinatorContext
from kvnode.errors import StoreError
from kvnode.model.subject_lookup import (
    Coverage,
    NodeListing,
    ReplicaTrust,
    SubjectCandidates,
    SubjectQuery,
    coverage_in_region,
    merge_listings,
    merge_recoverable,
)
from kvnode.replica.subject_listing import list_subject
from kvnode.rpc.connection import Handler, RpcFailure
from kvnode.rpc.dispatch import RequestTasks
from kvnode.rpc.operations import Op
from kvnode.rpc.requests import Requester
from kvnode.runtime.work import run_concurrently
from kvnode.topology.ids import NodeId, PartitionId

#: The share of the remaining time that one round may take. The reads that follow need the rest.
_DEADLINE_FRACTION_PER_ROUND: Final = 0.4
#: A hung node must not delay the response until a load balancer gives up on it.
_ROUND_TIMEOUT_MAX_S: Final = 1.0


class SubjectLookup:
    """Implements ``kvnode.store.DocumentStore.find_subject``, and serves its two operations."""

    def __init__(self, context: CoordinatorContext, admission: Admission) -> None:
        self._context, self._admission = context, admission

    async def find(self, query: SubjectQuery, deadline_s: float) -> SubjectCandidates:
        """Return one page of candidates."""
        self._admission.require(SUBJECT)
        rings, states = self._context.rings, self._context.node_state.region_states
        regions = [states.own_region, *states.other_voting_regions]
        members = [node for region in regions for node in rings.nodes_of(region)]
        epochs = [rings.by_region[region].epoch for region in regions]
        nodes, may_be_hinted = members, False
        if len(members) > 1:
            hints = await self._query(nodes, msgspec.structs.replace(query, limit=0), deadline_s)
            nodes, may_be_hinted = list(hints), _has_hints(hints)
        listings = await self._query(nodes, query, deadline_s)
        stored_ids, resume_after = merge_listings(list(listings.values()), query.limit)
        by_region = (self._coverage(region, listings) for region in regions)
        coverage = bytes(map(min, zip(*by_region, strict=True)))
        may_be_hinted |= _has_hints(listings) or len(listings) < len(members)
        # A node may have joined since the members were listed.
        may_be_hinted |= epochs != [rings.by_region[region].epoch for region in regions]
        recoverable = merge_recoverable(listings.values(), resume_after)
        return SubjectCandidates(
            stored_ids,
            resume_after,
            coverage,
            may_be_hinted,
            recoverable,
        )

    def _coverage(self, region: str, listings: Mapping[NodeId, NodeListing]) -> list[Coverage]:
        ring = self._context.rings.by_region[region]
        trust = {
            node: listing.trust
            for node, listing in listings.items()
            if listing.layout_epoch == ring.epoch and len(listing.trust) == ring.partitions
        }

        def of_partition(partition: PartitionId) -> Coverage:
            # While a partition moves, a majority must overlap those of its old and new replicas.
            majority = len(ring.replicas_serving_reads(partition)) // 2 + 1
            majority += ring.extra_write_acks_during_move(partition)
            levels = (
                trust[node][partition] if node in trust else ReplicaTrust.NOTHING
                for node in ring.replicas_counted_in_quorum(partition)
            )
            return coverage_in_region(levels, majority)

        return [of_partition(PartitionId(number)) for number in range(ring.partitions)]

    async def _query(
        self, nodes: Iterable[NodeId], query: SubjectQuery, deadline_s: float
    ) -> dict[NodeId, NodeListing]:
        """Return the listings of the nodes that respond in time."""
        now_s, own = self._context.clock.monotonic_s(), self._context.node
        until_s = now_s + min(
            (deadline_s - now_s) * _DEADLINE_FRACTION_PER_ROUND, _ROUND_TIMEOUT_MAX_S
        )
        # The peers work while this node searches its own disk.
        ordered = sorted(nodes, key=own.__eq__)
        listings = await run_concurrently(
            self._query_self(query) if node == own else self._query_peer(node, query, until_s)
            for node in ordered
        )
        pairs = zip(ordered, listings, strict=True)
        return {node: listing for node, listing in pairs if listing is not None}

    async def _query_self(self, query: SubjectQuery) -> NodeListing | None:
        try:
            return await self._list_own_documents(query)
        except StoreError:
            return None

    async def _query_peer(
        self, node: NodeId, query: SubjectQuery, until_s: float
    ) -> NodeListing | None:
        clock = self._context.clock
        requester = Requester(self._context.peers, clock, until_s - clock.monotonic_s())
        outcome = await requester.send(node, Op.LIST_SUBJECT, query)
        return None if isinstance(outcome, RpcFailure) else outcome

    async def _list_own_documents(self, query: SubjectQuery) -> NodeListing:
        context = self._context
        return await list_subject(
            context.replica, query, context.rings.partitions, lambda: context.placement.ring.epoch
        )

    def handlers(self, tasks: RequestTasks) -> Mapping[int, Handler]:
        """Return the handlers for the requests of peers and of separate document services."""

        async def list_here(query: SubjectQuery, _: float) -> NodeListing:
            return await self._list_own_documents(query)

        now_s = self._context.clock.monotonic_s
        return {
            **tasks.route(Op.LIST_SUBJECT, list_here, now_s),
            **tasks.route(Op.FIND_SUBJECT, self.find, now_s),
        }


def _has_hints(listings: Mapping[NodeId, NodeListing]) -> bool:
    return any(listing.has_hints for listing in listings.values())
