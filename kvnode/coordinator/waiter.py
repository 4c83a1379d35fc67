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
        self._changed: asyncio.Future[None] | None = None

    def wake(self) -> None:
        """Make the waiting task check its condition again."""
        if self._changed is not None and not self._changed.done():
            self._changed.set_result(None)

    async def until(self, is_met: Callable[[], bool], until_s: float) -> None:
        """Wait until a condition holds, or until the monotonic time ``until_s``."""
        while not is_met() and (left_s := until_s - self._now_s()) > 0:
            self._changed = self._loop.create_future()
            timer = self._loop.call_later(max(left_s, _TIMER_RESOLUTION_S), self.wake)
            try:
                await self._changed
            finally:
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
