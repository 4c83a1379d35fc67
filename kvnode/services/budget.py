"""``Budget``: limits how many bytes and how much of the event loop's time background work may take.

Rules
-----
1. Each kind of work has a rate in bytes, kept by a token bucket. It may send one item more than is
   left, so that one larger than the burst gets through, and then waits until that is made up for.
2. All kinds together may hold the event loop for a share of the time, in equal parts. After a unit
   of work its service rests in proportion to the time which that took, and to the number of
   services that have work to do.
3. Background work yields to clients. They feel the delay with which services wake up, for every
   request waits in the same queue. While it is above the target, rates and share shrink; while it
   is below, they grow again.
4. They never shrink below a floor, because a quiet hour may never come.

Source: Shalunov et al., "Low Extra Delay Background Transport (LEDBAT)", RFC 6817, 2012. Rule 3 is
its controller, for the queue of an event loop instead of that of a link.
"""

from collections.abc import Mapping
from typing import Final

import msgspec

#: What a kind of work may spend at once after a rest, in seconds of its rate.
BURST_S: Final = 0.25
#: The share of the event loop's time for background work while no client waits.
TIME_SHARE: Final = 0.25
#: The part of rates and share that is left however late the event loop is.
PACE_MIN: Final = 0.1
#: The delay of a few requests. A healthy node stays below it under load.
LATENESS_TARGET_S: Final = 0.005
#: How much the pace grows after a wake-up that was not late at all.
_GAIN: Final = 0.1
#: How much one wake-up counts in the mean lag of the event loop.
_LAG_GAIN: Final = 0.1
#: When a unit of work seems to take longer, the process stood still.
_UNIT_MAX_S: Final = 0.05


class _TokenBucket(msgspec.Struct):
    left_bytes: float
    filled_s: float


class Budget:
    """What the services of one node share. The rates are by the name of a service."""

    def __init__(self, rates_bytes_per_s: Mapping[str, int]) -> None:
        self._rates_bytes_per_s = dict(rates_bytes_per_s)
        self._buckets: dict[str, _TokenBucket] = {}
        #: Kinds of work whose last unit said that there is more to do.
        self._active: dict[str, None] = {}
        #: Which part of rates and share is granted now, from PACE_MIN to 1.
        self.pace = 1.0
        #: How late the event loop wakes services: a mean in which the last ten wake-ups count most.
        self.lag_s = 0.0

    def allowed_bytes(self, kind: str, now_s: float) -> int:
        """How much a kind of work may send or read now; 0 when it must wait."""
        rate_bytes_per_s = self._rates_bytes_per_s[kind]
        burst_bytes = rate_bytes_per_s * BURST_S
        bucket = self._buckets.get(kind)
        if bucket is None:
            bucket = self._buckets[kind] = _TokenBucket(burst_bytes, now_s)
        filled_bytes = (now_s - bucket.filled_s) * rate_bytes_per_s * self.pace
        bucket.left_bytes = min(burst_bytes, bucket.left_bytes + filled_bytes)
        bucket.filled_s = now_s
        return max(0, int(bucket.left_bytes))

    def spend(self, kind: str, size_bytes: int) -> None:
        self._buckets[kind].left_bytes -= size_bytes

    def rest_s(self, kind: str, held_s: float, *, more: bool) -> float:
        """How long a service must rest after it held the event loop for a while; see rule 2."""
        if not more:
            self._active.pop(kind, None)
            return 0.0
        self._active[kind] = None
        share = TIME_SHARE * self.pace / len(self._active)
        return min(held_s, _UNIT_MAX_S) * (1 / share - 1)

    def observe(self, late_s: float) -> None:
        """Adapt the pace, given how late the event loop has just woken a service; see rule 3."""
        self.lag_s += _LAG_GAIN * (late_s - self.lag_s)
        step = _GAIN * (LATENESS_TARGET_S - late_s) / LATENESS_TARGET_S
        # A single stall takes no more than half of the pace, however long it was.
        self.pace = min(1.0, max(self.pace + step, self.pace / 2, PACE_MIN))
