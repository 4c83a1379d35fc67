"""``LayoutCourier`` delivers the layout to a founder that no longer knows its peers.

A node learns of later members from the layout, so it rejects them as unknown after losing its disk.
The founder of a one-node cluster may have no other node in its file, and would serve alone, with
one copy. Nodes accept every authenticated client, so the courier connects as a client.
"""

import asyncio
from contextlib import suppress
from math import inf
from typing import Final

from kvnode.rpc.operations import Op
from kvnode.rpc.request_types import LayoutMessage
from kvnode.rpc.requests import Requester
from kvnode.services.context import ServiceBase
from kvnode.topology.ids import NodeId

_ATTEMPT_TIMEOUT_S: Final = 2.0
#: The courier reaches a founder within this time of its start, with one attempt to spare.
LAYOUT_DELIVERY_MAX_S: Final = 2 * _ATTEMPT_TIMEOUT_S + 1.0
#: Only this many members try, so that a large region does not flood a founder that restarts.
_COURIERS_MAX: Final = 4


class LayoutCourier(ServiceBase):
    """Sends the layout to the region's first member while that node is disconnected."""

    _retry_at_s = -inf

    @property
    def is_on_duty(self) -> bool:
        """Whether the cluster has grown from one copy, and this node is one of the couriers."""
        layout = self._rings.layouts[self._region]
        return (
            self._rings.initial_copies == 1
            and layout.epoch > 1
            and self._node in layout.ids[1 : 1 + _COURIERS_MAX]
        )

    async def deliver_if_disconnected(self) -> None:
        """Make one attempt, if this node is on duty and an attempt is due."""
        layout, now_s = self._rings.layouts[self._region], self._clock.monotonic_s()
        if (
            self.is_on_duty
            and now_s >= self._retry_at_s
            and not self._transport.connected(layout.ids[0])
        ):
            self._retry_at_s = now_s + _ATTEMPT_TIMEOUT_S
            await self._deliver(layout.ids[0])

    async def _deliver(self, member: NodeId) -> None:
        """Send the layout. A failure usually means that the member is down, as gossip reports."""
        connected = asyncio.Event()
        client = self._transport.new_client_transport(lambda *_: connected.set())
        try:
            client.dialer.is_enabled = True
            client.dialer.dial(member)
            # Without a connection, the request below fails at once.
            with suppress(TimeoutError):
                await asyncio.wait_for(connected.wait(), _ATTEMPT_TIMEOUT_S)
            layout = self._rings.layouts[self._region]
            versions = self._rings.layout_versions
            request = LayoutMessage(versions, [layout.encoded], self._region, layout.epoch, [])
            await Requester(client, self._clock, _ATTEMPT_TIMEOUT_S).send(
                member, Op.LAYOUT, request, size_bytes=len(layout.encoded)
            )
        finally:
            await client.close()
