"""The clock and the randomness of a simulated node.

Rules
-----
1. Every node has its own clocks. They start at different times and run at slightly different rates,
   and the wall clock can be moved. So code fails here if it compares two nodes' clocks, or a node's
   clock with the event loop's.
2. The monotonic clock never goes back, whatever happens to the wall clock.
3. Every process has its own stream of random numbers, so a draw in one does not change another's.
   The stream depends on name and epoch, so a restarted process does not repeat its earlier ids.
"""

import math
from random import Random

#: 2026-01-01T00:00:00Z: the true wall time at which every simulation starts.
START_MS = 1_767_225_600_000


class SimClock:
    """A ``Clock`` on virtual time. It belongs to a machine and survives restarts.

    Args:
        true_s: Virtual seconds since the start; ``SimLoop.time``.
        rate: Clock seconds per true second, above 0. Real quartz stays within 1 +- 0.0005.
        wall_ahead_s: How far the wall clock starts ahead of the truth (behind, if negative).
        monotonic_start_s: The monotonic clock's first reading.
    """

    def __init__(self, true_s, *, rate=1.0, wall_ahead_s=0.0, monotonic_start_s=0.0):
        assert rate > 0
        self._true_s = true_s
        self._rate = rate
        self._wall_ahead_s = wall_ahead_s
        self._monotonic_start_s = monotonic_start_s
        self._slept_s = 0.0
        #: The time that the wall clock showed when it was last moved.
        self._moved_at_ms = START_MS
        #: The wall clock shows multiples of this.
        self._tick_ms = 1

    def wall_ms(self):
        shown_ms = math.floor((self._true_s() * self._rate + self._wall_ahead_s) * 1000)
        # The nearest tick, so that the clock is wrong by half a tick at most.
        return START_MS + (shown_ms + self._tick_ms // 2) // self._tick_ms * self._tick_ms

    def monotonic_s(self):
        """Seconds since an arbitrary moment that is the same for one machine only."""
        return self._monotonic_start_s + self._true_s() * self._rate

    def monotonic_with_suspend_s(self):
        """Like ``monotonic_s``, but it keeps counting while the machine is suspended."""
        return self.monotonic_s() + self._slept_s

    def sleep(self, seconds):
        """Note that the machine was suspended for the last ``seconds``."""
        self._monotonic_start_s -= seconds * self._rate
        self._slept_s += seconds * self._rate

    @property
    def ahead_s(self):
        """How far the wall clock is ahead of the truth, apart from its rate."""
        return self._wall_ahead_s

    def latest_ms(self):
        """What the wall clock shows, or the later time that it showed before it was moved back."""
        return max(self.wall_ms(), self._moved_at_ms)

    def coarsen(self, tick_ms):
        """Correct the wall clock, and round its readings to multiples of ``tick_ms``."""
        self._wall_ahead_s, self._tick_ms = 0.0, tick_ms

    def jump(self, seconds):
        """Move the wall clock forward, or back if negative."""
        self._moved_at_ms = self.wall_ms()
        self._wall_ahead_s += seconds


class SimEntropy:
    """A ``kvnode.runtime.ports.Entropy`` that a seed determines."""

    def __init__(self, seed, process):
        self._random = Random(f"{seed}/process/{process}")

    def random_bytes(self, count):
        return self._random.randbytes(count)

    def uniform(self, low, high):
        return low + (high - low) * self._random.random()
