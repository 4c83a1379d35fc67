"""Queries all nodes of a cluster for their state, and collects the findings.

Rules
-----
1. All nodes are queried concurrently with one short deadline, so several hanging nodes take no
   longer than one.
2. A node that responds is running. Local process information only supplements that.
3. A region's own nodes take precedence over other nodes as a source about that region.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from enum import Enum
from functools import partial
from operator import itemgetter
from typing import Final

from msgspec import UNSET
from msgspec.structs import replace

from cluster.errors import CommandError
from cluster.local import admin, processes
from cluster.local.admin import (
    MANY,
    AnotherCluster,
    Answers,
    Ask,
    Barred,
    NoAnswer,
    Unreachable,
    at_once,
    node_status,
    unreachable,
)
from cluster.local.processes import OutOfReach
from cluster.local.vardir import VarDirectory, has_database, shown_path
from kvnode.topology.settings import ClusterSettings, NodeSettings
from kvnode.views.cluster import EDGE, EdgeView, NodeState, NodeView, answered, gone_regions
from kvnode.views.doctor import APART_S, Owners, diagnose
from kvnode.views.findings import Finding, Severity, describe, found
from kvnode.views.nodes import NodeStatus, RegionRing, RingView

_TIMEOUT_S: Final = 2.0


class ClusterState(Enum):
    """The states of a cluster, from best to worst. A value is the exit code of ``stele status``."""

    OK = 0
    DEGRADED = 1
    UNREACHABLE = 3


def look(
    var: VarDirectory, nodes: Sequence[NodeSettings], *, whole: bool = False
) -> list[NodeView]:
    """Fetch every node's status. ``whole`` requests full member lists even in a large cluster.

    Raises Unreachable if another cluster occupies all the nodes' ports.
    """
    reasons: list[NoAnswer] = []
    brief = len(nodes) > MANY and not whole
    ask = partial(node_status, brief=brief)
    views = at_once(lambda node: _look(var, node, ask, reasons), nodes)
    if any(isinstance(one, AnotherCluster) for one in reasons) and len(reasons) == len(nodes):
        raise unreachable(nodes, *reasons)
    if brief:
        # One node per region provides the full member list.
        with suppress(Unreachable):
            told = Answers(_best_informed(views), node_status).given
            views = [replace(view, status=told.get(view.node.id, view.status)) for view in views]
    ids, gone = members(views), gone_regions(views)
    return [_with_peer_reports(view, views, ids, gone) for view in views]


def _best_informed(views: Sequence[NodeView]) -> list[NodeSettings]:
    """Return one node of each region that has the region's newest ring."""
    answering = [(view.status.ring.epoch, view.node) for view in views[::-1] if view.status]
    newest_last = sorted(answering, key=itemgetter(0))
    return list({node.region: node for _, node in newest_last}.values())


def _look(
    var: VarDirectory, node: NodeSettings, ask: Ask[NodeStatus], reasons: list[NoAnswer]
) -> NodeView:
    process, unseen = None, ""
    try:
        process = processes.find(var, node.id)
    except OutOfReach as error:
        unseen = str(error).rstrip(".")
    try:
        status = ask(node, _TIMEOUT_S)
    except NoAnswer as error:
        reasons.append(error)
        name, why = node.id, str(error)
        trouble = admin.trouble(node, error.__cause__)
        if isinstance(error, Barred):
            trouble = found("barred", name, why=error.reason)
        elif isinstance(error, AnotherCluster):
            trouble = found("taken", name, why=why)
        elif unseen:
            trouble = found("silent", name, why=unseen)
        elif process:
            trouble = found("hangs", name, why=why, log=shown_path(var.log_file(name)))
        elif (var.root / "run").is_dir():
            # The node belongs on this host, and has no process.
            trouble = found("down", name)
        is_down = trouble.code in ("down", "taken")
        state = NodeState.DOWN if is_down else NodeState.SILENT
        return NodeView(node, state, None, trouble, process)
    if process is not None and processes.holder(process.place / "LOCK") != process.pid:
        return NodeView(node, NodeState.NOT_READY, status, found("removed", node.id), process)
    return answered(node, status, process)


def _with_peer_reports(
    view: NodeView,
    views: Sequence[NodeView],
    members: Mapping[str, Sequence[str]],
    gone: Sequence[str],
) -> NodeView:
    """Complete the view of an unresponsive node with what its peers report."""
    name, region = view.node.id, view.node.region
    if view.status:
        return view
    if region in gone:
        # The nodes of a region that was declared gone are not expected to respond.
        return replace(view, state=NodeState.OUTSIDE, trouble=None)
    if name not in members.get(region, [name]):
        return replace(view, state=NodeState.OUTSIDE, trouble=found("outside", name, region=region))
    others = [
        other.node.id
        for other in views
        for member in (other.status.members if other.status else ())
        if (member.id, member.state) == (name, "alive") and member.connected
    ]
    if view.state is NodeState.SILENT and view.process is None and others:
        return replace(view, trouble=found("heard", name, others=others, host=view.node.host))
    return view


def members(views: Sequence[NodeView]) -> dict[str, list[str]]:
    """Return the ids of each region's members, according to the newest layout."""
    layouts = [view.status.layout for view in views if view.status and view.status.layout]
    newest = {
        region: max(
            (one.regions[region] for one in layouts if region in one.regions),
            key=lambda known: (known.epoch, len(known.members)),
        )
        for region in dict.fromkeys(region for one in layouts for region in one.regions)
    }
    return {region: layout.ids for region, layout in newest.items()}


def unnamed(nodes: Sequence[NodeView]) -> list[str]:
    """Return the members that joined after the cluster file was written."""
    names, gone = {view.node.id for view in nodes}, gone_regions(nodes)
    return [
        name
        for region, ids in members(nodes).items()
        for name in ids
        if name not in names and region not in gone
    ]


def judge(views: Sequence[NodeView], edge: EdgeView | None) -> ClusterState:
    """Return the overall state of the cluster.

    It is OK only if every member is ready, has no warnings and considers all others alive, and if
    the load balancer, where there is one, is ready.
    """
    if not any(view.status for view in views):
        return ClusterState.UNREACHABLE
    is_healthy = all(
        view.status is not None
        and view.status.ready
        and not view.status.warnings
        and view.trouble is None
        and not doubted(view)
        for view in views
        if view.state is not NodeState.OUTSIDE
    )
    is_healthy = is_healthy and (edge is None or edge.state is NodeState.READY)
    return ClusterState.OK if is_healthy else ClusterState.DEGRADED


def doubted(view: NodeView) -> list[str]:
    """Return a label such as ``a2 dead`` for each member that a node suspects or cannot reach."""
    members = view.status.members if view.status and view.state is not NodeState.OUTSIDE else []
    return [
        f"{member.id} {member.state if member.state != 'alive' else 'unreachable'}"
        for member in members
        if member.state != "alive" or (member.apart_s is not UNSET and member.apart_s >= APART_S)
    ]


def examine(
    var: VarDirectory,
    settings: ClusterSettings,
    views: Sequence[NodeView],
    edge: EdgeView | None = None,
    besides: Sequence[Finding] = (),
) -> list[Finding]:
    """Return all findings, worst first: about nodes, links between them, and local disks."""
    any_fenced = any(view.status and view.status.fenced for view in views)
    owners = _owners(settings, views) if any_fenced else None
    return diagnose(settings, views, owners, [*besides, *_disks(var, views), *_edge(edge, views)])


def _owners(settings: ClusterSettings, views: Sequence[NodeView]) -> dict[str, Owners]:
    try:
        rings = list(Answers(_best_informed(views), admin.ring).given.values())
    except Unreachable:
        return {}
    return {region: ring_of(region, rings).owners for region in settings.region_names}


def ring_of(region: str, rings: Sequence[RingView]) -> RegionRing:
    """Return a region's newest ring, preferring the reports of the region's own nodes."""
    seen = [(one.all_regions[region], one.region == region) for one in rings]
    return max(seen, key=lambda its: (its[1], its[0].epoch))[0]


def _edge(edge: EdgeView | None, views: Sequence[NodeView]) -> Iterator[Finding]:
    if edge is None:
        return
    ready = [view.node.id for view in views if view.state is NodeState.READY]
    skipped = [name for name in ready if name not in edge.rotation]
    if edge.trouble and edge.state in {NodeState.DOWN, NodeState.SILENT}:
        yield edge.trouble
    elif skipped:
        severity = Severity.WARNING if edge.rotation else Severity.CRITICAL
        yield found("edge-skips", EDGE, severity=severity, others=skipped)


def _disks(var: VarDirectory, views: Sequence[NodeView]) -> Iterator[Finding]:
    """Yield findings for local databases that are missing or were set aside."""
    # Check for ``run``, because ``nodes`` may have disappeared with an unmounted disk.
    if not (var.root / "run").is_dir():
        return
    lost = {
        view.node.id: str(var.node_directory(view.node.id))
        for view in views
        if view.state is NodeState.DOWN and not has_database(var.node_directory(view.node.id))
    }
    if lost and len(lost) == len(views):
        places = list(lost.values())
        yield found("no-databases", *lost, directory=places, root=shown_path(var.root))
    else:
        yield from (found("no-database", name, directory=at) for name, at in lost.items())
    is_served = any(view.state is NodeState.READY for view in views)
    for view in views:
        name = view.node.id
        if kept := processes.recoverable(var, name):
            severity = None if is_served else Severity.CRITICAL
            yield found("recoverable", name, severity=severity, directory=list(kept))
        elif old := [*sorted(var.node_directory(name).glob("damaged-*")), *var.replaced(name)]:
            yield found("aside", name, directory=list(map(str, old)))


def standstill(var: VarDirectory, settings: ClusterSettings) -> str:
    """Return why running nodes can never become ready, with the fix; "" if they can."""
    findings = examine(var, settings, look(var, settings.node))
    if not any(one.code.startswith("copies-") for one in findings):
        return ""
    # Recovery comes first, because `stele trust` would abandon the recoverable data.
    return _first_message(var, findings, "recoverable") or _first_message(var, findings, "copies-")


def refuse_missing(var: VarDirectory, settings: ClusterSettings, names: Sequence[str]) -> None:
    """Raise CommandError if one of these nodes has lost its disk, or another cluster runs here."""
    missing = _disks(var, look(var, settings.node))
    of_these = (one for one in missing if not {*names}.isdisjoint(one.nodes))
    if reason := _first_message(var, of_these, "no-database"):
        raise CommandError(f"{reason}.")


def _first_message(var: VarDirectory, findings: Iterable[Finding], code: str) -> str:
    return next((str(describe(one, var)) for one in findings if one.code.startswith(code)), "")
