"""The race of the asynchronous client, in which each attempt is a task."""

import asyncio
from collections.abc import Coroutine
from functools import partial
from typing import Any

from docservice.client.racing import Racer
from docservice.client.timers import PatientTimer


class TaskRace:
    """A ``Race`` on the running event loop."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._tasks: list[asyncio.Task[None]] = []
        self._waiter: asyncio.Future[bool] | None = None

    def start(self, attempt: Coroutine[Any, Any, None], racer: Racer) -> None:
        racer.wake = self._wake
        task = self._loop.create_task(attempt)
        task.add_done_callback(self._wake)
        self._tasks.append(task)

    async def wait(self, until_s: float) -> bool:
        self._waiter = self._loop.create_future()
        timer = PatientTimer(until_s, partial(self._wake, is_woken=False))
        try:
            is_woken = await self._waiter
        finally:
            timer.cancel()
        for task in [task for task in self._tasks if task.done()]:
            self._tasks.remove(task)
            task.result()
        return is_woken

    def close(self) -> None:
        for task in self._tasks:
            task.cancel()

    def _wake(self, _task: object = None, *, is_woken: bool = True) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(is_woken)
