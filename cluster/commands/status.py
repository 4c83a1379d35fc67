"""Commands that report the cluster's health: ``status`` and ``doctor``."""

import time
from collections.abc import Callable, Container, Iterator, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

import typer
from rich.text import Text

from cluster.commands.options import (
    AllOption,
    Invocation,
    NodeOption,
    RegionsOption,
    WatchOption,
    ZonesOption,
    console,
    print_json,
    redrawn,
    watch,
)
from cluster.commands.tables import (
    FittingTable,
    Shown,
    by_node,
    data_url,
    findings_value,
    print_findings,
    show,
)
from cluster.hosts import members
from cluster.hosts.files import ClusterFiles
from cluster.local import admin, balancer, survey
from cluster.local.admin import MANY, Answers, Unreachable
from cluster.local.survey import ClusterState, doubted, unnamed
from cluster.local.vardir import VarDirectory
from kvnode.topology.settings import ClusterSettings, NodeSettings
from kvnode.views import tables
from kvnode.views.cluster import EDGE, EdgeView, NodeState, NodeView, region_pairs
from kvnode.views.doctor import settings_findings
from kvnode.views.expiry import certificate_findings
from kvnode.views.findings import Finding, Severity, describe, grouped
from kvnode.views.formatting import duration, listed, size
from kvnode.views.nodes import NodeStatus

_WATCH_S: Final = 1.0
#: This many findings fit on one screen below the table.
_FINDINGS_MAX: Final = 10
#: With more pairs of regions than this, only lagging pairs are shown.
_PAIRS_MAX: Final = 6
_COLOURS: Final = {
    NodeState.READY: "green",
    NodeState.OUTSIDE: "dim",
    NodeState.NOT_READY: "yellow",
    NodeState.SILENT: "red",
    NodeState.DOWN: "red",
}


class Look(NamedTuple):
    """A snapshot of the cluster's health."""

    views: Sequence[NodeView]
    edge: EdgeView | None
    findings: Sequence[Finding]
    #: Nodes that the filter options may have excluded.
    others: Container[str] = ()

    @property
    def state(self) -> ClusterState:
        return survey.judge(self.views, self.edge)


def show_status(
    call: Invocation,
    again: WatchOption = False,
    every: AllOption = False,
    region: RegionsOption = None,
    zone: ZonesOption = None,
    node: NodeOption = None,
) -> None:
    """Show the state of every node.

    Large clusters are summarised by zone. Exit code 1: the cluster is degraded; 3: no node
    responds.
    """
    nodes = call.chosen(region, zone, node) if region or zone or node else None
    if again:
        raise typer.Exit(_watch(call, nodes, every=every).value)
    seen = _current(call) if nodes is None else look(call, nodes)
    shown = status_shown(call.var, seen, every=every)
    call.finish(status_value(call.var, seen), *shown, exit_code=seen.state.value)


def _current(call: Invocation, *, thoroughly: bool = False) -> Look:
    """Survey the cluster, first updating the operator file if it lacks current addresses."""
    seen = look(call, thoroughly=thoroughly)
    answering = [view.node for view in seen.views if view.status]
    is_whole = len(answering) == len(seen.views) and not unnamed(seen.views)
    if is_whole or not answering or not (call.var.remote and call.settings.secure):
        return seen
    is_newer = members.catch_up(call.var, answering, call.screen)
    return look(call, thoroughly=thoroughly) if is_newer else seen


def look(
    call: Invocation, nodes: Sequence[NodeSettings] | None = None, *, thoroughly: bool = False
) -> Look:
    """Survey the cluster or some nodes. ``thoroughly`` also checks settings and certificates."""
    settings = call.settings
    views = survey.look(call.var, settings.node if nodes is None else nodes, whole=call.is_json)
    edge = balancer.look(call.var, settings)
    if nodes is None:
        besides = [*_extra_findings(call.var, settings, views)] if thoroughly else []
        findings = survey.examine(call.var, settings, views, edge, besides)
        return Look(views, edge, findings)
    # Problems between nodes cannot be diagnosed from a subset of them.
    own = [one for view in views for one in ([view.trouble] if view.trouble else view.findings)]
    return Look(views, edge, own, [node.id for node in settings.node])


def _extra_findings(
    var: VarDirectory, settings: ClusterSettings, views: Sequence[NodeView]
) -> Iterator[Finding]:
    if answering := [view.node for view in views if view.status]:
        # Nodes of older releases do not report their settings.
        with suppress(Unreachable):
            yield from settings_findings(Answers(answering, admin.settings).given)
    if settings.secure:
        ending = ClusterFiles(var).ending(time.time())
        yield from certificate_findings(str(var.cluster_file), ending)


def print_state(call: Invocation, *shown: Shown, is_late: bool = False) -> None:
    """Finish a command that starts or stops processes. Its JSON output is that of ``status``.

    ``is_late`` sets exit code 1, because the requested state has not been reached yet.
    """
    state = status_value(call.var, look(call)) if call.is_json else None
    call.finish(state, *shown, exit_code=is_late)


def _watch(call: Invocation, nodes: Sequence[NodeSettings] | None, *, every: bool) -> ClusterState:
    # Render on a separate console, or the live display would be captured along with the page.
    page, state = console(), ClusterState.OK
    with redrawn() as draw:

        def look_again() -> None:
            nonlocal state
            seen = look(call, nodes)
            state = seen.state
            if call.is_json:
                print_json(status_value(call.var, seen), one_line=True)
                return
            with page.capture() as shown:
                show(page, *status_shown(call.var, seen, every=every))
            draw(Text.from_ansi(shown.get()))

        watch(look_again, _WATCH_S)
    return state


def status_shown(var: VarDirectory, seen: Look, *, every: bool = False) -> list[Shown]:
    """Return the output of ``stele status``: a table of nodes or zones, and any problems."""
    views = seen.views
    shown: list[Shown] = [_nodes(var, views, every=every)]
    if not var.remote and all(view.state is NodeState.DOWN for view in views):
        return [*shown, f"\nno node is running; start the cluster with {var.command('stele up')}"]
    ready = sum(view.state is NodeState.READY for view in views)
    count = sum(view.state is not NodeState.OUTSIDE for view in views)
    doctor = f"; run {var.command('stele doctor')} for advice" * (seen.state is not ClusterState.OK)
    shown.append(f"\n{seen.state.name.lower()}: {ready} of {count} nodes are ready{doctor}")
    shown += sorted({view.status.without_core for view in views if view.status} - {""})
    wrong = grouped(one for one in seen.findings if one.severity is not Severity.NOTE)
    shown += [str(describe(one, var)) for one in wrong[:_FINDINGS_MAX]]
    if len(wrong) > _FINDINGS_MAX:
        shown.append(f"and {len(wrong) - _FINDINGS_MAX} more problems")
    if newer := [name for name in unnamed(views) if name not in seen.others]:
        advice = "get a newer copy from the operator who changed the cluster"
        shown.append(f"{var.cluster_file} has no address for member {listed(newer)}; {advice}")
    pairs = region_pairs(views)
    if behind := [one for one in pairs if one.is_behind or len(pairs) <= _PAIRS_MAX]:
        shown += ["", tables.regions(behind)]
    if edge := seen.edge:
        does = describe(edge.trouble).what if edge.trouble else "sends requests to"
        shown.append(f"{EDGE} {edge.url} {does} {listed(edge.rotation)}".rstrip())
    return shown


def _nodes(var: VarDirectory, views: Sequence[NodeView], *, every: bool) -> FittingTable:
    # Remote processes cannot be inspected. Their cells stay empty, so the columns are omitted.
    none = "" if var.remote else "-"

    def told(show: Callable[[list[NodeStatus]], str]) -> Callable[[Sequence[NodeView]], str]:

        def cell(its: Sequence[NodeView]) -> str:
            answers = [view.status for view in its if view.status]
            return show(answers) if answers else "-"

        return cell

    def alone(show: Callable[[NodeView], str]) -> Callable[[Sequence[NodeView]], str]:
        return lambda its: show(its[0]) if len(its) == 1 else ""

    def up(its: Sequence[NodeView]) -> str:
        ages_s = [view.process.age_s() for view in its if view.process]
        return duration(min(ages_s)) if ages_s else none * (len(its) == 1)

    return by_node(
        views,
        lambda view: (view.node.id, view.node.region, view.node.zone),
        {
            "state": _state,
            "url": alone(lambda one: data_url(one.node)),
            "pid": alone(lambda one: str(one.process.pid) if one.process else none),
            "up": up,
            "docs": told(lambda its: f"{sum(one.documents_estimate or 0 for one in its):,}"),
            "ring": alone(_share),
            "hints": told(lambda its: f"{sum(h.count for o in its for h in o.hints.values()):,}"),
            "disk free": told(lambda its: size(min(one.storage.disk_free_bytes for one in its))),
            # In a large cluster, only a few nodes were queried for their healthy members.
            "members": alone(lambda one: _members(one, len(views) <= MANY)),
        },
        every=every,
        words=("state", "url", "members"),
        spare=("ring", "pid", "hints", "up", "disk free", "docs"),
    )


def _state(its: Sequence[NodeView]) -> Text:
    if len(its) == 1:
        return Text(its[0].state.value, style=_COLOURS[its[0].state])
    members = [view for view in its if view.state is not NodeState.OUTSIDE]
    ready = sum(view.state is NodeState.READY for view in members)
    return Text(f"{ready:,} ready", style="green" if ready == len(members) else "red")


def _share(view: NodeView) -> str:
    return f"{view.status.ring.owned / view.status.ring.partitions:.0%}" if view.status else "-"


def _members(view: NodeView, shows_alive: bool) -> str:
    if doubts := doubted(view):
        return listed(doubts)
    is_known = shows_alive and view.status and view.state is not NodeState.OUTSIDE
    return f"{len(view.status.members)} alive" if is_known and view.status else ""


def status_value(var: VarDirectory, seen: Look) -> dict[str, object]:
    """Return the JSON output of ``stele status``."""
    nodes = [
        {
            "id": view.node.id,
            "zone": view.node.zone,
            "region": view.node.region,
            "state": view.state.value,
            "http_url": data_url(view.node),
            "ops_url": admin.url(view.node, view.node.ops_port),
            "pid": view.process.pid if view.process else None,
            "advice": _advice(var, view.trouble)
            or ", ".join(view.status.warnings if view.status else ()),
            "status": view.status,
        }
        for view in seen.views
    ]
    edge = seen.edge and {
        "url": seen.edge.url,
        "state": seen.edge.state.value,
        "pid": seen.edge.process.pid if seen.edge.process else None,
        "rotation": seen.edge.rotation,
        "advice": _advice(var, seen.edge.trouble),
    }
    return {
        "var": str(var.root),
        "state": seen.state.name.lower(),
        "edge": edge,
        "regions": region_pairs(seen.views),
        "nodes": nodes,
        "findings": findings_value(seen.findings, var),
    }


def _advice(var: VarDirectory, trouble: Finding | None) -> str:
    if trouble is None:
        return ""
    said = describe(trouble, var)
    return f"{said.what}; {said.do}" if said.do else said.what


def show_doctor(call: Invocation) -> None:
    """Diagnose problems and suggest a fix for each.

    Exit code 1: there is a warning or a critical finding. docs/troubleshooting.md explains every
    finding.
    """
    findings = _current(call, thoroughly=True).findings
    if not call.is_json:
        print_findings(findings, call.var, call.screen)
    is_wrong = any(finding.severity is not Severity.NOTE for finding in findings)
    call.finish({"findings": findings_value(findings, call.var)}, exit_code=is_wrong)
