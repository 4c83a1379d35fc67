"""The race of the blocking client. Only a slow attempt and those beside it cost a thread."""

from collections.abc import Coroutine
from contextlib import suppress
from functools import partial
from math import inf
from threading import TIMEOUT_MAX
from time import monotonic
from typing import Any

from docservice.client.locks import Event, new_event
from docservice.client.racing import Racer
from docservice.client.threads import BackgroundCall

type _Attempt = Coroutine[Any, Any, None]


class ThreadRace:
    """A ``Race`` whose attempts start in the caller's thread, if no other is in flight."""

    def __init__(self) -> None:
        self._calls: dict[BackgroundCall[None], Racer] = {}
        #: Most races end without a thread, and so need no event.
        self._ended: Event | None = None

    def start(self, attempt: _Attempt, racer: Racer) -> None:
        # Whoever pops the attempt must end it, because it may hold a connection.
        unclaimed = [attempt]
        try:
            if self._calls:
                racer.patience_s = inf
            elif _advance(attempt):
                return
            ended = self._ended = self._ended or new_event()
            call = BackgroundCall(partial(_finish, unclaimed))
            self._calls[call] = racer
            call.start(lambda _: ended.set())
        except BaseException:
            if _claim(unclaimed):
                attempt.close()
            raise

    async def wait(self, until_s: float) -> bool:
        assert self._ended is not None
        is_woken = self._ended.wait(min(max(until_s - monotonic(), 0.0), TIMEOUT_MAX))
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


def _advance(attempt: _Attempt) -> bool:
    """Run an attempt until it ends or suspends itself. Returns whether it has ended."""
    with suppress(StopIteration):
        attempt.send(None)
        return False
    return True


def _claim(unclaimed: list[_Attempt]) -> _Attempt | None:
    with suppress(IndexError):
        return unclaimed.pop()
    return None


def _finish(unclaimed: list[_Attempt]) -> None:
    if attempt := _claim(unclaimed):
        has_ended = _advance(attempt)
        assert has_ended, "only an attempt in the caller's thread may suspend itself"
