"""Structured logging to standard error, one JSON object per line.

Events are named ``noun.past_participle``. There are three levels: an error needs an operator's
action, a warning means that data or redundancy was at risk, and info reports a state change.

The log never contains a document's content or an idempotency key. Successful requests are not
logged, except for a few sampled documents per second (``docservice.events``).
"""

from collections.abc import Callable, MutableMapping
from typing import Any, TextIO, cast

import structlog
from structlog.typing import FilteringBoundLogger

from kvnode.runtime.log_file import LogFile

Log = FilteringBoundLogger


def create_process_logger(
    follow: Callable[[str], None] | None = None, file: LogFile | None = None, **bound: str
) -> Log:
    """Create this process's logger.

    Args:
        follow: Called with each rendered line.
        bound: Fields that are added to every line.
    """
    render = structlog.processors.JSONRenderer()

    def render_and_forward(log: object, level: str, event: MutableMapping[str, Any]) -> str:
        line = str(render(log, level, event))
        if follow is not None:
            follow(line)
        return line

    log: Log = structlog.wrap_logger(
        structlog.WriteLogger(cast("TextIO", file or LogFile())),
        processors=[
            structlog.processors.add_log_level,
            structlog.processors.TimeStamper(fmt="iso", utc=True),
            structlog.processors.format_exc_info,
            render_and_forward,
        ],
        wrapper_class=structlog.make_filtering_bound_logger("info"),
        cache_logger_on_first_use=True,
    ).bind(**bound)
    return log


class LogRateLimiter:
    """A rate limiter that admits ``per_s`` events per second, and counts the rest."""

    def __init__(self, per_s: int) -> None:
        self._events_per_s_max = per_s
        self._window_start_s = float("-inf")
        self._admitted_count = 0
        self._suppressed_count = 0

    def try_admit_event(self, now_s: float) -> int | None:
        """Try to admit one event.

        Returns None if the event is suppressed, or else the number of events that were suppressed
        since the last admitted one.
        """
        if now_s - self._window_start_s >= 1.0:
            self._window_start_s = now_s
            self._admitted_count = 0
        if self._admitted_count >= self._events_per_s_max:
            self._suppressed_count += 1
            return None
        self._admitted_count += 1
        suppressed, self._suppressed_count = self._suppressed_count, 0
        return suppressed

    def suppress_if_over_limit(self, now_s: float, count: int) -> bool:
        """If the rate limit is reached, count ``count`` events as suppressed and return True."""
        is_full = (
            now_s - self._window_start_s < 1.0 and self._admitted_count >= self._events_per_s_max
        )
        if is_full:
            self._suppressed_count += count
        return is_full
