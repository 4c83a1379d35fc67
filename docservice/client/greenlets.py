"""Waiting primitives that suit the program's sockets, whether or not gevent has patched them.

If gevent has patched both sockets and threads, those of ``threading`` are cooperative. If it has
patched only sockets, as with ``patch_all(thread=False)``, a socket works only in the native thread
that has created it. Concurrent requests then run in greenlets of that thread, and whoever waits for
them must let them run. So the client creates its events, queues and conditions here.
"""

import queue
import sys
import threading
from importlib import import_module
from typing import Any, cast


def is_needed() -> bool:
    """Whether gevent has patched sockets, but not threads."""
    monkey = sys.modules.get("gevent.monkey")
    return bool(
        monkey and monkey.is_module_patched("socket") and not monkey.is_module_patched("threading")
    )


def new_event() -> threading.Event:
    module = import_module("gevent.event") if is_needed() else threading
    return cast("threading.Event", module.Event())


def new_queue() -> queue.Queue[Any]:
    module = import_module("gevent.queue") if is_needed() else queue
    return cast("queue.Queue[Any]", module.Queue())


def new_condition(lock: threading.RLock) -> threading.Condition:
    return _GreenletCondition(lock) if is_needed() else threading.Condition(lock)


def belongs_to_other_thread(connected: object) -> bool:
    """Whether this is a socket of gevent that another native thread has created."""
    hub = getattr(connected, "hub", None)
    return hub is not None and hub is not sys.modules["gevent"].get_hub()


class _GreenletCondition(threading.Condition):
    """A condition whose waiters let other greenlets run. gevent has none of its own."""

    def __init__(self, lock: threading.RLock) -> None:
        super().__init__(lock)
        self._notified = new_event()

    def wait(self, timeout: float | None = None) -> bool:
        notified = self._notified
        self.release()
        try:
            return notified.wait(timeout)
        finally:
            self.acquire()

    def notify_all(self) -> None:
        notified, self._notified = self._notified, new_event()
        notified.set()
