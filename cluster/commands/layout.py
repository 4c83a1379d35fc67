"""The commands by which nodes join and leave a region, and regions the cluster.

``layout``, ``leave`` and ``forget`` are about nodes, ``region`` gives up regions that are lost.
"""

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
from kvnode.doctor import LAYOUT_STUCK_S
from kvnode.topology.ids import NodeId
from kvnode.topology.settings import WEIGHT_MAX, ClusterSettings, NodeSettings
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
from kvnode.views.words import duration, listed

_WATCH_S: Final = 1.0
#: Within this time, nodes that can reach each other have told each other that a region is lost.
_HEARD_WITHIN_S: Final = 5.0
_POLL_S: Final = 0.2
_Share = TypeVar("_Share", bound=MemberShare)

RegionOption = Annotated[
    str | None, typer.Option("--region", help="Such as b; needed if there are several.")
]
RegionArgument = Annotated[str, typer.Argument(metavar="REGION", help="Such as b.")]


def show_layout(
    call: Invocation, context: typer.Context, again: WatchOption = False, every: AllOption = False
) -> None:
    """Show who owns how much, and change that.

    Also what is staged, and how far a change is. Exit code 1: a change does not go on.
    """
    if context.invoked_subcommand is not None:
        # The cluster may be named before the rest of the command, too.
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
        list[str] | None, typer.Option(metavar="NODE", help="A new node; made and started.")
    ] = None,
    zone: Annotated[str | None, typer.Option(help="Of new nodes; else the least used.")] = None,
    remove: Annotated[
        list[str] | None,
        typer.Option(metavar="NODE", help="A member.", autocompletion=complete_node),
    ] = None,
    weight: Annotated[
        list[str] | None,
        typer.Option(metavar="NODE=W", help="Its share; W alone is that of new nodes."),
    ] = None,
    region: RegionOption = None,
) -> None:
    """Stage a change of owners. Nothing is changed yet, and what was staged before stays staged."""
    weights, of_new = _weights(weight or [])
    if of_new is not None and not add:
        raise UsageError(f"--weight {of_new:g}: say whose, as in --weight a1={of_new:g}.")
    if not add and not remove and not weights:
        raise UsageError("say what is to change: --add NODE, --remove NODE or --weight NODE=W.")
    if add and call.var.remote:
        raise UsageError(
            f"the nodes of {call.var.root} run on hosts of their own; `stele add {add[0]}=HOST` "
            "adds one."
        )
    members = named(call.var, [*(remove or []), *weights])
    new = [Place(name, "", "", region or "", zone or "", of_new or 1.0) for name in add or []]
    settings = call.settings
    where = _one_region([*members, *(changes.planned(settings, one).nodes[0] for one in new)])
    added = changes.add_here(call.var, new, call.screen) if new else []
    wanted = Staged(tuple(added), tuple(map(NodeId, remove or [])), weights)
    staged = order(jobs.first_member(call.settings, where), "layout/stage", Staged, wanted)
    call.say("staged; `stele layout plan` shows what would move, `stele layout commit` begins it")
    call.finish(staged)


def plan(call: Invocation, region: RegionOption = None) -> None:
    """Show what a commit would move. Nothing is changed."""
    view = order(_where_staged(call.settings, region), "layout/plan", PlanView)
    more: dict[str, Callable[[Sequence[MemberShare]], str]] = {
        "takes": lambda its: f"{sum(one.gained for one in its):,}",
        "gives": lambda its: f"{sum(one.lost for one in its):,}",
        "share": lambda its: f"{sum(one.at_end for one in its) / view.partitions:.0%}",
    }
    table = _shares(view.nodes, view.region, more, every=False)
    said = [
        f"\nregion {view.region}, epoch {view.epoch}: {_extent(view)} would move; share: of the "
        "region's documents"
    ]
    if why := unrelieved(view):
        said.append(f"{why}: `stele layout stage --add NODE --zone ZONE`")
    _warn_about_zones(call, view.nodes)
    call.finish(view, table, *said)


def commit(call: Invocation, region: RegionOption = None, wait: WaitOption = True) -> None:
    """Begin the staged change, and watch it. It goes on to its end, even if nodes are restarted."""
    first = _where_staged(call.settings, region)
    view = order(first, "layout/plan", PlanView)
    _warn_about_zones(call, view.nodes)
    order(first, "layout/commit", JobView, {"epoch": view.epoch})
    call.say(f"region {view.region}: {_extent(view)} move")
    _end(call, view.region, view.epoch, wait=wait)


def revert(call: Invocation, region: RegionOption = None) -> None:
    """Drop the staged change. Nodes that were added go on running, and take no part."""
    staged = order(_where_staged(call.settings, region), "layout/revert", Staged)
    call.say("nothing is staged any more")
    call.finish(staged)


def leave(call: Invocation, node: NodeArgument, wait: WaitOption = True) -> None:
    """Have a node hand over all that it owns, and leave its region. Then it may be stopped.

    Typed again after an interruption, it goes on.
    """
    leaving, settings = named(call.var, [node]), call.settings
    region = _one_region(leaving)
    if region in changes.given_up(settings):
        every = " ".join(one.id for one in settings.region_nodes(region))
        raise CommandError(
            f"region {region} was given up, so there is nothing to hand over: "
            f"`stele forget {every}` takes it out."
        )
    view = jobs.look(settings, region)
    its = next((one for one in view.own.members if one.id == node), None)
    if its is not None:
        if its.leaving:
            call.say(f"{node} is leaving region {region} already")
        else:
            staying = [member for member in view.own.members if member is not its]
            first = jobs.first_member(settings, region)
            _warn_about_zones(call, [replace(its, leaving=True), *staying])
            job = order(first, f"nodes/{node}/leave", JobView)
            call.say(f"{node} leaves region {region}: {job.total} replicas move")
        _end(call, region, view.own.epoch, wait=wait)
    if wait or its is None:
        call.say(f"{node} owns nothing any more: `stele stop {node}`, then `stele forget {node}`")


def forget(call: Invocation, nodes: NodesArgument) -> None:
    """Take stopped nodes out of the cluster file. They have left, or never joined."""
    changes.forget(call.var, nodes, call.screen)
    print_state(call)


def _warn_about_zones(call: Invocation, members: Sequence[MemberShare]) -> None:
    if warning := zone_warning(members, call.settings.replication.copies):
        note(warning)


def _end(call: Invocation, region: str, epoch: int, *, wait: bool) -> None:
    if not wait:
        call.say("it goes on by itself; `stele layout --watch` shows how far it is")
        return
    began_s = time.monotonic()
    view = jobs.follow(call.settings, region, epoch, call.screen)
    if call.is_json:
        print_json(view)
        return
    call.say(f"the owners have changed, in {duration(time.monotonic() - began_s)}")
    _print(call, view, [])


def _weights(typed: list[str]) -> tuple[dict[NodeId, float], float | None]:
    """The weights that were typed: those of members by name, and the one of new nodes."""
    weights: dict[NodeId, float] = {}
    of_new = None
    for one in typed:
        name, separator, number = one.rpartition("=")
        try:
            weight = float(number)
        except ValueError:
            raise UsageError(f"--weight {one}: {number!r} is no number.") from None
        if not 0 < weight <= WEIGHT_MAX:
            raise UsageError(f"--weight {one}: it must be above 0 and at most {WEIGHT_MAX}.")
        if separator:
            weights[NodeId(name)] = weight
        else:
            of_new = weight
    return weights, of_new


def _one_region(nodes: list[NodeSettings]) -> str:
    regions = list(dict.fromkeys(node.region for node in nodes))
    if len(regions) > 1:
        raise UsageError(f"these are of regions {' and '.join(regions)}: change one at a time.")
    return regions[0]


def _known(settings: ClusterSettings, region: str) -> str:
    if region not in settings.region_names:
        known = ", ".join(settings.region_names)
        raise UsageError(f"there is no region {region}; there are {known}.")
    return region


def _where_staged(settings: ClusterSettings, region: str | None) -> NodeSettings:
    """The node at which the change of a region is staged; None: of the only one with a change."""
    regions = [_known(settings, region)] if region else settings.region_names
    firsts = [jobs.first_member(settings, one) for one in regions]
    if len(firsts) == 1:
        return firsts[0]
    said = Answers(firsts, admin.layout)
    staged = [one for one in firsts if one.id in said.given and said.given[one.id].staged]
    if len(staged) > 1:
        names = ", ".join(one.region for one in staged)
        raise UsageError(f"changes of regions {names} are staged: choose by --region.")
    if staged:
        return staged[0]
    if said.missing:
        raise Unreachable(
            f"{', '.join(said.missing)} would know what is staged, and can't be asked; start what "
            "is down, or choose another region with --region."
        )
    raise CommandError("nothing is staged: `stele layout stage` does that.")


def _print(
    call: Invocation, view: LayoutView, views: Sequence[LayoutView], *, every: bool = False
) -> None:
    """Print the state of a region as ``view`` has it.

    ``views`` are of all nodes that answer. The node at which changes begin knows what is staged.
    """
    own = view.own
    call.screen.print(_shares(own.members, view.region, {}, every=every))
    call.say(f"\nregion {view.region}, epoch {own.epoch}: {in_words(view)}")
    if not own.is_stable:
        call.say(f"{moved(views)} of {view.moves_total} replicas are where they will stay")
    if view.held_back:
        call.say(f"{view.node} has yet to hand on {', '.join(view.held_back)}")
    if view.still_s >= LAYOUT_STUCK_S:
        doctor = call.var.command("stele doctor")
        note(f"nothing goes on for {duration(view.still_s)}; {doctor} says why")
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
            "at the end": lambda its: span(one.at_end for one in its) if changing else "",
            **more,
            "": _who_moves,
        },
        every=every,
        words=("",),
        spare=[name for name in ("weight", "share") if name == "weight" or name in more],
    )


def _who_moves(its: Sequence[_Share]) -> str:
    """Such as ``joins``, or ``a7 joins; a1, a2, a3 and 4 more leave`` in a zone."""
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
    return f"in {steps}, {view.moves} replicas of {view.partitions} partitions"


def give_up(
    call: Invocation,
    region: RegionArgument,
    yes: Annotated[bool, typer.Option("--yes", help="I have read what this does.")] = False,
) -> None:
    """Give up a region that is lost, so that the others wait for it no more.

    Documents that only that region had are lost by this command. Its nodes, if any still run, stop
    serving as soon as they hear of it, and serve again only when they are rebuilt from another
    region.
    """
    settings = call.settings
    nodes = _nodes_of(settings, region)
    if not yes:
        alive = [node.id for node in nodes if answers(node)]
        lives = f"{', '.join(alive)} still answer{'s' * (len(alive) == 1)}, and " if alive else ""
        raise CommandError(
            f"{lives}region {region} would lose all documents that no other region has got yet. "
            "Its nodes stop serving when they hear of it; until then their clients may still see "
            f"what the other regions delete. `stele region gone --yes {region}` does it all the "
            "same."
        )
    said = _speak(settings, region, gone=True)
    unaware = [*dict.fromkeys([*_unaware(settings, said), *said.missing])]
    call.say(f"region {region} is given up; told: {', '.join(said.given)}")
    if unaware:
        call.say(
            f"deleted documents keep their space until {', '.join(unaware)} have heard it, too"
        )
    else:
        call.say("the other regions wait for it no more, and keep no writes for it")
    call.finish(_spread(region, "gone", said, unaware), exit_code=bool(unaware))


def take_back(call: Invocation, region: RegionArgument) -> None:
    """Let a region that was given up take part again, and watch it being rebuilt."""
    settings = call.settings
    nodes = _nodes_of(settings, region)
    said = _speak(settings, region, gone=False)
    call.say(f"region {region} takes part again; told: {', '.join(said.given)}")
    if said.missing:
        call.say(f"{', '.join(said.missing)} will be told when they run")
    running = [node for node in nodes if answers(node)]
    if missing := " ".join(node.id for node in nodes if node not in running):
        call.say(
            f"`stele start {missing}` starts the rest of it, `stele replace {missing}` those whose "
            "disks are lost"
        )
    _unaware(settings, said)
    if also := [one for one in changes.given_up(settings) if one != region]:
        others = ", ".join(f"`stele region back {one}`" for one in also)
        why = f"region {', '.join(also)} was given up as well: {others} comes next"
    else:
        why = standstill(call.var, settings)
    if why:
        call.say(why)
    elif running:
        wait_elsewhere(running, "`stele status` shows the rest", call.screen)
        call.say(f"{listed([node.id for node in running])} rebuilt and ready")
    call.finish(_spread(region, "back", said, said.missing), exit_code=bool(why))


def _nodes_of(settings: ClusterSettings, region: str) -> Sequence[NodeSettings]:
    nodes = settings.region_nodes(_known(settings, region))
    if len(nodes) == len(settings.node):
        raise UsageError(f"region {region} is the only one; there is no other to go on without it.")
    return nodes


def _speak(settings: ClusterSettings, region: str, *, gone: bool) -> Answers[RegionsView]:
    others = [node for node in settings.node if node.region != region]
    path = f"/admin/{'gone' if gone else 'back'}/{region}"
    return Answers(others, admin.post(path, RegionsView))


def _spread(
    region: str, state: str, said: Answers[RegionsView], unaware: Collection[str]
) -> dict[str, object]:
    know = [name for name in said.given if name not in unaware]
    return {"region": region, "state": state, "know": know, "unaware": list(unaware)}


def _unaware(settings: ClusterSettings, said: Answers[RegionsView]) -> list[str]:
    """The nodes that have not heard of the change after a short time, as far as others know."""
    told = [node for node in settings.node if node.id in said.given]
    deadline_s = time.monotonic() + _HEARD_WITHIN_S
    while True:
        views = Answers(told, admin.regions).given.values()
        unaware = list(dict.fromkeys(one for view in views for one in view.unaware))
        if not unaware or time.monotonic() > deadline_s:
            return unaware
        time.sleep(_POLL_S)
