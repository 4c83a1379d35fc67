"""The metrics that nodes and document services share: connections, memory, events and traces."""

from collections.abc import Iterator

from prometheus_client import PROCESS_COLLECTOR
from prometheus_client.core import Metric

from kvnode.admin.events import EventRingBuffer
from kvnode.admin.metrics.families import counter, gauge
from kvnode.admin.otlp import OtlpExporter
from kvnode.capacity.capacity import Capacity
from kvnode.runtime.log_file import LogFile
from kvnode.security.certificates import Certificates
from kvnode.tracing import Tracer


def process_metrics(
    events: EventRingBuffer,
    log_file: LogFile,
    capacity: Capacity,
    tracer: Tracer,
    exporter: OtlpExporter | None,
    certificates: Certificates | None,
) -> Iterator[Metric]:
    """Yield the metrics that both nodes and document services have, such as client connections."""
    # The library's collector reads the boot time once, so setting the clock does not change
    # ``process_start_time_seconds``, which would count as a restart.
    yield from PROCESS_COLLECTOR.collect()
    yield counter("stele_events", "Log events since the process started.", events.newest_number)
    yield counter(
        "stele_event_readers_dropped",
        "Readers of /admin/events that were disconnected for being too slow.",
        events.dropped_reader_count,
    )
    yield counter(
        "stele_log_lost_lines",
        "Log lines that were dropped because the disk was full or their reader did not keep up.",
        log_file.lost_line_total,
    )
    yield from _capacity_metrics(capacity)
    if certificates is not None:
        yield gauge(
            "stele_certificate_expires_timestamp_seconds",
            "Unix time at which each certificate of this process expires.",
            certificates.expiry_times_s,
            by="certificate",
        )
    yield counter("stele_trace_spans", "Trace spans recorded.", tracer.span_count)
    yield gauge("stele_trace_spans_held", "Trace spans in memory.", len(tracer.store))
    if exporter is not None:
        yield from _otlp_exporter_metrics(exporter)


def _capacity_metrics(capacity: Capacity) -> Iterator[Metric]:
    view = capacity.usage_report()
    yield gauge("stele_http_connections", "Open client connections.", view.connections)
    yield gauge("stele_http_connections_max", "Limit on client connections.", view.connections_max)
    yield gauge("stele_held_bytes", "Memory used for requests and responses.", view.buffered_bytes)
    yield gauge(
        "stele_held_bytes_max", "Memory limit for requests and responses.", view.buffered_bytes_max
    )
    if view.memory_left_bytes is not None:
        yield gauge(
            "stele_memory_left_bytes",
            "Free memory on the machine, or within the process's memory limit.",
            view.memory_left_bytes,
        )
    yield counter(
        "stele_connections_made_room",
        "Idle connections that were closed to admit new ones.",
        view.closed_idle_connections,
    )
    yield counter(
        "stele_refused",
        "Connections and requests that were rejected, by the exhausted resource.",
        view.rejections_by_resource,
        by="missing",
    )


def _otlp_exporter_metrics(exporter: OtlpExporter) -> Iterator[Metric]:
    yield counter(
        "stele_trace_spans_exported",
        "Spans that the OpenTelemetry collector accepted.",
        exporter.sent_count,
    )
    yield gauge("stele_trace_spans_waiting", "Spans queued for export.", len(exporter.queue))
    yield counter(
        "stele_trace_spans_dropped",
        "Spans that were dropped because the queue was full or the collector failed.",
        {"queue": exporter.overflow_count, "collector": exporter.lost_count},
        by="reason",
    )
