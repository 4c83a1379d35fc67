"""Commands that report the cluster's health: ``status`` and ``doctor``."""

import shlex
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Annotated, Final, NamedTuple

import typer
from rich.text import Text

from cluster.admin import api
from cluster.admin.cluster import Cluster, ClusterUnreachable
from cluster.backup.same_disk import is_known_to_share_disk
from cluster.commands.damage_reports import withdraw_reports_of_removed_backups
from cluster.commands.options import (
    Invocation,
    NodeOption,
    RegionsOption,
    ShowAllNodesOption,
    WatchOption,
    ZonesOption,
)
from cluster.commands.seen_notes import omit_seen_notes
from cluster.commands.tables import (
    AutoFitTable,
    Printable,
    findings_json,
    http_api_url,
    node_table,
    print_findings,
    print_renderables,
)
from cluster.deployment.paths import FAILED_CHECK_FILE
from cluster.directory import ClusterDirectory
from cluster.hosts.rotation_status import credentials_findings
from cluster.local import balancer, survey
from cluster.local.balancer_settings import is_outdated
from cluster.runners.choice import runner_of
from cluster.terminal import create_console, live_display, print_json, watch
from kvnode.topology.settings import LOAD_BALANCER_NAME, NodeSettings
from kvnode.views import routes, tables
from kvnode.views.cluster import LoadBalancerView, NodeState, NodeView, region_replication_states
from kvnode.views.doctor import (
    ClusterHealth,
    assess_cluster_health,
    diagnose_node_subset,
    suspected_peers,
)
from kvnode.views.findings import Finding, Severity, describe_finding, group_findings, make_finding
from kvnode.views.follower import FollowedBackupView, least_lagging
from kvnode.views.formatting import (
    LARGE_CLUSTER_THRESHOLD,
    format_count,
    format_duration,
    format_list,
    format_size,
)
from kvnode.views.key_usage import KeyUsage, describe_key_usage, summarise_key_usage
from kvnode.views.nodes import NodeStatus
from kvnode.views.settings import settings_findings

_WATCH_INTERVAL_S: Final = 1.0
#: This many findings fit on one screen below the table.
_SHOWN_FINDINGS_MAX: Final = 10
_SHOWN_KEYS_MAX: Final = 10
#: Replication lag is shown per pair of regions. With more pairs than this, only the lagging pairs
#: are shown.
_SHOWN_REGION_PAIRS_MAX: Final = 6
_STATE_COLOURS: Final = {
    NodeState.READY: "green",
    NodeState.NOT_MEMBER: "dim",
    NodeState.NOT_READY: "yellow",
    NodeState.UNRESPONSIVE: "red",
    NodeState.DOWN: "red",
}


class HealthSnapshot(NamedTuple):
    """A snapshot of the cluster's health."""

    node_statuses: Sequence[NodeView]
    #: The state of the load balancer, or None if it is disabled or was never started.
    load_balancer: LoadBalancerView | None
    findings: Sequence[Finding]
    #: Whether the operator has selected only some nodes.
    is_subset: bool = False

    @property
    def key_usage(self) -> list[KeyUsage]:
        return summarise_key_usage(
            {
                view.node.id: view.status.node_keys if view.status else None
                for view in self.node_statuses
            }
        )

    @property
    def followed_backup(self) -> FollowedBackupView | None:
        views = self.node_statuses
        return least_lagging(view.status.followed_backup for view in views if view.status)

    @property
    def state(self) -> ClusterHealth:
        return assess_cluster_health(self.node_statuses, self.load_balancer, self.findings)


def show_status(
    call: Invocation,
    keep_watching: WatchOption = False,
    show_all: ShowAllNodesOption = False,
    region: RegionsOption = None,
    zone: ZonesOption = None,
    node: NodeOption = None,
) -> None:
    """Show the state of every node.

    Large clusters are summarised by zone. Exits with code 1 if the cluster is degraded, and with
    code 3 if no node responds.

    If nodes have their own keys, it also shows which of those are still in use.
    """
    call.var = ClusterDirectory(call.var.root, accepts_node_file=True)

    def select() -> Sequence[NodeSettings] | None:
        return call.select_nodes(region, zone, node) if region or zone or node else None

    nodes = select()
    if keep_watching:
        raise typer.Exit(_watch_status(call, select, show_all=show_all).value)
    snapshot = (
        _sync_files_and_check_health(call) if nodes is None else check_cluster_health(call, nodes)
    )
    output = format_status(call.var, snapshot, show_all=show_all)
    call.print_final_result(
        status_json(call.var, snapshot), *output, exit_code=snapshot.state.value
    )


def _sync_files_and_check_health(call: Invocation, *, full: bool = False) -> HealthSnapshot:
    """Check the cluster's health, and save new first contacts in a secure cluster's files."""
    cluster = call.cluster
    # A node file belongs to its node, so only an operator's files are updated.
    if api.operator_file_of(cluster.file.node[0]) and cluster.roster.nodes != cluster.file.node:
        runner_of(call).sync_files(cluster)
    return check_cluster_health(call, full=full)


def check_cluster_health(
    call: Invocation, nodes: Sequence[NodeSettings] | None = None, *, full: bool = False
) -> HealthSnapshot:
    """Check the health of ``nodes``, or of all nodes if it is None.

    Args:
        full: Also check that the nodes' settings agree, and whether the operator's certificate
            expires soon or the nightly check has failed.
    """
    cluster, roster = call.cluster, call.cluster.roster
    views = survey.query_nodes(cluster, roster.nodes if nodes is None else nodes, full=call.is_json)
    edge = balancer.fetch_load_balancer_state(call.var, cluster.file)
    if nodes is None:
        extra_findings = [*_findings_of_full_check(cluster, views)] if full else []
        findings = survey.collect_findings(cluster, views, edge, extra_findings)
        findings = call.var.advice.remedies.adapt_findings(findings, views)
        return HealthSnapshot(views, edge, findings)
    findings = diagnose_node_subset(views, [edge.problem] if edge and edge.problem else [])
    return HealthSnapshot(views, edge, findings, is_subset=True)


def _findings_of_full_check(cluster: Cluster, views: Sequence[NodeView]) -> Iterator[Finding]:
    var = cluster.var
    if responding := [view.node for view in views if view.status]:
        received = {}
        with suppress(ClusterUnreachable):
            received = cluster.send_to_all(routes.SETTINGS(), responding).received
        yield from settings_findings(received)
        if received and all(is_outdated(var, view.overrides) for view in received.values()):
            yield make_finding("edge-settings", LOAD_BALANCER_NAME)
        if unread := [node.id for node in responding if node.id not in received]:
            yield make_finding("settings-unread", *unread)
    if cluster.is_secure:
        unresponsive = [view.node for view in views if not view.status]
        yield from credentials_findings(cluster, responding, unresponsive)
        target = var.host.backup
        if target and is_known_to_share_disk(target, var):
            yield make_finding("backup-same-disk", target, arguments=shlex.quote(target))
    with suppress(FileNotFoundError, NotADirectoryError):
        failed_s = (var.root / FAILED_CHECK_FILE).stat().st_mtime
        yield make_finding("check-failed", "the nightly check", at_ms=int(failed_s * 1000))


def print_start_or_stop_result(
    call: Invocation, *output: Printable, is_unfinished: bool = False
) -> None:
    """Print the result of a command that has started or stopped nodes.

    Text output shows ``output``. JSON output shows the cluster's status instead.

    Args:
        is_unfinished: Whether some nodes have not reached the requested state yet. The exit code is
            then 1.
    """
    call.cluster.refresh()
    state = status_json(call.var, check_cluster_health(call)) if call.is_json else None
    call.print_final_result(state, *output, exit_code=is_unfinished)


def _watch_status(
    call: Invocation, select: Callable[[], Sequence[NodeSettings] | None], *, show_all: bool
) -> ClusterHealth:
    # Render on a separate console, or the live display would be captured along with the page.
    page, state = create_console(), ClusterHealth.OK
    with live_display() as draw:

        def refresh() -> None:
            nonlocal state
            call.cluster.refresh_periodically()
            snapshot = check_cluster_health(call, select())
            state = snapshot.state
            if call.is_json:
                print_json(status_json(call.var, snapshot), one_line=True)
                return
            with page.capture() as output:
                print_renderables(page, *format_status(call.var, snapshot, show_all=show_all))
            draw(Text.from_ansi(output.get()))

        watch(refresh, _WATCH_INTERVAL_S)
    return state


def format_status(
    var: ClusterDirectory, snapshot: HealthSnapshot, *, show_all: bool = False
) -> list[Printable]:
    """Return the output of ``stele status``: a table of nodes or zones, and any problems."""
    views = snapshot.node_statuses
    output: list[Printable] = [_node_table(var, views, show_all=show_all)]
    is_stopped = all(view.state is NodeState.DOWN for view in views)
    if is_stopped and (advice := var.advice.remedies.for_stopped_cluster):
        return [*output, var.advice.rewrite_text(f"\n{advice}")]
    ready = sum(view.state is NodeState.READY for view in views)
    count = sum(view.state is not NodeState.NOT_MEMBER for view in views)
    doctor = f"; run {var.advice.rewrite_command('stele doctor')} for advice" * (
        snapshot.state is not ClusterHealth.OK
    )
    total = format_count(count, "node is", "nodes are")
    output.append(f"\n{snapshot.state.name.lower()}: {ready:,} of {total} ready{doctor}")
    output += sorted({view.status.native_core_problem for view in views if view.status} - {""})
    problems = group_findings(
        finding
        for finding in snapshot.findings
        # A node on probation is listed as ready, but it is not yet safe to stop another node.
        if finding.severity is not Severity.NOTE or finding.code == "probation"
    )
    output += [
        str(describe_finding(finding, var.advice)) for finding in problems[:_SHOWN_FINDINGS_MAX]
    ]
    if len(problems) > _SHOWN_FINDINGS_MAX:
        output.append(f"and {format_count(len(problems) - _SHOWN_FINDINGS_MAX, 'more problem')}")
    output += _format_backup_lag(snapshot)
    output += _format_key_usage(snapshot)
    pairs = region_replication_states(views)
    if behind := [
        pair
        for pair in pairs
        if pair.is_lagging_or_cut_off or len(pairs) <= _SHOWN_REGION_PAIRS_MAX
    ]:
        output += ["", tables.replication_lag_table(behind)]
    if edge := snapshot.load_balancer:
        activity = describe_finding(edge.problem).symptom if edge.problem else "sends requests to"
        in_rotation = format_list(edge.nodes_in_rotation)
        output.append(f"{LOAD_BALANCER_NAME} {edge.url} {activity} {in_rotation}".rstrip())
    return output


def _format_backup_lag(snapshot: HealthSnapshot) -> list[str]:
    """Return a line with the followed backup's lag, unless a finding reports it."""
    followed = snapshot.followed_backup
    if followed is None or any(finding.code == "backup-lagging" for finding in snapshot.findings):
        return []
    return [f"the followed backup {followed.describe()}"]


def _format_key_usage(snapshot: HealthSnapshot) -> list[str]:
    """Return a line for each node key, unless the nodes have only the default one."""
    usages = snapshot.key_usage
    if all(usage.is_derived for usage in usages):
        return []
    names = [view.node.id for view in snapshot.node_statuses]
    scope = f"{format_list(names)}; others were not checked" if snapshot.is_subset else "all nodes"
    lines = [
        describe_key_usage(usage, scope)
        for usage in usages
        if not (usage.is_derived and usage.is_unused)
    ]
    if (hidden := len(lines) - _SHOWN_KEYS_MAX) > 0:
        lines[_SHOWN_KEYS_MAX:] = [f"and {format_count(hidden, 'more node key')}; use -o json"]
    return lines


def _node_table(
    var: ClusterDirectory, views: Sequence[NodeView], *, show_all: bool
) -> AutoFitTable:
    own = var.site.own_processes([view.node.id for view in views])

    def placeholder(view: NodeView) -> str:
        # Remote processes cannot be inspected. Their cells stay empty, so the columns are omitted.
        return "-" * (view.node.id in own)

    def status_cell(show: Callable[[list[NodeStatus]], str]) -> Callable[[Sequence[NodeView]], str]:

        def cell(group: Sequence[NodeView]) -> str:
            statuses = [view.status for view in group if view.status]
            return show(statuses) if statuses else "-"

        return cell

    def single_node_cell(show: Callable[[NodeView], str]) -> Callable[[Sequence[NodeView]], str]:
        return lambda group: show(group[0]) if len(group) == 1 else ""

    def uptime_cell(group: Sequence[NodeView]) -> str:
        ages_s = [view.process.age_s() for view in group if view.process]
        return format_duration(min(ages_s)) if ages_s else placeholder(group[0]) * (len(group) == 1)

    return node_table(
        views,
        lambda view: (view.node.id, view.node.region, view.node.zone),
        {
            "state": _format_node_state_cell,
            "url": single_node_cell(lambda view: http_api_url(view.node)),
            "pid": single_node_cell(
                lambda view: str(view.process.pid) if view.process else placeholder(view)
            ),
            "up": uptime_cell,
            "docs": status_cell(
                lambda statuses: f"{sum(status.documents_estimate or 0 for status in statuses):,}"
            ),
            "ring": single_node_cell(_format_share_of_partitions),
            "hints": status_cell(
                lambda statuses: (
                    f"{sum(hints.count for node in statuses for hints in node.hints.values()):,}"
                )
            ),
            "disk free": status_cell(
                lambda statuses: format_size(
                    min(status.storage.disk_free_bytes for status in statuses)
                )
            ),
            # In a large cluster, only a few nodes were queried for their healthy members.
            "members": single_node_cell(
                lambda view: _format_suspected_or_alive_peers(
                    view, len(views) <= LARGE_CLUSTER_THRESHOLD
                )
            ),
        },
        show_all=show_all,
        text_columns=("state", "url", "members"),
        optional_columns=("ring", "pid", "hints", "up", "disk free", "docs"),
    )


def _format_node_state_cell(group: Sequence[NodeView]) -> Text:
    if len(group) == 1:
        return Text(group[0].state.value, style=_STATE_COLOURS[group[0].state])
    members = [view for view in group if view.state is not NodeState.NOT_MEMBER]
    ready = sum(view.state is NodeState.READY for view in members)
    return Text(f"{ready:,} ready", style="green" if ready == len(members) else "red")


def _format_share_of_partitions(view: NodeView) -> str:
    return (
        f"{view.status.ring.owned_partitions / view.status.ring.partitions:.0%}"
        if view.status
        else "-"
    )


def _format_suspected_or_alive_peers(view: NodeView, shows_alive: bool) -> str:
    if suspected := suspected_peers(view):
        return format_list([f"{peer} {state}" for peer, state in suspected.items()])
    is_known = shows_alive and view.status and view.state is not NodeState.NOT_MEMBER
    return f"{len(view.status.members)} alive" if is_known and view.status else ""


def status_json(var: ClusterDirectory, snapshot: HealthSnapshot) -> dict[str, object]:
    """Return the JSON output of ``stele status``."""
    nodes = [
        {
            "id": view.node.id,
            "zone": view.node.zone,
            "region": view.node.region,
            "state": view.state.value,
            "http_url": http_api_url(view.node),
            "ops_url": api.base_url(view.node, view.node.ops_port),
            "pid": view.process.pid if view.process else None,
            "advice": _format_symptom_and_advice(var, view.problem)
            or ", ".join(view.status.warnings if view.status else ()),
            "status": view.status,
        }
        for view in snapshot.node_statuses
    ]
    edge = snapshot.load_balancer and {
        "url": snapshot.load_balancer.url,
        "state": snapshot.load_balancer.state.value,
        "pid": snapshot.load_balancer.process.pid if snapshot.load_balancer.process else None,
        "rotation": snapshot.load_balancer.nodes_in_rotation,
        "advice": _format_symptom_and_advice(var, snapshot.load_balancer.problem),
    }
    return {
        "var": str(var.root),
        "state": snapshot.state.name.lower(),
        "edge": edge,
        "regions": region_replication_states(snapshot.node_statuses),
        "nodes": nodes,
        "all_nodes": not snapshot.is_subset,
        "followed_backup": snapshot.followed_backup,
        "node_keys": snapshot.key_usage,
        "findings": findings_json(snapshot.findings, var.advice),
    }


def _format_symptom_and_advice(var: ClusterDirectory, trouble: Finding | None) -> str:
    if trouble is None:
        return ""
    description = describe_finding(trouble, var.advice)
    return (
        f"{description.symptom}; {description.advice}"
        if description.advice
        else description.symptom
    )


def show_doctor(
    call: Invocation,
    show_all: Annotated[
        bool, typer.Option("--all", help="Also show the notes that an earlier run has shown.")
    ] = False,
) -> None:
    """Diagnose problems and suggest a fix for each.

    Exits with code 1 if a problem has the severity warning or critical. docs/troubleshooting.md
    explains every problem that this command can report. A note about the setup, such as the disk's
    mount options, is shown once; JSON always has it.
    """
    call.var = ClusterDirectory(call.var.root, accepts_node_file=True)
    withdraw_reports_of_removed_backups(call)
    snapshot = _sync_files_and_check_health(call, full=True)
    findings = snapshot.findings
    if not call.is_json:
        print_renderables(call.console, *_format_backup_lag(snapshot))
        shown = findings
        if not show_all:
            has_all_nodes = all(view.status for view in snapshot.node_statuses)
            shown = omit_seen_notes(call.cluster, findings, has_all_nodes=has_all_nodes)
        print_findings(shown, call.var.advice, call.console)
    has_problems = any(finding.severity is not Severity.NOTE for finding in findings)
    result: dict[str, object] = {"findings": findings_json(findings, call.var.advice)}
    if snapshot.followed_backup:
        result["followed_backup"] = snapshot.followed_backup
    call.print_final_result(result, exit_code=has_problems)
