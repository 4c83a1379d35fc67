"""The race of the blocking client. Only a slow attempt and those beside it cost a thread."""

import threading
from collections.abc import Coroutine
from contextlib import suppress
from functools import partial
from math import inf
from time import monotonic
from typing import Any

from docservice.client import greenlets
from docservice.client.racing import Racer
from docservice.client.threads import BackgroundCall


class ThreadRace:
    """A ``Race`` whose attempts start in the caller's thread, if no other is in flight."""

    def __init__(self) -> None:
        self._calls: dict[BackgroundCall[None], Racer] = {}
        #: Most races end without a thread, and so need no event.
        self._ended: threading.Event | None = None

    def start(self, attempt: Coroutine[Any, Any, None], racer: Racer) -> None:
        if self._calls:
            racer.patience_s = inf
        elif _advance(attempt):
            return
        ended = self._ended = self._ended or greenlets.new_event()
        call = BackgroundCall(partial(_finish, attempt))
        self._calls[call] = racer
        call.start(lambda _: ended.set())

    async def wait(self, until_s: float) -> bool:
        assert self._ended is not None
        is_woken = self._ended.wait(min(max(until_s - monotonic(), 0.0), threading.TIMEOUT_MAX))
        if is_woken:
            self._ended.clear()
        for call in [call for call in self._calls if not call.is_running]:
            del self._calls[call]
            call.result()
        return is_woken

    def close(self) -> None:
        for racer in self._calls.values():
            racer.is_abandoned = True
            if (interrupt := racer.interrupt) is not None:
                interrupt()


def _advance(attempt: Coroutine[Any, Any, None]) -> bool:
    """Run an attempt until it ends or suspends itself. Returns whether it has ended."""
    with suppress(StopIteration):
        attempt.send(None)
        return False
    return True


def _finish(attempt: Coroutine[Any, Any, None]) -> None:
    has_ended = _advance(attempt)
    assert has_ended, "only an attempt in the caller's thread may suspend itself"
