"""Watches long work of nodes: changes of owners, repairs and drains.

Rules
-----
1. A change of owners begins at one node of its region. Each node of the region knows which.
2. Watching changes nothing. The nodes go on by themselves when the command ends, and several
   commands can watch the same work.
"""

import time
from collections.abc import Callable, Sequence
from typing import Final

from rich.console import Console
from rich.progress import Progress

from cluster.config.topology import node_named
from cluster.errors import interruptible
from cluster.local import admin
from cluster.local.admin import MANY, Answers
from cluster.local.launch import say
from kvnode.topology.settings import ClusterSettings, NodeSettings
from kvnode.views.formatting import listed
from kvnode.views.layout import LayoutView, in_words, moved
from kvnode.views.nodes import JobView

#: Between two looks at the same work.
_POLL_S: Final = 0.2
#: What is being done, how much of it is done, and of how much.
Work = tuple[str, int, int]


def _watch(console: Console, rest: str, look: Callable[[], Work | None]) -> None:
    """Show how far work is until ``look`` finds none. ``rest`` says how to see the rest of it."""
    shown = Progress(console=console, transient=True, disable=not console.is_terminal)
    with interruptible(f"the nodes continue in the background; {rest}"), shown:
        task = shown.add_task("")
        while work := look():
            doing, done, total = work
            shown.update(task, description=doing, completed=done, total=total)
            time.sleep(_POLL_S)


def look(settings: ClusterSettings, region: str) -> LayoutView:
    return newest(all_views(settings, region))


def newest(views: Sequence[LayoutView]) -> LayoutView:
    """The view with the newest layout, of those that nodes of one region gave; members go first."""
    members = [view for view in views if view.node in view.own.ids]
    return max(members or views, key=lambda view: (view.own.epoch, len(view.own.members)))


def all_views(settings: ClusterSettings, region: str) -> list[LayoutView]:
    """The views of all nodes of a region that answer. Raises Unreachable if none does.

    If there are many nodes, only one with the newest layout tells of other members and regions.
    """
    nodes = settings.region_nodes(region)
    if len(nodes) <= MANY:
        return list(Answers(nodes, admin.layout).given.values())
    views = Answers(nodes, admin.get("/admin/layout?brief", LayoutView)).given
    knows = newest(list(views.values())).node
    views |= Answers([node for node in nodes if node.id == knows], admin.layout).given
    return list(views.values())


def first_member(settings: ClusterSettings, region: str) -> NodeSettings:
    """The node at which changes of a region begin. Raises Unreachable, UsageError."""
    return node_named(settings, look(settings, region).begins_at)


def follow(settings: ClusterSettings, region: str, after: int, console: Console) -> LayoutView:
    """Watch a change of owners until the region is stable at an epoch beyond ``after``."""

    def work() -> Work | None:
        views = all_views(settings, region)
        view = newest(views)
        if view.own.is_stable and view.own.epoch > after:
            return None
        total = max(one.moves_total for one in views)
        return f"region {region}: {in_words(view)}", moved(views), total

    _watch(console, "`stele layout --watch` shows the progress", work)
    return look(settings, region)


def follow_jobs(
    nodes: Sequence[NodeSettings],
    jobs: dict[str, JobView],
    console: Console,
    doing: Callable[[JobView], str],
) -> list[str]:
    """Follow jobs to their end, and return the nodes that ceased to answer.

    ``jobs`` has their last known state, and ``doing`` says what one does or waits for.
    """
    lost = list[str]()

    def ask(node: NodeSettings, timeout_s: float) -> JobView:
        return admin.get(f"/admin/jobs/{jobs[node.id].id}", JobView)(node, timeout_s)

    def work() -> Work | None:
        known = {name: one for name, one in jobs.items() if name not in lost}
        left = [one for one in nodes if one.id in known and known[one.id].state == "running"]
        if not left:
            return None
        answers = Answers(left, ask)
        for name, why in answers.missing.items():
            say(console, f"{name} stopped responding ({why})")
        lost.extend(answers.missing)
        jobs.update(answers.given)
        done, total = (
            sum(getattr(one, what) for one in known.values()) for what in ("done", "total")
        )
        return listed([f"{name} {doing(one)}".rstrip() for name, one in known.items()]), done, total

    _watch(console, "`stele doctor` shows what is left", work)
    return lost
