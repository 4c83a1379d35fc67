"""Decides which requests are traced, and records the first span of each.

Rules
-----
1. If a request has a traceparent, that says whether the client records the trace, and this server
   does the same. Of the other requests a small share is traced (``[trace] sample_ratio``). In both
   cases the number per second is bounded, so that tracing can't be used to slow a node down.
2. A request that is not traced costs only a search in its headers and a count.
3. A traced request is answered as a part of its span (``kvnode.tracing.CURRENT``). A problem and
   lines in the log name its trace.
4. If a request that was not traced took long or failed with 5xx, one span is recorded afterwards.

Source: W3C Trace Context level 2.
"""

import re
from collections.abc import Awaitable, Callable
from typing import Final

from docservice.http.headers import TRACEPARENT, trace_parent
from docservice.http.replies import METHODS, OTHER_METHOD, Reply
from docservice.http.server.messages import Headers, Request
from kvnode.tracing import DOCUMENT, OpenSpan, Tracer, Value, use_span

_VERSION: Final = "00"
#: The flags of a traceparent: sampled, and the trace id is random if this server made it.
_OF_CLIENT, _OF_SERVER = "01", "03"
#: The usual ends of a traceparent that the client does not record. Such a one need not be parsed.
_UNSAMPLED: Final = ("-00", "-02")
#: The path of a document, in the answer to a create or in another request.
_PATH: Final = re.compile(
    r"/documents/([0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12})\b", re.IGNORECASE
)


class RequestTraces:
    """Starts and ends the first span of a request."""

    def __init__(self, tracer: Tracer) -> None:
        self.tracer = tracer
        self._is_next = tracer.should_sample
        #: A request that takes this long gets a span by rule 4.
        self.slow_s = tracer.slow_s

    def note_untraced(
        self, request: Request, reply: Reply, started_s: float, seconds: float
    ) -> None:
        """Record a span for a request that took long or failed, by rule 4."""
        if reply.traced or not self.tracer.admits_late():
            return
        parent = trace_parent(request.headers)
        span = self.tracer.begin(
            "",
            "server",
            parent=parent.context if parent is not None else b"",
            trace_id=bytes.fromhex(reply.trace_id),
            started_s=started_s,
        )
        _describe(span, request, reply)
        span.note(sampled=False)
        span.end(reply.code, seconds=seconds)

    def begin(self, headers: Headers) -> OpenSpan | None:
        """Start a span for a request that has a traceparent, or whose turn it is; see rule 1."""
        if headers.get(TRACEPARENT, "").endswith(_UNSAMPLED):
            return None
        parent = trace_parent(headers)
        # An invalid traceparent counts as none.
        is_chosen = parent.sampled if parent else TRACEPARENT not in headers or self._is_next()
        if not is_chosen or not self.tracer.admits():
            return None
        return self.tracer.begin("", "server", parent=parent.context if parent else b"")

    async def trace(
        self, span: OpenSpan, request: Request, respond: Callable[[], Awaitable[Reply | None]]
    ) -> Reply | None:
        """Serve a request as a part of its span, and end the span."""
        flags = _OF_CLIENT if trace_parent(request.headers) is not None else _OF_SERVER
        with use_span(span):
            reply = await respond()
        if reply is None:
            span.end("client-gone")
            return None
        _describe(span, request, reply)
        span.note(request_id=reply.request_id())
        span.end(reply.code if reply.status >= 500 else "")
        reply.traced = True
        context = f"{_VERSION}-{span.trace_id.hex()}-{span.span_id.hex()}-{flags}"
        reply.head += f"traceparent: {context}\r\n".encode()
        return reply


def _describe(span: OpenSpan, request: Request, reply: Reply) -> None:
    """Name the span and set its attributes, following OpenTelemetry's conventions if possible."""
    method = request.method if request.method in METHODS else OTHER_METHOD
    span.name = f"{method} {reply.route}"
    attributes: dict[str, Value] = {
        "http.request.method": method,
        "http.route": reply.route,
        "http.response.status_code": reply.status,
    }
    if reply.code:
        attributes["code"] = reply.code
    if found := _PATH.search(reply.head.decode() + request.target):
        attributes[DOCUMENT] = found[1].lower()
    span.note(**attributes)
