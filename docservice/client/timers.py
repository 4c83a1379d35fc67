"""Timers for asyncio that let a response win if it has already arrived.

After the process has stalled, as under a CPU limit, the event loop runs its overdue timers before
the tasks whose responses wait in their sockets. An ordinary timeout would discard those responses.
"""

import asyncio
from collections.abc import Callable
from math import inf
from typing import Final, Self

#: A timer that is later than this shows a stall. It waits as long again, up to ``_GRACE_S_MAX``.
_LATE_S: Final = 0.01
_GRACE_S_MAX: Final = 0.1
#: A response needs a few iterations of the event loop to get from its socket to its caller.
_ITERATIONS: Final = 6


class PatientTimer:
    """Calls ``callback`` at the loop's time ``at_s``, once the loop has handled its input."""

    def __init__(self, at_s: float, callback: Callable[[], object]) -> None:
        self._loop = asyncio.get_running_loop()
        self._callback = callback
        self._handle: asyncio.Handle | None = None
        if at_s < inf:
            self._handle = self._loop.call_at(at_s, self._on_due, at_s)

    def cancel(self) -> None:
        if self._handle is not None:
            self._handle.cancel()

    def _on_due(self, at_s: float) -> None:
        if (late_s := self._loop.time() - at_s) > _LATE_S:
            grace_s = min(late_s, _GRACE_S_MAX)
            self._handle = self._loop.call_later(grace_s, self._count_down, _ITERATIONS)
        else:
            self._count_down(_ITERATIONS)

    def _count_down(self, iterations: int) -> None:
        if iterations:
            self._handle = self._loop.call_soon(self._count_down, iterations - 1)
        else:
            self._callback()


class PatientTimeout:
    """Like ``asyncio.timeout_at``, but with a ``PatientTimer``."""

    def __init__(self, at_s: float) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._task, self._earlier_cancellations = task, task.cancelling()
        self._at_s, self._has_expired = at_s, False

    def __enter__(self) -> Self:
        self._timer = PatientTimer(self._at_s, self._expire)
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self._timer.cancel()
        # The timer refers to this object, and each request would leave a reference cycle.
        del self._timer
        is_own = self._has_expired and self._task.uncancel() <= self._earlier_cancellations
        if is_own and kind is asyncio.CancelledError:
            raise TimeoutError

    def _expire(self) -> None:
        self._has_expired = True
        self._task.cancel()
