"""``choose_cutoff`` decides up to which time an erasure order covers documents, without IO.

Rules
-----
1. The cutoff is the latest of the nodes' clocks and the creation times found. After an incomplete
   search, and for a tenant, an unseen document may be from a faster clock, so the cutoff is later
   by a *margin* of half the clocks' tolerance.
2. No order is issued by a clock that may be fast. If it were corrected, the cutoff would reject all
   creates of the subject or tenant until that time came. So a node that was down issues no order
   until a node that stayed up agrees with its clock, or else all nodes do. Nodes on new disks need
   a response from every region.
"""

from collections.abc import Mapping
from typing import NamedTuple

import msgspec

from kvnode.clocks.states import ClockState
from kvnode.model.erasure_order import Coverage
from kvnode.rpc.connection import RpcFailure
from kvnode.rpc.erasure_messages import SearchRequest, SearchResult
from kvnode.topology.ids import NodeId


class Search(msgspec.Struct):
    """The nodes' results of a search for a subject or a tenant."""

    request: SearchRequest
    results: dict[NodeId, SearchResult | RpcFailure]

    @property
    def responses(self) -> list[SearchResult]:
        return [result for result in self.results.values() if isinstance(result, SearchResult)]

    @property
    def ids(self) -> list[bytes]:
        return sorted({document_id for result in self.responses for document_id in result.ids})

    @property
    def earlier_order_ids(self) -> list[bytes]:
        return [result.earlier_order_id for result in self.responses if result.earlier_order_id]

    @property
    def unresponsive_nodes(self) -> list[NodeId]:
        return [node for node, result in self.results.items() if isinstance(result, RpcFailure)]

    @property
    def possible_holders(self) -> list[NodeId]:
        """The nodes that have found a document, or could not search all their rows."""
        return [
            node
            for node, result in self.results.items()
            if isinstance(result, RpcFailure) or result.ids or result.unchecked_reason
        ]

    @property
    def clock_spread_ms(self) -> int:
        """The difference between the fastest and the slowest clock of the responding nodes."""
        times_ms = [result.now_ms for result in self.responses]
        return max(times_ms, default=0) - min(times_ms, default=0)

    @property
    def is_complete(self) -> bool:
        """Whether every row of every node was searched. That is never so for a tenant."""
        is_unchecked = any(result.unchecked_reason for result in self.responses)
        return not (self.request.subject_hash is None or self.unresponsive_nodes or is_unchecked)

    @property
    def has_certainly_no_documents(self) -> bool:
        return self.is_complete and not self.ids

    def add_round(self, results: Mapping[NodeId, SearchResult | RpcFailure]) -> None:
        """Take the results of a repetition, and keep the documents that only this search found."""
        for node, result in results.items():
            first, self.results[node] = self.results.get(node), result
            if isinstance(first, SearchResult) and isinstance(result, SearchResult):
                self.results[node] = msgspec.structs.replace(
                    result,
                    ids=sorted({*first.ids, *result.ids}),
                    newest_created_at_ms=max(
                        first.newest_created_at_ms, result.newest_created_at_ms
                    ),
                )

    def coverage_of(self, cutoff_ms: int) -> Coverage:
        """Return what this search proves about an order with that cutoff."""
        if any(result.newest_created_at_ms > cutoff_ms for result in self.responses):
            return Coverage.PARTIAL
        is_total = self.is_complete and self.request.created_until_ms is None
        return Coverage.TOTAL if is_total else Coverage.UNKNOWN


class CoordinatorClock(NamedTuple):
    """What the coordinating node knows about its clock. ``ClockGuard`` explains most fields."""

    node: NodeId
    earliest_now_ms: int
    latest_now_ms: int
    tolerance_ms: int
    margin_ms: int
    #: How far a cutoff may be in the future.
    skew_max_ms: int
    state: ClockState = ClockState.STEADY
    jump_ms: int = 0
    seconds_until_confirmed: float = 0.0
    has_agreed_with_peers: bool = True
    #: The regions that may know a better time than a presumed one, and have not responded.
    unheard_regions: tuple[str, ...] = ()


class Rejection(NamedTuple):
    """No order may be issued."""

    #: The cause and the remedy.
    reason: str


def choose_cutoff(search: Search, clock: CoordinatorClock) -> int | Rejection:
    """Return the cutoff of an order for what a search looked for, or why there can be none."""
    results = search.responses
    until_ms = max((result.now_ms for result in results), default=clock.latest_now_ms)
    until_ms += 0 if search.is_complete else clock.margin_ms
    until_ms = max([until_ms, *(result.newest_created_at_ms for result in results)])
    # A wrong clock must not block the subject's later documents for long.
    until_ms = min(until_ms, clock.latest_now_ms + clock.skew_max_ms)
    if search.request.created_until_ms is not None:
        until_ms = min(until_ms, search.request.created_until_ms)

    if clock.state is ClockState.AHEAD:
        return Rejection(
            f"the clocks have jumped ahead by {clock.jump_ms / 1000:,.0f} s: correct the clocks, "
            "or run `stele clocks --confirm` if the time is right"
        )
    if clock.state is ClockState.UNKNOWN or clock.unheard_regions:
        return Rejection(
            f"{clock.node} has a new disk, and too few nodes have confirmed its clock: start any "
            "nodes that are down, or run `stele clocks --confirm` if the time is right"
        )
    if (clock.jump_ms and not clock.has_agreed_with_peers) or (
        # Two clocks that are both accepted may be twice the tolerance apart.
        clock.jump_ms > 0 and search.clock_spread_ms > 2 * clock.tolerance_ms
    ):
        return Rejection(
            f"{clock.node} was down, and its peers have not confirmed its clock: check "
            "`stele clocks`, and start any nodes that are down"
        )
    may_be_ahead = until_ms > clock.earliest_now_ms + clock.tolerance_ms
    if clock.jump_ms > 0 and may_be_ahead and (unseen := search.unresponsive_nodes):
        return Rejection(
            f"all responding nodes were down, and {unseen[0]} cannot confirm their clocks: start "
            f"{unseen[0]}, retry in {clock.seconds_until_confirmed:,.0f} s, or run "
            "`stele clocks --confirm` if the time is right"
        )
    return until_ms
