"""``ReusableOrders`` decides whether an erasure order may stand for a repeat of its request.

Applications repeat an erasure until it is backed up, and orders are limited. A new order would add
nothing if no document of the subject has existed since the cutoff, not even one that only a backup
still has. Only all nodes together can show that.

Rules
-----
1. A node vouches for an order only if this process got it from its coordinator, and has met no
   document of the subject since. An earlier process may have had another disk, and an order that
   arrives later leaves a gap.
2. It stops when the members change, because a node that leaves may take its only copy along. It
   also stops when its clock jumps, as it does when a snapshot of the machine's memory is resumed.
3. An order is reused for a limited time, by which it outlasts the tombstone retention. So the id in
   a repeat's response works for as long as that of a new order.
"""

from collections.abc import Iterable
from typing import Final

from kvnode.model.erasure_order import Coverage, ErasureOrder, order_id_of
from kvnode.replica.erasure_orders import Arrival
from kvnode.rpc.erasure_messages import NodeProgress
from kvnode.services.backup.followed import membership_digest
from kvnode.services.context import ServiceBase, ServiceContext

#: With the default retention, that time is almost a day.
_REUSE_PERIODS_PER_RETENTION: Final = 32


def reuse_period_ms(retention_ms: int) -> int:
    """Return for how long an order may stand for repeats (rule 3)."""
    return retention_ms // _REUSE_PERIODS_PER_RETENTION


class ReusableOrders(ServiceBase):
    """This node's evidence that an order is as good as a new one."""

    def __init__(self, context: ServiceContext) -> None:
        super().__init__(context)
        #: A coordinator searches all nodes just before it sends its order.
        self._last_search: Arrival | None = None
        #: The orders that are about to arrive from another node than their coordinator.
        self._offered: set[bytes] = set()

    def note_search(self) -> None:
        self._last_search = self._present_arrival()

    def note_offered(self, order_ids: Iterable[bytes]) -> None:
        self._offered.update(order_ids)

    def add(self, order: ErasureOrder) -> None:
        """Store an order, and record whether it is new (rule 1)."""
        orders = self._replica.erasure_orders
        # An urgent order is an operator's, and may replay a receipt with an old cutoff.
        is_new = not (order.is_urgent or order.id in self._offered or order.id in orders.states)
        self._offered.discard(order.id)
        orders.add(order)
        if is_new and self._last_search and order.id in orders.states:
            orders.arrivals[order.id] = self._last_search

    def vouches_for(self, progress: NodeProgress) -> bool:
        """Apply the module's rules to this node's report on an order."""
        order, now = progress.order, self._present_arrival()
        if not (order and (arrival := self._replica.erasure_orders.arrivals.get(order.id))):
            return False
        guard = self._node_state.clock_guard
        age_ms = now.at_ms - order.requested_at_ms
        jump_ms = now.at_ms - arrival.at_ms - 1000 * (now.monotonic_s - arrival.monotonic_s)
        return (
            progress.is_dropped
            and progress.spared_counts == []
            and not progress.error_message
            and order.coverage is Coverage.TOTAL
            # No repeat's id can name an order that release 0.7 has stored.
            and order.id == order_id_of(order.id)
            and arrival.membership == now.membership
            and abs(jump_ms) <= guard.tolerance_ms
            and age_ms < reuse_period_ms(self._replica.lifecycle.retention_ms)
        )

    def _present_arrival(self) -> Arrival:
        guard = self._node_state.clock_guard
        return Arrival(
            guard.now_ms(), guard.monotonic_with_suspend_s(), membership_digest(self._context)
        )
