"""Runs background services within their rate limits, and stops them cleanly.

The runner repeatedly calls each service's ``run_once``, which does a small amount of work. That
method returns a ``RunOutcome``, or a future to wait for before the next call. A service is stopped
only between calls. An exception in a service stops the entire node, because a bug must not leave a
node half running. Only ``ReadFailed`` does not: the call is repeated after a pause, so a service
must not advance its position before a read has succeeded.

The runner reports two measurements to the throttle (``kvnode.services.background_throttle``). One
is how long each call occupied the event loop, excluding waits for a disk or a peer. The other is
how late each pause ended, which shows how busy the event loop is.
"""

import asyncio
from collections.abc import Callable, Coroutine, Generator, Sequence
from functools import partial
from math import inf
from typing import Any, Final

import msgspec

from kvnode.errors import ReadFailed
from kvnode.rpc.timers import TimerCoalescer
from kvnode.runtime.ports import Clock, Entropy
from kvnode.services.background_throttle import BackgroundThrottle
from kvnode.services.service import RunOutcome, Service, wake
from kvnode.storage.read_errors import RECHECK_INTERVAL_S

#: The random variation of a pause, as a fraction of the service's interval.
_JITTER_FRACTION: Final = 0.1
#: The pause after a service has exhausted its byte budget. It is shorter than the budget's burst,
#: so the token bucket does not overflow during the pause.
_THROTTLED_PAUSE_S: Final = 0.1
#: The longest interval before a service's first run. Otherwise a node that restarts more often than
#: a long interval would never run the service, and so never remove expired documents.
_FIRST_INTERVAL_MAX_S: Final = 60.0


class PeriodicService(msgspec.Struct):
    """A service that calls a function at a fixed interval."""

    name: str
    interval_s: float
    callback: Callable[[], None]

    async def run_once(self) -> RunOutcome:
        self.callback()
        return RunOutcome.IDLE


class _TimedRun(msgspec.Struct):
    """Awaits one ``run_once`` call, and measures how long it blocked the event loop."""

    coroutine: Coroutine[Any, Any, RunOutcome | asyncio.Future[None]]
    clock: Clock
    #: How long the call has occupied the event loop, excluding the time that it spent waiting.
    event_loop_busy_s: float = 0.0

    def __await__(self) -> Generator[Any, Any, RunOutcome | asyncio.Future[None]]:
        step = partial(self.coroutine.send, None)
        while True:
            started_s = self.clock.monotonic_s()
            try:
                awaited = step()
            except StopIteration as end:
                result: RunOutcome | asyncio.Future[None] = end.value
                return result
            finally:
                self.event_loop_busy_s += self.clock.monotonic_s() - started_s
            try:
                step = partial(self.coroutine.send, (yield awaited))
            except BaseException as error:  # noqa: BLE001, the work must get every error
                step = partial(self.coroutine.throw, error)


class Runner:
    """Runs a node's services until ``stop`` is called, which also interrupts their pauses.

    Each pause is a future that a timer completes. Services pause very often, and cancelling a task
    with a timeout would cost more.
    """

    def __init__(
        self, clock: Clock, entropy: Entropy, coalescing: TimerCoalescer | None = None
    ) -> None:
        self._clock = clock
        self._entropy = entropy
        #: Aligns the pauses of idle services, so that their timers fire together.
        self._timer_coalescing = coalescing
        self.is_stopping = False
        #: The services that ``add`` has received before ``run``, and how it starts later ones.
        self._added: list[Service] = []
        self._start: Callable[[Service], object] = self._added.append
        self._pause_futures: dict[asyncio.Future[None], None] = {}
        #: For each pause with a timer, its service and that service's interval at its start.
        self._timed_pauses: dict[asyncio.Future[None], tuple[Service, float]] = {}

    def wake_rescheduled_services(self) -> None:
        """End the pause of each service whose interval has become shorter during that pause."""
        for pause, (service, interval_s) in self._timed_pauses.items():
            if service.interval_s < interval_s:
                wake(pause)

    def add(self, service: Service) -> None:
        """Run one more service, which a change of the cluster has made necessary."""
        if not self.is_stopping:
            self._start(service)

    def stop(self) -> None:
        self.is_stopping = True
        for pause in self._pause_futures:
            wake(pause)

    async def run(
        self, services: Sequence[Service], background_throttle: BackgroundThrottle
    ) -> None:
        """Run services concurrently, and return once all have finished or been stopped."""
        async with asyncio.TaskGroup() as tasks:
            self._start = lambda service: tasks.create_task(
                self._run_service(service, background_throttle), name=service.name
            )
            for service in (*services, *self._added):
                self._start(service)

    async def _run_service(self, service: Service, background_throttle: BackgroundThrottle) -> None:
        """Run one service, with jitter so that nodes don't all work at the same moment."""
        work: RunOutcome | asyncio.Future[None] = RunOutcome.IDLE
        required_pause_s, interval_max_s = 0.0, _FIRST_INTERVAL_MAX_S
        while work is not RunOutcome.FINISHED:
            pause_s = required_pause_s
            interval_s, interval_max_s = min(service.interval_s, interval_max_s), inf
            if isinstance(work, asyncio.Future):
                await self._wait_until_woken(work)
                if self.is_stopping:
                    return
                # Wait half an interval, so that work which arrives soon joins the same batch.
                work, interval_s = RunOutcome.IDLE, interval_s / 2
            if work is RunOutcome.THROTTLED:
                pause_s = max(required_pause_s, _THROTTLED_PAUSE_S)
            elif work is RunOutcome.IDLE:
                min_s, max_s = (
                    interval_s * (1 - _JITTER_FRACTION),
                    interval_s * (1 + _JITTER_FRACTION),
                )
                pause_s = self._entropy.uniform(min_s, max_s)
            now_s = self._clock.monotonic_s()
            if work is RunOutcome.IDLE and self._timer_coalescing is not None:
                pause_s = self._timer_coalescing.align_delay_s(now_s, pause_s)
            due_s = now_s + pause_s
            await self._pause(service, pause_s)
            if self.is_stopping:
                return
            delay_s = max(0.0, self._clock.monotonic_s() - due_s)
            background_throttle.adjust_speed_to_event_loop_lag(delay_s)
            timed_run = _TimedRun(service.run_once(), self._clock)
            try:
                work = await timed_run
            except* ReadFailed:
                # The engine reports the error to the log and to `stele doctor`.
                await self._pause(service, RECHECK_INTERVAL_S)
                work = RunOutcome.THROTTLED
            more = work is RunOutcome.BUSY or work is RunOutcome.THROTTLED
            required_pause_s = background_throttle.required_pause_s(
                service.name, timed_run.event_loop_busy_s, more=more
            )

    async def _pause(self, service: Service, pause_s: float) -> None:
        if pause_s <= 0 or self.is_stopping:
            await asyncio.sleep(0)
            return
        loop = asyncio.get_running_loop()
        pause: asyncio.Future[None] = loop.create_future()
        timer = loop.call_later(pause_s, wake, pause)
        self._timed_pauses[pause] = service, service.interval_s
        try:
            await self._wait_until_woken(pause)
        finally:
            timer.cancel()
            del self._timed_pauses[pause]

    async def _wait_until_woken(self, pause: asyncio.Future[None]) -> None:
        if not self.is_stopping:
            self._pause_futures[pause] = None
            try:
                await pause
            finally:
                del self._pause_futures[pause]
