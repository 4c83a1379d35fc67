"""``BackgroundThrottle`` limits the bandwidth and the event loop time that background work may use.

Background services work in short *runs*, each of which is one call of ``run_once``.

Rules
-----
1. Each kind of work has a byte rate, enforced by a token bucket: in T seconds it gets at most
   ``rate * T`` bytes plus one burst. A service may overdraw its bucket by one item, so that an item
   larger than the burst still gets through. It then waits until the bucket has refilled.
2. All services together may occupy the event loop for a fixed share of the time, which is split
   equally among the busy ones. After a run, a service pauses in proportion to the run's duration
   and to the number of busy services.
3. Background work slows down when the node is busy with clients. The load is measured by how late
   services wake up from their pauses. Client requests wait in the same event loop queue, so they
   are delayed by the same amount. While the delay is above EVENT_LOOP_LAG_TARGET_S, the byte rates
   and the time share shrink. While it is below, they grow again.
4. The rates and the time share have a lower limit. Otherwise a node that is always busy would never
   do its background work.
5. *Overdue* work gets the full time share, whatever the load. On a machine that is short of CPU,
   every timer is late even without clients, so the lower limit would apply for ever.

This module reads no clock: callers pass readings of ``Clock.monotonic_s``.

Source: Shalunov et al., "Low Extra Delay Background Transport (LEDBAT)", RFC 6817, 2012. Rule 3
applies LEDBAT's congestion control to the event loop's queue instead of a network queue.
"""

from collections.abc import Mapping
from typing import Final

import msgspec

#: The size of each token bucket, in seconds of its rate.
BURST_DURATION_S: Final = 0.25
#: The share of event loop time that background work gets when clients see no delay.
EVENT_LOOP_TIME_SHARE: Final = 0.25
#: Background work never slows below this fraction of its full speed, even under overload.
BACKGROUND_SPEED_FRACTION_MIN: Final = 0.1
#: The target wake-up delay, which is the time of a few requests. A healthy node stays below it
#: under load.
EVENT_LOOP_LAG_TARGET_S: Final = 0.005
#: How much the speed factor grows after a wake-up with no delay.
_SPEED_INCREASE_STEP: Final = 0.1
#: The weight of each wake-up in the moving average of the event loop lag.
_LAG_SMOOTHING_FACTOR: Final = 0.1
#: The longest duration charged for one run of a service. A longer run means that the process
#: stalled.
_COUNTED_RUN_TIME_MAX_S: Final = 0.05


class _TokenBucket(msgspec.Struct):
    """A service's token bucket: the bytes that it may still use, and the last refill time."""

    available_bytes: float
    refilled_at_s: float


class BackgroundThrottle:
    """Throttles background services: each has a byte rate, and all share the event loop's time."""

    def __init__(self, rates_bytes_per_s: Mapping[str, int]) -> None:
        self.rates_bytes_per_s = dict(rates_bytes_per_s)
        self._token_buckets: dict[str, _TokenBucket] = {}
        #: The services whose last run reported that there is more to do.
        self._busy_services: dict[str, None] = {}
        #: The fraction of the rates and the time share that is currently granted, from
        #: BACKGROUND_SPEED_FRACTION_MIN to 1.
        self.speed_factor = 1.0
        #: The event loop's wake-up delay, as a moving average over about ten wake-ups.
        self.lag_s = 0.0

    def allowed_bytes(self, service_name: str, now_s: float) -> int:
        """Return how many bytes a service may send or read now, or 0 if it must wait."""
        rate_bytes_per_s = self.rates_bytes_per_s[service_name]
        burst_bytes = rate_bytes_per_s * BURST_DURATION_S
        bucket = self._token_buckets.get(service_name)
        if bucket is None:
            bucket = self._token_buckets[service_name] = _TokenBucket(burst_bytes, now_s)
        filled_bytes = (now_s - bucket.refilled_at_s) * rate_bytes_per_s * self.speed_factor
        bucket.available_bytes = min(burst_bytes, bucket.available_bytes + filled_bytes)
        bucket.refilled_at_s = now_s
        return max(0, int(bucket.available_bytes))

    def spend_bytes(self, service_name: str, size_bytes: int) -> None:
        self._token_buckets[service_name].available_bytes -= size_bytes

    def overdue_pause_s(self, loop_time_s: float) -> float:
        """Like ``required_pause_s``, for the work of rule 5."""
        return min(loop_time_s, _COUNTED_RUN_TIME_MAX_S) * (1 / EVENT_LOOP_TIME_SHARE - 1)

    def required_pause_s(self, service_name: str, loop_time_s: float, *, more: bool) -> float:
        """Return how long a service must pause after occupying the event loop for ``loop_time_s``.

        ``more`` is whether the service has more work to do. If it has none, the result is 0, and
        its share of the event loop's time goes to the other services.
        """
        if not more:
            self._busy_services.pop(service_name, None)
            return 0.0
        self._busy_services[service_name] = None
        share = EVENT_LOOP_TIME_SHARE * self.speed_factor / len(self._busy_services)
        return min(loop_time_s, _COUNTED_RUN_TIME_MAX_S) * (1 / share - 1)

    def adjust_speed_to_event_loop_lag(self, delay_s: float) -> None:
        """Speed up or slow down background work, based on how late a service's timer fired.

        A late timer means that the event loop is busy with clients, so services slow down.
        """
        self.lag_s += _LAG_SMOOTHING_FACTOR * (delay_s - self.lag_s)
        step = _SPEED_INCREASE_STEP * (EVENT_LOOP_LAG_TARGET_S - delay_s) / EVENT_LOOP_LAG_TARGET_S
        # A single stall at most halves the speed, however long it lasted.
        self.speed_factor = min(
            1.0, max(self.speed_factor + step, self.speed_factor / 2, BACKGROUND_SPEED_FRACTION_MIN)
        )
