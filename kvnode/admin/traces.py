"""Serves ``GET /admin/traces``. Each response is a ``TracesView``.

By default it lists the traces in this process's memory, without querying other nodes::

    ?order=newest|slowest   default newest
    ?limit=N                1..500, default 50

``?document=ID`` lists a document's traces, and ``/admin/traces/TRACEID`` shows one trace or returns
404. Both query all nodes and include spans. If a node does not respond within PEER_TIMEOUT_S, its
spans are missing, and the response lists that node as unresponsive.
"""

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from heapq import nlargest
from typing import Final

import msgspec

from kvnode.errors import MalformedAdminRequest
from kvnode.rpc.connection import RpcFailure
from kvnode.rpc.operations import Op
from kvnode.rpc.request_types import FindSpans
from kvnode.rpc.requests import Requester
from kvnode.topology.ids import (
    DocumentId,
    NodeId,
    format_document_id,
    is_secret_id,
    parse_document_id,
)
from kvnode.tracing import TRACE_IDS_PER_REQUEST_MAX, Span, Tracer, find_requested_spans
from kvnode.views.erasure import describe_secret_id
from kvnode.views.traces import SpanView, TracesView, TraceView

#: The timeout for peers when a node queries them on an operator's behalf.
PEER_TIMEOUT_S: Final = 2.0
_LISTED_TRACES_MAX: Final = 500
_LISTED_TRACES_DEFAULT: Final = 50
_TRACE_ID_PATTERN = re.compile(r"[0-9a-f]{32}")


class TraceEndpoints(msgspec.Struct):
    """Serves ``/admin/traces`` from this process's spans and those of its peers."""

    tracer: Tracer
    #: Sends requests to peers, with a timeout of ``PEER_TIMEOUT_S``.
    rpc_requester: Requester
    #: Returns the nodes that may hold more spans of a trace.
    get_peers: Callable[[], Sequence[NodeId]]

    async def list_traces(self, query: Mapping[str, str]) -> TracesView:
        """List the traces that a query selects, or raise MalformedAdminRequest if it is invalid."""
        for name in query:
            if name not in ("order", "limit", "document"):
                raise MalformedAdminRequest(
                    "unknown query parameter; use 'order', 'limit' or 'document'"
                )
        order, limit = query.get("order", "newest"), query.get("limit", str(_LISTED_TRACES_DEFAULT))
        if order not in ("newest", "slowest"):
            raise MalformedAdminRequest("the query parameter 'order' must be 'newest' or 'slowest'")
        if not (limit.isascii() and limit.isdigit() and 1 <= int(limit) <= _LISTED_TRACES_MAX):
            raise MalformedAdminRequest(
                f"the query parameter 'limit' must be a number from 1 to {_LISTED_TRACES_MAX}"
            )
        unresponsive: list[NodeId] = []
        if "document" in query:
            matches, unresponsive = await self._document_traces(
                parse_document_id_or_raise(query["document"])
            )
            traces = [trace_view(spans, with_spans=True) for spans in matches]
        else:
            traces = [trace_view(spans) for spans in self.tracer.store.traces()]
        traces.sort(key=lambda trace: trace.started_us if order == "newest" else trace.duration_us)
        return TracesView(
            self.tracer.node, traces[::-1][: int(limit)], list(map(str, unresponsive))
        )

    async def get_trace(self, text: str) -> TracesView:
        """Collect one trace from all nodes. Raises MalformedAdminRequest if its id is invalid."""
        trace_id = bytes.fromhex(text) if _TRACE_ID_PATTERN.fullmatch(text) else None
        if trace_id is None:
            raise MalformedAdminRequest("a trace id must have 32 hexadecimal digits, in lower case")
        spans, unresponsive = await self._collect_spans(
            self.get_peers(), FindSpans([trace_id], b"")
        )
        traces = [trace_view(spans, with_spans=True)] if spans else []
        return TracesView(self.tracer.node, traces, list(map(str, unresponsive)))

    async def _document_traces(
        self, document_id: DocumentId
    ) -> tuple[list[list[Span]], list[NodeId]]:
        """Return the traces that involve a document, and the nodes that did not respond.

        All nodes are queried twice: first for the ids of the traces, then for their spans. One
        query would miss spans, because a node that only served an RPC may not know which document
        it was for.
        """
        matching, unresponsive = await self._collect_spans(
            self.get_peers(), FindSpans([], document_id)
        )
        trace_ids = list(dict.fromkeys(span.trace_id for span in matching))[
            :TRACE_IDS_PER_REQUEST_MAX
        ]
        responding = [peer for peer in self.get_peers() if peer not in unresponsive]
        spans, newly_unresponsive = await self._collect_spans(responding, FindSpans(trace_ids, b""))
        by_trace: dict[bytes, list[Span]] = {}
        for span in spans:
            by_trace.setdefault(span.trace_id, []).append(span)
        return list(by_trace.values()), [*unresponsive, *newly_unresponsive]

    async def _collect_spans(
        self, peers: Sequence[NodeId], request: FindSpans
    ) -> tuple[list[Span], list[NodeId]]:
        """Collect spans from this process and from ``peers``.

        Returns the spans, and the peers that did not respond.
        """
        responses = await self.rpc_requester.send_all(peers, Op.TRACES, request)
        unresponsive = [peer for peer, response in responses if isinstance(response, RpcFailure)]
        spans = find_requested_spans(self.tracer, request.trace_ids, request.document_id)
        for _, response in responses:
            if not isinstance(response, RpcFailure):
                spans += response.spans
        by_id = {span.span_id: span for span in spans}
        return sorted(
            by_id.values(), key=lambda span: (span.started_us, span.span_id)
        ), unresponsive


def parse_document_id_or_raise(text: str) -> DocumentId:
    """Parse a document id. Raises MalformedAdminRequest if the text is not a UUID with hyphens."""
    document_id = parse_document_id(text)
    if document_id is None:
        raise MalformedAdminRequest("a document id must be a UUID with hyphens")
    return document_id


def reject_secret_id(document_id: DocumentId) -> DocumentId:
    """Return a document's id. Raises MalformedAdminRequest for a secret's."""
    if is_secret_id(document_id):
        raise MalformedAdminRequest(describe_secret_id(format_document_id(document_id)))
    return document_id


def _root_span(spans: Sequence[Span]) -> Span:
    """Return the earliest span without a known parent, which has the trace's name and duration."""
    known = {span.span_id for span in spans}
    return min(spans, key=lambda span: (span.parent_id in known, span.started_us))


def newest_and_slowest_traces(stored: Iterable[Sequence[Span]], count: int) -> list[TraceView]:
    """Summarize the ``count`` newest and slowest requests, and as many parts of other nodes' ones.

    The two are ranked apart, because a part such as replication can outlast its request.
    """
    traces = [(_root_span(spans), spans) for spans in stored]
    chosen: dict[bytes, Sequence[Span]] = {}
    for is_part in (False, True):
        ranked = [pair for pair in traces if pair[0].name.startswith("rpc.") == is_part]
        newest = nlargest(count, ranked, key=lambda pair: pair[0].started_us)
        slowest = nlargest(count, ranked, key=lambda pair: pair[0].duration_us)
        chosen |= {root.trace_id: spans for root, spans in (*newest, *slowest)}
    return list(map(trace_view, chosen.values()))


def trace_view(spans: Sequence[Span], *, with_spans: bool = False) -> TraceView:
    """Summarize a trace from its spans. With ``with_spans``, the result lists the spans too."""
    by_start, root = sorted(spans, key=lambda span: span.started_us), _root_span(spans)
    documents = dict.fromkeys(span.document_id for span in by_start if span.document_id is not None)
    status = dict(root.attributes).get("http.response.status_code")
    tenants = (value for span in by_start for name, value in span.attributes if name == "tenant")
    return TraceView(
        trace_id=root.trace_id.hex(),
        name=root.name,
        node=root.node,
        started_us=root.started_us,
        duration_us=root.duration_us,
        error=next((span.error for span in by_start if span.error), None),
        span_count=len(spans),
        nodes=list(dict.fromkeys(span.node for span in by_start)),
        documents=[str(document) for document in documents],
        spans=[
            SpanView(
                span_id=span.span_id.hex(),
                parent_id=span.parent_id.hex() or None,
                name=span.name,
                kind=span.kind,
                node=span.node,
                started_us=span.started_us,
                duration_us=span.duration_us,
                error=span.error or None,
                attributes=dict(span.attributes),
            )
            for span in (spans if with_spans else ())
        ],
        status=status if isinstance(status, int) else None,
        tenant=str(next(tenants, "")),
    )
