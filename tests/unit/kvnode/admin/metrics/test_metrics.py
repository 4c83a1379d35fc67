"""Request metrics, and the rates and percentiles that are derived from them."""

from contextlib import nullcontext
from math import inf

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from prometheus_client import CollectorRegistry

from docservice.tenants import TenantStore
from kvnode.admin.metrics.node import (
    ALL_PEERS_LABEL,
    OTHER_PEERS_LABEL,
    PEERS_PER_METRIC_MAX,
    limit_peer_label_cardinality,
    rpc_durations,
)
from kvnode.admin.metrics.requests import (
    DURATION_BUCKET_BOUNDS_S,
    CoordinatorMetrics,
    DurationHistogram,
    HttpMetrics,
    merge_histograms,
)
from kvnode.errors import DiskLow, StoreError, WriteTimeout
from kvnode.model.record import Create, Record, Tombstone
from kvnode.rpc.connection import ResponseStats
from kvnode.rpc.operations import Op
from kvnode.store import ReadOptions, WriteOptions
from kvnode.topology.ids import NodeId
from kvnode.views.rates import percentile
from tests.support.handcranked import HandCrankedLoop
from tests.support.http import StoppedWallClock
from tests.support.stores import MemoryStore

RECORD = Record(Create(b"x", 5, 0, b"c" * 32, b"f" * 16))
GONE = Record(tombstone=Tombstone(7, 10**12))


@given(st.lists(st.floats(0, 10)), st.lists(st.floats(0, 10)))
def test_histogram_buckets_are_cumulative(some, others):
    """Prometheus expects this. The buckets cover all consistency levels together."""
    count, other = DurationHistogram(), DurationHistogram()
    for span_s in some:
        count.add(span_s)
    for span_s in others:
        other.add_failure(span_s, "write-timeout")
    buckets, total_s = merge_histograms([count, other])
    assert buckets == [
        (str(bound) if bound < inf else "+Inf", sum(span_s <= bound for span_s in some + others))
        for bound in [*DURATION_BUCKET_BOUNDS_S, inf]
    ]
    assert total_s == pytest.approx(sum(some + others))
    assert (count.count_by_outcome["ok"], other.count_by_outcome["ok"]) == (len(some), 0)


@pytest.mark.parametrize("copies", range(1, 10))
def test_each_quorum_size_has_a_distinct_label(copies):
    """The set of labels is fixed, so a client cannot create new series."""
    calls = CoordinatorMetrics(copies)
    counts = [calls.local_quorum_histograms["read"][quorum] for quorum in range(1, copies + 1)]
    names = {id(count): name for name, count in calls.histograms["read"].items()}
    levels = [names[id(count)] for count in counts]
    assert len(set(levels)) == copies
    assert levels[0] == "one"
    assert "each_quorum" not in levels
    if copies > 2:
        assert (levels[copies // 2], levels[copies - 1]) == ("quorum", "all")


@pytest.mark.parametrize(
    ("failure", "outcome"),
    [(None, "ok"), (WriteTimeout("late"), "write-timeout"), (DiskLow("low"), "disk-low")],
)
async def test_each_request_is_counted_once_under_its_outcome(failure, outcome):
    """A create is counted once per document."""
    calls, memory = CoordinatorMetrics(3), MemoryStore(partition=3)
    memory.failure = failure
    store = TenantStore(memory, StoppedWallClock(), calls, bytes(16), None)
    assert store.partition_for_new_id() == 3
    options = WriteOptions(2, sloppy=True)
    everywhere = msgspec.structs.replace(options, quorum_in_each_region=True)
    records = [(bytes(16), RECORD), (bytes(range(16)), RECORD)]
    results = await store.create(records, options, 1.0)
    assert [one if isinstance(one, StoreError) else None for one in results] == [failure] * 2
    for call in (
        store.delete(bytes(16), GONE, everywhere, 1.0, None),
        store.read(bytes(16), ReadOptions(2, sloppy=True), 1.0),
    ):
        with pytest.raises(type(failure)) if failure else nullcontext():
            await call
    counted = {
        (operation, level, how): times
        for operation, levels in calls.histograms.items()
        for level, count in levels.items()
        for how, times in count.count_by_outcome.items()
        if times
    }
    assert counted == {
        ("create", "quorum", outcome): 2,
        ("delete", "each_quorum", outcome): 1,
        ("read", "quorum", outcome): 1,
    }


def _peers(count):
    return [NodeId(f"a{number}") for number in range(count)]


@given(st.lists(st.integers(0, 5), max_size=3 * PEERS_PER_METRIC_MAX))
def test_per_peer_metric_keeps_the_largest_series_and_sums_the_rest(counts):
    """The total must stay correct, because `stele top` and the dashboard add up hint counts."""
    values = dict(zip(_peers(len(counts)), counts, strict=True))
    shown = limit_peer_label_cardinality(values, sum)
    assert sum(shown.values()) == sum(counts)
    if len(counts) <= PEERS_PER_METRIC_MAX:
        assert shown == values
        return
    assert len(shown) <= PEERS_PER_METRIC_MAX + 1
    named = {peer: value for peer, value in shown.items() if peer != OTHER_PEERS_LABEL}
    hidden = [value for peer, value in values.items() if peer not in named]
    assert all(named.values())
    assert max(hidden) <= min(named.values(), default=0) or not any(hidden)


def test_rpc_counters_never_decrease_as_peers_are_added():
    """A counter that decreases is interpreted as a process restart."""
    by_peer = {}
    for number, peer in enumerate(_peers(PEERS_PER_METRIC_MAX + 20), start=1):
        one = ResponseStats()
        one.count, one.total_latency_s = 2, 0.5
        by_peer[peer] = {Op.READ: one}
        sums = rpc_durations(by_peer)
        assert sum(count for count, _ in sums.values()) == 2 * number
        assert {peer for _, peer in sums} == (
            set(by_peer) if number <= PEERS_PER_METRIC_MAX else {ALL_PEERS_LABEL}
        )


BOUNDS = (0.001, 0.005, 0.01, 0.1, 1.0, inf)
_durations = st.lists(st.floats(0.0001, 5.0), min_size=1)


def buckets(durations):
    return [(bound, sum(one <= bound for one in durations)) for bound in BOUNDS]


@given(_durations, st.floats(0.01, 1.0))
def test_estimated_percentile_is_in_the_same_bucket_as_the_true_one(durations, share):
    """A histogram cannot be more precise than its buckets."""
    rank = -(-share * len(durations) // 1)
    true = sorted(durations)[int(rank) - 1]
    upper = next(bound for bound in BOUNDS if true <= bound)
    lower = max((bound for bound in (0.0, *BOUNDS) if bound < true), default=0.0)
    found = percentile(buckets(durations), share)
    assert found is not None
    assert lower <= found <= min(upper, BOUNDS[-2] if upper == inf else upper)


@given(_durations, st.lists(st.floats(0.01, 1.0), min_size=2))
def test_percentiles_are_monotonic_and_undefined_without_samples(durations, shares):
    """Without samples a percentile must not be zero, which would look healthy."""
    found = [percentile(buckets(durations), share) for share in sorted(shares)]
    assert found == sorted(found)
    assert percentile([], 0.5) is percentile(buckets([]), 0.5) is None


def served():
    return HttpMetrics(CollectorRegistry(), HandCrankedLoop())


def test_rates_cover_only_document_requests_between_two_snapshots():
    """Page views and earlier requests do not count. Rejections for overload count as errors."""
    node = served()
    node.observe("GET", "/documents/{id}", 200, 3.0)
    before = node.document_request_totals()
    for _ in range(20):
        node.observe("POST", "/documents", 201, 0.004)
    for status, seconds in ((200, 0.001), (404, 0.001), (503, 0.2), (429, 0.2)):
        node.observe("GET", "/documents/{id}", status, seconds)
    node.observe("DELETE", "/documents/{id}", 204, 0.004)
    node.observe("GET", "/docs", 500, 9.0)
    found = node.document_request_totals().delta_since(before).to_rates(2.0)
    assert (found.requests_per_s, found.errors_per_s) == (12.5, 1.0)
    assert (found.creates_per_s, found.reads_per_s, found.deletes_per_s) == (10.0, 2.0, 0.5)
    assert found.p50_s is not None
    assert found.p99_s is not None
    assert 0.0025 <= found.p50_s <= 0.005
    assert 0.1 <= found.p99_s <= 0.25


def test_secrets_count_as_traffic_and_another_regions_outage_is_no_error():
    node = served()
    node.observe("POST", "/secrets", 201, 0.001)
    node.count_secret_outcome("created")
    before = node.document_request_totals()
    for route, status, outcome in (
        ("/secrets/take", 200, "taken"),
        ("/secrets/take", 404, "invalid-ticket"),
        ("/secrets/status", 503, "home-unavailable"),
        ("/secrets/withdraw", 503, "unavailable"),
    ):
        node.observe("POST", route, status, 0.001)
        node.count_secret_outcome(outcome)
    found = node.document_request_totals().delta_since(before)
    assert (before.creates, found.creates, found.reads, found.deletes) == (1, 0, 1, 3)
    assert found.errors == 1
    assert found.secrets == {"taken": 1, "invalid-ticket": 1, "home-unavailable": 1}


def test_counter_reset_after_a_restart_gives_no_negative_rate():
    """Counters start again from zero after a restart."""
    before, after = served(), served()
    for _ in range(100):
        before.observe("GET", "/documents/{id}", 200, 0.001)
    after.observe("GET", "/documents/{id}", 200, 0.001)
    found = (
        after.document_request_totals().delta_since(before.document_request_totals()).to_rates(1.0)
    )
    assert (found.requests_per_s, found.errors_per_s) == (1.0, 0.0)
