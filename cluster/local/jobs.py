"""Follows the nodes' long-running jobs: layout changes, repairs and drains.

Rules
-----
1. A layout change starts at its region's first member. Every node of the region knows which.
2. Following a job does not affect it. The job continues when the command exits, and several
   commands can follow the same job.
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

_POLL_S: Final = 0.2
#: A description, the units completed, and the total.
Work = tuple[str, int, int]


def _watch(console: Console, rest: str, look: Callable[[], Work | None]) -> None:
    """Show a progress bar until ``look`` returns None. ``rest`` is the advice after Ctrl-C."""
    shown = Progress(console=console, transient=True, disable=not console.is_terminal)
    with interruptible(f"the nodes continue in the background; {rest}"), shown:
        task = shown.add_task("")
        while work := look():
            doing, done, total = work
            shown.update(task, description=doing, completed=done, total=total)
            time.sleep(_POLL_S)


def look(settings: ClusterSettings, region: str) -> LayoutView:
    """Return a region's newest layout, as its nodes report it. Raises Unreachable."""
    return newest(all_views(settings, region))


def newest(views: Sequence[LayoutView]) -> LayoutView:
    """Return the view with the newest layout, preferring the views of members."""
    members = [view for view in views if view.node in view.own.ids]
    return max(members or views, key=lambda view: (view.own.epoch, len(view.own.members)))


def all_views(settings: ClusterSettings, region: str) -> list[LayoutView]:
    """Return the layout views of a region's responding nodes. Raises Unreachable if none does.

    In a large region, only one node with the newest layout is queried for the full view.
    """
    nodes = settings.region_nodes(region)
    if len(nodes) <= MANY:
        return list(Answers(nodes, admin.layout).given.values())
    views = Answers(nodes, admin.get("/admin/layout?brief", LayoutView)).given
    knows = newest(list(views.values())).node
    views |= Answers([node for node in nodes if node.id == knows], admin.layout).given
    return list(views.values())


def first_member(settings: ClusterSettings, region: str) -> NodeSettings:
    """Return the node that starts a region's layout changes. Raises Unreachable or UsageError."""
    return node_named(settings, look(settings, region).begins_at)


def follow(settings: ClusterSettings, region: str, after: int, console: Console) -> LayoutView:
    """Follow a layout change until the region is stable at an epoch later than ``after``."""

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
    """Follow jobs until they finish, and return the nodes that stopped responding.

    ``jobs`` is updated with their latest state. ``doing`` describes a job for the progress bar.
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
