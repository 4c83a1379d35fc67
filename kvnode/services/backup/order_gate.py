"""``OrderGate`` keeps erased content out of the followed backup.

All members had an order when its erasure was backed up. But a node may have joined since, or have
an empty or older disk, and so have a covered document for which the backup has no tombstone.

Rules
-----
1. A request for content names its *witnesses*: the members that the command can reach. The node
   responds only once it has the orders of each, and of as many nodes as a quorum has. So a node
   that is down blocks nothing, and a node that is cut off cannot vouch for itself.
2. Each peer is needed once per process and membership. A later erasure is not backed up until this
   node has its order.
3. Content that an order covers is left out, even if it comes from another replica.
"""

import asyncio
from collections.abc import Sequence
from math import inf
from typing import Final

from kvnode.errors import AdminRequestRefused
from kvnode.rpc.connection import RpcFailure
from kvnode.rpc.erasure_messages import OrderOffer
from kvnode.rpc.operations import Op
from kvnode.rpc.requests import Requester
from kvnode.services.backup.followed import membership_digest
from kvnode.services.context import ServiceBase, ServiceContext
from kvnode.topology.ids import NodeId, PartitionId

_WAIT_S: Final = 2.0
_POLL_INTERVAL_S: Final = 0.02
#: A peer that has used up the wait is skipped for this long, or it would delay every page.
_RETRY_INTERVAL_S: Final = 10.0


class OrderGate(ServiceBase):
    """Tracks the peers whose erasure orders this process has received."""

    def __init__(self, context: ServiceContext) -> None:
        super().__init__(context)
        #: By peer, the membership at the time when it had no more orders to offer (rule 2).
        self._synced: dict[str, bytes] = {}
        self._retry_at_s: dict[str, float] = {}

    async def admit(self, witnesses: Sequence[str] | None) -> bool:
        """Return whether rule 3 applies to a request. Raises AdminRequestRefused (rule 1)."""
        if not witnesses:
            return False
        await self.catch_up()
        self._require_orders_of(witnesses)
        return True

    async def catch_up(self) -> None:
        """Wait briefly until the members have offered all their orders."""
        synced, now_s = self._synced_nodes(), self._clock.monotonic_s()
        await asyncio.gather(
            *(
                self._wait_for(peer)
                for peer in self._active_members()
                if peer not in synced and self._retry_at_s.get(peer, -inf) <= now_s
            )
        )

    def _require_orders_of(self, witnesses: Sequence[str]) -> None:
        synced, rings = self._synced_nodes(), self._rings
        missing = {*witnesses} - synced
        copies = min(len(ring.primaries(PartitionId(0))) for ring in rings.by_region.values())
        if 2 * len(synced) <= copies:
            missing |= {*self._active_members()} - synced
        if missing:
            raise AdminRequestRefused(
                f"it has yet to get the erasure orders of {', '.join(sorted(missing))}, which a "
                "followed backup requires"
            )

    def _membership(self) -> bytes:
        return membership_digest(self._context)

    def _synced_nodes(self) -> set[str]:
        current = self._membership()
        return {self._node, *(peer for peer, seen in self._synced.items() if seen == current)}

    async def _wait_for(self, peer: NodeId) -> None:
        membership, deadline_s = self._membership(), self._clock.monotonic_s() + _WAIT_S
        requester = Requester(self._transport, self._clock, _WAIT_S)
        while self._clock.monotonic_s() < deadline_s:
            if not self._transport.connected(peer):
                return
            response = await requester.send(peer, Op.OFFER_ORDERS, OrderOffer([], self._node))
            if not (isinstance(response, RpcFailure) or response.has_more_to_offer):
                self._synced[peer] = membership
                return
            await asyncio.sleep(_POLL_INTERVAL_S)
        self._retry_at_s[peer] = self._clock.monotonic_s() + _RETRY_INTERVAL_S
