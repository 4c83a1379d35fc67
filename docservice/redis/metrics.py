"""Counts the commands and connections of the Redis port."""

from collections.abc import Iterator
from typing import Final

from prometheus_client.core import Metric
from prometheus_client.registry import Collector

from kvnode.admin.metrics.families import counter, gauge, histogram
from kvnode.admin.metrics.requests import (
    REQUEST_DURATION_BUCKET_BOUNDS_S,
    DurationHistogram,
    merge_histograms,
)
from kvnode.views.rates import Traffic

#: The metric label for input that is not a supported command.
UNKNOWN_COMMAND_LABEL: Final = "other"
#: Errors that HTTP reports with status 429 or 5xx, and that therefore count as errors of the node.
_SERVER_ERROR_CODES: Final = frozenset(
    {
        "disk-low",
        "internal",
        "overloaded",
        "partly-applied",
        "quota-exceeded",
        "read-timeout",
        "short-of-memory",
        "too-many-requests",
        "unavailable",
        "write-timeout",
    }
)


class RedisMetrics(Collector):
    """The Prometheus metrics of the Redis port."""

    def __init__(self, *, is_exported: bool = True) -> None:
        #: A process exports these metrics only once its Redis port has been open.
        self.is_exported = is_exported
        self.connection_count = 0
        self._histogram_by_command: dict[str, DurationHistogram] = {}
        #: The counts of the commands on keys, by the field of ``Traffic`` that they add to.
        self._histograms_by_kind: dict[str, list[DurationHistogram]] = {
            "creates": [],
            "reads": [],
            "deletes": [],
        }

    def create_histogram(self, command: str, kind: str = "") -> DurationHistogram:
        """Return the latency histogram of a Redis command, and create it if it is new.

        ``kind`` selects the request counter that the command counts towards: "creates", "reads" or
        "deletes". It is empty for a command without keys.
        """
        if command in self._histogram_by_command:
            return self._histogram_by_command[command]
        count = self._histogram_by_command[command] = DurationHistogram(
            REQUEST_DURATION_BUCKET_BOUNDS_S
        )
        if kind:
            self._histograms_by_kind[kind].append(count)
        return count

    def add_redis_request_counts(self, other: Traffic) -> Traffic:
        """Add the counts of Redis reads, creates and deletes to ``other``, and return the sum."""
        counts = [count for group in self._histograms_by_kind.values() for count in group]
        totals = {
            kind: sum(sum(count.bucket_counts) for count in group)
            for kind, group in self._histograms_by_kind.items()
        }
        if not any(totals.values()):
            return other
        errors = sum(
            count.count_by_outcome.get(code, 0) for count in counts for code in _SERVER_ERROR_CODES
        )
        return Traffic(
            requests=other.requests + sum(totals.values()),
            creates=other.creates + totals["creates"],
            reads=other.reads + totals["reads"],
            deletes=other.deletes + totals["deletes"],
            errors=other.errors + errors,
            buckets={
                bound: other.buckets.get(bound, 0) + n for bound, n in merge_histograms(counts)[0]
            },
            secrets=other.secrets,
        )

    def collect(self) -> Iterator[Metric]:
        if not self.is_exported:
            return
        used = {
            command: count
            for command, count in self._histogram_by_command.items()
            if any(count.bucket_counts)
        }
        yield gauge(
            "stele_redis_connections",
            "Client connections to the Redis port.",
            self.connection_count,
        )
        yield counter(
            "stele_redis_commands",
            "Redis commands, by their error code or ok.",
            {
                (command, outcome): times
                for command, count in used.items()
                for outcome, times in count.count_by_outcome.items()
            },
            by=("command", "outcome"),
        )
        yield histogram(
            "stele_redis_command_duration_seconds",
            "Time from the start of a Redis command to its reply.",
            {command: merge_histograms([count]) for command, count in used.items()},
            by="command",
        )
