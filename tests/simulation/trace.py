"""The events of a run, as a digest for comparing runs and as readable lines.

Rules
-----
1. An event is one line, made only of what the seed and the code determine: no addresses, no
   counters that outlive a run, no real time, and no payload, which may contain any of these.
2. Every event enters the digest, but only the newest are kept for reading.
"""

import functools
import hashlib

from tests.simulation.processes import SimTask

_RECENT_EVENTS = 200
#: Hashing many events at once costs a fraction of hashing each.
_HASHED_AT_ONCE = 2000


class Trace:
    def __init__(self):
        self._events = []
        self._recent = []
        self._digest = hashlib.sha256()

    def record(self, event):
        self._events.append(event)
        if len(self._events) == _HASHED_AT_ONCE:
            self._hash()

    @property
    def recent(self):
        """The newest events, oldest first, to be read when a run failed."""
        return (self._recent + self._events)[-_RECENT_EVENTS:]

    def digest(self):
        self._hash()
        return self._digest.hexdigest()

    def _hash(self):
        self._recent = self.recent
        self._events.append("")
        self._digest.update("\n".join(self._events).encode())
        self._events = []


def name_of(callback):
    """The name of a callback; for a step of a task, that of its coroutine."""
    task = getattr(callback, "__self__", None)
    if isinstance(task, SimTask):
        return task.label
    while isinstance(callback, functools.partial):
        callback = callback.func
    try:
        return callback.__qualname__
    except AttributeError:
        return type(callback).__name__
