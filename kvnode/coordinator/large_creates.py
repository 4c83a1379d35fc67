"""Limits the large creates that a coordinator has in flight, so that small requests stay fast.

A request passes several queues in which nothing overtakes: the link to each peer with its socket
buffers, an iteration of each event loop, and each group commit. In each, a small request waits for
the large documents before it. The memory limit admits dozens of those, which take seconds. So large
creates wait in one queue of their own, before they have had any effect.

Rules
-----
1. Large creates get their *turn* in order of arrival, while less than IN_FLIGHT_BYTES_MAX are in
   flight. The memory limit for requests limits the queue.
2. A turn ends with its create, or after TURN_S_MAX. A create that waits for a hung replica or a
   distant region therefore does not hold up the others.
3. A create is rejected if it has waited for most of its time. It would probably time out, which
   wastes the work and leaves its outcome unknown.
"""

import asyncio
from contextlib import ExitStack
from typing import Final

from kvnode.runtime.ports import Clock

IN_FLIGHT_BYTES_MAX: Final = 2 * 1024 * 1024
TURN_S_MAX: Final = 1.0
#: The fraction of its remaining time for which a create waits (rule 3).
WAIT_FRACTION_MAX: Final = 0.75
NO_TURN_MESSAGE: Final = (
    "too many large documents are waiting to be written; nothing was changed, try again later or "
    "upload fewer documents at a time"
)


class LargeCreateQueue:
    """Gives large creates their turns. A turn is a context manager, which ends it on exit."""

    def __init__(self, loop: asyncio.AbstractEventLoop, clock: Clock) -> None:
        self._loop, self._clock = loop, clock
        self._in_flight_bytes = 0
        #: The size of each waiting create, oldest first.
        self._waiting: dict[asyncio.Future[None], int] = {}
        self._turns: dict[asyncio.Future[None], tuple[int, asyncio.TimerHandle]] = {}

    async def wait_for_turn(self, size_bytes: int, deadline_s: float) -> ExitStack | None:
        """Return the turn of a create, or None if the create must be rejected."""
        ticket: asyncio.Future[None] = self._loop.create_future()
        with ExitStack() as turn:
            turn.callback(self._leave, ticket)
            self._waiting[ticket] = size_bytes
            self._start_turns()
            if not ticket.done():
                wait_s = WAIT_FRACTION_MAX * (deadline_s - self._clock.monotonic_s())
                await asyncio.wait([ticket], timeout=wait_s)
            return turn.pop_all() if ticket.done() else None

    def _leave(self, ticket: asyncio.Future[None]) -> None:
        """Give up a place in the queue, or end a turn unless it has ended already."""
        self._waiting.pop(ticket, None)
        if ticket in self._turns:
            size_bytes, timer = self._turns.pop(ticket)
            timer.cancel()
            self._in_flight_bytes -= size_bytes
            self._start_turns()

    def _start_turns(self) -> None:
        while self._waiting and self._in_flight_bytes < IN_FLIGHT_BYTES_MAX:
            ticket = next(iter(self._waiting))
            size_bytes = self._waiting.pop(ticket)
            self._in_flight_bytes += size_bytes
            self._turns[ticket] = size_bytes, self._loop.call_later(TURN_S_MAX, self._leave, ticket)
            ticket.set_result(None)
