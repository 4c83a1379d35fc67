"""Distributed tracing: which nodes handled a request, and how long each step took.

A trace consists of spans. A span is one step of the work on one node. It has a name, a start time,
a duration, attributes, and the id of its parent span.

Rules
-----
1. The sampling decision is made once, where the request enters. ``CURRENT_SPAN`` holds a task's
   active span. Each RPC message carries the ids of the span that was active when the message was
   built. Code that sends from a timer or a response callback must save the span beforehand. Timers
   and connections are shared between requests, so ``CURRENT_SPAN`` is arbitrary there.
2. A span never contains a document's content or an idempotency key.
3. Ids and times come from the interfaces in ``kvnode.runtime.ports``. Untraced requests draw no
   random numbers, so a simulation seed produces the same history with and without tracing.
4. A span's start is reported as wall time but measured with the monotonic clock, so a process's
   spans are correctly ordered to the microsecond. If the two clocks drift apart, or the wall clock
   is set, the offset between them is corrected at the start of the next trace.
5. Each process keeps a limited number of its own finished spans (``TraceStore``). It keeps the
   newest traces, and keeps failed and slow ones for longer.

Source of the model: W3C Trace Context, OpenTelemetry's tracing API.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from itertools import chain, repeat
from typing import Final, Literal

import msgspec

from kvnode.runtime.log import LogRateLimiter
from kvnode.runtime.ports import Clock, Entropy
from kvnode.runtime.recent import ApproximateLruCache
from kvnode.topology.ids import format_document_id
from kvnode.topology.settings import TraceSettings

#: Limits the mean number of requests between two sampled ones, which must fit a machine word.
_REQUESTS_BETWEEN_SAMPLES_MAX: Final = 2**60
TRACE_ID_BYTES: Final = 16
SPAN_ID_BYTES: Final = 8
#: A context is a trace id followed by a span id. It is propagated to other nodes.
SPAN_CONTEXT_BYTES: Final = TRACE_ID_BYTES + SPAN_ID_BYTES
#: The limit on contexts per message. A batch may hold records of many traces.
SPAN_CONTEXTS_PER_MESSAGE_MAX: Final = 256
#: The limits on spans in each of a ``TraceStore``'s two buffers, and in one trace.
SPANS_PER_BUFFER_MAX: Final = 8192
SPANS_PER_TRACE_MAX: Final = 512
#: Room for the contexts of about 2,000 outbox entries. A region that is down for a day must not
#: exhaust memory.
_SPAN_CONTEXT_CACHE_BYTES_MAX: Final = 48 * 1024
#: Smaller offsets between the clocks are ignored, because the wall clock is read in milliseconds.
_WALL_CLOCK_DRIFT_TOLERANCE_US: Final = 2000

#: The value of a span's attribute.
AttributeValue = str | int | float | bool
SpanKind = Literal["server", "client", "internal"]
#: The name of the attribute that is used to find a document's traces.
DOCUMENT_ID_ATTRIBUTE: Final = "document"


class Span(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A finished trace span. It is sent as an array, so the order of the fields must not change."""

    trace_id: bytes
    span_id: bytes
    #: The id of the parent span, on this or another node; empty for a root span.
    parent_id: bytes
    name: str
    kind: SpanKind
    #: The id of the node, or the name of the document service, that recorded the span.
    node: str
    #: The start, as Unix time in microseconds.
    started_us: int
    duration_us: int
    attributes: tuple[tuple[str, AttributeValue], ...]
    #: The code of an error; empty if nothing failed.
    error: str

    @property
    def document_id(self) -> AttributeValue | None:
        return next(
            (value for name, value in self.attributes if name == DOCUMENT_ID_ATTRIBUTE), None
        )


@dataclass(slots=True, eq=False)
class OpenSpan:
    """A span that has started and not yet finished."""

    tracer: Tracer
    #: The ids of the trace and of this span.
    context: bytes
    parent_id: bytes
    #: The wall time at which the monotonic clock read 0.
    wall_clock_offset_us: int
    #: May be replaced by a better name until the span ends.
    name: str
    kind: SpanKind
    attributes: dict[str, AttributeValue]
    started_s: float
    is_ended: bool = False

    @property
    def trace_id(self) -> bytes:
        return self.context[:TRACE_ID_BYTES]

    @property
    def span_id(self) -> bytes:
        return self.context[TRACE_ID_BYTES:]

    def start_child(
        self, name: str, kind: SpanKind = "internal", **attributes: AttributeValue
    ) -> OpenSpan:
        """Start a child span on this node. It may outlive its parent."""
        tracer = self.tracer
        context = self.trace_id + tracer.entropy.random_bytes(SPAN_ID_BYTES)
        arguments = self.wall_clock_offset_us, name, kind, attributes, tracer.clock.monotonic_s()
        return OpenSpan(tracer, context, self.span_id, *arguments)

    def set_attributes(self, **attributes: AttributeValue) -> None:
        self.attributes |= attributes

    def end(self, error: str = "", *, seconds: float | None = None) -> None:
        """End the span. Later calls have no effect.

        Args:
            error: The code of an error; empty if nothing failed.
            seconds: How long it took; None to measure until now.
        """
        if self.is_ended:
            return
        self.is_ended = True
        if seconds is None:
            seconds = self.tracer.clock.monotonic_s() - self.started_s
        span = Span(
            self.trace_id,
            self.span_id,
            self.parent_id,
            self.name,
            self.kind,
            self.tracer.node,
            self.wall_clock_offset_us + round(self.started_s * 1e6),
            max(0, round(seconds * 1e6)),
            tuple(self.attributes.items()),
            error,
        )
        self.tracer.record_span(span)


#: The current task's active span; None if its request is not traced.
CURRENT_SPAN: Final[ContextVar[OpenSpan | None]] = ContextVar("span", default=None)


@contextmanager
def use_span(span: OpenSpan | None) -> Iterator[None]:
    """Make ``span`` the active span within this block. None disables tracing there."""
    before = CURRENT_SPAN.set(span)
    try:
        yield
    finally:
        # The garbage collector closes an abandoned request in another context, which has nothing to
        # reset. An error here would make that request's callers run again.
        with suppress(ValueError):
            CURRENT_SPAN.reset(before)


class Tracer:
    """Samples the requests of a node or a document service, and starts their spans."""

    def __init__(self, node: str, settings: TraceSettings, clock: Clock, entropy: Entropy) -> None:
        self.node = node
        self.clock = clock
        self.entropy = entropy
        self.store = TraceStore()
        #: The context of the span that appended each outbox entry, by sequence number.
        self.outbox_span_contexts: ApproximateLruCache[bytes] = ApproximateLruCache(
            _SPAN_CONTEXT_CACHE_BYTES_MAX
        )
        #: Called with every finished span.
        self.export: Callable[[Span], None] | None = None
        #: The wall time at which the monotonic clock read 0.
        self._wall_clock_offset_us = 0
        self.span_count = 0
        self.apply_settings(settings)

    def apply_settings(self, settings: TraceSettings) -> None:
        """Restart the sampling with new settings. This replaces ``should_sample``."""
        self.slow_threshold_s = settings.slow_ms / 1000
        self.sample_ratio = settings.sample_ratio
        #: Returns whether to trace a request whose client has made no sampling decision. Every
        #: request calls this, so it runs no Python code between two sampled requests.
        self.should_sample: Callable[[], bool] = chain.from_iterable(
            self._sampling_decisions()
        ).__next__
        self._trace_limiter = LogRateLimiter(settings.per_s_max)
        self._unsampled_span_limiter = LogRateLimiter(settings.per_s_max)

    def _sampling_decisions(self) -> Iterator[Iterable[bool]]:
        """Yield whether to trace each request: a run of False values, then one True, and so on.

        ``should_sample`` returns these values one at a time. The gap between sampled requests is
        random, so a client with a periodic pattern cannot escape sampling. A random number is drawn
        only once per sampled request.
        """
        if not self.sample_ratio:
            yield repeat(False)
        mean_gap = min(1 / self.sample_ratio, _REQUESTS_BETWEEN_SAMPLES_MAX)
        gap = round(mean_gap)
        while True:
            yield repeat(False, gap - 1)
            gap = max(1, round(self.entropy.uniform(0.5 * mean_gap, 1.5 * mean_gap)))
            yield (True,)

    def may_start_trace(self) -> bool:
        """Return whether the rate limit allows a new trace.

        The limit also applies to traces that a client requests.
        """
        return self._trace_limiter.try_admit_event(self.clock.monotonic_s()) is not None

    def may_record_slow_or_failed_span(self) -> bool:
        """Return whether the rate limit allows one more span for a request that was not sampled.

        Such a span is recorded afterwards if the request was slow or failed.
        """
        return self._unsampled_span_limiter.try_admit_event(self.clock.monotonic_s()) is not None

    def begin_span(
        self,
        name: str,
        kind: SpanKind,
        *,
        parent: bytes = b"",
        trace_id: bytes = b"",
        started_s: float | None = None,
    ) -> OpenSpan:
        """Start a trace's first span on this node.

        Args:
            parent: The context of the parent span on another node; empty for a root span.
            trace_id: The trace's id, if it has an id but no span yet.
            started_s: The start, as a reading of ``Clock.monotonic_s``; None means now.
        """
        trace_id = parent[:TRACE_ID_BYTES] or trace_id or self.entropy.random_bytes(TRACE_ID_BYTES)
        context = trace_id + self.entropy.random_bytes(SPAN_ID_BYTES)
        wall_clock_offset_us = self.clock.now_ms() * 1000 - round(self.clock.monotonic_s() * 1e6)
        if (
            not 0
            <= self._wall_clock_offset_us - wall_clock_offset_us
            <= _WALL_CLOCK_DRIFT_TOLERANCE_US
        ):
            # The wall clock is rounded down, so the largest offset is the most accurate.
            self._wall_clock_offset_us = wall_clock_offset_us
        began_s = self.clock.monotonic_s() if started_s is None else started_s
        parent_id = parent[TRACE_ID_BYTES:]
        return OpenSpan(
            self, context, parent_id, self._wall_clock_offset_us, name, kind, {}, began_s
        )

    def begin_spans_from_contexts(self, contexts: object, name: str) -> list[OpenSpan]:
        """Start a span for each trace context in a peer's request. Raises ValueError."""
        if not isinstance(contexts, bytes) or not contexts or len(contexts) % SPAN_CONTEXT_BYTES:
            raise ValueError(
                f"malformed trace contexts: expected a byte string with {SPAN_CONTEXT_BYTES} bytes "
                "per context"
            )
        if len(contexts) > SPAN_CONTEXTS_PER_MESSAGE_MAX * SPAN_CONTEXT_BYTES:
            raise ValueError(
                f"the request has more than {SPAN_CONTEXTS_PER_MESSAGE_MAX} trace contexts"
            )
        starts = range(0, len(contexts), SPAN_CONTEXT_BYTES)
        parents = (contexts[start : start + SPAN_CONTEXT_BYTES] for start in starts)
        return [self.begin_span(name, "server", parent=parent) for parent in parents]

    def record_span(self, span: Span) -> None:
        self.span_count += 1
        slow = span.duration_us >= self.slow_threshold_s * 1e6
        self.store.add(span, keep=slow or bool(span.error))
        if self.export is not None:
            self.export(span)


class _TraceBuffer(dict[bytes, list[Span]]):
    """Traces in order of arrival, with a limit on their total number of spans."""

    span_count = 0

    def put(self, trace_id: bytes, spans: Sequence[Span]) -> dict[bytes, list[Span]]:
        """Add spans to a trace. Evicts and returns the oldest traces if the limit is exceeded."""
        self.setdefault(trace_id, []).extend(spans)
        self.span_count += len(spans)
        removed = {}
        while self.span_count > SPANS_PER_BUFFER_MAX:
            oldest = next(iter(self))
            removed[oldest] = self.pop(oldest)
            self.span_count -= len(removed[oldest])
        return removed


class TraceStore:
    """The in-memory store of this process's finished spans.

    The number of spans is limited; each takes about 0.5 KB. New traces go into a first buffer,
    which evicts its oldest trace when it is full. An evicted trace with a failed or slow span moves
    to a second buffer, where only other such traces can displace it. At most SPANS_PER_TRACE_MAX
    spans are kept per trace, because a bulk request can have very many.
    """

    def __init__(self) -> None:
        self._recent_traces, self._slow_or_failed_traces = _TraceBuffer(), _TraceBuffer()
        #: The ids of the traces in the first buffer that will move to the second.
        self._trace_ids_to_retain: set[bytes] = set()

    def __len__(self) -> int:
        return self._recent_traces.span_count + self._slow_or_failed_traces.span_count

    def add(self, span: Span, *, keep: bool) -> None:
        buffer = (
            self._slow_or_failed_traces
            if span.trace_id in self._slow_or_failed_traces
            else self._recent_traces
        )
        if keep and buffer is self._recent_traces:
            self._trace_ids_to_retain.add(span.trace_id)
        if len(self.spans_of_trace(span.trace_id)) >= SPANS_PER_TRACE_MAX:
            return
        for trace_id, spans in buffer.put(span.trace_id, [span]).items():
            if buffer is self._recent_traces and trace_id in self._trace_ids_to_retain:
                self._trace_ids_to_retain.remove(trace_id)
                self._slow_or_failed_traces.put(trace_id, spans)

    def spans_of_trace(self, trace_id: bytes) -> list[Span]:
        return self._slow_or_failed_traces.get(trace_id) or self._recent_traces.get(trace_id, [])

    def traces(self) -> list[list[Span]]:
        """Return the recent traces, then the older slow or failed ones, each newest first."""
        return [
            *reversed(self._recent_traces.values()),
            *reversed(self._slow_or_failed_traces.values()),
        ]

    def traces_of_document(self, document_id: str) -> list[list[Span]]:
        return [
            spans
            for spans in self.traces()
            if any(span.document_id == document_id for span in spans)
        ]


#: The limit on spans in a response to TRACES. More would not fit in a frame.
SPANS_PER_RESPONSE_MAX: Final = 1000
#: The limit on trace ids in one TRACES request.
TRACE_IDS_PER_REQUEST_MAX: Final = 200


def find_requested_spans(tracer: Tracer, trace_ids: list[bytes], document_id: bytes) -> list[Span]:
    """Return the local spans of some traces, and those of a document unless its id is empty."""
    found = [tracer.store.spans_of_trace(trace_id) for trace_id in trace_ids]
    if document_id:
        found += tracer.store.traces_of_document(format_document_id(document_id))
    return [span for spans in found for span in spans][:SPANS_PER_RESPONSE_MAX]
