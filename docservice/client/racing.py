"""The interfaces through which several attempts of one request are in flight at the same time."""

from collections.abc import Callable, Coroutine, Generator
from math import inf
from types import coroutine
from typing import Any, Protocol


class Abandoned(Exception):
    """An attempt was stopped, because its call has ended. This is no failure of its server."""


class Racer:
    """What one attempt of a race shares with its transport."""

    #: Whether the attempt is waiting for its server's connection limit.
    is_queued = False
    is_abandoned = False
    #: Wakes the call when the attempt leaves the queue.
    wake: Callable[[], None] | None = None
    #: Stops an attempt of the blocking transport from another thread.
    interrupt: Callable[[], None] | None = None

    def __init__(self, started_s: float, patience_s: float, *, skips_queue: bool) -> None:
        #: When the attempt has left the queue. Time in the queue says nothing about the server.
        self.started_s = started_s
        #: For how long after that the attempt may block the caller's thread.
        self.patience_s = patience_s
        #: Whether the attempt may exceed the connection limit. Stuck attempts may have filled it.
        self.skips_queue = skips_queue

    def leave_queue(self, now_s: float) -> None:
        """Record that the attempt may use a connection."""
        self.started_s, was_queued, self.is_queued = now_s, self.is_queued, False
        if was_queued and self.wake is not None:
            self.wake()

    @coroutine
    def leave_thread(self) -> Generator[None]:
        """Suspend a blocking attempt, so that its race continues it in a background thread."""
        self.patience_s = inf
        yield


class Race(Protocol):
    """Runs the attempts of one request."""

    def start(self, attempt: Coroutine[Any, Any, None], racer: Racer) -> None:
        """Start an attempt. This may block for the racer's ``patience_s``."""

    async def wait(self, until_s: float) -> bool:
        """Wait until an attempt ends or leaves its queue. Returns False if the time comes first.

        Raises any exception of an attempt.
        """

    def close(self) -> None:
        """Abandon all attempts that are still in flight."""
