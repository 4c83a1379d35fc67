"""A clock and timers that a test moves by hand, for code that needs no coroutines."""

import asyncio
from heapq import heappop, heappush
from itertools import count


class Timer:
    def __init__(self, due_s, number, callback, args):
        self.due_s = due_s
        self._number = number
        self.cancelled = False
        self._callback = callback
        self._args = args

    def __lt__(self, other):
        """Order by due time, then by order of creation."""
        return (self.due_s, self._number) < (other.due_s, other._number)

    def cancel(self):
        self.cancelled = True

    def run(self):
        if not self.cancelled:
            self._callback(*self._args)


class HandCrankedLoop:
    """A minimal event loop for code without coroutines. It is also a ``Clock``."""

    def __init__(self):
        self.now_s = 0.0
        #: A heap.
        self.timers = []
        self._numbers = count()

    @property
    def as_loop(self):
        return self

    def time(self):
        """Seconds, as ``asyncio.AbstractEventLoop`` gives them."""
        return self.now_s

    def wall_ms(self):
        return int(self.now_s * 1000)

    now_ms = wall_ms

    def monotonic_s(self):
        return self.now_s

    monotonic_with_suspend_s = monotonic_s

    def get_debug(self):
        return False

    def create_future(self):
        return asyncio.Future(loop=self)

    def call_soon(self, callback, *args, context=None):
        """Schedule a callback for the next time that the test advances the loop."""
        return self.call_later(0.0, callback, *args)

    def call_later(self, delay_s, callback, *args):
        timer = Timer(self.now_s + delay_s, next(self._numbers), callback, args)
        heappush(self.timers, timer)
        return timer

    def run_one(self):
        """Run the first callback, moving the clock to it; False if there is none."""
        if not self.timers:
            return False
        first = heappop(self.timers)
        self.now_s = max(self.now_s, first.due_s)
        first.run()
        return True

    def run_until(self, stop_s):
        while self.timers and self.timers[0].due_s <= stop_s:
            self.run_one()
        self.now_s = stop_s

    def run_all(self):
        while self.run_one():
            pass


class Wall:
    """A clock for code that must use only wall time."""

    def __init__(self):
        self.time_ms = 1_000_000

    def now_ms(self):
        return self.time_ms

    def monotonic_s(self):
        raise AssertionError("what is stored has wall time")
