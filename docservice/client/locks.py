"""A lock and an event that survive an exception of a signal handler, such as a task's time limit.

Python runs a handler when a function starts or a call of C code returns. That includes the moment
at which a ``with`` statement has acquired a lock of ``threading``, but does not protect it yet. The
lock then stays held, and every other thread that needs it waits for ever. The events, conditions,
queues and threads of the standard library all use such locks, so the client uses none of them.
"""

import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Protocol

from docservice.client import greenlets


class Lock:
    """A reentrant lock for ``with`` statements."""

    __slots__ = ("__exit__", "_lock", "acquire", "release")

    def __init__(self) -> None:
        self._lock: Any = threading.RLock()
        self.acquire: Callable[[], bool] = self._lock.acquire
        self.release: Callable[[], None] = self._lock.release
        # A method in Python could be interrupted before it has released the lock.
        self.__exit__: Callable[..., None] = self._lock.__exit__

    def __enter__(self) -> None:
        # A handler that uses the client may have interrupted the lock's holder.
        depth = self._lock._recursion_count()  # noqa: SLF001 (no public method reports it)
        try:
            self.acquire()
        except BaseException:
            if self._lock._recursion_count() > depth:  # noqa: SLF001
                self.release()
            raise


class Event(Protocol):
    """The methods of ``threading.Event``."""

    def is_set(self) -> bool: ...
    def set(self) -> None: ...
    def clear(self) -> None: ...
    def wait(self, timeout: float, /) -> bool: ...


def new_event() -> Event:
    """Return an event that suits the program's sockets (``docservice.client.greenlets``)."""
    return greenlets.new_event() if greenlets.is_needed() else ThreadEvent()


class ThreadEvent:
    """An event whose waiters share no lock: each one blocks on its own."""

    def __init__(self) -> None:
        self._is_set = False
        self._waiters: set[threading.Lock] = set()

    def is_set(self) -> bool:
        return self._is_set

    def set(self) -> None:
        """Wake all waiters. After an interruption, a second call wakes the rest."""
        self._is_set = True
        for waiter in tuple(self._waiters):
            # Another call may have woken it already.
            with suppress(RuntimeError):
                waiter.release()

    def clear(self) -> None:
        self._is_set = False

    def wait(self, timeout_s: float, /) -> bool:
        """Wait until the event is set. Returns False if the time comes first."""
        waiter = threading.Lock()
        waiter.acquire()
        try:
            self._waiters.add(waiter)
            timeout_s = min(max(timeout_s, 0.0), threading.TIMEOUT_MAX)
            return self._is_set or waiter.acquire(timeout=timeout_s)
        finally:
            self._waiters.discard(waiter)
