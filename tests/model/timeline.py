"""The model's time, which passes in ticks.

Everything happens early in a tick: first the requests, then the cluster's own steps. Every TTL and
the retention are a little shorter than whole ticks, so that they end between two ticks.
"""

TICK_MS = 1_000_000
TTL_MS = TICK_MS * 4 // 5
RETENTION_TICKS = 2
RETENTION_MS = (RETENTION_TICKS - 1) * TICK_MS + TTL_MS
BUCKET_MS = SKEW_MS = 1000
#: How far a wrong clock is ahead.
AHEAD_MS = 10 * TICK_MS

_START_MS = 1_700_000_000_000
_REQUEST_SPACING_MS = 10_000
_REQUESTS_MAX = 8


def request_ms(tick, number):
    """Return the time of a request, given how many have preceded it."""
    assert number < _REQUESTS_MAX
    return _START_MS + tick * TICK_MS + (number + 1) * _REQUEST_SPACING_MS


def steps_ms(tick):
    """Return the time of all steps that the cluster takes by itself during a tick."""
    return _START_MS + tick * TICK_MS + (_REQUESTS_MAX + 1) * _REQUEST_SPACING_MS


def format_time(at_ms):
    return f"{(at_ms - _START_MS) / TICK_MS:.2f}"


class Clock:
    """A ``Clock`` and a ``ClockGuard`` that the model sets, even backwards."""

    is_wrong = False
    tolerance_ms = SKEW_MS

    def __init__(self):
        self.at_ms = _START_MS
        #: The event loop of the current request, if any.
        self.loop = None

    def now_ms(self):
        return self.at_ms

    earliest_possible_now_ms = now_ms

    def earliest_possible_now_for(self, _created_at_ms):
        return self.at_ms

    def is_in_future(self, at_ms):
        return at_ms > self.at_ms + SKEW_MS

    def monotonic_s(self):
        return self.loop.now_s if self.loop else 0.0

    monotonic_with_suspend_s = monotonic_s
