"""Exponential backoff for requests to a failing peer."""

from math import inf
from typing import Final

import msgspec

_BACKOFF_MIN_S: Final = 0.5


class Backoff(msgspec.Struct):
    """The delay before a failed peer is retried. It doubles with each consecutive failure."""

    max_s: float = 60.0
    wait_s: float = 0.0
    #: The time of the next retry, on ``Clock.monotonic_s``.
    retry_at_s: float = -inf

    def record_failure(self, now_s: float) -> None:
        self.wait_s = min(self.max_s, max(_BACKOFF_MIN_S, 2 * self.wait_s))
        self.retry_at_s = now_s + self.wait_s

    def reset(self) -> None:
        self.wait_s, self.retry_at_s = 0.0, -inf
