"""Lets a request wait for its peers' responses, until a deadline."""

import asyncio
from collections.abc import Callable
from typing import Any, Final

from kvnode.coordinator.context import CoordinatorContext

#: A timer may fire this much early, so a shorter wait could be repeated many times.
_TIMER_RESOLUTION_S: Final = 0.002


class Waiter:
    """A condition variable with a deadline, for one waiting task."""

    def __init__(self, context: CoordinatorContext) -> None:
        self._loop, self._now_s = context.loop, context.clock.monotonic_s
        #: The future that the waiting task awaits, and the task's condition.
        self._wait: tuple[asyncio.Future[None], Callable[[], bool]] | None = None

    def wake(self) -> None:
        """Resume the waiting task if its condition holds. Call this after the state has changed."""
        if self._wait is not None and self._wait[1]():
            self._resume()

    def _resume(self) -> None:
        if self._wait is not None and not self._wait[0].done():
            self._wait[0].set_result(None)

    async def until(self, is_met: Callable[[], bool], until_s: float) -> None:
        """Wait until a condition holds, or until the monotonic time ``until_s``."""
        while not is_met() and (left_s := until_s - self._now_s()) > 0:
            self._wait = self._loop.create_future(), is_met
            timer = self._loop.call_later(max(left_s, _TIMER_RESOLUTION_S), self._resume)
            try:
                await self._wait[0]
            finally:
                # The condition refers to the request, which refers to this waiter.
                self._wait = None
                timer.cancel()


class CallbackWait:
    """A wait for one callback, which ends with the result None at a deadline."""

    def __init__(self, context: CoordinatorContext, deadline_s: float) -> None:
        self.deadline_s = deadline_s
        self.result: asyncio.Future[Any] = context.loop.create_future()
        self._timers = context.hedge_timers
        self._timer_handle = self._timers.add(self)

    def expire(self) -> None:
        self.finish(None)

    def finish(self, result: object = True) -> None:
        self._timers.pop(self._timer_handle)
        if not self.result.done():
            self.result.set_result(result)
