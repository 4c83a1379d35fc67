"""The client's shared-state lock, and a helper that runs calls in the background.

Threads are started through the ``_thread`` module when they are needed, so that they are
cooperative in a program that gevent has patched.
"""

import _thread
import os
import sys
from collections.abc import Callable
from contextvars import copy_context
from typing import Final

from docservice.client import greenlets
from docservice.client.locks import Lock, ThreadEvent, new_event

#: Guards the sessions, retry budgets and token calls of all clients. No IO is done while it is
#: held. It is reentrant because a signal handler may use a client. It is held during a fork, so
#: that the child inherits neither a half-updated session nor a lock held by another thread.
STATE_LOCK: Final = Lock()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(
        before=STATE_LOCK.acquire,
        after_in_parent=STATE_LOCK.release,
        after_in_child=STATE_LOCK.release,
    )


class BackgroundCall[T]:
    """Runs a function in a daemon thread, with the caller's context variables.

    Where sockets cannot change their thread (``docservice.client.greenlets``), the function runs in
    a greenlet instead. ``may_block`` prevents that, for a function that may never yield.
    """

    def __init__(self, function: Callable[[], T], *, may_block: bool = False) -> None:
        self._function = function
        self._context = copy_context()
        self._is_greenlet = greenlets.is_needed() and not may_block
        self._done_event = new_event() if self._is_greenlet else ThreadEvent()
        self._pid = os.getpid()
        self._error: BaseException | None = None
        self._result: T

    def start(self, on_done: Callable[[BackgroundCall[T]], object] = id) -> BackgroundCall[T]:
        """Start the call. When it has finished, its thread or greenlet calls ``on_done``."""
        if self._is_greenlet:
            sys.modules["gevent"].spawn(self._run, on_done)
            return self
        try:
            # An interrupted ``Thread.start`` can leave a lock held that all later threads need.
            _thread.start_new_thread(self._run, (on_done,))
        except RuntimeError:
            # No thread starts at exit, when a log handler may still write documents.
            self._run(on_done)
        return self

    @property
    def is_running(self) -> bool:
        """Whether the call is still running. A forked child does not inherit running calls."""
        return not self._done_event.is_set() and self._pid == os.getpid()

    def wait(self, timeout_s: float) -> bool:
        """Wait for the call, and return whether it has finished."""
        return self._done_event.wait(min(timeout_s, _thread.TIMEOUT_MAX))

    def result(self) -> T:
        """Return the result of the finished call, or raise its exception."""
        if self._error is not None:
            raise self._error
        return self._result

    def _run(self, on_done: Callable[[BackgroundCall[T]], object]) -> None:
        try:
            self._result = self._context.run(self._function)
        except BaseException as error:  # noqa: BLE001 (``result`` raises it)
            self._error = error
        self._done_event.set()
        on_done(self)
