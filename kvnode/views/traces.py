"""The responses of ``/admin/traces``, and the merging of a trace's parts from several nodes."""

from collections.abc import Iterable, Iterator, Sequence

import msgspec
from msgspec.structs import replace


class SpanView(msgspec.Struct):
    """One span of a trace."""

    #: 16 hexadecimal digits.
    span_id: str
    #: The parent may be absent from the trace, if another process recorded it or it was evicted.
    parent_id: str | None
    name: str
    kind: str
    node: str
    started_us: int
    duration_us: int
    error: str | None
    attributes: dict[str, str | int | float | bool]


class TraceView(msgspec.Struct, omit_defaults=True):
    """A request trace, limited to the spans that the responding node knows about.

    If the trace started on another node, its first known span is an incoming RPC. ``name`` then
    starts with ``rpc.``.
    """

    #: 32 hexadecimal digits.
    trace_id: str
    #: The name, node, start and duration are those of the root span.
    name: str
    node: str
    started_us: int
    duration_us: int
    #: The error code of the earliest span that failed.
    error: str | None
    span_count: int
    nodes: list[str]
    documents: list[str]
    #: Sorted by start time. Omitted when traces are listed.
    spans: list[SpanView] = []
    #: The HTTP status, if the root span is that of a request.
    status: int | None = None
    #: The tenant that owns the documents. Empty for the default tenant.
    tenant: str = ""


class TracesView(msgspec.Struct):
    """Response to ``GET /admin/traces``."""

    node: str
    traces: list[TraceView]
    #: Nodes that did not respond, and whose spans are therefore missing.
    unresponsive_nodes: list[str] = msgspec.field(default_factory=list, name="silent")


def merge_traces(responses: Iterable[TracesView]) -> list[TraceView]:
    """Merge the responses of several processes into one complete view of each trace."""
    by_id: dict[str, list[TraceView]] = {}
    for response in responses:
        for trace in response.traces:
            by_id.setdefault(trace.trace_id, []).append(trace)
    return [_merge_trace_parts(parts) for parts in by_id.values()]


def _merge_trace_parts(parts: Sequence[TraceView]) -> TraceView:
    """Merge several nodes' views of one trace.

    The name and timing should describe the original request, so they come from the view with the
    longest duration. A view that starts with an incoming RPC covers only a part of the request, and
    is used only if there is no other view.
    """
    longest = max(parts, key=lambda part: (not part.name.startswith("rpc."), part.duration_us))
    spans = {span.span_id: span for part in parts for span in part.spans}
    return replace(
        longest,
        # Listed traces omit their spans. Each part is from another process, so counts add up.
        span_count=len(spans) or sum(part.span_count for part in parts),
        error=longest.error or next((part.error for part in parts if part.error), None),
        nodes=list(dict.fromkeys(node for part in (longest, *parts) for node in part.nodes)),
        documents=list(dict.fromkeys(document for part in parts for document in part.documents)),
        spans=sorted(spans.values(), key=lambda span: (span.started_us, span.span_id)),
    )


def walk_spans(spans: Iterable[SpanView]) -> Iterator[tuple[int, SpanView]]:
    """Yield each span with its depth, in depth-first order. Siblings are sorted by start time."""
    ordered = sorted(spans, key=lambda span: span.started_us)
    known = {span.span_id for span in ordered}
    children: dict[str | None, list[SpanView]] = {}
    for span in ordered:
        parent = span.parent_id if span.parent_id in known else None
        children.setdefault(parent, []).append(span)

    stack = [(0, span) for span in reversed(children.get(None, []))]
    while stack:
        depth, span = stack.pop()
        yield depth, span
        nested = children.pop(span.span_id, [])
        stack += [(depth + 1, child) for child in reversed(nested)]
