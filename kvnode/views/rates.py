"""Computes request rates and latency percentiles from two readings of a node's counters.

Rules
-----
1. Counters only grow. A smaller value means that the process restarted between the readings, so
   everything that it counts happened since the first.
2. A percentile is only as precise as its histogram bucket. Durations are assumed to be uniform
   within a bucket. Above the last finite bound, that bound is returned.
"""

from collections.abc import Iterable, Sequence
from itertools import pairwise
from math import inf
from typing import Final, NamedTuple

import msgspec

#: The counts of ``Traffic``, of which ``Rates`` has each by the second.
_COUNTS: Final = ("requests", "creates", "reads", "deletes", "errors")


class Rates(NamedTuple):
    """Requests per second and latency percentiles over an interval."""

    requests_per_s: float
    creates_per_s: float
    reads_per_s: float
    deletes_per_s: float
    errors_per_s: float
    #: None if there was no request.
    p50_s: float | None
    p99_s: float | None


class Traffic(msgspec.Struct, frozen=True):
    """Requests of the document API that were answered since the process started."""

    requests: float = 0.0
    creates: float = 0.0
    reads: float = 0.0
    deletes: float = 0.0
    errors: float = 0.0
    #: How many requests took at most this long, by the bound in seconds as Prometheus writes it.
    buckets: dict[str, float] = {}

    def since(self, before: "Traffic") -> "Traffic":
        """The traffic since an earlier reading (rule 1)."""
        if self.requests < before.requests:
            return self
        counts = {name: getattr(self, name) - getattr(before, name) for name in _COUNTS}
        buckets = {
            bound: count - before.buckets.get(bound, 0) for bound, count in self.buckets.items()
        }
        return Traffic(**counts, buckets=buckets)

    def over(self, elapsed_s: float) -> Rates:
        """The rates, if all this traffic happened within ``elapsed_s``."""
        cumulated = sorted((float(bound), count) for bound, count in self.buckets.items())
        per_s = {f"{name}_per_s": getattr(self, name) / elapsed_s for name in _COUNTS}
        return Rates(**per_s, p50_s=percentile(cumulated, 0.5), p99_s=percentile(cumulated, 0.99))


def together(parts: Iterable[Traffic]) -> Traffic:
    every = [one for one in parts if one.requests]
    buckets: dict[str, float] = {}
    for one in every:
        for bound, count in one.buckets.items():
            buckets[bound] = buckets.get(bound, 0.0) + count
    counts = {name: sum(getattr(one, name) for one in every) for name in _COUNTS}
    return Traffic(**counts, buckets=buckets)


def percentile(buckets: Sequence[tuple[float, float]], share: float) -> float | None:
    """The duration that this share of the requests did not exceed; None if there was no request.

    The buckets are ascending bounds, the last one infinite, with the number of requests up to each.
    """
    if not buckets or not buckets[-1][1]:
        return None
    rank = share * buckets[-1][1]
    for (lower, below), (upper, upto) in pairwise([(0.0, 0.0), *buckets]):
        if upto >= rank and upto > below:
            if upper == inf:
                return lower
            return lower + (upper - lower) * (rank - below) / (upto - below)
    raise AssertionError("counts of buckets don't grow")
