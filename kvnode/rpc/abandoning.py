"""Withdraws a take or a delete from a node, once nobody waits for that node's response.

The node cannot see the client of a document service, so the service watches the client's wait, and
sends ABANDON (``kvnode.coordinator.remote_waits``). The node may be past the point of no return by
then, so only its response shows whether the request was applied.
"""

from collections.abc import Iterable, Iterator
from typing import Final

from kvnode.rpc.operations import Op
from kvnode.rpc.request_types import RecordRequest
from kvnode.rpc.timers import DeadlineTracker
from kvnode.rpc.transport import Transport
from kvnode.runtime.ports import Clock
from kvnode.runtime.waits import ClientWait
from kvnode.topology.ids import NodeId

#: How often a slow request checks whether its client still waits.
WAIT_CHECK_INTERVAL_S: Final = 0.02
_ABANDON_TIMEOUT_S: Final = 5.0


class WatchedRequest:
    """A take or a delete in flight. Implements ``kvnode.rpc.timers.DeadlineEntry``."""

    def __init__(
        self,
        transport: Transport,
        clock: Clock,
        checks: DeadlineTracker[WatchedRequest],
        request: RecordRequest,
        wait: ClientWait,
    ) -> None:
        self._transport, self._now_s, self._checks = transport, clock.monotonic_s, checks
        self._request, self._wait = request, wait
        #: The node that has the request, unless it was abandoned there.
        self._node: NodeId | None = None
        self._schedule_check()

    def each_attempt(self, nodes: Iterable[NodeId]) -> Iterator[NodeId]:
        """Yield the nodes while the client waits. Each attempt abandons the previous one."""
        for node in nodes:
            self.abandon()
            if self._wait.rejection() is not None:
                return
            self._node = node
            yield node

    def abandon(self) -> None:
        """Withdraw the latest attempt. If the message is lost, so is the attempt's connection."""
        node, self._node = self._node, None
        if node is not None:
            request = RecordRequest(self._request.document_id, self._request.record)
            deadline_s, size_bytes = self._now_s() + _ABANDON_TIMEOUT_S, len(request.record)
            self._transport.request(
                node, Op.ABANDON, deadline_s, request, size_bytes, lambda _: None
            )

    def stop(self) -> None:
        self._checks.pop(self._check_number)

    def expire(self) -> None:
        if self._wait.rejection() is None:
            self._schedule_check()
        else:
            self.abandon()

    def _schedule_check(self) -> None:
        self.deadline_s = self._now_s() + WAIT_CHECK_INTERVAL_S
        self._check_number = self._checks.add(self)
