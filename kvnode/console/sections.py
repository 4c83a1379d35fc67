"""Builds the HTML of each section of the page. Text that comes from nodes is escaped here.

Each section is a function of values, and the page replaces a section when its HTML has changed. The
page can give the focus back to a link, but to nothing else, so sections hold no other controls.
Screen readers read a section aloud when it changes. That section contains no running counts.

Curves of the last hour are SVG without text, for the page shows the numbers beside them. Their
units are seconds across and a hundredth of the scale upwards. The browser stretches them to the
width of the page.
"""

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from heapq import nlargest
from html import escape
from itertools import compress, groupby
from operator import itemgetter
from typing import Final

from kvnode.console.poller import ASKED_MAX, STEP_S, Event, Overview, Point, Poller, Seen
from kvnode.views import tables
from kvnode.views.cluster import NodeState
from kvnode.views.findings import Finding, describe, grouped
from kvnode.views.formatting import duration, size
from kvnode.views.nodes import OwnersView
from kvnode.views.pasting import CommandStyle
from kvnode.views.rates import Rates
from kvnode.views.tables import ROWS_MAX, Table
from kvnode.views.traces import TracesView, TraceView, together

#: Shown in place of a missing value.
NONE: Final = "—"
#: Marks an empty cell, which narrow screens leave out.
_BLANK: Final = ' class="none"'
_HEIGHT: Final = 100
#: A curve is interrupted where nothing was measured for longer than this.
_GAP_S: Final = 2.5 * STEP_S
#: The time that a plot can cover. The shortest one that shows all values is used, so that the few
#: values of a new cluster fill the plot.
_SPANS_S: Final = (180, 600, 1800, 3600)
#: Times and values, ascending in time. A value is None where nothing was measured.
Curve = Sequence[tuple[float, float | None]]
EVENTS_SHOWN: Final = 25
TRACES_SHOWN: Final = 6
#: Events of single documents are left out, because they would crowd out all others.
_DOCUMENT_EVENTS: Final = ("document.created", "document.deleted", "document.replicated")


def sections(poller: Poller, typing: CommandStyle | None = None) -> dict[str, str]:
    """Build all sections, by the id of the element that each one fills."""
    seen = poller.overview
    if seen is None:
        return {}
    hints = tables.hints({name: one.hints for name, one in seen.answers.items()})
    regions = tables.regions(seen.pairs)
    return {
        "verdict": verdict(seen),
        "spoken": spoken(seen),
        "findings": findings(seen.findings, typing),
        "nodes": nodes(seen),
        **traffic(poller.points, poller.now_s, shows_lag=bool(seen.pairs)),
        "partitions": partitions(seen),
        "regions": table(regions, "The cluster has only one region."),
        "hints": table(hints, "No hints are pending."),
        "comparisons": comparisons(seen),
        "lifecycle": lifecycle(seen),
        "traces": traces(seen),
        "events": events(poller.events),
    }


def verdict(seen: Overview) -> str:
    """Show the worst finding in one sentence, without its explanation."""
    wrong = grouped(seen.wrong)
    if not wrong:
        return f'<span class="dot well"></span>{_all_healthy(seen)}'
    more = f"; {len(wrong) - 1} more" if len(wrong) > 1 else ""
    kind = wrong[0].severity.value
    return f'<span class="dot {kind}"></span>{escape(describe(wrong[0]).found)}{more}'


def spoken(seen: Overview) -> str:
    """Name everything that is wrong, for screen readers."""
    wrong = grouped(seen.wrong)
    told = (f"{one.severity.value}: {describe(one).about}" for one in wrong)
    return escape("; ".join(told)) or _all_healthy(seen)


def _all_healthy(seen: Overview) -> str:
    told = [describe(one).found for one in seen.findings if one.code == "layout"]
    return escape(
        "; ".join([f"All {sum(map(len, seen.regions.values()))} nodes are healthy", *told])
    )


def findings(found: Sequence[Finding], typing: CommandStyle | None = None) -> str:
    rows = (
        f'<li class="{one.severity.value}"><span class="badge">{one.severity.value}</span>'
        f"<p><strong>{escape(said.about)}</strong> {escape(said.what)}."
        f' <span class="do">{typed(said.do[:1].upper() + said.do[1:])}.</span></p></li>'
        for one in grouped(found)
        for said in [describe(one, typing)]
    )
    return f'<ul class="findings">{"".join(rows)}</ul>' if found else ""


def nodes(seen: Overview) -> str:
    """Show a tile for each node, region by region.

    In a large cluster only some unhealthy nodes get a tile, and all nodes are listed by zone.
    """
    is_crowded, drawn = sum(map(len, seen.regions.values())) > ASKED_MAX, ""
    for region, its in seen.regions.items():
        ready = sum(one.state is NodeState.READY for one in its)
        tally = f'<span class="aside">{ready} of {len(its)} ready</span>'
        drawn += f'<section class="region"><h3>Region {escape(region)} {tally}</h3>'
        tiles = [one for one in its if one.why or one.state is not NodeState.READY][:ROWS_MAX]
        if tiles or not is_crowded:
            drawn += f'<ul class="tiles">{"".join(map(_tile, tiles if is_crowded else its))}</ul>'
        if is_crowded:
            drawn += '<ul class="crowd">'
            for zone in dict.fromkeys(one.node.zone for one in its):
                names = [_name(one) for one in its if one.node.zone == zone]
                drawn += f'<li class="zone">{escape(zone)}</li>{"".join(names)}'
            drawn += "</ul>"
        drawn += "</section>"
    return drawn


def _name(shown: Seen) -> str:
    said = "" if shown.state is NodeState.READY else f" {shown.state.value}"
    return f'<li class="node {_kind(shown)}">{_link(shown)}{said}</li>'


def _kind(shown: Seen) -> str:
    """The classes of a node's state in the style sheet."""
    warned = " warned" if shown.state is NodeState.READY and shown.why else ""
    return shown.state.value.replace(" ", "-") + warned


def _link(shown: Seen) -> str:
    refuge = " data-refuge" if shown.is_refuge else ""
    return f'<a href="{escape(shown.origin)}/ui"{refuge}>{escape(shown.node.id)}</a>'


def _tile(shown: Seen) -> str:
    node, snapshot, rates = shown.node, shown.snapshot, shown.rates
    facts = [("zone", node.zone)]
    if snapshot is not None:
        layout = snapshot.status.layout
        for its in layout.own.members if layout else ():
            if its.id == node.id and its.joining:
                facts.append(("joining with", f"{its.at_end} partitions"))
            elif its.id == node.id and its.leaving:
                facts.append(("leaving with", f"{its.now} partitions"))
        p99_s = rates.p99_s if rates else None
        facts += [
            ("documents", f"{snapshot.status.documents_estimate or 0:,}"),
            ("requests/s", f"{rates.requests_per_s:,.0f}" if rates else NONE),
            ("p99", NONE if p99_s is None else f"{p99_s * 1000:.1f} ms"),
            ("disk free", size(snapshot.status.storage.disk_free_bytes)),
            ("up", duration(snapshot.lifecycle.up_s)),
        ]
    why = f'<p class="why">{escape(shown.why)}</p>' if shown.why else ""
    return (
        f'<li class="node {_kind(shown)}" data-node="{escape(node.id)}"><h4>{_link(shown)}'
        f'<span class="state"><span class="dot"></span>{shown.state.value}</span></h4>{why}'
        f"{described(facts)}</li>"
    )


def traffic(points: Sequence[Point], now_s: float, *, shows_lag: bool) -> dict[str, str]:
    def of(value: Callable[[Rates], float | None]) -> Curve:
        return [(point.at_s, value(point.rates) if point.rates else None) for point in points]

    throughput = {
        "creates": of(lambda rates: rates.creates_per_s),
        "reads": of(lambda rates: rates.reads_per_s),
        "deletes": of(lambda rates: rates.deletes_per_s),
    }
    errors = of(lambda rates: 100 * rates.errors_per_s / (rates.requests_per_s or 1))
    latency = {
        "p50": of(lambda rates: rates.p50_s and 1000 * rates.p50_s),
        "p99": of(lambda rates: rates.p99_s and 1000 * rates.p99_s),
    }
    lag = {"lag": [(point.at_s, point.lag_s) for point in points]}
    return {
        "throughput": _plot("Requests per second", throughput, now_s, 10, ",.0f"),
        "errors": _plot("Error rate", {"errors": errors}, now_s, 1, ".1f", " %"),
        "latency": _plot("Latency", latency, now_s, 1, ".1f", " ms"),
        "lag": _plot("Replication lag", lag, now_s, 1, ".1f", " s") if shows_lag else "",
    }


def _plot(
    title: str, curves: Mapping[str, Curve], now_s: float, least: float, form: str, unit: str = ""
) -> str:
    top = top_of(curves, least)
    values = "".join(
        f'<span class="{name}"><b>{NONE if value is None else f"{value:{form}}"}</b>'
        f"{'' if value is None else unit} {name if len(curves) > 1 else ''}</span>"
        for name, curve in curves.items()
        for value in [curve[-1][1] if curve else None]
    )
    ages_s = [now_s - at_s for curve in curves.values() for at_s, _ in curve[:1]]
    span_s = next((one for one in _SPANS_S if one >= max(ages_s, default=0.0)), _SPANS_S[-1])
    drawn = draw(curves, now_s=now_s, span_s=span_s, top=top)
    return (
        f'<figcaption><span class="title">{title}</span><span class="values">{values}</span>'
        f'</figcaption><div class="plot"><span class="top">{top:g}{unit}</span>{drawn}</div>'
        f'<p class="axis"><span>{span_s // 60} min ago</span><span>now</span></p>'
    )


def top_of(curves: Mapping[str, Curve], least: float) -> float:
    """The top of a scale that fits all curves: 1, 2 or 5 times a power of ten."""
    values = [value for curve in curves.values() for _, value in curve if value is not None]
    highest = max(values, default=0.0)
    power = 10.0 ** math.floor(math.log10(max(highest, least)))
    return next(
        step * power for step in (1, 2, 5, 10) if step * power >= max(highest, least) * 0.999
    )


def draw(curves: Mapping[str, Curve], *, now_s: float, span_s: float, top: float) -> str:
    paths = [f'<path class="grid" d="M0 {y}H{span_s:g}"/>' for y in (0, _HEIGHT // 2, _HEIGHT)]
    for name, curve in curves.items():
        drawn, previous_s = "", -math.inf
        for at_s, value in curve:
            x = span_s - (now_s - at_s)
            if value is not None and x >= 0:
                # The first point after a gap is drawn as a dot: a line needs a second one.
                pen, dot = ("L", "") if at_s - previous_s <= _GAP_S else ("M", "h.1")
                drawn += f"{pen}{x:.1f} {_HEIGHT * (1 - min(value / top, 1)):.1f}{dot}"
                previous_s = at_s
        paths.append(f'<path class="line {name}" d="{drawn}"/>')
    return (
        f'<svg viewBox="0 -2 {span_s:g} {_HEIGHT + 4}" preserveAspectRatio="none" '
        f'aria-hidden="true">{"".join(paths)}</svg>'
    )


def partitions(seen: Overview) -> str:
    copies, drawn = seen.copies, ""
    for region, ups in seen.up.items():
        strip, start = "", 0
        for up, run in groupby(ups):
            length = len(list(run))
            kind = "whole" if up == copies else "short" if up > copies // 2 else "minority"
            strip += f'<rect class="{kind}" x="{start}" width="{length}" height="1"/>'
            start += length
        drawn += (
            f'<h3>Region {escape(region)}</h3><svg class="strip" viewBox="0 0 {start} 1" '
            f'preserveAspectRatio="none" aria-hidden="true">{strip}</svg>'
        )
        drawn += described(
            [
                ("partitions", f"{len(ups)} with {copies} copies each"),
                ("under-replicated", f"{sum(one < copies for one in ups)}"),
                ("without a quorum", f"{sum(one <= copies // 2 for one in ups)}"),
                ("unavailable", f"{ups.count(0)}"),
            ]
        )
    return drawn


def comparisons(seen: Overview) -> str:
    """Show for each node the peer with which its last complete comparison is the oldest."""
    rows = []
    for name, snapshot in seen.answers.items():
        its = snapshot.lifecycle.comparisons
        ages_s = [(one.last_complete_s or math.inf, peer) for peer, one in its.items()]
        if ages_s:
            age_s, peer = max(ages_s, key=itemgetter(0))
            when = "not yet" if age_s == math.inf else f"{duration(age_s)} ago"
            left = sum(one.partitions_left for one in its.values())
            rows.append((age_s, (name, peer, when, f"{left:,}" if left else "")))
    head = ("node", "oldest repair with", "finished", "partitions left")
    return table(tables.most(head, rows))


def lifecycle(seen: Overview) -> str:
    views = [snapshot.lifecycle for snapshot in seen.answers.values()]

    def total(field: str) -> str:
        return f"{sum(getattr(view, field) for view in views):,}"

    held = sum(one.quarantine.orphans for one in seen.answers.values())
    facts = [
        ("tombstones", total("tombstones")),
        ("purged", total("purged")),
        ("expired", total("expired")),
        ("purges verified", total("verified")),
        ("quarantined", f"{held:,}"),
    ]
    waits: dict[tuple[str, str], list[float]] = {}
    for veto in (one for view in views for one in view.vetoes):
        waits.setdefault((veto.node, veto.reason), []).append(veto.for_s)
    rows = [
        (max(its), (node, reason, f"{len(its):,}", duration(max(its))))
        for (node, reason), its in waits.items()
    ]
    held_up = tables.most(("blocked by", "reason", "partitions", "for"), rows)
    return described(facts) + table(held_up, "No purge is blocked.")


def inspected(found: OwnersView, traces: Sequence[TraceView], happened: Sequence[Event]) -> str:
    """Render a document's replicas, its traces, and the events that mention it."""
    ids = {found.id, found.stored_id}
    also = f" Its stored id is {found.stored_id}." if found.stored_id else ""
    named = [one for one in happened if not ids.isdisjoint(map(str, one.fields.values()))]
    return (
        f"<h4><code>{escape(found.id)}</code></h4>"
        f"<p>Partition {found.partition}; times are UTC.{escape(also)}</p>"
        + table(tables.replicas(found))
        + "".join(
            f'<h4>{escape(trace.name)} <span class="aside">trace {escape(trace.trace_id)}</span>'
            f"</h4>{table(tables.spans(trace))}"
            for trace in traces
        )
        + _listed(named)
    )


def traces(seen: Overview) -> str:
    answers = (TracesView(name, snapshot.traces) for name, snapshot in seen.answers.items())
    known = [trace for trace in together(answers) if not trace.name.startswith("rpc.")]
    newest = nlargest(TRACES_SHOWN, known, key=lambda one: one.started_us)
    slowest = nlargest(TRACES_SHOWN, known, key=lambda one: one.duration_us)
    return "".join(
        f"<h3>{title}</h3>{table(tables.traces(shown))}"
        for title, shown in (("Latest", newest), ("Slowest", slowest))
        if shown
    ) or _none("No request was traced yet. Only a sample of requests is traced.")


def events(happened: Iterable[Event]) -> str:
    """Show the latest events, newest first, without those of single documents."""
    shown = [event for event in happened if event.name not in _DOCUMENT_EVENTS][-EVENTS_SHOWN:]
    return _listed(shown[::-1]) or _none("No events yet.")


def _listed(happened: Sequence[Event]) -> str:
    return f'<ol class="events">{"".join(map(event_row, happened))}</ol>' if happened else ""


def event_row(event: Event) -> str:
    fields = " ".join(f"{name}={value}" for name, value in event.fields.items())
    return (
        f'<li class="{escape(event.level)}"><time>{escape(event.timestamp[11:23])}</time> '
        f"<b>{escape(event.node)}</b> <code>{escape(event.name)}</code> "
        f"<span>{escape(fields)}</span></li>"
    )


# Pieces of HTML, in which all that is put into them is escaped


def typed(text: str) -> str:
    """Escape a text, and mark what stands between backquotes as code to be typed."""
    words = escape(text).split("`")
    return "".join(f"<code>{word}</code>" if at % 2 else word for at, word in enumerate(words))


def described(facts: Iterable[tuple[str, str]]) -> str:
    rows = (f"<div><dt>{escape(k)}</dt><dd>{escape(v)}</dd></div>" for k, v in facts)
    return f"<dl>{''.join(rows)}</dl>"


def _none(text: str) -> str:
    return f'<p class="none">{text}</p>'


def table(shown: Table, none: str = "") -> str:
    """Render a table without its empty columns, or the text ``none`` if it has no rows.

    Each cell also names its column, because narrow screens stack the cells.
    """
    if none and not shown.rows:
        return _none(none)
    used = [any(column) for column in zip(*shown.rows, strict=True)] or [True] * len(shown.head)
    cells = "".join(f'<th scope="col">{escape(name)}</th>' for name in compress(shown.head, used))
    body = "".join(
        "<tr>"
        + "".join(
            f'<td{"" if cell else _BLANK} data-label="{escape(name)}">{escape(cell or NONE)}</td>'
            for name, cell in compress(zip(shown.head, row, strict=True), used)
        )
        + "</tr>"
        for row in shown.rows
    )
    more = _none(f"and {shown.more:,} more") if shown.more else ""
    return f"<table><thead><tr>{cells}</tr></thead><tbody>{body}</tbody></table>{more}"
