"""Timers that reduce the number of wake-ups of a process.

A process that wakes up for each timer separately spends most of its time waking up. A node
therefore coalesces the timers that need not be exact, so that they fire together.

One ``DeadlineTracker`` tracks the deadlines of all requests on a connection. A timer per request
would cost more than the rest of the request's bookkeeping, and almost no request times out. Its
single timer fires at the earliest deadline, and expires all overdue requests. The timer fires at
most once per ``tick_s``, so a request may expire up to ``tick_s`` late. The same timer lets the
connection notice slow requests before they time out.
"""

import asyncio
from collections.abc import Callable
from math import inf
from typing import Final, Protocol

from kvnode.runtime.ports import Clock

#: The interval at which a node's coalesced timers fire. An idle node must wake up this often
#: anyway, to detect pauses (``kvnode.services.repair.catchup``).
COALESCING_INTERVAL_S: Final = 0.25
#: A timer may fire this much too early, and must not be set for the same moment again.
_TIMER_ERROR_S: Final = 0.01


class TimerCoalescer:
    """Aligns timers to multiples of COALESCING_INTERVAL_S, so that they fire together.

    Args:
        phase_s: An offset that is added to those multiples. It differs between processes, so that
            the processes on one machine do not all wake up together.
    """

    def __init__(self, phase_s: float) -> None:
        self._grid_offset_s = phase_s

    def round_down_to_interval(self, due_s: float) -> float:
        """Round ``due_s`` down to a time at which coalesced timers fire."""
        return due_s - (due_s - self._grid_offset_s) % COALESCING_INTERVAL_S

    def align_delay_s(self, now_s: float, pause_s: float) -> float:
        """Round a delay, so that the timer fires together with the other coalesced timers.

        A delay grows by at most a fifth, so that a late timer is not mistaken for a pause of the
        process. A delay that could become zero is not rounded.
        """
        longest_s = pause_s + min(pause_s / 5, COALESCING_INTERVAL_S / 2)
        if longest_s < COALESCING_INTERVAL_S + _TIMER_ERROR_S:
            return pause_s
        return self.round_down_to_interval(now_s + longest_s) - now_s


class DeadlineEntry(Protocol):
    """An object with a deadline that a ``DeadlineTracker`` can track, such as a pending request."""

    #: A reading of ``Clock.monotonic_s``.
    deadline_s: float

    def expire(self) -> None:
        """Handle the timeout. This is called once, after the entry has been removed."""


class DeadlineTracker[E: DeadlineEntry]:
    """Expires entries at their deadlines, with a single timer.

    Args:
        on_sweep: Called whenever the timer fires and there are entries. The argument is true if any
            entry has just expired.
        interval_max_s: While there are entries, the timer fires at least this often.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        clock: Clock,
        tick_s: float,
        on_sweep: Callable[[bool], None] = lambda _: None,
        interval_max_s: float = inf,
    ) -> None:
        self._loop = loop
        self._clock = clock
        self._tick_s = tick_s
        self._on_sweep = on_sweep
        self._interval_max_s = interval_max_s
        self._entries: dict[int, E] = {}
        self._last_entry_number = 0
        self._timer: asyncio.TimerHandle | None = None
        #: When the timer is due.
        self._timer_due_s = inf

    def __len__(self) -> int:
        return len(self._entries)

    def add(self, entry: E) -> int:
        """Track an entry, and return the number to pass to ``pop``."""
        self._last_entry_number += 1
        self._entries[self._last_entry_number] = entry
        if entry.deadline_s < self._timer_due_s:
            self._schedule_sweep(entry.deadline_s)
        return self._last_entry_number

    def pop(self, number: int) -> E | None:
        """Remove and return an entry; None if it has expired or was already removed."""
        return self._entries.pop(number, None)

    def pop_all(self) -> list[E]:
        """Remove and return all entries, without expiring them."""
        entries, self._entries = self._entries, {}
        self._cancel_timer()
        return list(entries.values())

    def _schedule_sweep(self, deadline_s: float) -> None:
        now_s = self._clock.monotonic_s()
        due_s = max(min(deadline_s, now_s + self._interval_max_s), now_s + self._tick_s)
        if due_s < self._timer_due_s:
            self._cancel_timer()
            self._timer = self._loop.call_later(due_s - now_s, self._sweep)
            self._timer_due_s = due_s

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer, self._timer_due_s = None, inf

    def _sweep(self) -> None:
        self._cancel_timer()
        now_s = self._clock.monotonic_s()
        overdue = [number for number, entry in self._entries.items() if entry.deadline_s <= now_s]
        for number in overdue:
            entry = self._entries.pop(number, None)
            if entry is not None:
                entry.expire()
        if overdue or self._entries:
            self._on_sweep(bool(overdue))
        if self._entries:
            self._schedule_sweep(min(entry.deadline_s for entry in self._entries.values()))
