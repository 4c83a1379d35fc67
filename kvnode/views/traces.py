"""Traces as nodes report them (``/admin/traces``), and how to join the parts of several nodes."""

from collections.abc import Iterable, Iterator, Sequence

import msgspec
from msgspec.structs import replace


class SpanView(msgspec.Struct):
    """One span of a trace."""

    #: 16 hexadecimal digits.
    span_id: str
    #: It may be missing in the list: it is a client's or another process's then, or was forgotten.
    parent_id: str | None
    name: str
    kind: str
    node: str
    started_us: int
    duration_us: int
    error: str | None
    attributes: dict[str, str | int | float | bool]


class TraceView(msgspec.Struct, omit_defaults=True):
    """One trace, as far as the node that answers knows it.

    If its name begins with ``rpc.``, another node began it, and this one only took part.
    """

    #: 32 hexadecimal digits.
    trace_id: str
    #: These are of its first span.
    name: str
    node: str
    started_us: int
    duration_us: int
    #: The code of the first span that failed, by time.
    error: str | None
    span_count: int
    nodes: list[str]
    documents: list[str]
    #: By the time when they began; empty in a list of traces.
    spans: list[SpanView] = []


class TracesView(msgspec.Struct):
    """Response to ``GET /admin/traces``."""

    node: str
    traces: list[TraceView]
    #: Nodes that were asked for their spans, and did not answer.
    silent: list[str] = []


def together(answers: Iterable[TracesView]) -> list[TraceView]:
    """Traces of several processes, each with all that any of them knows of it."""
    by_id: dict[str, list[TraceView]] = {}
    for answer in answers:
        for trace in answer.traces:
            by_id.setdefault(trace.trace_id, []).append(trace)
    return [_joined(parts) for parts in by_id.values()]


def _joined(parts: Sequence[TraceView]) -> TraceView:
    """Merge parts of one trace. It gets the name of the longest part that is no ``rpc.`` call."""
    longest = max(parts, key=lambda part: (not part.name.startswith("rpc."), part.duration_us))
    spans = {span.span_id: span for part in parts for span in part.spans}
    return replace(
        longest,
        # Without their spans, the parts are of different processes.
        span_count=len(spans) or sum(part.span_count for part in parts),
        error=longest.error or next((part.error for part in parts if part.error), None),
        nodes=list(dict.fromkeys(node for part in (longest, *parts) for node in part.nodes)),
        documents=list(dict.fromkeys(one for part in parts for one in part.documents)),
        spans=sorted(spans.values(), key=lambda span: (span.started_us, span.span_id)),
    )


def by_cause(spans: Iterable[SpanView]) -> Iterator[tuple[int, SpanView]]:
    """Each span after the span that caused it, with its depth; siblings in order of their start."""
    ordered = sorted(spans, key=lambda span: span.started_us)
    known = {span.span_id for span in ordered}
    children: dict[str | None, list[SpanView]] = {}
    for span in ordered:
        parent = span.parent_id if span.parent_id in known else None
        children.setdefault(parent, []).append(span)

    waiting = [(0, span) for span in reversed(children.get(None, []))]
    while waiting:
        depth, span = waiting.pop()
        yield depth, span
        below = children.pop(span.span_id, [])
        waiting += [(depth + 1, child) for child in reversed(below)]
