"""Renders the HTML of each section of the console page, and escapes all text from nodes.

Sections may contain links, but no buttons, inputs or other controls. The page replaces a section
whenever its HTML changes, and can then restore the keyboard focus only to a link.
"""

import math
from collections.abc import Iterable, Sequence
from heapq import nlargest
from html import escape
from operator import itemgetter
from typing import Final

from kvnode.admin.console.document import render_recent_documents
from kvnode.admin.console.markup import (
    MISSING_VALUE_TEXT,
    render_definition_list,
    render_event_list,
    render_placeholder,
    render_table,
    render_unknown_nodes,
)
from kvnode.admin.console.monitor import ClusterMonitor, ParsedLogEvent
from kvnode.admin.console.overview import NodeSummary, Overview
from kvnode.admin.console.plots import render_plots
from kvnode.admin.console.ring import render_rings
from kvnode.views import tables
from kvnode.views.cluster import NodeState
from kvnode.views.findings import Finding, describe_finding, group_findings
from kvnode.views.follower import least_lagging
from kvnode.views.formatting import (
    LARGE_CLUSTER_THRESHOLD,
    format_count,
    format_duration,
    format_size,
)
from kvnode.views.pasting import CommandRewriter
from kvnode.views.rates import (
    DOCUMENT_ERASURES,
    SUBJECT_ERASURES,
    TAKES,
    TENANT_ERASURES,
    TICKET_REJECTIONS,
    sum_traffic,
)
from kvnode.views.tables import ROWS_MAX, Table
from kvnode.views.traces import TraceView

EVENTS_SHOWN: Final = 25
TRACES_SHOWN: Final = 6
#: These events are not listed, because they would crowd out all others.
_HIDDEN_EVENT_NAMES: Final = (
    "document.created",
    "document.deleted",
    "document.replicated",
)


def render_sections(
    monitor: ClusterMonitor, style: CommandRewriter | None = None
) -> dict[str, str]:
    """Render all page sections, and return their HTML keyed by the id of the element to fill."""
    overview = monitor.overview
    if overview is None:
        return {}
    hints = tables.hints_table(
        {name: snapshot.hints for name, snapshot in overview.status_snapshots_by_node.items()}
    )
    traces = overview.request_traces()
    return {
        "verdict": render_health_headline(overview),
        "spoken": render_screen_reader_status(overview),
        "findings": render_findings(overview.findings, style),
        "nodes": render_nodes(overview),
        **render_plots(
            monitor.history.plot_points,
            monitor.now_s,
            shows_lag=bool(overview.cross_region_replication),
        ),
        "counters": render_counters(overview),
        "rings": render_rings(overview),
        "recent": render_recent_documents(traces),
        "regions": render_table(
            tables.replication_lag_table(overview.cross_region_replication),
            "The cluster has only one region.",
        ),
        "hints": _render_table_of_nodes(overview, hints, "No hints are pending"),
        "comparisons": render_antientropy(overview),
        "lifecycle": render_tombstones_and_expiry(overview),
        "backup": render_backup(overview),
        "traces": render_traces(traces),
        "events": render_events(monitor.events),
    }


def _render_table_of_nodes(overview: Overview, table: Table, if_empty: str) -> str:
    """Render a table of what the nodes report, without a claim about those that do not respond."""
    unknown = overview.unresponsive_nodes
    scope = " on the nodes that respond" if unknown else ""
    return render_table(table, f"{if_empty}{scope}.") + render_unknown_nodes(unknown)


def render_health_headline(overview: Overview) -> str:
    """Render the page's headline: the most severe problem, or that all nodes are healthy."""
    problems = group_findings(overview.problems)
    if not problems:
        return f'<span class="dot well"></span>{_all_healthy_text(overview)}'
    more = f"; {format_count(len(problems) - 1, 'more problem')}" if len(problems) > 1 else ""
    severity = problems[0].severity.value
    return (
        f'<span class="dot {severity}"></span>{escape(describe_finding(problems[0]).summary)}{more}'
    )


def render_screen_reader_status(overview: Overview) -> str:
    """Render the severity and subject of each problem, for screen readers.

    A screen reader announces this text whenever it changes, so it omits numbers that keep changing.
    """
    problems = group_findings(overview.problems)
    texts = (
        f"{finding.severity.value}: {describe_finding(finding).affected_nodes_text}"
        for finding in problems
    )
    return escape("; ".join(texts)) or _all_healthy_text(overview)


def _all_healthy_text(overview: Overview) -> str:
    changes = [
        describe_finding(finding).summary
        for finding in overview.findings
        if finding.code == "layout"
    ]
    node_count = sum(map(len, overview.nodes_by_region.values()))
    summary = "The node is healthy" if node_count == 1 else f"All {node_count} nodes are healthy"
    return escape("; ".join([summary, *changes]))


def render_findings(findings: Sequence[Finding], style: CommandRewriter | None = None) -> str:
    """Render each finding with its severity, symptom and advice."""
    rows = (
        f'<li class="{finding.severity.value}"><span class="badge">{finding.severity.value}</span>'
        f"<p><strong>{escape(message.affected_nodes_text)}</strong> {escape(message.symptom)}."
        ' <span class="do">'
        f"{_backquotes_to_html(message.advice[:1].upper() + message.advice[1:])}.</span></p></li>"
        for finding in group_findings(findings)
        for message in [describe_finding(finding, style)]
    )
    return f'<ul class="findings">{"".join(rows)}</ul>' if findings else ""


def render_nodes(overview: Overview) -> str:
    """Render a status tile for each node, grouped by region.

    In a large cluster, only unhealthy nodes get a tile, up to ROWS_MAX per region. All nodes are
    then shown in a compact list, grouped by zone.
    """
    is_large, html = (
        sum(map(len, overview.nodes_by_region.values())) > LARGE_CLUSTER_THRESHOLD,
        "",
    )
    for region, nodes in overview.nodes_by_region.items():
        ready = sum(node.node_view.state is NodeState.READY for node in nodes)
        tally = f'<span class="aside">{ready} of {len(nodes)} ready</span>'
        html += f'<section class="region"><h3>Region {escape(region)} {tally}</h3>'
        unhealthy = [
            node for node in nodes if node.problem or node.node_view.state is not NodeState.READY
        ]
        if tiled := unhealthy[:ROWS_MAX] if is_large else nodes:
            html += f'<ul class="tiles">{"".join(map(_render_node_tile, tiled))}</ul>'
        if is_large:
            html += '<ul class="crowd">'
            for zone in dict.fromkeys(node.node_view.node.zone for node in nodes):
                items = [
                    _render_compact_node_item(node)
                    for node in nodes
                    if node.node_view.node.zone == zone
                ]
                html += f'<li class="zone">{escape(zone)}</li>{"".join(items)}'
            html += "</ul>"
        html += "</section>"
    return html


def _render_compact_node_item(summary: NodeSummary) -> str:
    state = (
        "" if summary.node_view.state is NodeState.READY else f" {summary.node_view.state.value}"
    )
    return f'<li class="node {_state_css_classes(summary)}">{_console_link(summary)}{state}</li>'


def _state_css_classes(summary: NodeSummary) -> str:
    """Return the CSS classes for a node's state."""
    warned = " warned" if summary.node_view.state is NodeState.READY and summary.problem else ""
    return summary.node_view.state.value.replace(" ", "-") + warned


def _console_link(summary: NodeSummary) -> str:
    failover = " data-failover" if summary.can_serve_console else ""
    node_id = summary.node_view.node.id
    return f'<a href="{escape(summary.console_url)}/ui"{failover}>{escape(node_id)}</a>'


def _render_node_tile(summary: NodeSummary) -> str:
    node, snapshot, rates = (
        summary.node_view.node,
        summary.status_snapshot,
        summary.traffic_rates,
    )
    facts = [("zone", node.zone)]
    if snapshot is not None:
        layout = snapshot.status.layout
        for member in layout.own_region_layout.members if layout else ():
            if member.id == node.id and member.joining:
                facts.append(
                    ("joining with", format_count(member.partitions_after_change, "partition"))
                )
            elif member.id == node.id and member.leaving:
                facts.append(("leaving with", format_count(member.partitions_now, "partition")))
        p99_s = rates.p99_s if rates else None
        facts += [
            ("documents", f"{snapshot.status.documents_estimate or 0:,}"),
            ("requests/s", f"{rates.requests_per_s:,.0f}" if rates else MISSING_VALUE_TEXT),
            ("p99", MISSING_VALUE_TEXT if p99_s is None else f"{p99_s * 1000:.1f} ms"),
            ("disk free", format_size(snapshot.status.storage.disk_free_bytes)),
            ("uptime", format_duration(snapshot.lifecycle.uptime_s)),
        ]
    problem = f'<p class="why">{escape(summary.problem)}</p>' if summary.problem else ""
    return (
        f'<li class="node {_state_css_classes(summary)}" data-node="{escape(node.id)}">'
        f'<h4>{_console_link(summary)}<span class="state"><span class="dot"></span>'
        f"{summary.node_view.state.value}</span></h4>{problem}{render_definition_list(facts)}</li>"
    )


def render_counters(overview: Overview) -> str:
    """Render how many stale reads, takes, secrets and erasures the responding nodes have served."""
    total = sum_traffic(snapshot.traffic for snapshot in overview.status_snapshots_by_node.values())
    counts = {
        "stale reads": total.stale_reads,
        TAKES: total.removals.get(TAKES, 0),
        **{
            f"secrets {outcome}": total.secrets.get(outcome, 0)
            for outcome in ("created", "taken", "withdrawn")
        },
        "tickets rejected": sum(total.secrets.get(code, 0) for code in TICKET_REJECTIONS),
        **{
            kind: total.removals.get(kind, 0)
            for kind in (DOCUMENT_ERASURES, SUBJECT_ERASURES, TENANT_ERASURES)
        },
    }
    title = 'Totals <span class="aside">since each node started</span>'
    facts = ((name, f"{count:,.0f}") for name, count in counts.items())
    return f"<h3>{title}</h3>{render_definition_list(facts)}"


def render_antientropy(overview: Overview) -> str:
    """Render the table of anti-entropy repairs, with one row per node.

    A node repairs its data with each of its peers. Its row shows the peer whose last completed
    repair is the oldest.
    """
    rows = []
    for name, snapshot in overview.status_snapshots_by_node.items():
        repairs = snapshot.lifecycle.repair_progress_by_peer
        ages_s = [
            (
                math.inf
                if repair.since_last_completed_round_s is None
                else repair.since_last_completed_round_s,
                peer,
            )
            for peer, repair in repairs.items()
        ]
        if ages_s:
            age_s, peer = max(ages_s, key=itemgetter(0))
            when = "not yet" if age_s == math.inf else f"{format_duration(age_s)} ago"
            left = sum(repair.partitions_left for repair in repairs.values())
            rows.append((age_s, (name, peer, when, f"{left:,}" if left else "")))
    head = ("node", "oldest repair with", "finished", "partitions left")
    return render_table(tables.table_of_top_rows(head, rows))


def render_tombstones_and_expiry(overview: Overview) -> str:
    """Render the counts of tombstones and of purged, expired and quarantined records.

    A table below them lists the nodes that keep tombstones from being purged.
    """
    views = [snapshot.lifecycle for snapshot in overview.status_snapshots_by_node.values()]
    totals = {
        "tombstones": sum(view.tombstones for view in views),
        "purged": sum(view.purged for view in views),
        "expired": sum(view.expired for view in views),
        "purges verified": sum(view.removals_verified_on_replicas for view in views),
        "quarantined": sum(
            snapshot.quarantine.orphaned_copy_count
            for snapshot in overview.status_snapshots_by_node.values()
        ),
    }
    blocked_s: dict[tuple[str, str], list[float]] = {}
    for veto in (veto for view in views for veto in view.blocked_purges):
        blocked_s.setdefault((veto.node, veto.reason), []).append(veto.blocked_for_s)
    rows = [
        (max(times_s), (node, reason, f"{len(times_s):,}", format_duration(max(times_s))))
        for (node, reason), times_s in blocked_s.items()
    ]
    blockers = tables.table_of_top_rows(("blocked by", "reason", "partitions", "for"), rows)
    facts = ((name, f"{total:,}") for name, total in totals.items())
    table = _render_table_of_nodes(overview, blockers, "No purge is blocked")
    return render_definition_list(facts) + table


def render_backup(overview: Overview) -> str:
    """Render the followed backup's lag, or else the age of the latest backup."""
    statuses = [snapshot.status for snapshot in overview.status_snapshots_by_node.values()]
    if followed := least_lagging(status.followed_backup for status in statuses):
        return f"<p>The followed backup {followed.describe()}.</p>"
    ages_s = [status.backup_age_s for status in statuses if isinstance(status.backup_age_s, float)]
    if not ages_s:
        return "<p>No backup is known.</p>"
    age = format_duration(min(ages_s))
    return f"<p>No backup follows the cluster. The latest backup is {age} old.</p>"


def render_traces(traces: Sequence[TraceView]) -> str:
    """Render the latest and the slowest traces of client requests."""
    newest = nlargest(TRACES_SHOWN, traces, key=lambda trace: trace.started_us)
    slowest = nlargest(TRACES_SHOWN, traces, key=lambda trace: trace.duration_us)
    return "".join(
        f"<h3>{title}</h3>{render_table(tables.traces_table(shown), linked_column='trace')}"
        for title, shown in (("Latest", newest), ("Slowest", slowest))
        if shown
    ) or render_placeholder("No traces yet. Only a sample of requests is traced.")


def render_events(events: Iterable[ParsedLogEvent]) -> str:
    """Render the latest events, newest first, without the events about single documents."""
    shown = [event for event in events if event.name not in _HIDDEN_EVENT_NAMES][-EVENTS_SHOWN:]
    return render_event_list(shown[::-1]) or render_placeholder("No events yet.")


def _backquotes_to_html(text: str) -> str:
    """Escape a text, and turn the parts between backquotes into ``<code>`` elements."""
    parts = enumerate(escape(text).split("`"))
    return "".join(f"<code>{part}</code>" if index % 2 else part for index, part in parts)
