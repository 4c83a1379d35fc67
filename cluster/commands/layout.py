"""Commands that change a region's membership: ``layout``, ``leave`` and ``forget``."""

import time
from collections.abc import Callable, Mapping, Sequence
from typing import Annotated, Final

import typer
from msgspec.structs import replace

from cluster.admin import jobs
from cluster.admin.cluster import Cluster, ClusterUnreachable
from cluster.admin.copies import advise_more_copies
from cluster.commands.options import (
    Invocation,
    NodeArgument,
    NodesArgument,
    ShowAllNodesOption,
    WaitOption,
    WatchOption,
    autocomplete_node_id,
)
from cluster.commands.status import print_start_or_stop_result
from cluster.commands.tables import AutoFitTable, format_min_max_range, node_table
from cluster.commands.wiped import fetch_former_disks
from cluster.errors import EXIT_DEGRADED, CommandError, UsageError
from cluster.hosts import members as changes
from cluster.runners.choice import runner_of
from cluster.secure.plan import HostSpec
from cluster.terminal import print_json, print_stderr, watch
from kvnode.topology.ids import NodeId
from kvnode.topology.settings import NODE_WEIGHT_MAX, NodeSettings
from kvnode.views import routes
from kvnode.views.doctor import LAYOUT_STUCK_AFTER_S
from kvnode.views.formatting import format_count, format_duration, format_list
from kvnode.views.former_disks import last_departure
from kvnode.views.layout import (
    LayoutPlanView,
    LayoutView,
    MemberPartitionCounts,
    StagedChanges,
    count_moved_replicas,
    describe_layout_change_phase,
    reduced_zone_redundancy_warning,
    uneven_load_note,
)

_WATCH_INTERVAL_S: Final = 1.0

RegionOption = Annotated[
    str | None,
    typer.Option(
        "--region", help="Region to change, such as b. Needed only if the command cannot infer it."
    ),
]


def show_layout(
    call: Invocation,
    context: typer.Context,
    keep_watching: WatchOption = False,
    show_all: ShowAllNodesOption = False,
) -> None:
    """Show or change how partitions are distributed over nodes.

    Without a subcommand, shows each node's share of the data, any changes that are staged (prepared
    but not started), and the progress of rebalancing. Exits with code 1 if rebalancing has stalled.
    """
    if context.invoked_subcommand is not None:
        return
    cluster, stalled_s = call.cluster, 0.0

    def print_once() -> None:
        nonlocal stalled_s
        cluster.refresh_periodically()
        views_by_region = {name: jobs.fetch_layout_views(cluster, name) for name in cluster.regions}
        best = {region: jobs.newest_layout_view(views) for region, views in views_by_region.items()}
        stalled_s = max(view.since_last_progress_s for view in best.values())
        if call.is_json:
            print_json(best, one_line=keep_watching)
            return
        for region, views in views_by_region.items():
            _print_layout(call, best[region], views, show_all=show_all)

    if keep_watching:
        watch(print_once, _WATCH_INTERVAL_S)
        return
    print_once()
    if stalled_s >= LAYOUT_STUCK_AFTER_S:
        raise typer.Exit(EXIT_DEGRADED)


_AddOption = Annotated[
    list[str] | None,
    typer.Option(
        metavar="NODE",
        help="Create and start this node. It joins when the change is committed.",
    ),
]
_ZoneOption = Annotated[
    str | None,
    typer.Option(help="Zone of the new nodes (default: the zone with the fewest nodes)."),
]
_RemoveOption = Annotated[
    list[str] | None,
    typer.Option(
        metavar="NODE",
        help="Remove this node when the change is committed.",
        autocompletion=autocomplete_node_id,
    ),
]
_WeightOption = Annotated[
    list[str] | None,
    typer.Option(
        metavar="NODE=W",
        help="Set a node's relative share of the data, such as a1=2. A number without NODE= "
        "applies to the nodes given with --add.",
    ),
]


def stage(
    call: Invocation,
    add: _AddOption = None,
    zone: _ZoneOption = None,
    remove: _RemoveOption = None,
    weight: _WeightOption = None,
    region: RegionOption = None,
) -> None:
    """Prepare to add, remove or reweight nodes, without moving data yet.

    This command only records (stages) the change. You can stage several changes, and then start
    them together with `stele layout commit`.
    """
    weights, new_weight = _parse_weights(weight or [])
    if new_weight is not None and not add:
        raise UsageError(
            f"--weight {new_weight:g} does not say which node it applies to. Use a form such as "
            f"--weight a1={new_weight:g}."
        )
    if not add and not remove and not weights:
        raise UsageError(
            "nothing to stage, because no layout change was given. Pass --add NODE, --remove "
            "NODE or --weight NODE=W."
        )
    if add:
        runner_of(call).check_new_local_nodes(add)
    removed = call.cluster.nodes_named(remove or [])
    weights = {
        node.node_id: node_weight
        for name, node_weight in weights.items()
        for node in call.cluster.nodes_named([name])
    }
    members = [*removed, *call.cluster.nodes_named([*weights])]
    new = [
        HostSpec(name, "", "", region or "", zone or "", new_weight or 1.0) for name in add or []
    ]
    file = call.cluster.file
    target_region = _require_single_region(
        [*members, *(changes.resolve_host_argument(file, spec).nodes[0] for spec in new)]
    )
    added = changes.add_local_nodes(call.cluster, new, call.console) if new else []
    change = StagedChanges(tuple(added), tuple(node.node_id for node in removed), weights)
    try:
        initiator = jobs.layout_change_initiator(call.cluster, target_region)
        staged = call.cluster.send(initiator, routes.STAGE_LAYOUT(body=change))
    except CommandError as error:
        if not added:
            raise
        # The request may have taken effect, so the nodes are not removed again.
        names = " ".join(node.id for node in added)
        raise CommandError(
            f"{str(error).rstrip('.')}. Still running and in the cluster file: {names}. Repeat "
            f"this command, or undo it with `stele stop {names}` and `stele forget {names}`.",
            error.exit_code,
        ) from error
    call.report(
        "staged; preview the change with `stele layout plan`, and start it with `stele layout "
        "commit`"
    )
    call.print_final_result(staged)


def plan(call: Invocation, region: RegionOption = None) -> None:
    """Preview how much data the staged layout change would move."""
    view = call.cluster.send(
        _find_node_with_staged_layout(call.cluster, region), routes.PLAN_LAYOUT()
    )
    extra_columns: dict[str, Callable[[Sequence[MemberPartitionCounts]], str]] = {
        "gains": lambda group: f"{sum(member.partitions_gained for member in group):,}",
        "loses": lambda group: f"{sum(member.partitions_lost for member in group):,}",
        "share": lambda group: (
            f"{sum(member.partitions_after_change for member in group) / view.partitions:.0%}"
        ),
    }
    table = _partition_share_table(view.nodes, view.region, extra_columns, show_all=False)
    lines = [
        f"\nregion {view.region}, epoch {view.epoch}: would move {_describe_rebalance_plan(view)}; "
        "share is the part of the region's documents that a node will hold"
    ]
    if reason := uneven_load_note(view):
        lines.append(f"{reason}: `stele layout stage --add NODE --zone ZONE`")
    _warn_about_zone_imbalance(call, view.nodes)
    call.print_final_result(view, table, *lines)


def commit(call: Invocation, region: RegionOption = None, wait: WaitOption = True) -> None:
    """Start the staged layout change, and show the progress of rebalancing.

    The change cannot be cancelled. It continues even if nodes restart.
    """
    first = _find_node_with_staged_layout(call.cluster, region)
    view = call.cluster.send(first, routes.PLAN_LAYOUT())
    _warn_about_zone_imbalance(call, view.nodes)
    call.cluster.send(first, routes.COMMIT_LAYOUT(body={"epoch": view.epoch}))
    call.report(f"region {view.region}: moving {_describe_rebalance_plan(view)}")
    _follow_layout_change(call, view.region, view.epoch, wait=wait)


def revert(call: Invocation, region: RegionOption = None) -> None:
    """Discard the staged layout change.

    Nodes that `stele layout stage --add` has started keep running, but do not join the cluster.
    """
    staged = call.cluster.send(
        _find_node_with_staged_layout(call.cluster, region), routes.REVERT_LAYOUT()
    )
    call.report("discarded the staged change")
    call.print_final_result(staged)


def leave(call: Invocation, node: NodeArgument, wait: WaitOption = True) -> None:
    """Decommission a node: move its data to the other nodes of its region.

    The node then erases its files, and can be stopped. If the command is interrupted, run it again
    to resume.
    """
    leaving, cluster = call.cluster.node_named(node), call.cluster
    node, region = leaving.id, leaving.region
    if region in cluster.roster.gone_regions:
        region_node_ids = " ".join(node.id for node in cluster.file.region_nodes(region))
        raise CommandError(
            f"region {region} was declared gone (permanently lost), so its nodes have no data to "
            f"move. Remove its nodes with `stele forget {region_node_ids}`."
        )
    view = jobs.fetch_current_layout(cluster, region)
    found_member = next(
        (member for member in view.own_region_layout.members if member.id == node), None
    )
    if found_member is not None:
        if found_member.leaving:
            call.report(f"{node} is already leaving region {region}")
        else:
            staying = [
                member for member in view.own_region_layout.members if member is not found_member
            ]
            first = jobs.layout_change_initiator(cluster, region)
            _warn_about_zone_imbalance(call, [replace(found_member, leaving=True), *staying])
            job = call.cluster.send(first, routes.LEAVE(node))
            moves = format_count(job.total, "replica")
            call.report(f"{node} is leaving region {region}: moving {moves}")
        _follow_layout_change(call, region, view.own_region_layout.epoch, wait=wait)
    if wait or found_member is None:
        call.report(_describe_departure(cluster, node))


def _describe_departure(cluster: Cluster, node: str) -> str:
    """Describe what is on the disk of a node that is no longer a member, and what to do next."""
    known = fetch_former_disks(cluster).values()
    disk = last_departure((disk for listed in known for disk in listed), node)
    next_steps = f"run `stele stop {node}`, then `stele forget {node}`"
    if disk is None:
        return (
            f"{node} is not a member, but no node knows that it has erased its files; "
            f"{next_steps}, and wipe its disk"
        )
    if disk.wiped_at_s:
        return f"{node} holds no more data; {next_steps}"
    return (
        f"{node} may still hold documents, because {disk.reason}; {next_steps}; wipe its disk, "
        f"and confirm that with `stele wiped {node}`"
    )


def forget(call: Invocation, nodes: NodesArgument) -> None:
    """Remove stopped nodes from the cluster file.

    Each node must have been decommissioned with `stele leave`, unless it never joined the cluster,
    or its region has retired or was declared gone.
    """
    runner_of(call).forget(nodes)
    print_start_or_stop_result(call)


def _warn_about_zone_imbalance(call: Invocation, members: Sequence[MemberPartitionCounts]) -> None:
    # The cluster file has only the initial replication factor.
    replicas = sum(member.partitions_after_change for member in members)
    copies = replicas // call.cluster.file.replication.partitions
    if warning := reduced_zone_redundancy_warning(members, copies):
        print_stderr(warning)


def _follow_layout_change(call: Invocation, region: str, epoch: int, *, wait: bool) -> None:
    if not wait:
        call.report(
            "rebalancing continues in the background; `stele layout --watch` shows the progress"
        )
        return
    started_s = time.monotonic()
    view = jobs.follow_layout_change(call.cluster, region, epoch, call.console)
    if call.is_json:
        print_json(view)
        return
    call.report(f"the layout change finished in {format_duration(time.monotonic() - started_s)}")
    _print_layout(call, view, [])
    advise_more_copies(call, view)


def _parse_weights(arguments: list[str]) -> tuple[dict[NodeId, float], float | None]:
    """Parse the values of ``--weight``. Returns ({node: weight}, the weight for new nodes)."""
    weights: dict[NodeId, float] = {}
    new_weight = None
    for argument in arguments:
        name, separator, number = argument.rpartition("=")
        try:
            weight = float(number)
        except ValueError:
            raise UsageError(f"--weight {argument}: {number!r} is not a number.") from None
        if not 0 < weight <= NODE_WEIGHT_MAX:
            raise UsageError(
                f"--weight {argument}: a weight must be above 0 and at most {NODE_WEIGHT_MAX}."
            )
        if separator:
            weights[NodeId(name)] = weight
        else:
            new_weight = weight
    return weights, new_weight


def _require_single_region(nodes: list[NodeSettings]) -> str:
    regions = list(dict.fromkeys(node.region for node in nodes))
    if len(regions) > 1:
        raise UsageError(
            f"the nodes are in regions {' and '.join(regions)}. Change one region at a time."
        )
    return regions[0]


def require_known_region(cluster: Cluster, region: str) -> str:
    """Return the region's name. Raises UsageError if the cluster has no such region."""
    if region not in cluster.regions:
        known = ", ".join(cluster.regions)
        raise UsageError(f"unknown region {region}. The cluster has these regions: {known}.")
    return region


def _find_node_with_staged_layout(cluster: Cluster, region: str | None) -> NodeSettings:
    """Return the node that stores a region's staged (not yet committed) layout change.

    If ``region`` is None, all regions are searched. Raises UsageError if more than one of them has
    a staged change.
    """
    regions = [require_known_region(cluster, region)] if region else cluster.regions
    first_members = [jobs.layout_change_initiator(cluster, name) for name in regions]
    if len(first_members) == 1:
        return first_members[0]
    responses = cluster.send_to_all(routes.LAYOUT(), first_members)
    staged = [
        node
        for node in first_members
        if node.id in responses.received and responses.received[node.id].staged
    ]
    if len(staged) > 1:
        names = ", ".join(node.region for node in staged)
        raise UsageError(f"regions {names} have staged changes. Choose one with --region.")
    if staged:
        return staged[0]
    if responses.errors:
        raise ClusterUnreachable(
            "cannot check for staged changes, because there is no response from "
            f"{', '.join(responses.errors)}. Start the nodes that are down, or choose another "
            "region with --region."
        )
    raise CommandError("no layout change is staged. Stage one with `stele layout stage`.")


def _print_layout(
    call: Invocation, view: LayoutView, views: Sequence[LayoutView], *, show_all: bool = False
) -> None:
    """Print a region's layout, and any staged change.

    Args:
        view: The layout to print, as one node reported it.
        views: The reports of all responding nodes. They are searched for the staged change, which
            only one node stores.
    """
    own = view.own_region_layout
    call.console.print(_partition_share_table(own.members, view.region, {}, show_all=show_all))
    call.report(f"\nregion {view.region}, epoch {own.epoch}: {describe_layout_change_phase(view)}")
    if not own.is_stable:
        total = format_count(view.moves_total, "replica has", "replicas have")
        call.report(f"{count_moved_replicas(views):,} of {total} been moved")
    if view.data_left_to_hand_over:
        call.report(f"{view.node} has yet to hand over {', '.join(view.data_left_to_hand_over)}")
    if view.since_last_progress_s >= LAYOUT_STUCK_AFTER_S:
        doctor = call.var.advice.rewrite_command("stele doctor")
        stalled_for = format_duration(view.since_last_progress_s)
        print_stderr(f"no progress for {stalled_for}; run {doctor} for the reason")
    for node_view in views:
        if node_view.node == view.change_initiator_node and (staged := node_view.staged):
            phrases = [f"{node.id} joins in zone {node.zone}" for node in staged.add]
            phrases += [f"{name} leaves" for name in staged.remove]
            phrases += [f"{name} gets weight {weight:g}" for name, weight in staged.weights.items()]
            if staged.copies_up_to:
                phrases.append(f"up to {staged.copies_up_to} copies")
            call.report(f"staged: {', '.join(phrases)}")


def _partition_share_table[MemberCounts: MemberPartitionCounts](
    members: Sequence[MemberCounts],
    region: str,
    extra_columns: Mapping[str, Callable[[Sequence[MemberCounts]], str]],
    *,
    show_all: bool,
) -> AutoFitTable:
    changing = any(member.partitions_now != member.partitions_after_change for member in members)
    return node_table(
        members,
        lambda member: (member.id, region, member.zone),
        {
            "weight": lambda group: format_min_max_range(member.weight for member in group),
            "partitions": lambda group: format_min_max_range(
                member.partitions_now for member in group
            ),
            "target": lambda group: (
                format_min_max_range(member.partitions_after_change for member in group)
                if changing
                else ""
            ),
            **extra_columns,
            "": _describe_joins_and_leaves,
        },
        show_all=show_all,
        text_columns=("",),
        optional_columns=[
            name for name in ("weight", "share") if name == "weight" or name in extra_columns
        ],
    )


def _describe_joins_and_leaves[MemberCounts: MemberPartitionCounts](
    members: Sequence[MemberCounts],
) -> str:
    """Describe which nodes join or leave, such as ``a7 joins; a1, a2, a3 and 4 more leave``."""
    phrases = []
    for verb, names in (
        ("join", [member.id for member in members if member.joining]),
        ("leave", [member.id for member in members if member.leaving]),
    ):
        if names:
            phrases.append(f"{format_list(names)} {verb}{'s' * (len(names) == 1)}")
    return "; ".join(phrases)


def _describe_rebalance_plan(view: LayoutPlanView) -> str:
    steps = format_count(view.step_count, "step")
    replicas = format_count(view.replica_move_count, "replica")
    return f"{replicas} of {format_count(view.partitions, 'partition')} in {steps}"
