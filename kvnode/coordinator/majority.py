"""Finds out whether this process reaches a majority of a partition's replicas, for ``GET /probe``.

The failure detector needs seconds to notice that a node is cut off. A client that is about to send
a write cannot wait for that, so its probe makes the node check at once.

Rules
-----
1. A replica counts if anything has arrived from it within HEARD_WITHIN_S before the check, or
   since. A busy node therefore sends nothing for a check.
2. Otherwise the replica is pinged. A probe needs no token, so each peer has at most one ping in
   flight, however many checks are waiting.
3. The checks take this node's partitions in turn. A document service has none, and takes all.
"""

import asyncio
from collections.abc import Sequence
from functools import partial
from typing import Final

from kvnode.coordinator.placement import Placement
from kvnode.rpc.connection import RpcFailure
from kvnode.rpc.operations import Op
from kvnode.rpc.schema import Empty
from kvnode.rpc.transport import Transport
from kvnode.runtime.ports import Clock
from kvnode.topology.ids import NodeId, PartitionId

HEARD_WITHIN_S: Final = 0.02
_PING_TIMEOUT_S: Final = 1.0


class MajorityCheck:
    """Checks the links of a node or a document service to the replicas in its region."""

    def __init__(self, placement: Placement, transport: Transport, clock: Clock) -> None:
        self._placement, self._transport, self._now_s = placement, transport, clock.monotonic_s
        self._turn = 0
        self._pinged: set[NodeId] = set()
        #: The futures of the waiting checks. A dict keeps their order, which a simulation repeats.
        self._waiters: dict[asyncio.Future[None], None] = {}

    def is_cut_off(self) -> bool:
        """Whether the failure detector reports half of the partitions without a majority."""
        placement = self._placement
        return placement.fraction_of_partitions_with_quorum(placement.ring.copies // 2 + 1) <= 0.5

    async def wait(self, timeout_s: float) -> None:
        """Return once a majority has just been heard from, or else after the timeout."""
        loop, started_s = asyncio.get_running_loop(), self._now_s()
        replicas = self._next_replicas()
        while (left_s := started_s + timeout_s - self._now_s()) > 0:
            silent = [n for n in replicas if not self._is_heard(n, started_s - HEARD_WITHIN_S)]
            if 2 * len(silent) < len(replicas):
                return
            for node in silent:
                self._ping(node)
            waiter = loop.create_future()
            self._waiters[waiter] = None
            # A timer may fire slightly early.
            timer = loop.call_later(left_s + 0.001, _wake, waiter)
            try:
                await waiter
            finally:
                timer.cancel()
                del self._waiters[waiter]

    def _next_replicas(self) -> Sequence[NodeId]:
        ring = self._placement.ring
        partitions = self._placement.readable_partitions or range(ring.partitions)
        self._turn += 1
        return ring.replicas_serving_reads(PartitionId(partitions[self._turn % len(partitions)]))

    def _is_heard(self, node: NodeId, since_s: float) -> bool:
        if (link := self._transport.usable_links.get(node)) is None:
            return node == self._placement.self_node
        return link.last_received_at_s >= since_s

    def _ping(self, node: NodeId) -> None:
        if node not in self._pinged:
            self._pinged.add(node)
            # Nodes of every supported release respond to this from memory.
            deadline_s, done = self._now_s() + _PING_TIMEOUT_S, partial(self._on_outcome, node)
            self._transport.request(node, Op.WRITE_DELAY, deadline_s, Empty(), 0, done)

    def _on_outcome(self, node: NodeId, outcome: object) -> None:
        self._pinged.discard(node)
        if not isinstance(outcome, RpcFailure):
            for waiter in self._waiters:
                _wake(waiter)


def _wake(waiter: asyncio.Future[None]) -> None:
    if not waiter.done():
        waiter.set_result(None)
