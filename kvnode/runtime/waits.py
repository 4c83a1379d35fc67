"""Decides whether a take, or the delete of a key, may still erase anything.

A take that runs for nobody destroys a secret unread, and a late delete can remove the key's next
value. Each such request therefore carries a ``ClientWait`` from its socket to its coordinator. A
create with subjects carries one too (``docservice.operations.late_creates``).

Rules
-----
1. The coordinator checks the wait just before it stores or sends the first tombstone. That step is
   the *point of no return*: after it, the tombstone reaches every replica, however late.
2. The wait is over once the client has left, or ERASE_WITHIN_TIMEOUT of the request's timeout has
   passed. The rest of the timeout is needed to erase the document and to respond.
3. The timeout counts from the earliest time at which the request can have arrived. A process cannot
   tell how long input has been in a socket, so it assumes that the input it finds after a pause has
   waited through the entire pause (``PauseMeter``).
"""

import asyncio
from collections.abc import Callable
from contextvars import copy_context
from math import inf
from typing import Final

import msgspec

from kvnode.errors import Unavailable

#: The share of a request's timeout within which it must reach its point of no return.
ERASE_WITHIN_TIMEOUT: Final = 0.8
#: The input from a pause has been read after this many checks without a new connection. The event
#: loop polls its sockets between any two, and needs a few polls to accept and read a connection.
_QUIET_CHECKS: Final = 10
_CHECK_INTERVAL_S: Final = 0.001
#: A pause counts for at most this long after its end. A busy pipeline may never run empty, which
#: would otherwise be the only sign that its older requests have been served.
_PAUSE_COUNTS_FOR_S: Final = 5.0


class ClientWait(msgspec.Struct, frozen=True):
    """A client's wait for the response to a take or a delete."""

    #: ``Clock.monotonic_with_suspend_s``, because a client gives up on a suspended machine too.
    now_s: Callable[[], float]
    #: The earliest time at which the request can have arrived.
    since_s: float
    timeout_s: float
    has_left: Callable[[], bool]

    def remaining_s(self) -> float:
        """Return the seconds that are left of the request's timeout."""
        return self.since_s + self.timeout_s - self.now_s()

    def rejection(self) -> Unavailable | None:
        """Return the request's error if the wait is over, or None if the request may erase."""
        waited_s = self.now_s() - self.since_s
        if waited_s >= ERASE_WITHIN_TIMEOUT * self.timeout_s:
            return Unavailable(
                f"the request may have waited for {waited_s:.3f} s, which leaves too little of its "
                f"timeout of {self.timeout_s:g} s, so nothing was changed: send it again"
            )
        if self.has_left():
            return Unavailable(
                "the client has closed its side of the connection, so nothing was changed: "
                "send the request again, and keep the connection open until the response"
            )
        return None

    def require_waiting(self) -> None:
        """Raise the request's error if the wait is over."""
        if (rejection := self.rejection()) is not None:
            # Raising the variable itself would put it into a reference cycle with this frame.
            raise Unavailable(rejection.detail)


class PauseMeter:
    """Adds up a process's pauses, to tell how long input may have waited in them (rule 3).

    Args:
        backlog: The most connections that can wait to be accepted.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, backlog: int = 0) -> None:
        self._loop, self._backlog = loop, backlog
        #: The checks must not inherit the trace of the request that has noticed the pause.
        self._context = copy_context()
        #: The length of all pauses so far, and of those that no longer count.
        self._total_s = self._expired_s = 0.0
        #: The length of the pauses whose input has been read.
        self.settled_s = 0.0
        #: The previous value of ``settled_s``, and the loop's time at which it was replaced.
        self._settled_earlier_s, self._settled_at_s = 0.0, -inf
        self._checks_left = self._connections_left = 0

    def waited_s(self, settled_s: float) -> float:
        """Return how long input may have waited, given the value of ``settled_s`` at its read."""
        return self._total_s - max(settled_s, self._expired_s)

    def settled_before_s(self, ago_s: float) -> float:
        """Return the value that ``settled_s`` had a short time ago."""
        was_unsettled = self._loop.time() - ago_s < self._settled_at_s
        return self._settled_earlier_s if was_unsettled else self.settled_s

    def add_pause(self, paused_s: float) -> None:
        """Record a pause that has just ended."""
        if not self._checks_left:
            self._loop.call_later(_CHECK_INTERVAL_S, self._check, context=self._context)
        self._total_s += paused_s
        self._checks_left, self._connections_left = _QUIET_CHECKS, self._backlog

    def add_connection(self) -> None:
        """Record a new connection. Others from the pause may be behind it in the backlog."""
        if self._checks_left and self._connections_left:
            self._checks_left = _QUIET_CHECKS
            self._connections_left -= 1

    def _check(self) -> None:
        self._checks_left -= 1
        if self._checks_left:
            self._loop.call_later(_CHECK_INTERVAL_S, self._check, context=self._context)
        else:
            self._settled_earlier_s, self._settled_at_s = self.settled_s, self._loop.time()
            self.settled_s = self._total_s
            self._loop.call_later(
                _PAUSE_COUNTS_FOR_S, self._expire, self._total_s, context=self._context
            )

    def _expire(self, total_s: float) -> None:
        self._expired_s = total_s
