"""Commands that change membership: ``layout``, ``leave``, ``forget`` and ``region``."""

import time
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Annotated, Final, TypeVar

import typer
from msgspec.structs import replace

from cluster.commands.options import (
    AllOption,
    Invocation,
    NodeArgument,
    NodesArgument,
    WaitOption,
    WatchOption,
    complete_node,
    note,
    print_json,
    watch,
)
from cluster.commands.status import print_state
from cluster.commands.tables import FittingTable, by_node, span
from cluster.errors import EXIT_DEGRADED, CommandError, UsageError
from cluster.hosts import members as changes
from cluster.hosts.plan import Place
from cluster.local import admin, jobs
from cluster.local.admin import Answers, Unreachable, order
from cluster.local.launch import answers, named
from cluster.local.startup import wait_elsewhere
from cluster.local.survey import standstill
from kvnode.topology.ids import NodeId
from kvnode.topology.settings import WEIGHT_MAX, ClusterSettings, NodeSettings
from kvnode.views.doctor import LAYOUT_STUCK_S
from kvnode.views.formatting import duration, listed
from kvnode.views.layout import (
    LayoutView,
    MemberShare,
    PlanView,
    Staged,
    in_words,
    moved,
    unrelieved,
    zone_warning,
)
from kvnode.views.nodes import JobView, RegionsView

_WATCH_S: Final = 1.0
#: Connected nodes gossip a region's new state within this time.
_SPREAD_WITHIN_S: Final = 5.0
_POLL_S: Final = 0.2
_Share = TypeVar("_Share", bound=MemberShare)

RegionOption = Annotated[
    str | None, typer.Option("--region", help="Region, such as b. Required if it is ambiguous.")
]
RegionArgument = Annotated[str, typer.Argument(metavar="REGION", help="Region, such as b.")]


def show_layout(
    call: Invocation, context: typer.Context, again: WatchOption = False, every: AllOption = False
) -> None:
    """Show or change how partitions are distributed over nodes.

    Without a subcommand, shows each node's share, staged changes and the progress of rebalancing.
    Exit code 1: a layout change has stalled.
    """
    if context.invoked_subcommand is not None:
        # Pass ``--cluster`` on, in case it was given before the subcommand.
        context.obj = call.var.root
        return
    settings, still_s = call.settings, 0.0

    def look() -> None:
        nonlocal still_s
        said = {one: jobs.all_views(settings, one) for one in settings.region_names}
        best = {region: jobs.newest(views) for region, views in said.items()}
        still_s = max(view.still_s for view in best.values())
        if call.is_json:
            print_json(best, one_line=again)
            return
        for region, views in said.items():
            _print(call, best[region], views, every=every)

    if again:
        watch(look, _WATCH_S)
        return
    look()
    if still_s >= LAYOUT_STUCK_S:
        raise typer.Exit(EXIT_DEGRADED)


def stage(
    call: Invocation,
    add: Annotated[
        list[str] | None,
        typer.Option(metavar="NODE", help="Create and start this node, and stage it to join."),
    ] = None,
    zone: Annotated[
        str | None,
        typer.Option(help="Zone of the new nodes (default: the zone with the fewest nodes)."),
    ] = None,
    remove: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NODE", help="Stage this node to leave.", autocompletion=complete_node
        ),
    ] = None,
    weight: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NODE=W",
            help="Set a node's relative share of the data. A bare W applies to the new nodes.",
        ),
    ] = None,
    region: RegionOption = None,
) -> None:
    """Stage a layout change, in addition to those already staged.

    No data moves until `stele layout commit`.
    """
    weights, of_new = _weights(weight or [])
    if of_new is not None and not add:
        raise UsageError(f"--weight {of_new:g} names no node. Use --weight a1={of_new:g}.")
    if not add and not remove and not weights:
        raise UsageError("nothing to stage. Pass --add NODE, --remove NODE or --weight NODE=W.")
    if add and call.var.remote:
        raise UsageError(
            f"the nodes of {call.var.root} run on other hosts. Use `stele add {add[0]}=HOST`."
        )
    members = named(call.var, [*(remove or []), *weights])
    new = [Place(name, "", "", region or "", zone or "", of_new or 1.0) for name in add or []]
    settings = call.settings
    where = _one_region([*members, *(changes.planned(settings, one).nodes[0] for one in new)])
    added = changes.add_here(call.var, new, call.screen) if new else []
    wanted = Staged(tuple(added), tuple(map(NodeId, remove or [])), weights)
    staged = order(jobs.first_member(call.settings, where), "layout/stage", Staged, wanted)
    call.say(
        "staged; preview the change with `stele layout plan`, and start it with `stele layout "
        "commit`"
    )
    call.finish(staged)


def plan(call: Invocation, region: RegionOption = None) -> None:
    """Preview how much data the staged layout change would move."""
    view = order(_staging_node(call.settings, region), "layout/plan", PlanView)
    more: dict[str, Callable[[Sequence[MemberShare]], str]] = {
        "gains": lambda its: f"{sum(one.gained for one in its):,}",
        "loses": lambda its: f"{sum(one.lost for one in its):,}",
        "share": lambda its: f"{sum(one.at_end for one in its) / view.partitions:.0%}",
    }
    table = _shares(view.nodes, view.region, more, every=False)
    said = [
        f"\nregion {view.region}, epoch {view.epoch}: would move {_extent(view)}; share is the "
        "part of the region's documents that a node will hold"
    ]
    if why := unrelieved(view):
        said.append(f"{why}: `stele layout stage --add NODE --zone ZONE`")
    _warn_about_zones(call, view.nodes)
    call.finish(view, table, *said)


def commit(call: Invocation, region: RegionOption = None, wait: WaitOption = True) -> None:
    """Start the staged layout change and follow the rebalancing.

    The change cannot be cancelled, and continues across node restarts.
    """
    first = _staging_node(call.settings, region)
    view = order(first, "layout/plan", PlanView)
    _warn_about_zones(call, view.nodes)
    order(first, "layout/commit", JobView, {"epoch": view.epoch})
    call.say(f"region {view.region}: moving {_extent(view)}")
    _end(call, view.region, view.epoch, wait=wait)


def revert(call: Invocation, region: RegionOption = None) -> None:
    """Discard the staged layout change.

    Nodes that were created for it keep running, but do not join.
    """
    staged = order(_staging_node(call.settings, region), "layout/revert", Staged)
    call.say("discarded the staged change")
    call.finish(staged)


def leave(call: Invocation, node: NodeArgument, wait: WaitOption = True) -> None:
    """Decommission a node: move its data to the other nodes of its region.

    The node can be stopped afterwards. If the command is interrupted, run it again to resume.
    """
    leaving, settings = named(call.var, [node]), call.settings
    region = _one_region(leaving)
    if region in changes.given_up(settings):
        every = " ".join(one.id for one in settings.region_nodes(region))
        raise CommandError(
            f"region {region} was declared gone, so there is no data to hand over. Remove it with "
            f"`stele forget {every}`."
        )
    view = jobs.look(settings, region)
    its = next((one for one in view.own.members if one.id == node), None)
    if its is not None:
        if its.leaving:
            call.say(f"{node} is already leaving region {region}")
        else:
            staying = [member for member in view.own.members if member is not its]
            first = jobs.first_member(settings, region)
            _warn_about_zones(call, [replace(its, leaving=True), *staying])
            job = order(first, f"nodes/{node}/leave", JobView)
            call.say(f"{node} is leaving region {region}: moving {job.total} replicas")
        _end(call, region, view.own.epoch, wait=wait)
    if wait or its is None:
        call.say(f"{node} holds no more data; run `stele stop {node}`, then `stele forget {node}`")


def forget(call: Invocation, nodes: NodesArgument) -> None:
    """Remove stopped nodes from the cluster file.

    The nodes must have left their region, or never have joined it.
    """
    changes.forget(call.var, nodes, call.screen)
    print_state(call)


def _warn_about_zones(call: Invocation, members: Sequence[MemberShare]) -> None:
    if warning := zone_warning(members, call.settings.replication.copies):
        note(warning)


def _end(call: Invocation, region: str, epoch: int, *, wait: bool) -> None:
    if not wait:
        call.say(
            "rebalancing continues in the background; `stele layout --watch` shows the progress"
        )
        return
    started_s = time.monotonic()
    view = jobs.follow(call.settings, region, epoch, call.screen)
    if call.is_json:
        print_json(view)
        return
    call.say(f"the layout change finished in {duration(time.monotonic() - started_s)}")
    _print(call, view, [])


def _weights(typed: list[str]) -> tuple[dict[NodeId, float], float | None]:
    """Parse ``--weight`` into the weights of named members and the weight of new nodes."""
    weights: dict[NodeId, float] = {}
    of_new = None
    for one in typed:
        name, separator, number = one.rpartition("=")
        try:
            weight = float(number)
        except ValueError:
            raise UsageError(f"--weight {one}: {number!r} is not a number.") from None
        if not 0 < weight <= WEIGHT_MAX:
            raise UsageError(f"--weight {one}: a weight must be above 0 and at most {WEIGHT_MAX}.")
        if separator:
            weights[NodeId(name)] = weight
        else:
            of_new = weight
    return weights, of_new


def _one_region(nodes: list[NodeSettings]) -> str:
    regions = list(dict.fromkeys(node.region for node in nodes))
    if len(regions) > 1:
        raise UsageError(
            f"the nodes are in regions {' and '.join(regions)}. Change one region at a time."
        )
    return regions[0]


def _known(settings: ClusterSettings, region: str) -> str:
    if region not in settings.region_names:
        known = ", ".join(settings.region_names)
        raise UsageError(f"unknown region {region}. The cluster has these regions: {known}.")
    return region


def _staging_node(settings: ClusterSettings, region: str | None) -> NodeSettings:
    """Return the node that holds a region's staged change.

    Without a region, choose the only region that has a staged change.
    """
    regions = [_known(settings, region)] if region else settings.region_names
    firsts = [jobs.first_member(settings, one) for one in regions]
    if len(firsts) == 1:
        return firsts[0]
    said = Answers(firsts, admin.layout)
    staged = [one for one in firsts if one.id in said.given and said.given[one.id].staged]
    if len(staged) > 1:
        names = ", ".join(one.region for one in staged)
        raise UsageError(f"regions {names} have staged changes. Choose one with --region.")
    if staged:
        return staged[0]
    if said.missing:
        raise Unreachable(
            f"cannot reach {', '.join(said.missing)}, where changes are staged. Start the nodes "
            "that are down, or choose another region with --region."
        )
    raise CommandError("no change is staged. Stage one with `stele layout stage`.")


def _print(
    call: Invocation, view: LayoutView, views: Sequence[LayoutView], *, every: bool = False
) -> None:
    """Print a region's layout according to ``view``.

    ``views`` has the views of all responding nodes. Only the first member knows the staged change.
    """
    own = view.own
    call.screen.print(_shares(own.members, view.region, {}, every=every))
    call.say(f"\nregion {view.region}, epoch {own.epoch}: {in_words(view)}")
    if not own.is_stable:
        call.say(f"{moved(views)} of {view.moves_total} replicas have been moved")
    if view.held_back:
        call.say(f"{view.node} has yet to hand over {', '.join(view.held_back)}")
    if view.still_s >= LAYOUT_STUCK_S:
        doctor = call.var.command("stele doctor")
        note(f"no progress for {duration(view.still_s)}; run {doctor} for the reason")
    for said in views:
        if said.node == view.begins_at and (staged := said.staged):
            words = [f"{node.id} joins in zone {node.zone}" for node in staged.add]
            words += [f"{name} leaves" for name in staged.remove]
            words += [f"{name} gets weight {weight:g}" for name, weight in staged.weights.items()]
            call.say(f"staged: {', '.join(words)}")


def _shares(
    members: Sequence[_Share],
    region: str,
    more: Mapping[str, Callable[[Sequence[_Share]], str]],
    *,
    every: bool,
) -> FittingTable:
    changing = any(member.now != member.at_end for member in members)
    return by_node(
        members,
        lambda one: (one.id, region, one.zone),
        {
            "weight": lambda its: span(one.weight for one in its),
            "partitions": lambda its: span(one.now for one in its),
            "target": lambda its: span(one.at_end for one in its) if changing else "",
            **more,
            "": _who_moves,
        },
        every=every,
        words=("",),
        spare=[name for name in ("weight", "share") if name == "weight" or name in more],
    )


def _who_moves(its: Sequence[_Share]) -> str:
    """Describe who joins or leaves, such as ``a7 joins; a1, a2, a3 and 4 more leave``."""
    words = []
    for does, names in (
        ("join", [one.id for one in its if one.joining]),
        ("leave", [one.id for one in its if one.leaving]),
    ):
        if names:
            words.append(f"{listed(names)} {does}{'s' * (len(names) == 1)}")
    return "; ".join(words)


def _extent(view: PlanView) -> str:
    steps = "one step" if view.steps == 1 else f"{view.steps} steps"
    return f"{view.moves} replicas of {view.partitions} partitions in {steps}"


def give_up(
    call: Invocation,
    region: RegionArgument,
    yes: Annotated[
        bool, typer.Option("--yes", help="Proceed, and accept the loss of data.")
    ] = False,
) -> None:
    """Declare a region permanently lost, so that the others stop waiting for it.

    Documents that exist only in that region are lost. If its nodes are still running, they stop
    serving requests as soon as they learn of the declaration, until they are rebuilt from another
    region. Without --yes, the command only explains the consequences.
    """
    settings = call.settings
    nodes = _nodes_of(settings, region)
    if not yes:
        alive = [node.id for node in nodes if answers(node)]
        lives = f"{', '.join(alive)} still respond{'s' * (len(alive) == 1)}, and " if alive else ""
        raise CommandError(
            f"{lives}region {region} would lose all documents that it has not replicated yet. Its "
            "nodes stop serving once they learn of the declaration; until then their clients may "
            "still read documents that other regions have deleted. To proceed, run `stele region "
            f"gone --yes {region}`."
        )
    said = _speak(settings, region, gone=True)
    unaware = [*dict.fromkeys([*_unaware(settings, said), *said.missing])]
    call.say(f"region {region} is declared gone; notified: {', '.join(said.given)}")
    if unaware:
        call.say(
            f"deleted documents cannot be purged until {', '.join(unaware)} have been notified too"
        )
    else:
        call.say("the other regions no longer wait for it or queue writes for it")
    call.finish(_declaration_result(region, "gone", said, unaware), exit_code=bool(unaware))


def take_back(call: Invocation, region: RegionArgument) -> None:
    """Readmit a region that was declared gone, and wait until it is rebuilt."""
    settings = call.settings
    nodes = _nodes_of(settings, region)
    said = _speak(settings, region, gone=False)
    call.say(f"region {region} is readmitted; notified: {', '.join(said.given)}")
    if said.missing:
        call.say(f"{', '.join(said.missing)} will be notified after starting")
    running = [node for node in nodes if answers(node)]
    if missing := " ".join(node.id for node in nodes if node not in running):
        call.say(
            f"start its other nodes with `stele start {missing}`, or use `stele replace {missing}` "
            "if their disks are lost"
        )
    _unaware(settings, said)
    if also := [one for one in changes.given_up(settings) if one != region]:
        others = ", ".join(f"`stele region back {one}`" for one in also)
        why = f"region {', '.join(also)} was also declared gone; next, run {others}"
    else:
        why = standstill(call.var, settings)
    if why:
        call.say(why)
    elif running:
        wait_elsewhere(running, "`stele status` shows the progress", call.screen)
        call.say(f"{listed([node.id for node in running])} rebuilt and ready")
    call.finish(_declaration_result(region, "back", said, said.missing), exit_code=bool(why))


def _nodes_of(settings: ClusterSettings, region: str) -> Sequence[NodeSettings]:
    nodes = settings.region_nodes(_known(settings, region))
    if len(nodes) == len(settings.node):
        raise UsageError(
            f"region {region} is the cluster's only region, so it cannot be declared gone."
        )
    return nodes


def _speak(settings: ClusterSettings, region: str, *, gone: bool) -> Answers[RegionsView]:
    """Tell the nodes of all other regions that a region is gone, or back."""
    others = [node for node in settings.node if node.region != region]
    path = f"/admin/{'gone' if gone else 'back'}/{region}"
    return Answers(others, admin.post(path, RegionsView))


def _declaration_result(
    region: str, state: str, said: Answers[RegionsView], unaware: Collection[str]
) -> dict[str, object]:
    know = [name for name in said.given if name not in unaware]
    return {"region": region, "state": state, "know": know, "unaware": list(unaware)}


def _unaware(settings: ClusterSettings, said: Answers[RegionsView]) -> list[str]:
    """Wait briefly for a region's new state to spread, and return the nodes that lack it."""
    told = [node for node in settings.node if node.id in said.given]
    deadline_s = time.monotonic() + _SPREAD_WITHIN_S
    while True:
        views = Answers(told, admin.regions).given.values()
        unaware = list(dict.fromkeys(one for view in views for one in view.unaware))
        if not unaware or time.monotonic() > deadline_s:
            return unaware
        time.sleep(_POLL_S)
