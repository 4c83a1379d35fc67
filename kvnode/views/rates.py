"""Computes request rates and latency percentiles from two readings of a node's counters.

Rules
-----
1. Counters only grow. A smaller value means that the process restarted between the readings, so
   the whole new value belongs to the interval.
2. A percentile is only as precise as its histogram bucket. Durations are assumed to be uniform
   within a bucket. A percentile above the last finite bound is reported as that bound.
"""

from collections.abc import Iterable, Mapping, Sequence
from itertools import pairwise
from math import inf
from typing import Final, NamedTuple

import msgspec

#: The fields of ``Traffic`` for which ``RequestRates`` has a per-second value.
_COUNTER_FIELDS: Final = ("requests", "creates", "reads", "deletes", "errors")
#: The codes of the errors that mean that a ticket or a handle is forged, expired or used.
TICKET_REJECTIONS: Final = ("invalid-ticket", "ticket-expired", "deleted")
#: The outcomes of requests about secrets that are counted.
SECRET_OUTCOMES: Final = (
    "created",
    "taken",
    "repeated",
    "withdrawn",
    *TICKET_REJECTIONS,
    "home-unavailable",
)
#: The keys of ``Traffic.removals``. Takes are those of documents and secrets.
TAKES, DOCUMENT_ERASURES = "takes", "document erasures"
SUBJECT_ERASURES, TENANT_ERASURES = "subject erasures", "tenant erasures"


class RequestRates(NamedTuple):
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
    """Counts of completed document requests, since the process started or within an interval."""

    requests: float = 0.0
    creates: float = 0.0
    reads: float = 0.0
    deletes: float = 0.0
    errors: float = 0.0
    #: The cumulative latency histogram. Keys are upper bounds in seconds, in Prometheus's format.
    buckets: dict[str, float] = {}
    #: The requests about secrets, by outcome. Outcomes that have not occurred are left out.
    secrets: dict[str, float] = {}
    #: The successful takes, and the erasures that applications or operators have requested.
    removals: dict[str, float] = {}
    #: The reads that found a stale replica, and so started a read repair.
    stale_reads: float = 0.0

    def with_removals(self, counts: Mapping[str, float]) -> Traffic:
        """Return a copy to whose takes and erasures ``counts`` are added."""
        return msgspec.structs.replace(self, removals=_sum_by_key([self.removals, counts]))

    def delta_since(self, before: Traffic) -> Traffic:
        """Return these counts minus the earlier counts ``before``.

        A restart resets the counters to 0. If the process has restarted since ``before``, nothing
        is subtracted.
        """
        if self.requests < before.requests or self.stale_reads < before.stale_reads:
            return self
        counts = {name: getattr(self, name) - getattr(before, name) for name in _COUNTER_FIELDS}
        buckets = {
            bound: count - before.buckets.get(bound, 0) for bound, count in self.buckets.items()
        }
        return Traffic(
            **counts,
            buckets=buckets,
            secrets=_growth_by_key(before.secrets, self.secrets),
            removals=_growth_by_key(before.removals, self.removals),
            stale_reads=self.stale_reads - before.stale_reads,
        )

    def to_rates(self, elapsed_s: float) -> RequestRates:
        """Convert these counts to per-second rates over ``elapsed_s``, with latency percentiles."""
        cumulative = sorted((float(bound), count) for bound, count in self.buckets.items())
        per_s = {f"{name}_per_s": getattr(self, name) / elapsed_s for name in _COUNTER_FIELDS}
        return RequestRates(
            **per_s, p50_s=percentile(cumulative, 0.5), p99_s=percentile(cumulative, 0.99)
        )


def sum_traffic(parts: Iterable[Traffic]) -> Traffic:
    """Add up the traffic of several nodes."""
    # A node without document requests may serve operators, or a standalone document service.
    active = [part for part in parts if part.requests or part.removals or part.stale_reads]
    counts = {name: sum(getattr(part, name) for part in active) for name in _COUNTER_FIELDS}
    buckets = _sum_by_key(part.buckets for part in active)
    return Traffic(
        **counts,
        buckets=buckets,
        secrets=_sum_by_key(part.secrets for part in active),
        removals=_sum_by_key(part.removals for part in active),
        stale_reads=sum(part.stale_reads for part in active),
    )


def _growth_by_key(before: Mapping[str, float], now: Mapping[str, float]) -> dict[str, float]:
    """Return by how much each counter has grown (rule 1), without those that have not."""
    return {
        key: count - earlier if count > earlier else count
        for key, count in now.items()
        if count != (earlier := before.get(key, 0))
    }


def _sum_by_key(parts: Iterable[Mapping[str, float]]) -> dict[str, float]:
    totals: dict[str, float] = {}
    for part in parts:
        for key, count in part.items():
            totals[key] = totals.get(key, 0.0) + count
    return totals


def percentile(buckets: Sequence[tuple[float, float]], share: float) -> float | None:
    """Estimate a latency percentile from a cumulative histogram; None if it is empty.

    ``buckets`` holds (upper bound, cumulative count) pairs in ascending order. The last bound is
    infinite. ``share`` is a fraction, such as 0.99 for p99.
    """
    if not buckets or not buckets[-1][1]:
        return None
    rank = share * buckets[-1][1]
    for (lower, below), (upper, up_to) in pairwise([(0.0, 0.0), *buckets]):
        if up_to >= rank and up_to > below:
            if upper == inf:
                return lower
            return lower + (upper - lower) * (rank - below) / (up_to - below)
    raise AssertionError("histogram buckets are not cumulative")
