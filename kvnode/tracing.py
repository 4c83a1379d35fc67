"""Traces show what became of a request, on which nodes, and how long each part of it took.

A trace consists of spans. A span is one part of the work on one node. It has a name, a start, a
duration, attributes, and the id of the span that caused it.

Rules
-----
1. Whether a request is traced is decided once, where it enters. ``CURRENT`` is the span that a task
   works for. It is read where messages are made, and the span's context travels with them. What
   later sends more for a request, when a timer fires or an answer comes, keeps the span itself:
   timers and connections are shared, and run in anybody's context.
2. A span never contains a document's content or an idempotency key.
3. Ids come from Entropy, and times from Clock. Nothing is drawn for requests that are not traced,
   so that a seed of the simulation plays the same history with tracing or without.
4. A span's start is the wall clock's time, but measured with the monotonic clock. So the spans of a
   process are in their true order, to the microsecond. If the two clocks have drifted apart, or the
   wall clock was set, that is corrected at the beginning of the next trace.
5. Each process remembers the spans of its own node that have ended, within a bound
   (``TraceStore``). It keeps the newest traces, and for longer those that failed or were slow.

Source of the model: W3C Trace Context, OpenTelemetry's tracing API.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, Final, Literal

import msgspec

from kvnode.log import Sampler
from kvnode.ports import Clock, Entropy
from kvnode.recent import RecentCache
from kvnode.topology.ids import format_document_id
from kvnode.topology.settings import TraceSettings

TRACE_ID_BYTES: Final = 16
SPAN_ID_BYTES: Final = 8
#: A context is the id of a trace and the id of one of its spans. It is sent to other nodes.
CONTEXT_BYTES: Final = TRACE_ID_BYTES + SPAN_ID_BYTES
#: How many contexts a message may have. A batch may hold records of many traces.
CONTEXTS_MAX: Final = 256
#: How many spans each of the two shelves of a ``TraceStore`` has, and a trace.
BUFFER_SPANS_MAX: Final = 8192
TRACE_SPANS_MAX: Final = 512
#: Those of some 2,000 entries: a region that is away for a day must not fill the memory.
_HOPS_BYTES: Final = 48 * 1024
#: Smaller differences between the clocks are ignored, for the wall clock has whole milliseconds.
_EPOCH_ERROR_US: Final = 2000

#: The value of a span's attribute.
Value = str | int | float | bool
Kind = Literal["server", "client", "internal"]
#: The attribute by which a document's traces are found.
DOCUMENT: Final = "document"


class Span(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A span that has ended. The fields are in their order on the wire."""

    trace_id: bytes
    span_id: bytes
    #: The id of the span that caused it, on this or another node; empty for a trace's first span.
    parent_id: bytes
    name: str
    kind: Kind
    #: The id of the node, or the name of the document service, that recorded the span.
    node: str
    #: Unix time.
    started_us: int
    duration_us: int
    attributes: tuple[tuple[str, Value], ...]
    #: The code of an error; empty if nothing failed.
    error: str

    @property
    def document(self) -> Value | None:
        return next((value for name, value in self.attributes if name == DOCUMENT), None)


@dataclass(slots=True, eq=False)
class OpenSpan:
    tracer: "Tracer"
    #: The ids of the trace and of this span.
    context: bytes
    parent_id: bytes
    #: The wall clock's time when the monotonic clock was 0.
    epoch_us: int
    #: May be replaced by a better name until the span ends.
    name: str
    kind: Kind
    attributes: dict[str, Value]
    started_s: float
    is_ended: bool = False

    @property
    def trace_id(self) -> bytes:
        return self.context[:TRACE_ID_BYTES]

    @property
    def span_id(self) -> bytes:
        return self.context[TRACE_ID_BYTES:]

    def child(self, name: str, kind: Kind = "internal", **attributes: Value) -> "OpenSpan":
        """Begin a span for a part of this one, on this node. It may end later than this one."""
        tracer = self.tracer
        context = self.trace_id + tracer.entropy.random_bytes(SPAN_ID_BYTES)
        began = self.epoch_us, name, kind, attributes, tracer.clock.monotonic_s()
        return OpenSpan(tracer, context, self.span_id, *began)

    def note(self, **attributes: Value) -> None:
        self.attributes |= attributes

    def end(self, error: str = "", *, seconds: float | None = None) -> None:
        """End the span. Only the first call counts.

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
            self.epoch_us + round(self.started_s * 1e6),
            max(0, round(seconds * 1e6)),
            tuple(self.attributes.items()),
            error,
        )
        self.tracer.ended(span)


#: The span that the present task works for; None if its request is not traced.
CURRENT: Final[ContextVar[OpenSpan | None]] = ContextVar("span", default=None)


@contextmanager
def use_span(span: OpenSpan | None) -> Iterator[None]:
    """Make what begins in this block a part of a span, or of none."""
    before = CURRENT.set(span)
    try:
        yield
    finally:
        CURRENT.reset(before)


class Tracer:
    """Decides which requests to a node or a document service are traced, and begins their spans."""

    def __init__(self, node: str, settings: TraceSettings, clock: Clock, entropy: Entropy) -> None:
        self.node = node
        self.clock = clock
        self.entropy = entropy
        self.store = TraceStore()
        #: By the number of an entry in the outbox, the context of the span that has put it there.
        self.hops: RecentCache[bytes] = RecentCache(_HOPS_BYTES)
        #: Called with every span that has ended.
        self.export: Callable[[Span], None] | None = None
        self.slow_s = settings.slow_ms / 1000
        #: The time of the wall clock when the monotonic clock was 0.
        self._epoch_us = 0
        self._ratio = settings.sample_ratio
        #: How many requests it takes until the next one is traced; 0 or less if none ever is.
        #: ``should_sample`` counts a request, and so does whoever answers one without asking it.
        self.until_next_sample = round(1 / self._ratio) if self._ratio else 0
        self._begun = Sampler(settings.per_s_max)
        self._told_late = Sampler(settings.per_s_max)
        self.span_count = 0

    def should_sample(self) -> bool:
        """Return whether to trace a request whose client does not say.

        The number of requests between two traced ones is random. So a client that works in a
        regular rhythm can't escape tracing. A random number is drawn only for each traced request.
        """
        self.until_next_sample -= 1
        if self.until_next_sample:
            return False
        low, high = 0.5 / self._ratio, 1.5 / self._ratio
        self.until_next_sample = max(1, round(self.entropy.uniform(low, high)))
        return True

    def admits(self) -> bool:
        """Whether another request may be traced now, for clients may ask for too many."""
        return self._begun.admit(self.clock.monotonic_s()) is not None

    def admits_late(self) -> bool:
        """Whether a slow or failed request may get a span, although it was not traced."""
        return self._told_late.admit(self.clock.monotonic_s()) is not None

    def begin(
        self,
        name: str,
        kind: Kind,
        *,
        parent: bytes = b"",
        trace_id: bytes = b"",
        started_s: float | None = None,
    ) -> OpenSpan:
        """Begin a trace's first span on this node.

        Args:
            parent: The context of the span on another node that caused it; empty if there is none.
            trace_id: The id of the trace, if it has one and no span yet.
            started_s: When the span began, as a reading of ``Clock.monotonic_s``; None for now.
        """
        trace_id = parent[:TRACE_ID_BYTES] or trace_id or self.entropy.random_bytes(TRACE_ID_BYTES)
        context = trace_id + self.entropy.random_bytes(SPAN_ID_BYTES)
        epoch_us = self.clock.wall_ms() * 1000 - round(self.clock.monotonic_s() * 1e6)
        if not 0 <= self._epoch_us - epoch_us <= _EPOCH_ERROR_US:
            # The wall clock is rounded down, so the largest difference is the most exact one.
            self._epoch_us = epoch_us
        began_s = self.clock.monotonic_s() if started_s is None else started_s
        cause = parent[TRACE_ID_BYTES:]
        return OpenSpan(self, context, cause, self._epoch_us, name, kind, {}, began_s)

    def received(self, contexts: object, name: str) -> list[OpenSpan]:
        """Begin the spans for another node's request, one for each trace. Raises ValueError."""
        if not isinstance(contexts, bytes) or not contexts or len(contexts) % CONTEXT_BYTES:
            raise ValueError("not contexts of traces")
        if len(contexts) > CONTEXTS_MAX * CONTEXT_BYTES:
            raise ValueError("contexts of too many traces")
        starts = range(0, len(contexts), CONTEXT_BYTES)
        parents = (contexts[start : start + CONTEXT_BYTES] for start in starts)
        return [self.begin(name, "server", parent=parent) for parent in parents]

    def ended(self, span: Span) -> None:
        self.span_count += 1
        slow = span.duration_us >= self.slow_s * 1e6
        self.store.add(span, keep=slow or bool(span.error))
        if self.export is not None:
            self.export(span)


class _Shelf(dict[bytes, list[Span]]):
    """Traces in the order of their arrival, with a bound on the number of all their spans."""

    span_count = 0

    def put(self, trace_id: bytes, spans: Sequence[Span]) -> dict[bytes, list[Span]]:
        """Add spans, and take out the oldest traces while there are too many. Returns these."""
        self.setdefault(trace_id, []).extend(spans)
        self.span_count += len(spans)
        removed = {}
        while self.span_count > BUFFER_SPANS_MAX:
            oldest = next(iter(self))
            removed[oldest] = self.pop(oldest)
            self.span_count -= len(removed[oldest])
        return removed


class TraceStore:
    """The traces that a process remembers, with the spans of its own node.

    The number of spans is bounded; each takes about 0.5 KB. New traces are on a first shelf. When
    it is full, the oldest trace is dropped. But if something in that trace failed or was slow, it
    moves to a second shelf, where only other such traces can replace it. At most
    TRACE_SPANS_MAX spans of a trace are kept, for a bulk request may have very many.
    """

    def __init__(self) -> None:
        self._recent, self._kept = _Shelf(), _Shelf()
        #: The ids of the traces on the first shelf that will move to the second.
        self._worth_keeping: set[bytes] = set()

    def __len__(self) -> int:
        return self._recent.span_count + self._kept.span_count

    def add(self, span: Span, *, keep: bool) -> None:
        shelf = self._kept if span.trace_id in self._kept else self._recent
        if keep and shelf is self._recent:
            self._worth_keeping.add(span.trace_id)
        if len(self.trace(span.trace_id)) >= TRACE_SPANS_MAX:
            return
        for trace_id, spans in shelf.put(span.trace_id, [span]).items():
            if shelf is self._recent and trace_id in self._worth_keeping:
                self._worth_keeping.remove(trace_id)
                self._kept.put(trace_id, spans)

    def trace(self, trace_id: bytes) -> list[Span]:
        return self._kept.get(trace_id) or self._recent.get(trace_id, [])

    def traces(self) -> list[list[Span]]:
        """All traces, the newest first, but those that are kept for longer last."""
        return [*reversed(self._recent.values()), *reversed(self._kept.values())]

    def of_document(self, document_id: str) -> list[list[Span]]:
        return [its for its in self.traces() if any(one.document == document_id for one in its)]


#: How many spans an answer to TRACES may have. More would not fit in a frame.
SPANS_MAX: Final = 1000
#: How many traces a node may be asked for at once.
TRACES_MAX: Final = 200


def spans_for(tracer: Tracer, fields: list[Any]) -> list[Span]:
    """This process's answer to TRACES, with trace ids and the id of a document, or none, as fields.

    Raises TypeError or ValueError if they are something else.
    """
    trace_ids, document_id = fields
    if not (isinstance(document_id, bytes) and isinstance(trace_ids, list)):
        raise TypeError("ids are bytes")
    if len(trace_ids) > TRACES_MAX or not all(isinstance(one, bytes) for one in trace_ids):
        raise TypeError("not ids of traces, or too many")
    found = [tracer.store.trace(trace_id) for trace_id in trace_ids]
    if document_id:
        found += tracer.store.of_document(format_document_id(document_id))
    return [span for spans in found for span in spans][:SPANS_MAX]


def spans_to_wire(spans: Iterable[Span]) -> list[Any]:
    plain: list[Any] = list(msgspec.to_builtins(list(spans), builtin_types=(bytes,)))
    return [plain]


def spans_from_wire(fields: list[Any]) -> list[Span]:
    """Return the spans in an answer; none if it is malformed."""
    try:
        return msgspec.convert(fields, tuple[list[Span]])[0]
    except msgspec.ValidationError:
        return []
