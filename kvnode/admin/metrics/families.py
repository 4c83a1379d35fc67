"""Typed constructors for Prometheus metric families.

Each constructor takes the metric's label names in ``by``. The type of ``value`` depends on the
number of labels, and the overloads let mypy check it:

- no label: a number
- one label: a mapping from the label's value to a number
- several labels: a mapping from a tuple of label values to a number
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple, overload

from prometheus_client import core
from prometheus_client.core import Metric
from prometheus_client.registry import Collector

_TwoLabels = tuple[str, str]
_ThreeLabels = tuple[str, str, str]


class HistogramBuckets(NamedTuple):
    """The cumulative bucket counts and the sum of one Prometheus histogram series."""

    #: Each upper bound, formatted for Prometheus, with the number of observations up to it.
    cumulative_counts: Sequence[tuple[str, float]]
    duration_sum_s: float


class MetricCollector(Collector):
    """A Prometheus collector that calls a function on each scrape."""

    def __init__(self, read: Callable[[], Iterable[Metric]]) -> None:
        self._read_metrics = read

    def collect(self) -> Iterable[Metric]:
        return self._read_metrics()


@overload
def gauge(name: str, help_text: str, value: float) -> Metric: ...
@overload
def gauge[Label: str](
    name: str, help_text: str, value: Mapping[Label, float], *, by: str
) -> Metric: ...
@overload
def gauge(
    name: str, help_text: str, value: Mapping[_TwoLabels, float], *, by: _TwoLabels
) -> Metric: ...
def gauge(
    name: str, help_text: str, value: float | Mapping[Any, float], *, by: str | Sequence[str] = ()
) -> Metric:
    """Build a gauge, which is a value that can rise and fall."""
    family = core.GaugeMetricFamily(name, help_text, labels=_as_tuple(by))
    for labels, number in _label_tuples_and_values(
        value if isinstance(value, Mapping) else {(): value}
    ):
        family.add_metric(labels, number)
    return family


@overload
def counter(name: str, help_text: str, value: float) -> Metric: ...
@overload
def counter[Label: str](
    name: str, help_text: str, value: Mapping[Label, float], *, by: str
) -> Metric: ...
@overload
def counter(
    name: str, help_text: str, value: Mapping[_TwoLabels, float], *, by: _TwoLabels
) -> Metric: ...
@overload
def counter(
    name: str, help_text: str, value: Mapping[_ThreeLabels, float], *, by: _ThreeLabels
) -> Metric: ...
def counter(
    name: str, help_text: str, value: float | Mapping[Any, float], *, by: str | Sequence[str] = ()
) -> Metric:
    """Build a counter, which only grows. The exported name gets the suffix ``_total``."""
    family = core.CounterMetricFamily(name, help_text, labels=_as_tuple(by))
    for labels, number in _label_tuples_and_values(
        value if isinstance(value, Mapping) else {(): value}
    ):
        family.add_metric(labels, number)
    return family


def summary(
    name: str, help_text: str, value: Mapping[_TwoLabels, tuple[int, float]], *, by: _TwoLabels
) -> Metric:
    """Build a summary without quantiles, from the count and the sum of each series."""
    family = core.SummaryMetricFamily(name, help_text, labels=by)
    for labels, (count, total) in _label_tuples_and_values(value):
        family.add_metric(labels, count, total)
    return family


def histogram[Label: str](
    name: str, help_text: str, value: Mapping[Label, HistogramBuckets], *, by: str
) -> Metric:
    """Build a histogram with one label."""
    family = core.HistogramMetricFamily(name, help_text, labels=(by,))
    for labels, buckets in _label_tuples_and_values(value):
        family.add_metric(labels, buckets.cumulative_counts, buckets.duration_sum_s)
    return family


def _label_tuples_and_values[Value](
    values: Mapping[Any, Value],
) -> Iterator[tuple[tuple[str, ...], Value]]:
    return ((_as_tuple(labels), value) for labels, value in values.items())


def _as_tuple(labels: str | Sequence[str]) -> tuple[str, ...]:
    return (labels,) if isinstance(labels, str) else tuple(labels)
