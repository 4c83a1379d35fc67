"""The interface of a background service."""

import asyncio
from collections.abc import Callable, Iterable
from enum import Enum, auto
from typing import Final, Protocol

_SLICES_PER_RUN: Final = 256
#: The longest sleep of a service whose work has many sources. Each source wakes the service, so
#: this only limits the harm of a source that does not.
FALLBACK_POLL_S: Final = 30.0


class RunOutcome(Enum):
    """The result of ``Service.run_once``, which determines when the service is called again."""

    #: There is more to do. Call again as soon as the budget allows.
    BUSY = auto()
    #: Nothing is left to do. Call again after the interval.
    IDLE = auto()
    #: There is more to do, but the service's byte budget is exhausted. Call again after a short
    #: pause.
    THROTTLED = auto()
    #: The work is finished permanently. Do not call again.
    FINISHED = auto()


class Service(Protocol):
    """A background task that ``kvnode.services.runner`` calls repeatedly."""

    name: str
    interval_s: float

    async def run_once(self) -> RunOutcome | asyncio.Future[None]:
        """Do a small amount of work, and return whether there is more to do.

        If the result is a future, the service is not called again until that future completes.
        """


def wake(future: asyncio.Future[None]) -> None:
    """Complete the future that a service is sleeping on, unless it is already complete."""
    if not future.done():
        future.set_result(None)


class Sleeper:
    """Lets a service sleep until work arrives.

    A wake-up that comes while the service is running ends its next sleep, so none is lost. The
    runner calls a woken service after half its interval.
    """

    def __init__(self) -> None:
        self._future: asyncio.Future[None] | None = None
        self._timer: asyncio.TimerHandle | None = None
        #: Whether ``wake`` was called while the service was running.
        self._is_woken = False

    def sleep(self, timeout_s: float | None = None) -> asyncio.Future[None]:
        """Return the future that ``run_once`` returns if it has nothing to do."""
        loop = asyncio.get_running_loop()
        self._future = future = loop.create_future()
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None if timeout_s is None else loop.call_later(timeout_s, wake, future)
        if self._is_woken:
            self.wake()
        return future

    def wake(self) -> None:
        self._is_woken = self._future is None or self._future.done()
        if self._future is not None:
            wake(self._future)


async def run_slices(slices: Iterable[None], should_stop: Callable[[], bool] = bool) -> bool:
    """Advance some work by one run's worth of slices, and return whether it has finished.

    Other tasks run between the slices. The throttle charges only the start of a long run, so this
    is for work that someone waits for.
    """
    for number, _ in enumerate(slices, 1):
        await asyncio.sleep(0)
        if number == _SLICES_PER_RUN or should_stop():
            return False
    return True
