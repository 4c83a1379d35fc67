"""Renders the recently traced documents, one document's replicas, hints and life, and one trace.

The life combines two sources. The replicas' records have the create, the delete and the time of the
purge. Traces have the requests, but only those that were sampled.
"""

from collections.abc import Iterator, Sequence
from html import escape
from math import inf
from typing import Final, NamedTuple

from msgspec.structs import replace

from kvnode.admin.console.markup import (
    render_event_list,
    render_placeholder,
    render_table,
    render_unknown_nodes,
)
from kvnode.admin.console.monitor import ParsedLogEvent
from kvnode.admin.console.overview import Overview
from kvnode.admin.console.ring import render_place_on_rings
from kvnode.topology.ids import is_secret_id, parse_document_id
from kvnode.views import tables
from kvnode.views.formatting import format_count, format_time
from kvnode.views.nodes import DocumentReplicasView, RecordView, ReplicaView
from kvnode.views.traces import TracesView, TraceView

DOCUMENTS_SHOWN: Final = 5
_REQUESTS_SHOWN: Final = 6
_EXPIRED: Final = "expired"
_VERBS_BY_METHOD: Final = {"POST": "create", "PUT": "put", "GET": "read", "DELETE": "delete"}


class _Moment(NamedTuple):
    """One entry in a document's life."""

    #: Orders the entries. It is inf for the present, which only the future follows.
    at_ms: float
    html: str
    is_reached: bool = False


def render_recent_documents(traces: Sequence[TraceView]) -> str:
    """Render the documents of the latest traces, with their requests and links to inspect them."""
    by_document: dict[tuple[str, str], list[TraceView]] = {}
    for trace in sorted(traces, key=lambda trace: -trace.started_us):
        if _has_one_document(trace):
            by_document.setdefault((trace.documents[0], trace.tenant), []).append(trace)
    rows = "".join(
        f"<li>{_render_document_link(name, tenant)}"
        f"{''.join(map(_render_step, reversed(requests[:_REQUESTS_SHOWN])))}</li>"
        for (name, tenant), requests in list(by_document.items())[:DOCUMENTS_SHOWN]
    )
    title = '<h3>Recently traced <span class="aside">select one to see its replicas</span></h3>'
    return title + (f"<ul>{rows}</ul>" if rows else render_placeholder("No document yet."))


def _has_one_document(trace: TraceView) -> bool:
    """Return whether a trace is about a single document, which is no secret."""
    document_id = parse_document_id(trace.documents[0]) if len(trace.documents) == 1 else None
    return document_id is not None and not is_secret_id(document_id)


def _render_document_link(name: str, tenant: str) -> str:
    return f'<a href="#{escape(name)}" data-tenant="{escape(tenant)}">{escape(name)}</a>'


def render_trace(found: TracesView) -> str:
    """Render the spans that the nodes have of one trace, with a link to its document."""
    html = "" if found.traces else render_placeholder("The nodes no longer have this trace.")
    for trace in found.traces:
        html += f"<h3>Trace <code>{escape(trace.trace_id)}</code></h3>"
        if _has_one_document(trace):
            html += f"<p>Document {_render_document_link(trace.documents[0], trace.tenant)}</p>"
        html += render_table(tables.spans_table(trace))
    return html + render_unknown_nodes(found.unresponsive_nodes)


def _render_step(trace: TraceView) -> str:
    method = trace.name.partition(" ")[0]
    verb = "take" if trace.name.endswith("/take") else _VERBS_BY_METHOD.get(method, method)
    return (
        f'<span class="step"><b>{escape(verb)}</b> {trace.status or ""}'
        f'<span class="aside">{escape(trace.node)}, {trace.duration_us / 1000:.1f} ms</span></span>'
    )


def render_document(
    document: DocumentReplicasView,
    traces: Sequence[TraceView],
    events: Sequence[ParsedLogEvent],
    overview: Overview | None,
    now_ms: int,
) -> str:
    """Render a document's place on the ring, its life, its replicas, and the events about it."""
    replicas = [_with_expiry(replica, now_ms) for replica in document.replicas]
    document = replace(document, replicas=replicas)
    ids = {document.id, document.stored_id}
    stored_id = f" Its stored id is {document.stored_id}." if document.stored_id else ""
    mentions = [event for event in events if not ids.isdisjoint(map(str, event.fields.values()))]
    moments = [*_moments_of_records(document), *map(_moment_of_trace, traces)]
    life = "".join(
        f'<li class="{"reached" * moment.is_reached}">{moment.html}</li>'
        for moment in sorted(moments, key=lambda moment: moment.at_ms)
    )
    return (
        f"<h4><code>{escape(document.id)}</code></h4>"
        f"<p>Partition {document.partition}; times are UTC.{escape(stored_id)}</p>"
        + (render_place_on_rings(overview, document.partition) if overview else "")
        + '<h3>Life <span class="aside">with the requests that were traced</span></h3>'
        + f'<ol class="life">{life}</ol><h3>Replicas and hints</h3>'
        + render_table(tables.replicas_table(document))
        + (f"<h3>Events</h3>{render_event_list(mentions)}" if mentions else "")
    )


def _with_expiry(replica: ReplicaView, now_ms: int) -> ReplicaView:
    """Mark a record as expired. It stays on its replica until its bucket is removed."""
    record = replica.record
    if record and record.deleted_at_ms is None and (record.expires_at_ms or inf) <= now_ms:
        return replace(replica, record=replace(record, state=_EXPIRED))
    return replica


def _moment_of_trace(trace: TraceView) -> _Moment:
    at_ms = trace.started_us / 1000
    return _Moment(
        at_ms,
        f"<details><summary>{_render_time(int(at_ms))}<code>{escape(trace.name)}</code> "
        f'{trace.status or ""}<span class="aside">through {escape(trace.node)}, '
        f"{trace.duration_us / 1000:.1f} ms</span></summary>"
        f'<p class="none">trace {escape(trace.trace_id)}</p>'
        f"{render_table(tables.spans_table(trace))}</details>",
    )


def _moments_of_records(document: DocumentReplicasView) -> Iterator[_Moment]:
    """Yield what the newest record says has happened, the present state, and what is due."""
    records = [replica.record for replica in document.replicas if replica.record]
    newest = max(records, key=_progress, default=None)
    state = escape(" ".join(_describe_state(document, newest)))
    yield _Moment(inf, f"<b>Now:</b> {state}", is_reached=True)
    if newest is None:
        return
    if newest.created_at_ms is None:
        # The delete of an unknown id leaves the same tombstone as a take or an erasure.
        text = "<b>Created,</b> unless it never existed. The tombstone does not show when."
        yield _Moment(-inf, text, is_reached=True)
    for name, at_ms in (("Created", newest.created_at_ms), ("Deleted", newest.deleted_at_ms)):
        if at_ms is not None:
            # A record's time is rounded down, but follows the start of its request.
            yield _Moment(at_ms + 1, f"{_render_time(at_ms)}<b>{name}</b>", is_reached=True)
    if newest.deleted_at_ms is None and newest.expires_at_ms is not None:
        time = _render_time(newest.expires_at_ms)
        if newest.state == _EXPIRED:
            yield _Moment(newest.expires_at_ms, f"{time}<b>Expired</b>", is_reached=True)
        else:
            yield _Moment(inf, f"{time}<b>Expires</b>")
    if newest.deleted_at_ms is not None and (purge_ms := newest.purge_or_expire_at_ms) is not None:
        text = "<b>Purge due:</b> the replicas drop the tombstone, once they all have it."
        yield _Moment(inf, _render_time(purge_ms) + text)


def _progress(record: RecordView) -> tuple[int, bool]:
    return record.generation, record.deleted_at_ms is not None


def _describe_state(document: DocumentReplicasView, newest: RecordView | None) -> Iterator[str]:
    """Yield sentences about the replicas that have the newest record, the others, and the hints."""
    owners = [replica for replica in document.replicas if replica.node in document.owners]
    readable = [replica for replica in owners if replica.has_responded and not replica.is_corrupt]
    unknown = [replica.node for replica in owners if replica not in readable]
    holders = [replica for replica in document.replicas if replica.hinted_handoff_targets]
    if newest is None:
        yield "no record was found."
        if not (unknown or holders):
            yield "The document has expired, has been purged, or never existed."
    else:
        stale = [
            replica.node
            for replica in readable
            if replica.record is None or _progress(replica.record) != _progress(newest)
        ]
        where = f"{len(readable) - len(stale)} of {format_count(len(owners), 'replica')}"
        if newest.state == _EXPIRED:
            yield f"the document has expired. Its record awaits removal on {where}."
        else:
            what = "document" if newest.deleted_at_ms is None else "tombstone"
            yield f"the {what} is on {where}."
        if stale:
            yield f"Stale: {', '.join(stale)}."
    if unknown:
        yield f"Unknown: {', '.join(unknown)}."
    for replica in holders:
        yield f"{replica.node} holds a hint for {', '.join(replica.hinted_handoff_targets)}."


def _render_time(at_ms: int) -> str:
    return f"<time>{format_time(at_ms)}</time>"
