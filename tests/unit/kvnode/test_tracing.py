"""Tracing: which requests are sampled, how traces are stored, and how they are exported."""

import asyncio
import contextvars
import threading
from unittest.mock import patch

import msgspec
import pytest
import structlog
from hypothesis import given
from hypothesis import strategies as st
from opentelemetry.exporter.otlp.proto.http import trace_exporter
from structlog.testing import LogCapture

from kvnode import tracing
from kvnode.admin import otlp
from kvnode.admin.otlp import OtlpExporter, export_spans
from kvnode.admin.traces import TraceEndpoints
from kvnode.errors import CannotStart, MalformedAdminRequest
from kvnode.rpc.connection import RpcFailure, parse_outcome
from kvnode.rpc.operations import Op
from kvnode.rpc.response_types import FoundSpans
from kvnode.topology.ids import NodeId, format_document_id
from kvnode.topology.settings import TraceSettings
from kvnode.tracing import (
    SPAN_CONTEXT_BYTES,
    SPAN_CONTEXTS_PER_MESSAGE_MAX,
    Span,
    Tracer,
    TraceStore,
    find_requested_spans,
)
from kvnode.views.traces import SpanView, TracesView, merge_traces, walk_spans
from tests.support.wire import received

#: A document id, as bytes and as text.
DOCUMENT = bytes(range(16))
DOCUMENT_ID = format_document_id(DOCUMENT)


class Clocks:
    def __init__(self):
        self.wall = 1_767_225_600_000
        self.monotonic = 50.0

    def now_ms(self):
        return self.wall

    def monotonic_s(self):
        return self.monotonic

    def advance(self, seconds):
        self.wall += round(seconds * 1000)
        self.monotonic += seconds


class Draws:
    """An ``Entropy`` that counts its calls, and returns the middle of every range."""

    def __init__(self):
        self.count = 0

    def random_bytes(self, count):
        self.count += 1
        return self.count.to_bytes(count, "big")

    def uniform(self, low, high):
        self.count += 1
        return (low + high) / 2


def new_tracer(node="a1", **settings):
    clocks, draws = Clocks(), Draws()
    return Tracer(node, TraceSettings(**settings), clocks, draws), clocks, draws


def span(trace, number=0, *, parent=0, document="", **rest):
    attributes = (("document", document),) if document else ()
    ids = {
        "trace_id": trace.to_bytes(16, "big"),
        "span_id": (trace * 1000 + number + 1).to_bytes(8, "big"),
        "parent_id": (trace * 1000 + parent).to_bytes(8, "big") if parent else b"",
    }
    plain = {
        "name": "part", "kind": "internal", "node": "a1", "started_us": number, "duration_us": 1,
        "attributes": attributes, "error": "",
    }  # fmt: skip
    return Span(**(ids | plain | rest))


@given(ratio=st.floats(0.001, 1.0), requests=st.integers(1, 5000))
def test_sampling_matches_the_configured_ratio(ratio, requests):
    """The ratio holds over many requests, and an untraced request draws no random bytes."""
    tracer, _, draws = new_tracer(sample_ratio=ratio)
    taken = sum(tracer.should_sample() for _ in range(requests))
    assert draws.count == taken
    assert requests * ratio * 0.6 - 1 <= taken <= requests * ratio * 1.5 + 1


@pytest.mark.parametrize("ratio", [1e-30, 5e-324])
def test_tiny_sample_ratio_samples_no_request(ratio):
    tracer, _, _ = new_tracer(sample_ratio=ratio)
    assert not any(tracer.should_sample() for _ in range(100))


def test_trace_rate_and_number_of_incoming_trace_contexts_are_limited():
    never, _, draws = new_tracer(sample_ratio=0)
    assert (any(never.should_sample() for _ in range(3000)), draws.count) == (False, 0)
    tracer, clocks, _ = new_tracer(per_s_max=3)
    assert [tracer.may_start_trace() for _ in range(5)] == [True, True, True, False, False]
    clocks.advance(1.0)
    assert tracer.may_start_trace()
    assert (
        len(
            tracer.begin_spans_from_contexts(
                bytes(SPAN_CONTEXT_BYTES * SPAN_CONTEXTS_PER_MESSAGE_MAX), "rpc.merge"
            )
        )
        == SPAN_CONTEXTS_PER_MESSAGE_MAX
    )
    for contexts in (
        b"",
        b"x",
        bytes(SPAN_CONTEXT_BYTES * (SPAN_CONTEXTS_PER_MESSAGE_MAX + 1)),
        "text",
        None,
        7,
    ):
        with pytest.raises(ValueError, match=r"(malformed|more than \d+) trace contexts"):
            tracer.begin_spans_from_contexts(contexts, "rpc.merge")


def test_span_times_are_unaffected_by_wall_clock_steps():
    """Durations use the monotonic clock, and a child span starts after its parent."""
    tracer, clocks, _ = new_tracer()
    whole = tracer.begin_span("whole", "server")
    clocks.advance(0.0004)
    clocks.wall -= 3_600_000
    part = whole.start_child("part", peer="a2")
    clocks.monotonic += 0.002
    part.end("timeout")
    part.end()
    whole.end()
    first, second = tracer.store.spans_of_trace(whole.trace_id)
    assert (first.name, first.error, first.parent_id) == ("part", "timeout", second.span_id)
    assert first.attributes == (("peer", "a2"),)
    assert first.started_us - second.started_us == 400
    assert (first.duration_us, second.duration_us) == (2000, 2400)
    assert tracer.begin_span("next", "server").wall_clock_offset_us < whole.wall_clock_offset_us


_spans = st.lists(st.tuples(st.integers(1, 12), st.booleans()), max_size=120)


@given(_spans)
def test_trace_store_is_bounded_and_evicts_the_oldest_first(added):
    """Both tiers of the store and each trace are bounded, and no span is stored twice."""
    with patch.multiple(tracing, SPANS_PER_BUFFER_MAX=7, SPANS_PER_TRACE_MAX=3):
        store = TraceStore()
        for number, (trace, keep) in enumerate(added):
            store.add(span(trace, number), keep=keep)
            held = [one for spans in store.traces() for one in spans]
            assert len(held) == len(store) <= 14
            assert len({one.span_id for one in held}) == len(held)
            assert all(len(spans) <= 3 for spans in store.traces())
            assert all(store.spans_of_trace(spans[0].trace_id) == spans for spans in store.traces())


def test_failed_and_slow_traces_are_retained_longer(monkeypatch):
    """Operators need these most, so ordinary traces evict only each other."""
    monkeypatch.setattr(tracing, "SPANS_PER_BUFFER_MAX", 5)
    tracer, clocks, _ = new_tracer(slow_ms=100)
    slow, failed = tracer.begin_span("slow", "server"), tracer.begin_span("failed", "server")
    clocks.advance(0.1)
    slow.end()
    failed.end("unavailable")
    for _ in range(50):
        tracer.begin_span("ordinary", "server").end()
    assert (
        len(tracer.store.spans_of_trace(slow.trace_id))
        == len(tracer.store.spans_of_trace(failed.trace_id))
        == 1
    )
    assert len(tracer.store) <= 10
    for _ in range(50):
        tracer.begin_span("other", "server").end("unavailable")
    assert tracer.store.spans_of_trace(slow.trace_id) == []


class OtherNodes:
    """A ``Requester`` that queries tracers. A node without a tracer does not respond."""

    def __init__(self, **tracers):
        self.tracers = tracers

    async def send_all(self, nodes, op, fields):
        assert op is Op.TRACES
        return [(node, self._answer(node, fields)) for node in nodes]

    def _answer(self, node, fields):
        tracer = self.tracers[node]
        if tracer is None:
            return RpcFailure("timeout", "", may_have_executed=True)
        return received(
            Op.TRACES,
            FoundSpans(find_requested_spans(tracer, fields.trace_ids, fields.document_id)),
        )


def views(own, **others):
    names = list(map(NodeId, others))
    return TraceEndpoints(own, OtherNodes(**others), lambda: names)


def shown(view):
    return msgspec.json.decode(msgspec.json.encode(view), type=TracesView)


def test_spans_of_a_document_are_collected_from_all_responding_nodes():
    """This includes spans from nodes that do not know which document the trace is about."""
    tracers = [new_tracer(name)[0] for name in ("a1", "a2", "b1")]
    tracers[1].store.add(span(7, 1, document=DOCUMENT_ID, node="a2"), keep=False)
    tracers[2].store.add(span(7, 2, parent=2, node="b1"), keep=False)
    tracers[0].store.add(span(8, 3, document="another"), keep=False)
    view = views(tracers[0], a2=tracers[1], a3=None, b1=tracers[2])
    found = shown(asyncio.run(view.list_traces({"document": DOCUMENT_ID})))
    assert found.unresponsive_nodes == ["a3"]
    ((trace),) = found.traces
    assert [(one.node, one.parent_id) for one in trace.spans] == [
        ("a2", None),
        ("b1", trace.spans[0].span_id),
    ]
    assert (trace.nodes, trace.documents) == (["a2", "b1"], [DOCUMENT_ID])
    assert shown(asyncio.run(view.get_trace(trace.trace_id))).traces[0].spans == trace.spans
    assert shown(asyncio.run(view.get_trace("0" * 31 + "9"))).traces == []


def test_trace_list_is_ordered_by_start_time_or_by_duration_as_requested():
    """The list is local to the process, because it must not query all nodes every second."""
    tracer = new_tracer()[0]
    for number, duration_us in enumerate([30, 10, 20]):
        tracer.store.add(span(number + 1, number, duration_us=duration_us), keep=False)
    view = views(tracer, a2=None)
    newest = shown(asyncio.run(view.list_traces({})))
    slowest = shown(asyncio.run(view.list_traces({"order": "slowest", "limit": "2"})))
    assert [trace.duration_us for trace in newest.traces] == [20, 10, 30]
    assert [trace.duration_us for trace in slowest.traces] == [30, 20]
    assert (newest.traces[0].spans, newest.unresponsive_nodes) == ([], [])


@pytest.mark.slow
@given(st.recursive(st.none() | st.binary() | st.integers() | st.text(), st.lists))
def test_malformed_spans_from_another_node_are_skipped(answer):
    """A view must not fail because one node runs another release."""
    assert isinstance(parse_outcome(Op.TRACES, [answer]), RpcFailure) or isinstance(answer, list)
    with pytest.raises((TypeError, ValueError)):
        find_requested_spans(new_tracer()[0], [answer, None])


def test_rejects_invalid_query_parameters_and_trace_ids():
    view = views(new_tracer()[0])
    one_of = [("limit", "0"), ("limit", "²"), ("limit", "501"), ("order", "x"), ("a", "")]
    asked = [view.list_traces({name: text}) for name, text in [*one_of, ("document", "x")]]
    asked += [view.get_trace(text) for text in ("x" * 32, "A" * 32, "a" * 31, "a" * 33, "a " * 16)]
    for answer in asked:
        with pytest.raises(MalformedAdminRequest):
            asyncio.run(answer)


@given(st.lists(st.integers(-1, 20), max_size=20))
def test_every_span_is_shown_once_after_its_parent(parents):
    """Parents may be missing. Cycles are not tested, because honest nodes cannot produce them."""
    spans = [
        SpanView(
            str(number), str(parent) if parent >= 0 else None, "", "internal", "a1", number, 1,
            None, {},
        )
        for number, parent in enumerate(parents)
        if parent < number or parent >= len(parents)
    ]  # fmt: skip
    order = list(walk_spans(spans))
    assert sorted(int(one.span_id) for _, one in order) == [int(one.span_id) for one in spans]
    depths = {}
    for depth, one in order:
        assert depth == depths.get(one.parent_id, -1) + 1
        depths[one.span_id] = depth


@given(st.lists(st.lists(st.integers(1, 12), max_size=12), min_size=1, max_size=3))
def test_trace_is_reassembled_from_spans_on_several_nodes(known):
    """Each span appears once and in order, and the trace is named after the client's request."""
    answers = []
    for number, ids in enumerate(known):
        tracer = new_tracer(f"p{number}")[0]
        for one in dict.fromkeys(ids):
            name = "POST /documents" if one == 1 else "rpc.merge"
            tracer.store.add(span(5, one, name=name, started_us=one), keep=False)
        answers.append(shown(asyncio.run(views(tracer).get_trace(span(5, 1).trace_id.hex()))))
    expected = sorted({one for ids in known for one in ids})
    traces = merge_traces(answers)
    assert [one.span_count for one in traces] == ([len(expected)] if expected else [])
    for trace in traces:
        assert [one.started_us for one in trace.spans] == expected
        assert trace.name == ("POST /documents" if 1 in expected else "rpc.merge")


@pytest.fixture(autouse=True)
def no_pause(monkeypatch):
    """Export each batch as soon as it exists."""
    monkeypatch.setattr(otlp, "EXPORT_INTERVAL_S", 0.001)
    monkeypatch.setattr(otlp, "SPANS_PER_BATCH", 4)


class Receiver:
    def __init__(self):
        self.batches = []
        self.up = True
        self.error = None
        self.may_answer = threading.Event()
        self.may_answer.set()
        self.logged = LogCapture()

    def send(self, spans):
        self.may_answer.wait()
        if self.error is not None:
            raise self.error
        self.batches.append(spans)
        return self.up

    def exporter(self, queue_max=100):
        log = structlog.wrap_logger(
            None,
            processors=[self.logged],
            wrapper_class=structlog.make_filtering_bound_logger("info"),
        )
        return OtlpExporter(self.send, queue_max=queue_max, log=log)

    @property
    def spans(self):
        return [one for batch in self.batches for one in batch]

    @property
    def events(self):
        return [line["event"] for line in self.logged.entries]


async def until_sent(exporter):
    async with asyncio.timeout(60):
        while exporter.queue:  # noqa: ASYNC110 (it tells nobody)
            await asyncio.sleep(0)


async def test_spans_are_exported_in_ordered_batches():
    """The remaining spans are exported when the process stops."""
    receiver = Receiver()
    exporter = receiver.exporter()
    sent = [span(1, number) for number in range(10)]
    for one in sent[:9]:
        exporter.put(one)
    await until_sent(exporter)
    exporter.put(sent[9])
    await exporter.stop()
    assert receiver.spans == sent
    assert max(map(len, receiver.batches)) <= 4
    assert (exporter.sent_count, exporter.lost_count, exporter.overflow_count) == (10, 0, 0)


async def test_spans_are_dropped_to_bound_memory_while_the_collector_hangs():
    """Once the queue is full, further spans are counted and dropped."""
    receiver = Receiver()
    receiver.may_answer.clear()
    exporter = receiver.exporter(queue_max=6)
    for number in range(50):
        exporter.put(span(1, number))
        assert len(exporter.queue) <= 6
    receiver.may_answer.set()
    await exporter.stop()
    assert len(receiver.spans) + exporter.overflow_count == 50
    assert exporter.overflow_count >= 40


async def test_flapping_collector_does_not_flood_the_log():
    """One line reports the outage and one the recovery, and then none for a minute.

    Regression: version 1.27 of the library raises when nothing listens, which stopped the export.
    """
    receiver = Receiver()
    exporter = receiver.exporter()
    for number in range(40):
        receiver.error = None if receiver.error else ConnectionError("refused")
        exporter.put(span(1, number))
        await until_sent(exporter)
    await exporter.stop()
    assert receiver.events == ["trace.dropped", "trace.exported"]
    assert receiver.logged.entries[0]["reason"] == "ConnectionError"
    assert exporter.sent_count + exporter.lost_count == 40


async def test_invalid_otlp_settings_are_reported_at_startup(monkeypatch):
    """The library reads them from the environment, and which ones it checks is up to it."""

    def refuse(*_, **__):
        raise RuntimeError("no such credential provider")

    monkeypatch.setattr(trace_exporter, "OTLPSpanExporter", refuse)
    settings = TraceSettings(otlp_endpoint="https://127.0.0.1:1")
    with pytest.raises(CannotStart, match="OTEL_EXPORTER_OTLP"):
        async with export_spans(new_tracer()[0], settings, structlog.get_logger()):
            pass


async def test_without_an_endpoint_nothing_is_exported():
    tracer, _, _ = new_tracer()
    async with export_spans(tracer, TraceSettings(), structlog.get_logger()) as exporter:
        assert exporter is None
        assert tracer.export is None


async def test_error_for_a_missing_otel_library_includes_the_install_command(monkeypatch):
    """The error is raised at startup, not at the first trace."""
    monkeypatch.setitem(__import__("sys").modules, "opentelemetry.sdk.resources", None)
    settings = TraceSettings(otlp_endpoint="http://127.0.0.1:1")
    with pytest.raises(CannotStart, match=r"pip install '\.\[otel\]'"):
        async with export_spans(new_tracer()[0], settings, structlog.get_logger()):
            pass


def test_abandoned_request_can_be_closed_in_another_context():
    """The garbage collector does that to the requests of a simulated machine that has crashed."""

    def request():
        with tracing.use_span(object()):
            yield

    contextvars.copy_context().run(next, abandoned := request())
    abandoned.close()
    assert tracing.CURRENT_SPAN.get() is None
