"""The tables that both the console and the commands display."""

from collections.abc import Iterable, Mapping, Sequence
from heapq import nlargest
from operator import itemgetter
from typing import Final, NamedTuple

from kvnode.views.cluster import RegionReplicationState
from kvnode.views.formatting import format_duration, format_size, format_time
from kvnode.views.nodes import DocumentReplicasView, HintedHandoffView, ReplicaView
from kvnode.views.traces import TraceView, walk_spans

#: A longer table shows only this many of its most important rows.
ROWS_MAX: Final = 20
_CHECKSUM_DIGITS_SHOWN: Final = 8
_REPLICA_COLUMNS: Final = (
    *("node", "region", "role", "holds", "created", "expires", "deleted", "purged after"),
    *("checksum", "remarks"),
)
#: Span attributes that are omitted, because the span's name already shows them.
_REDUNDANT_SPAN_ATTRIBUTES: Final = ("peer", "document", "http.request.method", "http.route")


class Table(NamedTuple):
    """Rows of text with column headings. An empty string is an empty cell."""

    #: Text columns come first, then numeric columns, then optionally one column of remarks.
    headings: Sequence[str]
    rows: Sequence[Sequence[str]]
    #: The headings of the numeric columns.
    numeric_columns: Sequence[str] = ()
    #: Headings of the columns that a narrow screen may omit, least important first.
    columns_hidden_when_narrow: Sequence[str] = ()
    #: How many rows were omitted.
    omitted_row_count: int = 0


def table_of_top_rows(
    head: Sequence[str],
    rows: Sequence[tuple[float, Sequence[str]]],
    *,
    numeric_columns: Sequence[str] = (),
    optional_columns: Sequence[str] = (),
    limit: int = ROWS_MAX,
) -> Table:
    """Build a table from (importance, row) pairs, keeping the ``limit`` most important rows."""
    shown = rows if len(rows) <= limit else nlargest(limit, rows, key=itemgetter(0))
    omitted = len(rows) - len(shown)
    return Table(head, [row for _, row in shown], numeric_columns, optional_columns, omitted)


def replicas_table(document: DocumentReplicasView) -> Table:
    """Tabulate what each node stores for a document.

    The document's replicas are always listed. Another node is listed only if it has a record for
    the document, or something else to show, such as a hint or a failure to respond.
    """
    return Table(
        _REPLICA_COLUMNS,
        [
            (*_replica_cells(document, replica), ", ".join(_replica_remarks(replica)))
            for replica in document.replicas
            if replica.node in document.owners or replica.record or _replica_remarks(replica)
        ],
        columns_hidden_when_narrow=(
            "region",
            "checksum",
            "created",
            "purged after",
            "expires",
            "deleted",
        ),
    )


def _replica_cells(document: DocumentReplicasView, replica: ReplicaView) -> Sequence[str]:
    record, role = replica.record, "owner" if replica.node in document.owners else "other"
    if record is None:
        unknown = replica.is_corrupt or not replica.has_responded
        return replica.node, replica.region, role, "?" if unknown else "nothing", *[""] * 5
    times = (
        record.created_at_ms,
        record.expires_at_ms,
        record.deleted_at_ms,
        record.purge_or_expire_at_ms,
    )
    return (
        *(replica.node, replica.region, role),
        f"{record.state}, {record.size_bytes} B" if record.size_bytes else record.state,
        *("" if at_ms is None else format_time(at_ms) for at_ms in times),
        (record.checksum or "")[:_CHECKSUM_DIGITS_SHOWN],
    )


def _replica_remarks(replica: ReplicaView) -> list[str]:
    """Return notes on a replica, such as that it is unresponsive, rebuilding or corrupt."""
    generation = replica.record.generation if replica.record else 0
    remarks = {
        f"generation {generation}": generation,
        f"no response ({replica.failure_reason})": not replica.has_responded,
        f"not serving yet: {replica.not_serving_reason}": replica.not_serving_reason,
        "its copy is corrupt": replica.is_corrupt,
        f"hint for {', '.join(replica.hinted_handoff_targets)}": replica.hinted_handoff_targets,
        f"has a stale copy in quarantine: {replica.quarantine_state}": replica.quarantine_state,
    }
    return [remark for remark, applies in remarks.items() if applies]


def hints_table(by_holder: Mapping[str, HintedHandoffView], limit: int = ROWS_MAX) -> Table:
    """Tabulate the writes that await hinted handoff, with one row per sender and target node."""
    rows = [
        (
            held.count,
            (
                *(
                    holder,
                    target,
                    f"{held.count:,}",
                    format_size(held.bytes),
                    format_duration(held.oldest_age_s),
                ),
                f"in {held.retry_delay_s:.0f} s" if held.retry_delay_s else "now",
            ),
        )
        for holder, view in by_holder.items()
        for target, held in view.targets.items()
        if held.count
    ]
    numbers = ("writes", "size", "oldest", "next try")
    return table_of_top_rows(
        ("held by", "for", *numbers),
        rows,
        numeric_columns=numbers,
        optional_columns=("size",),
        limit=limit,
    )


def replication_lag_table(pairs: Sequence[RegionReplicationState]) -> Table:
    """Tabulate the replication lag between regions."""
    numbers = ("lag", "queued", "outbox", "to repair")
    return table_of_top_rows(
        ("from", "to", "replicated up to", *numbers),
        [
            (
                float("inf") if pair.lag_s is None else pair.lag_s,
                (
                    *(pair.source, pair.target),
                    ""
                    if pair.watermark_ms is None
                    else f"{format_time(pair.watermark_ms)[11:]} UTC",
                    "unknown" if pair.lag_s is None else f"{pair.lag_s:.1f} s",
                    *(f"{pair.queued_writes:,}", f"{pair.outbox_fullness:.0%}"),
                    f"{pair.partitions_awaiting_repair:,}"
                    if pair.partitions_awaiting_repair
                    else "",
                ),
            )
            for pair in pairs
        ],
        numeric_columns=numbers,
    )


def traces_table(views: Iterable[TraceView]) -> Table:
    """Tabulate traces, one per row."""
    return Table(
        ("trace", "started", "request", "nodes", "document", "took", "spans", "failed"),
        [
            (
                trace.trace_id,
                _format_time_of_day(trace.started_us // 1000),
                trace.name,
                " ".join(trace.nodes),
                trace.documents[0] if len(trace.documents) == 1 else "",
                _format_ms(trace.duration_us),
                f"{trace.span_count}",
                trace.error or "",
            )
            for trace in views
        ],
        numeric_columns=("took", "spans"),
        columns_hidden_when_narrow=("document", "spans", "nodes", "started"),
    )


def spans_table(trace: TraceView) -> Table:
    """Tabulate the spans of a trace, each indented under its parent."""
    rows = []
    for depth, span in walk_spans(trace.spans):
        peer = span.attributes.get("peer")
        details = [f"failed: {span.error}"] if span.error else []
        details += [
            f"{name}={str(value).lower() if isinstance(value, bool) else value}"
            for name, value in span.attributes.items()
            if name not in _REDUNDANT_SPAN_ATTRIBUTES
        ]
        rows.append(
            (
                span.node,
                f"{'· ' * depth}{span.name}" + (f" to {peer}" if peer is not None else ""),
                *map(_format_ms, (span.started_us - trace.started_us, span.duration_us)),
                " ".join(details),
            )
        )
    return Table(
        ("node", "span", "start", "took", "details"), rows, numeric_columns=("start", "took")
    )


def _format_time_of_day(wall_ms: int) -> str:
    return f"{format_time(wall_ms)[11:]}.{wall_ms % 1000:03}"


def _format_ms(duration_us: int) -> str:
    return f"{duration_us / 1000:.2f} ms"
