"""Combines the concurrent calls of the asynchronous client into bulk requests.

A request costs both sides several times as much as one more operation in it.

Rules
-----
1. A call is sent at once if no other is in flight. Otherwise it waits for one iteration of the
   event loop, and shares a request with the calls of its *kind* that have started meanwhile
   (``docservice.client.combined_wire``).
2. Each operation carries the session of its call, and goes to a replica of its document.
3. A combined request is sent and hedged like one of its calls, but is not retried. A call that gets
   no conclusive result goes on alone, within its own deadline. So it fails as it would have alone.
4. If a server or a proxy rejects a combined request as such, nothing is combined for a while. The
   same holds after a large response, behind which a small document would have to wait.
5. A node drops a late write once its client has closed the connection. So a request is abandoned
   soon after one of its writes is cancelled, and its other calls go on alone.

The JavaScript client's ``Combiner`` follows the same rules.
"""

import asyncio
from collections.abc import Callable, Coroutine, Iterable
from math import inf
from typing import Any, Final

import msgspec

from docservice.client.combined_wire import CALLS_MAX, REQUEST_BYTES_MAX, Kind, Share
from docservice.client.errors import NoAnswer
from docservice.client.retrying import Endpoint
from docservice.client.wire import Operation

#: The deadlines in one request are this close, even if the program has blocked its event loop.
_DEADLINE_SPREAD_S: Final = 0.05
#: A healthy request ends within this time, so a cancelled write rarely affects the others.
_ABANDON_AFTER_S: Final = 0.1


class Call(msgspec.Struct, eq=False):
    """One call that waits for a combined request."""

    operation: Operation
    encoded: bytes
    deadline_s: float
    #: The result is None if the call is to be sent alone.
    share: asyncio.Future[Share | None]
    #: The request, once it is sent.
    request: asyncio.Task[None] | None = None
    companions: list[Call] | None = None


class Sender(msgspec.Struct):
    """The client's side of a combined request."""

    #: Divides calls among servers that are replicas of their documents.
    sort_by_server: Callable[[Kind, list[Call]], Iterable[tuple[Endpoint, list[Call]]]]
    send: Callable[[Kind, Endpoint, list[Call]], Coroutine[Any, Any, list[Share]]]


class Combiner:
    """Queues the calls of one client on one event loop."""

    def __init__(self) -> None:
        self.loop = asyncio.get_running_loop()
        self._queues: dict[Kind, list[Call]] = {}
        #: The event loop keeps only weak references to tasks.
        self._requests: set[asyncio.Task[None]] = set()

    async def share_of(
        self, sender: Sender, kind: Kind, operation: Operation, encoded: bytes, deadline_s: float
    ) -> Share | None:
        """Send an operation together with others. Returns None if there are none."""
        call = Call(operation, encoded, deadline_s, self.loop.create_future())
        if not self._queues:
            self.loop.call_soon(self._flush, sender)
        self._queues.setdefault(kind, []).append(call)
        try:
            return await call.share
        except asyncio.CancelledError:
            self._withdraw(call, kind)
            raise
        finally:
            call.companions = call.request = None

    def _flush(self, sender: Sender) -> None:
        queues, self._queues = self._queues, {}
        for kind, queue in queues.items():
            waiting = [call for call in queue if not call.share.done()]
            for endpoint, routed in sender.sort_by_server(kind, waiting):
                for calls in _split(routed):
                    self._start(sender, kind, endpoint, calls)

    def _start(self, sender: Sender, kind: Kind, endpoint: Endpoint, calls: list[Call]) -> None:
        if len(calls) == 1:
            calls[0].share.set_result(None)
            return
        sending = _send(sender, kind, endpoint, calls)
        request = asyncio.Task(sending, loop=self.loop, eager_start=True)
        self._requests.add(request)
        request.add_done_callback(self._requests.discard)
        for call in calls:
            call.request, call.companions = request, calls

    def _withdraw(self, call: Call, kind: Kind) -> None:
        """Apply rule 5 to a cancelled call."""
        if call.request is None or call.companions is None or call.request.done():
            return
        if all(other.share.done() for other in call.companions):
            call.request.cancel()
        elif kind.name != "get":
            self.loop.call_later(_ABANDON_AFTER_S, call.request.cancel)


async def _send(sender: Sender, kind: Kind, endpoint: Endpoint, calls: list[Call]) -> None:
    try:
        shares = await sender.send(kind, endpoint, calls)
    except asyncio.CancelledError:
        abandoned = "the request was abandoned, because another call in it was cancelled"
        _deliver(calls, [Share(endpoint, NoAnswer(abandoned, "unknown")) for _ in calls])
        raise
    except Exception as error:  # noqa: BLE001 (each call raises it)
        for call in calls:
            if not call.share.done():
                call.share.set_exception(error)
    else:
        _deliver(calls, shares)


def _deliver(calls: list[Call], shares: list[Share]) -> None:
    for call, share in zip(calls, shares, strict=True):
        if not call.share.done():
            call.share.set_result(share)


def _split(calls: list[Call]) -> list[list[Call]]:
    """Divide calls, in order, into groups that each fit one request."""
    groups: list[list[Call]] = []
    free_bytes, until_s = 0, -inf
    for call in calls:
        free_bytes -= len(call.encoded)
        if free_bytes < 0 or call.deadline_s > until_s or len(groups[-1]) == CALLS_MAX:
            groups.append([])
            free_bytes = REQUEST_BYTES_MAX - len(call.encoded)
            until_s = call.deadline_s + _DEADLINE_SPREAD_S
        groups[-1].append(call)
    return groups
