"""The tables that both the console and the commands display."""

from collections.abc import Iterable, Mapping, Sequence
from heapq import nlargest
from operator import itemgetter
from typing import Final, NamedTuple

from kvnode.views.cluster import Pair
from kvnode.views.formatting import duration, moment, size
from kvnode.views.nodes import HintsView, OwnersView, ReplicaView
from kvnode.views.traces import TraceView, by_cause

#: A longer table shows only this many of its most important rows.
ROWS_MAX: Final = 20
_CHECKSUM_DIGITS: Final = 8
_REPLICA: Final = (
    *("node", "region", "role", "holds", "created", "expires", "deleted", "purged after"),
    *("checksum", "remarks"),
)
#: Span attributes that are omitted, because the span's name already shows them.
_REDUNDANT_ATTRIBUTES: Final = ("peer", "document", "http.request.method", "http.route")


class Table(NamedTuple):
    """Rows of text with column headings. An empty string is an empty cell."""

    #: Text columns come first, then numeric columns, then optionally one column of remarks.
    head: Sequence[str]
    rows: Sequence[Sequence[str]]
    #: Headings of columns of numbers.
    numbers: Sequence[str] = ()
    #: Headings of the columns that a narrow screen may omit, least important first.
    spare: Sequence[str] = ()
    #: How many rows were left out.
    more: int = 0


def most(
    head: Sequence[str],
    rows: Sequence[tuple[float, Sequence[str]]],
    *,
    numbers: Sequence[str] = (),
    spare: Sequence[str] = (),
    limit: int = ROWS_MAX,
) -> Table:
    """Build a table from (weight, row) pairs, keeping the ``limit`` heaviest rows."""
    shown = rows if len(rows) <= limit else nlargest(limit, rows, key=itemgetter(0))
    return Table(head, [row for _, row in shown], numbers, spare, len(rows) - len(shown))


def replicas(found: OwnersView) -> Table:
    """Tabulate a document's record on each node, omitting nodes that are not involved."""
    return Table(
        _REPLICA,
        [
            (*_held(found, one), ", ".join(_remarks(one)))
            for one in found.replicas
            if one.node in found.owners or one.record or _remarks(one)
        ],
        spare=("region", "checksum", "created", "purged after", "expires", "deleted"),
    )


def _held(found: OwnersView, one: ReplicaView) -> Sequence[str]:
    record, role = one.record, "owner" if one.node in found.owners else "other"
    if record is None:
        unknown = one.damaged or not one.answered
        return one.node, one.region, role, "?" if unknown else "nothing", *[""] * 5
    times = record.created_at_ms, record.expires_at_ms, record.deleted_at_ms, record.delete_at_ms
    return (
        *(one.node, one.region, role),
        f"{record.state}, {record.size_bytes} B" if record.size_bytes else record.state,
        *("" if at_ms is None else moment(at_ms) for at_ms in times),
        (record.checksum or "")[:_CHECKSUM_DIGITS],
    )


def _remarks(one: ReplicaView) -> list[str]:
    """What an operator should know about a replica besides its record."""
    said = {
        f"no response ({one.reason})": not one.answered,
        f"not serving yet: {one.doubt}": one.doubt,
        "its copy is corrupt": one.damaged,
        f"hint for {', '.join(one.hints_for)}": one.hints_for,
        f"has a stale copy in quarantine: {one.quarantined}": one.quarantined,
    }
    return [remark for remark, applies in said.items() if applies]


def hints(given: Mapping[str, HintsView], limit: int = ROWS_MAX) -> Table:
    """Tabulate the pending hints, by holder and target."""
    rows = [
        (
            kept.count,
            (
                *(holder, target, f"{kept.count:,}", size(kept.bytes), duration(kept.oldest_s)),
                f"in {kept.left_alone_s:.0f} s" if kept.left_alone_s else "now",
            ),
        )
        for holder, view in given.items()
        for target, kept in view.targets.items()
        if kept.count
    ]
    numbers = ("writes", "size", "oldest", "next try")
    return most(("held by", "for", *numbers), rows, numbers=numbers, spare=("size",), limit=limit)


def regions(pairs: Sequence[Pair]) -> Table:
    """Tabulate the replication lag between regions."""
    numbers = ("lag", "queued", "outbox", "to repair")
    return most(
        ("from", "to", "replicated up to", *numbers),
        [
            (
                float("inf") if pair.lag_s is None else pair.lag_s,
                (
                    *(pair.source, pair.target),
                    "" if pair.watermark_ms is None else f"{moment(pair.watermark_ms)[11:]} UTC",
                    "unknown" if pair.lag_s is None else f"{pair.lag_s:.1f} s",
                    *(f"{pair.waiting:,}", f"{pair.fullness:.0%}"),
                    f"{pair.comparisons_owed:,}" if pair.comparisons_owed else "",
                ),
            )
            for pair in pairs
        ],
        numbers=numbers,
    )


def traces(found: Iterable[TraceView]) -> Table:
    """Tabulate traces, one per row."""
    return Table(
        ("trace", "started", "request", "nodes", "document", "took", "spans", "failed"),
        [
            (
                trace.trace_id,
                f"{moment(trace.started_us // 1000)[11:]}.{trace.started_us // 1000 % 1000:03}",
                trace.name,
                " ".join(trace.nodes),
                trace.documents[0] if len(trace.documents) == 1 else "",
                _milliseconds(trace.duration_us),
                f"{trace.span_count}",
                trace.error or "",
            )
            for trace in found
        ],
        numbers=("took", "spans"),
        spare=("document", "spans", "nodes", "started"),
    )


def spans(trace: TraceView) -> Table:
    """Tabulate the spans of a trace, each indented under its parent."""
    rows = []
    for depth, span in by_cause(trace.spans):
        peer = span.attributes.get("peer")
        details = [f"failed: {span.error}"] if span.error else []
        details += [
            f"{name}={str(value).lower() if isinstance(value, bool) else value}"
            for name, value in span.attributes.items()
            if name not in _REDUNDANT_ATTRIBUTES
        ]
        rows.append(
            (
                span.node,
                f"{'· ' * depth}{span.name}" + (f" to {peer}" if peer is not None else ""),
                *map(_milliseconds, (span.started_us - trace.started_us, span.duration_us)),
                " ".join(details),
            )
        )
    return Table(("node", "span", "start", "took", "details"), rows, numbers=("start", "took"))


def _milliseconds(duration_us: int) -> str:
    return f"{duration_us / 1000:.2f} ms"
