"""Serves ``GET /admin/traces``. Each response is a ``TracesView``.

By default it lists the traces in this process's memory, without querying other nodes::

    ?order=newest|slowest   default newest
    ?limit=N                1..500, default 50

``?document=ID`` lists a document's traces, and ``/admin/traces/TRACEID`` shows one trace or returns
404. Both query all nodes and include spans. Nodes that do not respond within ASK_WITHIN_S are
listed, because their spans are missing.
"""

import re
from collections.abc import Callable, Mapping, Sequence
from typing import Final

import msgspec

from kvnode.errors import Malformed
from kvnode.rpc.connection import Lost
from kvnode.rpc.operations import Fields, Op
from kvnode.rpc.requests import Requester
from kvnode.topology.ids import DocumentId, NodeId, parse_document_id
from kvnode.tracing import TRACES_MAX, Span, Tracer, spans_for, spans_from_wire
from kvnode.views.traces import SpanView, TracesView, TraceView

#: How long an operator waits for a node that does not answer.
ASK_WITHIN_S: Final = 2.0
_LIMIT_MAX: Final = 500
_LIMIT: Final = 50
_TRACE_ID = re.compile(r"[0-9a-f]{32}")


class TraceViews(msgspec.Struct):
    """Answers the requests that the module's docstring describes."""

    tracer: Tracer
    #: Asks peers, with a deadline of ``ASK_WITHIN_S``.
    asker: Requester
    #: Returns the nodes that may remember more spans of a trace.
    peers: Callable[[], Sequence[NodeId]]

    async def listed(self, query: Mapping[str, str]) -> TracesView:
        for name in query:
            if name not in ("order", "limit", "document"):
                raise Malformed("unknown parameter; use order, limit or document")
        order, limit = query.get("order", "newest"), query.get("limit", str(_LIMIT))
        if order not in ("newest", "slowest"):
            raise Malformed("order must be newest or slowest")
        if not (limit.isascii() and limit.isdigit() and 1 <= int(limit) <= _LIMIT_MAX):
            raise Malformed(f"limit must be a number from 1 to {_LIMIT_MAX}")
        silent: list[NodeId] = []
        if "document" in query:
            found, silent = await self._of_document(document_id_in(query["document"]))
            traces = [summary(spans, whole=True) for spans in found]
        else:
            traces = [summary(spans) for spans in self.tracer.store.traces()]
        traces.sort(key=lambda one: one.started_us if order == "newest" else one.duration_us)
        return TracesView(self.tracer.node, traces[::-1][: int(limit)], list(map(str, silent)))

    async def trace(self, text: str) -> TracesView:
        trace_id = bytes.fromhex(text) if _TRACE_ID.fullmatch(text) else None
        if trace_id is None:
            raise Malformed("a trace id must have 32 hexadecimal digits, in lower case")
        spans, silent = await self._gather(self.peers(), [[trace_id], b""])
        traces = [summary(spans, whole=True)] if spans else []
        return TracesView(self.tracer.node, traces, list(map(str, silent)))

    async def _of_document(self, document_id: DocumentId) -> tuple[list[list[Span]], list[NodeId]]:
        """Find the traces that concern a document, and the nodes that did not answer.

        This takes two rounds: a node that only took part in a trace may not know its document.
        """
        about, silent = await self._gather(self.peers(), [[], document_id])
        trace_ids = list(dict.fromkeys(span.trace_id for span in about))[:TRACES_MAX]
        answering = [peer for peer in self.peers() if peer not in silent]
        spans, silent_now = await self._gather(answering, [trace_ids, b""])
        by_trace: dict[bytes, list[Span]] = {}
        for span in spans:
            by_trace.setdefault(span.trace_id, []).append(span)
        return list(by_trace.values()), [*silent, *silent_now]

    async def _gather(
        self, peers: Sequence[NodeId], fields: Fields
    ) -> tuple[list[Span], list[NodeId]]:
        """Collect the spans of this process and of peers, and the peers that did not answer."""
        answers = await self.asker.send_all(peers, Op.TRACES, fields)
        silent = [peer for peer, answer in answers if isinstance(answer, Lost)]
        spans = spans_for(self.tracer, fields)
        for _, answer in answers:
            if not isinstance(answer, Lost):
                spans += spans_from_wire(answer)
        by_id = {span.span_id: span for span in spans}
        return sorted(by_id.values(), key=lambda span: (span.started_us, span.span_id)), silent


def document_id_in(text: str) -> DocumentId:
    """Parse a document id. Raises Malformed."""
    document_id = parse_document_id(text)
    if document_id is None:
        raise Malformed("a document id must be a UUID with hyphens")
    return document_id


def summary(spans: Sequence[Span], *, whole: bool = False) -> TraceView:
    known = {span.span_id for span in spans}
    by_start = sorted(spans, key=lambda span: span.started_us)
    first = next((span for span in by_start if span.parent_id not in known), by_start[0])
    documents = dict.fromkeys(span.document for span in by_start if span.document is not None)
    return TraceView(
        trace_id=first.trace_id.hex(),
        name=first.name,
        node=first.node,
        started_us=first.started_us,
        duration_us=first.duration_us,
        error=next((span.error for span in by_start if span.error), None),
        span_count=len(spans),
        nodes=list(dict.fromkeys(span.node for span in by_start)),
        documents=[str(one) for one in documents],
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
            for span in (spans if whole else ())
        ],
    )
