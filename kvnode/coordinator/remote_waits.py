"""Tells whether the process that has sent a take, a delete or a reservation still waits for it.

A document service forwards takes and deletes to a node, which applies ``kvnode.runtime.waits``.

Rules
-----
1. A request's timeout includes any pause of this node that the request may have waited through.
   A pause fills the connection's buffers, so the requests behind those arrive well after its end.
2. The sender has left if its connection is closed, or if it has sent ABANDON. A document service
   sends that when its own client leaves, or when it stops waiting for this node.
3. A reservation that may have waited beyond its timeout is rejected, because it would only block
   other takes. Any other lasts for its entire timeout, or its take could lose a vote.
4. CONSUME is never rejected for being late. Its coordinator has passed the point of no return, and
   other replicas may have erased the document.
"""

import asyncio
from collections.abc import Mapping
from functools import partial
from typing import Any, Final

from kvnode.errors import Unavailable
from kvnode.replica.pauses import PauseDetector
from kvnode.rpc.connection import Handler, Responder
from kvnode.rpc.operations import Op
from kvnode.rpc.request_types import RecordRequest
from kvnode.rpc.response_types import DONE
from kvnode.rpc.schema import Empty, Fields
from kvnode.runtime.ports import Clock
from kvnode.runtime.waits import ClientWait, PauseMeter

#: How many of the latest abandoned requests are kept. Their timeouts still end older ones.
ABANDONED_REQUESTS_MAX: Final = 4096
_RESERVING_OPS: Final = (
    Op.RESERVE.number,
    Op.RESERVE_ALL.number,
    Op.CLAIM.number,
    Op.CLAIM_ALL.number,
)


class RemoteWaits:
    """The waits of the processes that have sent requests to this node."""

    def __init__(self, clock: Clock, pauses: PauseDetector) -> None:
        self._now_s = clock.monotonic_with_suspend_s
        self._check_for_pause = pauses.check_for_pause
        # A peer sends no request before the handshake, so none waits in the backlog.
        self._pauses = PauseMeter(asyncio.get_running_loop())
        pauses.watch_for_pauses(self._pauses.add_pause)
        #: The identities of the abandoned requests, oldest first.
        self._abandoned: dict[int, None] = {}

    def wait_for(
        self, connection: Responder[Any], request: RecordRequest, timeout_s: float
    ) -> ClientWait:
        """Return the sender's wait for a take or a delete that has just been read."""
        # In this order, a pause between the two steps can only make the request older.
        since_s = self._now_s() - self.waited_s(connection)
        has_left = partial(self._has_left, connection, _identity_of(request))
        return ClientWait(self._now_s, since_s, timeout_s, has_left)

    def handle_abandon(
        self, connection: Responder[Empty], request_id: int, _: float, request: RecordRequest
    ) -> None:
        abandoned = self._abandoned
        abandoned[_identity_of(request)] = None
        if len(abandoned) > ABANDONED_REQUESTS_MAX:
            del abandoned[next(iter(abandoned))]
        connection.reply(request_id, DONE, 0)

    def rejecting_late_reservations(self, handlers: Mapping[int, Handler]) -> dict[int, Handler]:
        """Return a replica's handlers for takes, with rule 3 added."""
        return {
            op: partial(self._reserve_unless_late, handler) if op in _RESERVING_OPS else handler
            for op, handler in handlers.items()
        }

    def _reserve_unless_late(
        self,
        reserve: Handler,
        connection: Responder[Any],
        request_id: int,
        timeout_s: float,
        fields: Fields,
    ) -> None:
        if (waited_s := self.waited_s(connection)) > timeout_s:
            raise Unavailable(f"the reservation may have waited in a pause of {waited_s:.1f} s")
        reserve(connection, request_id, timeout_s, fields)

    def deducting_pauses(self, handlers: Mapping[int, Handler]) -> dict[int, Handler]:
        """Return handlers whose timeouts lack the time that a request may have waited (rule 1)."""
        return {op: partial(self._deduct_pauses, handler) for op, handler in handlers.items()}

    def _deduct_pauses(
        self,
        handle: Handler,
        connection: Responder[Any],
        request_id: int,
        timeout_s: float,
        fields: Fields,
    ) -> None:
        handle(connection, request_id, timeout_s - self.waited_s(connection), fields)

    def waited_s(self, connection: Responder[Any]) -> float:
        """Return how long a request that has just been read may have waited in pauses."""
        self._check_for_pause()
        return self._pauses.waited_s(self._pauses.settled_before_s(connection.backlog_s()))

    def _has_left(self, connection: Responder[Any], identity: int) -> bool:
        return identity in self._abandoned or connection.has_peer_left()


def _identity_of(request: RecordRequest) -> int:
    """Return a hash of a request's id and tombstone. A collision only makes a client retry."""
    return hash((request.document_id, request.record))
