"""Exports spans to an OpenTelemetry collector, without delaying the requests they belong to.

Rules
-----
1. A request only appends its finished spans to a queue. If the queue is full, the span is dropped
   and counted.
2. Every EXPORT_INTERVAL_S, a worker thread sends the queued spans in batches, using the
   OpenTelemetry library. If the collector asks for a retry, the library retries for up to
   SEND_TIMEOUT_S. A batch that fails is dropped and counted. An exception from the library counts
   as a failed batch and never stops the exporter. Some versions of the library raise one when
   sending fails, or when they cannot encode a span.
3. The library is an optional dependency (the package extra ``otel``). It is imported only if an
   endpoint is configured. It reads certificates and headers from its own environment variables
   (OTEL_EXPORTER_OTLP_...).
"""

import asyncio
import logging
from collections import deque
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from math import inf
from typing import Final

from kvnode.errors import CannotStart
from kvnode.runtime.log import Log
from kvnode.topology.settings import TraceSettings
from kvnode.tracing import Span, Tracer

EXPORT_INTERVAL_S: Final = 1.0
SPANS_PER_BATCH: Final = 512
SEND_TIMEOUT_S: Final = 5.0
#: The minimum time between two warnings about dropped batches, in case the collector flaps.
EXPORT_FAILURE_LOG_INTERVAL_S: Final = 60.0
#: The time limit for sending the remaining spans at shutdown.
FLUSH_TIMEOUT_S: Final = 2.0
_TRACES_URL_PATH: Final = "/v1/traces"
_LIBRARY_MISSING_MESSAGE: Final = (
    "trace.otlp_endpoint is set, but the OpenTelemetry library is not installed: "
    "run pip install '.[otel]' in a checkout of Stele, or clear the setting"
)

#: Sends a batch, blocking as long as necessary, and returns whether the collector accepted it.
BatchSender = Callable[[Sequence[Span]], bool]


class OtlpExporter:
    """Queues finished spans, and sends them to an OpenTelemetry collector in batches."""

    def __init__(self, send: BatchSender, *, queue_max: int, log: Log) -> None:
        self._blocking_send = send
        self._queue_max = queue_max
        self._log = log
        self.queue: deque[Span] = deque()
        self._stopping = asyncio.Event()
        self._export_task = asyncio.create_task(self._export_until_stopped(), name="otlp")
        #: Whether a failed export was logged, and no export has succeeded since.
        self._is_export_failure_logged = False
        self._export_failure_logged_at_s = -inf
        self.sent_count = 0
        #: The number of spans that were dropped because the queue was full.
        self.overflow_count = 0
        #: The number of spans that were dropped because their export failed.
        self.lost_count = 0

    def put(self, span: Span) -> None:
        """Queue a finished span, or drop and count it if the queue is full."""
        if len(self.queue) >= self._queue_max:
            self.overflow_count += 1
        else:
            self.queue.append(span)

    async def stop(self) -> None:
        """Flush the queue and stop. Spans that are not sent within FLUSH_TIMEOUT_S are lost."""
        self._stopping.set()
        await asyncio.wait([self._export_task], timeout=FLUSH_TIMEOUT_S)
        self._export_task.cancel()

    async def _export_until_stopped(self) -> None:
        while self.queue or not self._stopping.is_set():
            with suppress(TimeoutError):
                async with asyncio.timeout(EXPORT_INTERVAL_S):
                    await self._stopping.wait()
            while self.queue:
                await self._send_batch()

    async def _send_batch(self) -> None:
        batch = [self.queue.popleft() for _ in range(min(SPANS_PER_BATCH, len(self.queue)))]
        loop = asyncio.get_running_loop()
        reason = "the collector"
        try:
            arrived = await loop.run_in_executor(None, self._blocking_send, batch)
        except Exception as error:  # noqa: BLE001 (the library may raise anything; see rule 2)
            arrived, reason = False, type(error).__name__
        if arrived:
            self.sent_count += len(batch)
            if self._is_export_failure_logged:
                self._is_export_failure_logged = False
                self._log.info("trace.exported", spans=len(batch), lost=self.lost_count)
            return
        self.lost_count += len(batch)
        if (
            not self._is_export_failure_logged
            and loop.time() - self._export_failure_logged_at_s >= EXPORT_FAILURE_LOG_INTERVAL_S
        ):
            self._is_export_failure_logged, self._export_failure_logged_at_s = True, loop.time()
            self._log.warning("trace.dropped", spans=len(batch), reason=reason)


@asynccontextmanager
async def export_spans(
    tracer: Tracer, settings: TraceSettings, log: Log
) -> AsyncIterator[OtlpExporter | None]:
    """Export all spans while the context is open, if the settings name an endpoint.

    Raises CannotStart if the OpenTelemetry library is missing or cannot be configured.
    """
    if not settings.otlp_endpoint:
        yield None
        return
    send = _create_sender(settings.otlp_endpoint, tracer.node)
    exporter = OtlpExporter(send, queue_max=settings.otlp_queue_max, log=log)
    tracer.export = exporter.put
    try:
        yield exporter
    finally:
        await exporter.stop()


def _create_sender(endpoint: str, node: str) -> BatchSender:
    try:
        from opentelemetry import trace  # noqa: PLC0415
        from opentelemetry.exporter.otlp.proto.http import Compression, trace_exporter  # noqa: PLC0415
        from opentelemetry.sdk.resources import Resource  # noqa: PLC0415
        from opentelemetry.sdk.trace import ReadableSpan  # noqa: PLC0415
        from opentelemetry.sdk.trace.export import SpanExportResult  # noqa: PLC0415
    except ImportError as error:
        raise CannotStart(_LIBRARY_MISSING_MESSAGE) from error
    # The library would print to standard error, between the lines of the log. The event
    # ``trace.dropped`` reports its failures instead.
    logging.getLogger("opentelemetry").addHandler(logging.NullHandler())
    logging.getLogger("opentelemetry").propagate = False
    resource = Resource({"service.name": "stele", "service.instance.id": node})
    try:
        exporter = trace_exporter.OTLPSpanExporter(
            endpoint.rstrip("/") + _TRACES_URL_PATH,
            timeout=SEND_TIMEOUT_S,
            compression=Compression.Gzip,
        )
    except Exception as error:
        msg = f"cannot configure the trace exporter: {error}; check OTEL_EXPORTER_OTLP_*"
        raise CannotStart(msg) from error

    def to_span_context(span: Span, span_id: bytes) -> trace.SpanContext:
        return trace.SpanContext(
            int.from_bytes(span.trace_id, "big"),
            int.from_bytes(span_id, "big"),
            is_remote=span.kind == "server",
            trace_flags=trace.TraceFlags(trace.TraceFlags.SAMPLED),
        )

    def to_otel_span(span: Span) -> ReadableSpan:
        status = trace.StatusCode.ERROR if span.error else trace.StatusCode.UNSET
        return ReadableSpan(
            span.name,
            to_span_context(span, span.span_id),
            parent=to_span_context(span, span.parent_id) if span.parent_id else None,
            resource=resource,
            attributes=dict(span.attributes),
            kind=trace.SpanKind[span.kind.upper()],
            status=trace.Status(status, span.error or None),
            start_time=span.started_us * 1000,
            end_time=(span.started_us + span.duration_us) * 1000,
        )

    return lambda spans: exporter.export([*map(to_otel_span, spans)]) is SpanExportResult.SUCCESS
