"""Decides which requests are traced, and records the root span of each.

Rules
-----
1. If a request has a traceparent, the server follows the client's sampling decision. A small share
   of the other requests is sampled (``[trace] sample_ratio``). In both cases the number of traces
   per second is limited, so that tracing can't be used to slow a node down.
2. A request that is not traced costs only a header lookup and two checks of counters.
3. While a traced request is served, its span is the current span (``kvnode.tracing.CURRENT_SPAN``).
   Error responses and log lines include its trace id.
4. If a request that was not traced took long or failed with 5xx, one span is recorded afterwards.
5. A quiet server also traces a few creates, reads and deletes each second (``QuietSampler``), or
   it would have no traces to show.

Source: W3C Trace Context level 2.
"""

import re
from collections.abc import Awaitable, Callable
from typing import Final

from docservice.http.server.messages import Headers, Request
from docservice.http.wire.headers import TRACEPARENT, parse_traceparent
from docservice.http.wire.replies import Reply
from docservice.http.wire.routes import (
    DOCUMENT_BY_ID_ROUTE,
    DOCUMENTS_ROUTE,
    METHODS,
    OTHER_METHOD_LABEL,
)
from kvnode.tracing import DOCUMENT_ID_ATTRIBUTE, AttributeValue, OpenSpan, Tracer, use_span

_TRACEPARENT_VERSION: Final = "00"
#: The flags in a response's traceparent header. 01 means "sampled". 03 adds the flag "the trace id
#: is random", which is set only if this server generated the id.
_FLAGS_IF_CLIENT_STARTED_TRACE, _FLAGS_IF_SERVER_STARTED_TRACE = "01", "03"
#: Common endings of a traceparent that is not sampled. Such a header need not be parsed.
_NOT_SAMPLED_FLAG_SUFFIXES: Final = ("-00", "-02")
#: A document's path, as it appears in a request's target or in the response to a create.
_DOCUMENT_PATH_PATTERN: Final = re.compile(
    r"/documents/([0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12})\b", re.IGNORECASE
)
#: A server is busy during a second with this many requests, and during the next.
BUSY_REQUESTS_PER_S: Final = 20
QUIET_TRACES_PER_S: Final = 5


class QuietSampler:
    """Samples the first requests for documents in each second, unless the server is busy.

    It samples nothing if sampling is off, or if spans are exported. A collector may charge for each
    span, and so gets only the configured share.
    """

    def __init__(self, tracer: Tracer) -> None:
        self._tracer = tracer
        #: How many more requests make this second a busy one. At 0, ``should_sample`` must not be
        #: called, so that a busy server does not pay for the call.
        self.requests_until_busy = BUSY_REQUESTS_PER_S
        self._traces_left = QUIET_TRACES_PER_S
        self._second_ends_s = tracer.clock.monotonic_s() + 1

    def should_sample(self, route: str) -> bool:
        """Count a request, and return whether to trace it."""
        self.requests_until_busy -= 1
        if not self._traces_left or route not in (DOCUMENTS_ROUTE, DOCUMENT_BY_ID_ROUTE):
            return False
        self._traces_left -= 1
        return self._tracer.sample_ratio > 0 and self._tracer.export is None

    def tick(self) -> None:
        """Start the next second if this one is over. Call this a few times a second."""
        if (now_s := self._tracer.clock.monotonic_s()) >= self._second_ends_s:
            self._traces_left = QUIET_TRACES_PER_S if self.requests_until_busy else 0
            self.requests_until_busy, self._second_ends_s = BUSY_REQUESTS_PER_S, now_s + 1


class RequestTraces:
    """Starts and ends the root spans of requests."""

    def __init__(self, tracer: Tracer) -> None:
        self.tracer = tracer
        self._should_sample = tracer.should_sample
        #: A request that takes this long gets a span even if it was not sampled.
        self.slow_threshold_s = tracer.slow_threshold_s

    def record_slow_or_failed_request(
        self, request: Request, reply: Reply, started_s: float, seconds: float
    ) -> None:
        """Record a span afterwards for an untraced request that was slow or failed."""
        if reply.is_traced or not self.tracer.may_record_slow_or_failed_span():
            return
        parent = parse_traceparent(request.headers)
        span = self.tracer.begin_span(
            "",
            "server",
            parent=parent.trace_and_span_id if parent is not None else b"",
            trace_id=bytes.fromhex(reply.trace_id),
            started_s=started_s,
        )
        _annotate_span(span, request, reply)
        span.set_attributes(sampled=False)
        span.end(reply.error_code, seconds=seconds)

    def start_root_span(self, headers: Headers) -> OpenSpan | None:
        """Start the root span of a request, or return None if it is not to be traced."""
        if headers.get(TRACEPARENT, "").endswith(_NOT_SAMPLED_FLAG_SUFFIXES):
            return None
        parent = parse_traceparent(headers)
        # An invalid traceparent counts as none.
        is_sampled = (
            parent.sampled if parent else TRACEPARENT not in headers or self._should_sample()
        )
        if not is_sampled or not self.tracer.may_start_trace():
            return None
        return self.tracer.begin_span(
            "", "server", parent=parent.trace_and_span_id if parent else b""
        )

    async def serve_in_span(
        self, span: OpenSpan, request: Request, respond: Callable[[], Awaitable[Reply | None]]
    ) -> Reply | None:
        """Call ``respond`` with ``span`` as the current trace span, and then end the span."""
        flags = (
            _FLAGS_IF_CLIENT_STARTED_TRACE
            if parse_traceparent(request.headers) is not None
            else _FLAGS_IF_SERVER_STARTED_TRACE
        )
        with use_span(span):
            reply = await respond()
        if reply is None:
            span.end("client-gone")
            return None
        _annotate_span(span, request, reply)
        span.set_attributes(request_id=reply.request_id())
        span.end(reply.error_code if reply.status >= 500 else "")
        reply.is_traced = True
        context = f"{_TRACEPARENT_VERSION}-{span.trace_id.hex()}-{span.span_id.hex()}-{flags}"
        reply.head += f"traceparent: {context}\r\n".encode()
        return reply


def _annotate_span(span: OpenSpan, request: Request, reply: Reply) -> None:
    """Name the span and set its attributes, following OpenTelemetry's conventions if possible."""
    method = request.method if request.method in METHODS else OTHER_METHOD_LABEL
    span.name = f"{method} {reply.route}"
    attributes: dict[str, AttributeValue] = {
        "http.request.method": method,
        "http.route": reply.route,
        "http.response.status_code": reply.status,
    }
    if reply.error_code:
        attributes["code"] = reply.error_code
    if found := _DOCUMENT_PATH_PATTERN.search(reply.head.decode() + request.target):
        attributes[DOCUMENT_ID_ATTRIBUTE] = found[1].lower()
    span.set_attributes(**attributes)
