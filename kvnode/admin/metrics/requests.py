"""Counts and times HTTP requests and coordinator calls. This code runs on the request path."""

from bisect import bisect_right
from collections.abc import Collection, Iterator, Sequence
from itertools import accumulate
from math import inf
from typing import Final

from prometheus_client import CollectorRegistry
from prometheus_client.core import HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

from kvnode.admin.metrics.families import HistogramBuckets, counter, histogram
from kvnode.runtime.ports import Clock
from kvnode.views.rates import SECRET_OUTCOMES, Traffic

#: The upper bounds of histogram buckets, in seconds.
DURATION_BUCKET_BOUNDS_S: Final = (
    0.0005,
    0.001,
    0.0025,
    0.005,
    0.01,
    0.025,
    0.05,
    0.1,
    0.25,
    0.5,
    1.0,
    2.5,
    5.0,
)
REQUEST_DURATION_BUCKET_BOUNDS_S: Final = (*DURATION_BUCKET_BOUNDS_S, 10.0)
_HTTP_DURATION_METRIC: Final = "http_server_request_duration_seconds"
_BUFFERED_DURATIONS_MAX: Final = 256
#: The consistency label of calls that need a quorum in every region.
_EACH_QUORUM_LABEL: Final = "each_quorum"
_DOCUMENT_ROUTE_PREFIXES: Final = ("/documents", "/objects", "/secrets")
#: The POST requests that count as reads or deletes, by the end of their route.
_METHOD_BY_LAST_SEGMENT: Final = {"take": "DELETE", "withdraw": "DELETE", "status": "GET"}
#: These statuses count as errors of the node: it was overloaded, or it failed.
_ERROR_STATUS_PREFIXES: Final = ("429", "5")


class DurationHistogram:
    """Durations and outcomes of requests of one kind, such as reads at one consistency level."""

    __slots__ = (
        "_bucket_counts",
        "_failure_count_by_code",
        "_total_s",
        "_unbucketed_durations_s",
        "bounds_s",
    )

    def __init__(self, bounds_s: tuple[float, ...] = DURATION_BUCKET_BOUNDS_S) -> None:
        self.bounds_s = bounds_s
        self._bucket_counts = [0] * (len(bounds_s) + 1)
        self._total_s = 0.0
        self._failure_count_by_code: dict[str, int] = {}
        #: Durations that are not in the buckets yet. Bucketing them in batches is much cheaper.
        self._unbucketed_durations_s: list[float] = []

    def add(self, duration_s: float) -> None:
        """Record the duration of a completed request."""
        self._unbucketed_durations_s.append(duration_s)
        if len(self._unbucketed_durations_s) > _BUFFERED_DURATIONS_MAX:
            self._move_durations_into_buckets()

    def add_all(self, durations_s: Sequence[float]) -> None:
        """Record the durations of several completed requests."""
        self._unbucketed_durations_s += durations_s
        if len(self._unbucketed_durations_s) > _BUFFERED_DURATIONS_MAX:
            self._move_durations_into_buckets()

    def add_failure(self, duration_s: float, code: str) -> None:
        """Record the duration and the error code of a failed request."""
        self._failure_count_by_code[code] = self._failure_count_by_code.get(code, 0) + 1
        self.add(duration_s)

    @property
    def bucket_counts(self) -> list[int]:
        """The number of requests in each bucket. The last bucket has no upper bound."""
        self._move_durations_into_buckets()
        return self._bucket_counts

    @property
    def total_s(self) -> float:
        """The sum of all recorded durations."""
        self._move_durations_into_buckets()
        return self._total_s

    @property
    def count_by_outcome(self) -> dict[str, int]:
        """The number of requests by error code. Successful requests are under ``ok``."""
        return {
            "ok": sum(self.bucket_counts) - sum(self._failure_count_by_code.values()),
            **self._failure_count_by_code,
        }

    def _move_durations_into_buckets(self) -> None:
        ordered, below = sorted(self._unbucketed_durations_s), 0
        if not ordered:
            return
        self._unbucketed_durations_s.clear()
        self._total_s += sum(ordered)
        for index, bound_s in enumerate((*self.bounds_s, inf)):
            up_to = bisect_right(ordered, bound_s, below)
            self._bucket_counts[index] += up_to - below
            below = up_to


def merge_histograms(parts: Collection[DurationHistogram]) -> HistogramBuckets:
    """Add up histograms that have the same bounds, and return their cumulative buckets."""
    counts = [
        float(sum(bucket)) for bucket in zip(*(part.bucket_counts for part in parts), strict=True)
    ]
    bounds = [*map(str, next(iter(parts)).bounds_s), "+Inf"]
    cumulative = list(zip(bounds, accumulate(counts), strict=True))
    return HistogramBuckets(cumulative, sum(part.total_s for part in parts))


class HttpMetrics(Collector):
    """Counts and times HTTP requests by method, route and status."""

    def __init__(self, registry: CollectorRegistry, clock: Clock) -> None:
        self._now_ms = clock.now_ms
        #: By method, route and status: the histogram, and the time at which it was created.
        self._series: dict[tuple[str, str, int], tuple[DurationHistogram, int]] = {}
        self._native_request_count = 0
        self._secret_counts = dict.fromkeys(SECRET_OUTCOMES, 0)
        registry.register(self)

    def observe(
        self, method: str, route: str, status: int, seconds: float, native: bool = False
    ) -> None:
        """Count a request. ``method`` and ``route`` must be from a small fixed set."""
        labels = method, route, status
        (self._series.get(labels) or self._add_duration_histogram(labels))[0].add(seconds)
        self._native_request_count += native

    def count_secret_outcome(self, outcome: str) -> None:
        """Count a request about a secret, if its outcome is one of SECRET_OUTCOMES."""
        if outcome in self._secret_counts:
            self._secret_counts[outcome] += 1

    def observe_native_core_requests(
        self, method: str, route: str, status: int, durations_s: Sequence[float]
    ) -> None:
        """Count several requests that the native core has served."""
        labels = method, route, status
        (self._series.get(labels) or self._add_duration_histogram(labels))[0].add_all(durations_s)
        self._native_request_count += len(durations_s)

    def _add_duration_histogram(
        self, labels: tuple[str, str, int]
    ) -> tuple[DurationHistogram, int]:
        series = self._series[labels] = (
            DurationHistogram(REQUEST_DURATION_BUCKET_BOUNDS_S),
            self._now_ms(),
        )
        return series

    def document_request_totals(self) -> Traffic:
        """Return the totals of all document requests since the process started."""
        histograms = {
            labels: durations
            for labels, (durations, _) in self._series.items()
            if labels[1].startswith(_DOCUMENT_ROUTE_PREFIXES)
        }
        if not histograms:
            return Traffic()
        counts = {labels: sum(durations.bucket_counts) for labels, durations in histograms.items()}

        def count_requests_with_methods(*methods: str) -> int:
            return sum(
                count
                for (method, route, _), count in counts.items()
                if _METHOD_BY_LAST_SEGMENT.get(route.rpartition("/")[2], method) in methods
            )

        failed = (labels for labels in counts if str(labels[2]).startswith(_ERROR_STATUS_PREFIXES))
        # Another region's outage is no error of this node.
        errors = sum(counts[labels] for labels in failed) - self._secret_counts["home-unavailable"]
        return Traffic(
            requests=sum(counts.values()),
            creates=count_requests_with_methods("POST", "PUT"),
            reads=count_requests_with_methods("GET"),
            deletes=count_requests_with_methods("DELETE"),
            errors=errors,
            buckets=dict(merge_histograms(histograms.values()).cumulative_counts),
            secrets={outcome: count for outcome, count in self._secret_counts.items() if count},
        )

    def collect(self) -> Iterator[Metric]:
        names = ("http_request_method", "http_route", "http_response_status_code")
        family = HistogramMetricFamily(
            _HTTP_DURATION_METRIC,
            "Time from reading a request's headers to writing its response.",
            labels=names,
        )
        for labels, (durations, created_ms) in self._series.items():
            values = tuple(map(str, labels))
            family.add_metric(values, *merge_histograms([durations]))
            by_name = dict(zip(names, values, strict=True))
            family.add_sample(f"{_HTTP_DURATION_METRIC}_created", by_name, created_ms / 1000)
        yield family
        native = self._native_request_count
        yield counter(
            "stele_document_requests",
            "Document requests, by whether the native core or Python read or built the documents.",
            {"native": native, "python": self.document_request_totals().requests - native},
            by="path",
        )
        yield counter(
            "stele_secret_requests",
            "Secrets that were created, taken or withdrawn, repeated takes, and rejections by "
            "their problem code.",
            self._secret_counts,
            by="outcome",
        )


class CoordinatorMetrics(Collector):
    """Counts and times coordinator calls by operation and consistency level."""

    def __init__(self, copies: int) -> None:
        #: By operation and consistency level.
        self.histograms = {
            operation: {_EACH_QUORUM_LABEL: DurationHistogram()}
            for operation in ("create", "read", "delete", "take")
        }
        #: By operation and quorum size: calls that need a quorum in this region only.
        self.local_quorum_histograms: dict[str, dict[int, DurationHistogram]] = {
            operation: {} for operation in ("create", "read", "delete")
        }
        self.set_copies(copies)
        #: By operation: calls that need a quorum in each region, as every take does.
        self.each_quorum_histograms = {
            operation: by_level[_EACH_QUORUM_LABEL]
            for operation, by_level in self.histograms.items()
        }

    def set_copies(self, copies: int) -> None:
        """Name the quorum sizes for a replication factor. Each level keeps its counts."""
        level_names = {quorum: str(quorum) for quorum in range(1, copies + 1)}
        level_names |= {copies: "all", copies // 2 + 1: "quorum", 1: "one"}
        for operation, by_quorum in self.local_quorum_histograms.items():
            by_level = self.histograms[operation]
            for quorum, level in level_names.items():
                by_quorum[quorum] = by_level.setdefault(level, DurationHistogram())

    def collect(self) -> Iterator[Metric]:
        yield counter(
            "stele_coordinator_requests",
            "Calls to the coordinator.",
            {
                (operation, level, outcome): count
                for operation, by_level in self.histograms.items()
                for level, durations in by_level.items()
                for outcome, count in durations.count_by_outcome.items()
            },
            by=("op", "consistency", "outcome"),
        )
        yield histogram(
            "stele_coordinator_duration_seconds",
            "Duration of calls to the coordinator.",
            {
                name: merge_histograms(by_level.values())
                for name, by_level in self.histograms.items()
            },
            by="op",
        )
