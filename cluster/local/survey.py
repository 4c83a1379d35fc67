"""Queries all nodes of a cluster for their state, and collects the findings.

Rules
-----
1. All nodes are queried concurrently with one short deadline, so several hanging nodes take no
   longer than one.
2. A node that responds counts as running, whether or not its process is found on this machine.
3. If nodes disagree about the state of a region, the reports of that region's own nodes win.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from operator import itemgetter
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from cluster.admin import api, findings
from cluster.admin.api import AccessDenied, NoResponse, WrongCluster
from cluster.admin.cluster import Cluster, ClusterUnreachable, map_in_threads, unreachable_error
from cluster.directory import ClusterDirectory, has_database
from cluster.errors import CommandError
from cluster.local import processes
from cluster.local.processes import ProcessInaccessible
from kvnode.config.commands import quote_path
from kvnode.topology.settings import LOAD_BALANCER_NAME, NodeSettings
from kvnode.views import routes
from kvnode.views.cluster import (
    LoadBalancerView,
    NodeState,
    NodeView,
    absent_regions,
    node_view_from_status,
    regions_declared_gone,
)
from kvnode.views.doctor import ReplicasByPartition, diagnose
from kvnode.views.findings import Finding, Severity, describe_finding, make_finding
from kvnode.views.formatting import LARGE_CLUSTER_THRESHOLD
from kvnode.views.nodes import NodeStatus, RegionRing, RingView
from kvnode.views.routes import Request

_STATUS_TIMEOUT_S: Final = 2.0


def query_nodes(
    cluster: Cluster, nodes: Sequence[NodeSettings], *, full: bool = False
) -> list[NodeView]:
    """Fetch every node's status.

    Raises ClusterUnreachable if no node responds and another cluster uses a node's port.

    Args:
        full: Have every node send its full member list. By default, in a large cluster, only one
            node per region does.
    """
    reasons: list[NoResponse] = []
    brief = len(nodes) > LARGE_CLUSTER_THRESHOLD and not full
    request = routes.STATUS(query=routes.BRIEF if brief else None)
    views = map_in_threads(lambda node: _query_node(cluster.var, node, request, reasons), nodes)
    if any(isinstance(reason, WrongCluster) for reason in reasons) and len(reasons) == len(nodes):
        raise unreachable_error(nodes, *reasons)
    if brief:
        # One node per region provides the full member list.
        with suppress(ClusterUnreachable):
            full_statuses = cluster.send_to_all(
                routes.STATUS(), _most_up_to_date_node_per_region(views)
            ).received
            views = [
                replace(view, status=full_statuses.get(view.node.id, view.status)) for view in views
            ]
    absent = absent_regions(views)
    views = [
        replace(view, state=NodeState.NOT_MEMBER, problem=None)
        if view.node.region in absent
        else view
        for view in views
    ]
    ids, gone = members_by_region(views), [*regions_declared_gone(views), *absent]
    return [_infer_unresponsive_node_state(view, views, ids, gone) for view in views]


def _most_up_to_date_node_per_region(views: Sequence[NodeView]) -> list[NodeSettings]:
    """For each region, return one node that knows the region's newest layout (ring)."""
    responding = [(view.status.ring.epoch, view.node) for view in views[::-1] if view.status]
    newest_last = sorted(responding, key=itemgetter(0))
    return list({node.region: node for _, node in newest_last}.values())


def _query_node(
    var: ClusterDirectory,
    node: NodeSettings,
    request: Request[NodeStatus],
    reasons: list[NoResponse],
) -> NodeView:
    process, process_error = None, ""
    try:
        process = processes.find(var, node.id)
    except ProcessInaccessible as error:
        process_error = str(error).rstrip(".")
    try:
        status = api.send(node, request, _STATUS_TIMEOUT_S)
    except NoResponse as error:
        reasons.append(error)
        name, reason = node.id, str(error)
        trouble = findings.diagnose_connection_error(node, error.__cause__)
        if isinstance(error, AccessDenied):
            trouble = error.finding
        elif isinstance(error, WrongCluster):
            trouble = make_finding("taken", name, why=reason)
        elif process_error:
            trouble = make_finding("silent", name, why=process_error)
        elif process:
            trouble = make_finding("hangs", name, why=reason, log=quote_path(var.log_file(name)))
        elif var.site.own_processes([name]):
            # The node belongs on this host, and has no process.
            trouble = make_finding("down", name)
        is_down = trouble.code in ("down", "taken")
        state = NodeState.DOWN if is_down else NodeState.UNRESPONSIVE
        return NodeView(node, state, None, trouble, process)
    if process is not None and process.database_files_were_replaced():
        return NodeView(
            node, NodeState.NOT_READY, status, make_finding("removed", node.id), process
        )
    return node_view_from_status(node, status, process)


def _infer_unresponsive_node_state(
    view: NodeView,
    views: Sequence[NodeView],
    members: Mapping[str, Sequence[str]],
    gone: Sequence[str],
) -> NodeView:
    """Return a node's view, corrected with the other nodes' reports if the node did not respond.

    The node is marked as a non-member if it is not in its region's layout, or if the region was
    declared permanently lost. If peers are still connected to the node, the view's ``problem``
    field reports that.
    """
    name, region = view.node.id, view.node.region
    if view.status:
        return view
    if region in gone:
        # The nodes of a region that was declared gone are not expected to respond.
        return replace(view, state=NodeState.NOT_MEMBER, problem=None)
    if name not in members.get(region, [name]):
        return replace(
            view, state=NodeState.NOT_MEMBER, problem=make_finding("outside", name, region=region)
        )
    others = [
        other.node.id
        for other in views
        for member in (other.status.members if other.status else ())
        if (member.id, member.state) == (name, "alive") and member.connected
    ]
    is_denied = view.problem and view.problem.code == "barred"
    if view.state is NodeState.UNRESPONSIVE and view.process is None and others and not is_denied:
        return replace(
            view, problem=make_finding("heard", name, others=others, host=view.node.host)
        )
    return view


def members_by_region(views: Sequence[NodeView]) -> dict[str, list[str]]:
    """Return the ids of each region's members, according to the newest layout."""
    layouts = [view.status.layout for view in views if view.status and view.status.layout]
    newest = {
        region: max(
            (view.regions[region] for view in layouts if region in view.regions),
            key=lambda known: (known.epoch, len(known.members)),
        )
        for region in dict.fromkeys(region for view in layouts for region in view.regions)
    }
    return {region: layout.ids for region, layout in newest.items()}


def collect_findings(
    cluster: Cluster,
    views: Sequence[NodeView],
    edge: LoadBalancerView | None = None,
    extra_findings: Sequence[Finding] = (),
) -> list[Finding]:
    """Return all diagnosed problems, worst first.

    They concern the nodes, the connections between nodes, and this machine's disks.
    """
    any_fenced = any(view.status and view.status.fenced_partitions for view in views)
    owners = _replicas_by_region(cluster, views) if any_fenced else None
    return diagnose(
        replace(cluster.file, node=tuple(view.node for view in views)),
        views,
        owners,
        [
            *extra_findings,
            *_disk_findings(cluster, views),
            *_load_balancer_findings(edge, views),
        ],
    )


def _replicas_by_region(
    cluster: Cluster, views: Sequence[NodeView]
) -> dict[str, ReplicasByPartition]:
    try:
        nodes = _most_up_to_date_node_per_region(views)
        rings = list(cluster.send_to_all(routes.RING(), nodes).received.values())
    except ClusterUnreachable:
        return {}
    return {region: ring.owners for region, ring in newest_rings(cluster.regions, rings).items()}


def newest_rings(regions: Sequence[str], views: Sequence[RingView]) -> dict[str, RegionRing]:
    """Return the newest ring of each region that a view has, preferring the region's own nodes."""
    candidates = sorted(
        (
            ((view.region == region, ring.epoch), ring)
            for view in reversed(views)
            for region, ring in view.all_regions.items()
        ),
        key=itemgetter(0),
    )
    newest = {ring.region: ring for _, ring in candidates}
    return {region: newest[region] for region in regions if region in newest}


def _load_balancer_findings(
    edge: LoadBalancerView | None, views: Sequence[NodeView]
) -> Iterator[Finding]:
    if edge is None:
        return
    # A load balancer avoids a node with a full or stalled disk on purpose.
    ready = [
        view.node.id
        for view in views
        if view.state is NodeState.READY
        and not any(finding.code in {"disk", "commits"} for finding in view.findings)
    ]
    skipped = [name for name in ready if name not in edge.nodes_in_rotation]
    if edge.problem and edge.state in {NodeState.DOWN, NodeState.UNRESPONSIVE}:
        yield edge.problem
    elif skipped:
        severity = Severity.WARNING if edge.nodes_in_rotation else Severity.CRITICAL
        yield make_finding("edge-skips", LOAD_BALANCER_NAME, severity=severity, others=skipped)


def _disk_findings(cluster: Cluster, views: Sequence[NodeView]) -> Iterator[Finding]:
    """Yield findings for local nodes with a missing database, or with leftover old databases."""
    var = cluster.var
    names = set(var.site.own_processes([view.node.id for view in views]))
    own = [view for view in views if view.node.id in names]
    lost = {
        view.node.id: str(var.node_directory(view.node.id))
        for view in own
        if view.state is NodeState.DOWN and not has_database(var.node_directory(view.node.id))
    }
    if lost and len(lost) == len(views):
        directories = list(lost.values())
        finding = make_finding(
            "no-databases", *lost, directory=directories, root=quote_path(var.root)
        )
        kind = {"kind": "backup"} if var.host.backup else {}
        yield replace(finding, values=finding.values | kind)
    else:
        yield from (make_finding("no-database", name, directory=at) for name, at in lost.items())
    is_served = any(view.state is NodeState.READY for view in views)
    damaged = [view for view in own if processes.has_unrecovered_database(var, view.node.id)]
    # If that many replicas have started over, no peer may have had some of their documents.
    copies = min(cluster.file.replication.copies, len(cluster.file.node))
    may_be_last = len(damaged) >= copies and not var.host.backup
    for view in own:
        name = view.node.id
        recoverable = processes.recoverable_damaged_databases(var, name)
        if recoverable and (may_be_last or not is_served or not _are_corrupt(recoverable)):
            severity = None if is_served else Severity.CRITICAL
            yield make_finding("recoverable", name, severity=severity, directory=list(recoverable))
        else:
            yield from _old_database_findings(var, name, is_last=may_be_last and view in damaged)


def _are_corrupt(databases: Iterable[str]) -> bool:
    """Return whether recoverable databases were rightly replaced, so that peers are preferable."""
    from kvnode.storage.recovery.rebuilding import has_lost_manifest  # noqa: PLC0415 (slow to import)

    return all(has_lost_manifest(Path(database)) for database in databases)


def _old_database_findings(var: ClusterDirectory, node: str, *, is_last: bool) -> Iterator[Finding]:
    from kvnode.storage import places  # noqa: PLC0415 (slow to import)

    # The node's own finding explains a directory that is missing or unreadable.
    with suppress(OSError):
        found = map(str, places.places_outside_database(var.node_directory(node)))
        # The node reports the other places itself.
        if databases := list(filter(places.is_old_database, found)):
            finding = make_finding("aside", node, directory=databases)
            yield replace(finding, values=finding.values | ({"kind": "last"} if is_last else {}))


def explain_stuck_startup(cluster: Cluster) -> str:
    """Explain why the running nodes can never become ready, and how to fix that.

    Returns "" if they may still become ready.
    """
    findings = collect_findings(cluster, query_nodes(cluster, cluster.roster.nodes))
    if not any(finding.code.startswith("copies-") for finding in findings):
        return ""
    # Recovery comes first, because `stele trust` would abandon the recoverable data.
    return _first_finding_message(cluster.var, findings, "recoverable") or _first_finding_message(
        cluster.var, findings, "copies-"
    )


def check_databases_exist(cluster: Cluster, names: Sequence[str]) -> None:
    """Raise CommandError if a named node has no database, or another cluster uses the ports."""
    missing = _disk_findings(cluster, query_nodes(cluster, cluster.file.node))
    relevant = (finding for finding in missing if not {*names}.isdisjoint(finding.nodes))
    if reason := _first_finding_message(cluster.var, relevant, "no-database"):
        raise CommandError(f"{reason}.")


def _first_finding_message(var: ClusterDirectory, findings: Iterable[Finding], code: str) -> str:
    return next(
        (
            str(describe_finding(finding, var.advice))
            for finding in findings
            if finding.code.startswith(code)
        ),
        "",
    )
