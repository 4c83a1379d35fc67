"""``OrderSync`` delivers erasure orders to the nodes that missed them, and expires old orders.

Rules
-----
1. A node *offers* the ids of its orders to each peer with an open connection, and sends the orders
   that the peer lacks. So an order reaches a node that was down, even if its sender is gone.
2. A node offers each order once to each process of a peer. A restarted peer may have lost its disk.
3. An order expires after the tombstone retention, but only once this node has confirmed it, and has
   seen that every member has it. That includes a region that is declared gone, because it may come
   back with a covered document for which no tombstone exists. The retention counts from the last
   repeat that the order may have stood for (``kvnode.services.removal.repeats``).
4. A node accepts no order that is older than an expired order. So nothing expires while a member
   has yet to offer its orders to this node.
5. A node that has no orders offers nothing.
"""

import asyncio
from typing import Final

import msgspec

from kvnode.rpc.connection import RpcFailure
from kvnode.rpc.erasure_messages import ORDERS_PER_MESSAGE_MAX, OfferResponse, OrderOffer, Orders
from kvnode.rpc.operations import Op
from kvnode.rpc.schema import encoded_size
from kvnode.services.context import ServiceBase, ServiceContext
from kvnode.services.removal.repeats import reuse_period_ms
from kvnode.services.service import RunOutcome, Sleeper
from kvnode.topology.ids import NodeId

#: How often the orders that a peer did not accept are offered again.
_RETRY_INTERVAL_S: Final = 2.0
_EXPIRY_CHECKS_PER_RETENTION: Final = 32
#: The search for expired orders lets requests run after this many, which take about 1 ms.
_ORDERS_PER_STEP: Final = 4096


class _Cursor(msgspec.Struct):
    """How far this node has offered its orders to one process of a peer."""

    process: bytes = b""
    serial: int = 0
    #: False if the peer has reconnected since, and so may have restarted.
    is_current: bool = False
    #: Until an offer's response arrives, ``serial`` may refer to the peer's previous process.
    is_offering: bool = False


class OrderSync(ServiceBase):
    """Offers this node's orders to its peers."""

    name = "order-sync"
    interval_s = 0.1

    def __init__(self, context: ServiceContext) -> None:
        super().__init__(context)
        self._orders = context.replica.erasure_orders
        self._retention_ms = context.replica.lifecycle.retention_ms
        self._expiry_interval_s = self._retention_ms / 1000 / _EXPIRY_CHECKS_PER_RETENTION
        self._next_expiry_check_s = 0.0
        self._cursors: dict[NodeId, _Cursor] = {}
        self._sleeper = Sleeper()
        self._orders.on_added.append(lambda _: self._sleeper.wake())

    def peer_connected(self, peer: NodeId) -> None:
        if self._orders.states:
            self._cursors.setdefault(peer, _Cursor()).is_current = False
            self._sleeper.wake()

    def lacking_orders(self, offer: OrderOffer) -> OfferResponse:
        lacking = [order_id for order_id in offer.ids if order_id not in self._orders.states]
        has_more = bool(self._orders.states) and self._is_behind(offer.sender)
        return OfferResponse(self._context.incarnation.incarnation_id, lacking, has_more)

    async def run_once(self) -> RunOutcome | asyncio.Future[None]:
        if not self._orders.states:
            return self._sleeper.sleep()
        peers = list(filter(self._is_behind, self._transport.peers_with_open_connection()))
        await asyncio.gather(*map(self._offer_next_page, peers))
        if self._clock.monotonic_s() >= self._next_expiry_check_s:
            self._next_expiry_check_s = self._clock.monotonic_s() + self._expiry_interval_s
            await self._expire_old_orders()
        return self._sleeper.sleep(_RETRY_INTERVAL_S)

    def has_offered_all_to(self, peer: NodeId) -> bool:
        return not (self._orders.states and self._is_behind(peer))

    def _is_behind(self, peer: NodeId) -> bool:
        cursor = self._cursors.setdefault(peer, _Cursor())
        is_known = cursor.is_current and not cursor.is_offering
        return not is_known or bool(self._orders.added_after(cursor.serial, 1))

    async def _offer_next_page(self, peer: NodeId) -> None:
        cursor = self._cursors.setdefault(peer, _Cursor())
        page = self._orders.added_after(cursor.serial, ORDERS_PER_MESSAGE_MAX)
        # A reconnection during the exchange clears this again.
        cursor.is_current = cursor.is_offering = True
        response = await self._send_offer_and_orders(peer, [order_id for _, order_id in page])
        cursor.is_offering = False
        if response is None:
            cursor.is_current = False
            return
        if response.process != cursor.process and cursor.serial:
            cursor.serial = 0
        elif page:
            cursor.serial = page[-1][0]
        cursor.process = response.process
        if self._is_behind(peer):
            self._sleeper.wake()

    async def _send_offer_and_orders(self, peer: NodeId, ids: list[bytes]) -> OfferResponse | None:
        """Return the peer's response once it has all of these orders, or None after a failure."""
        offer = OrderOffer(ids, self._node)
        response = await self._requester.send(peer, Op.OFFER_ORDERS, offer, encoded_size(offer))
        if isinstance(response, RpcFailure):
            return None
        states = self._orders.states
        if orders := [
            states[order_id].order for order_id in response.lacking if order_id in states
        ]:
            request = Orders(orders)
            sent = self._requester.send(peer, Op.STORE_ORDERS, request, encoded_size(request))
            if isinstance(await sent, RpcFailure):
                return None
        return response

    def _other_members(self) -> list[NodeId]:
        return [node for node in self._rings.nodes if node != self._node]

    async def _expire_old_orders(self) -> None:
        until_ms = self._replica.lifecycle.time_passed_on_all_clocks_ms() - self._retention_ms
        until_ms -= reuse_period_ms(self._retention_ms)
        expired: list[bytes] = []
        states = [*self._orders.states.values()]
        for start in range(0, len(states), _ORDERS_PER_STEP):
            if start:
                await asyncio.sleep(0)
            expired += [
                state.order.id
                for state in states[start : start + _ORDERS_PER_STEP]
                if state.order.requested_at_ms < until_ms and state.confirmed_at_ms is not None
            ]
        for start in range(0, len(expired), ORDERS_PER_MESSAGE_MAX):
            ids = expired[start : start + ORDERS_PER_MESSAGE_MAX]
            responses = await asyncio.gather(
                *(self._send_offer_and_orders(peer, ids) for peer in self._other_members())
            )
            if not all(responses):
                return
            if any(response and response.has_more_to_offer for response in responses):
                # Retry while the links are open, because peers offer only on an open link.
                self._next_expiry_check_s = self._clock.monotonic_s() + _RETRY_INTERVAL_S
                return
            self._orders.expire(ids)
            await asyncio.sleep(0)
