"""Follows the nodes' long-running jobs: layout changes, repairs, drains and probations.

Rules
-----
1. In each region, a single node, called the *first member*, starts all layout changes (changes to
   the assignment of data to nodes). Any node of the region can report which node that is.
2. Following a job does not affect it. The job continues when the command exits, and several
   commands can follow the same job.
"""

import time
from collections.abc import Callable, Sequence
from typing import Final

from rich.console import Console
from rich.progress import Progress

from cluster.admin import api
from cluster.admin.cluster import Cluster, unreachable_error
from cluster.errors import translate_keyboard_interrupt
from cluster.terminal import print_text
from kvnode.topology.settings import NodeSettings
from kvnode.views import routes
from kvnode.views.findings import Finding, Severity
from kvnode.views.formatting import LARGE_CLUSTER_THRESHOLD, format_list
from kvnode.views.layout import LayoutView, count_moved_replicas, describe_layout_change_phase
from kvnode.views.nodes import AdminJobProgress

_POLL_INTERVAL_S: Final = 0.2
#: A description, the units completed, and the total.
JobProgress = tuple[str, int, int]


def _show_progress(console: Console, advice: str, poll: Callable[[], JobProgress | None]) -> None:
    """Show a progress bar until ``poll`` returns None. Ctrl-C prints ``advice``."""
    progress = Progress(console=console, transient=True, disable=not console.is_terminal)
    with translate_keyboard_interrupt(f"the nodes continue in the background; {advice}"), progress:
        task = progress.add_task("")
        while job_progress := poll():
            description, done, total = job_progress
            progress.update(task, description=description, completed=done, total=total)
            time.sleep(_POLL_INTERVAL_S)


def fetch_current_layout(cluster: Cluster, region: str) -> LayoutView:
    """Return a region's newest layout, as its nodes report it. Raises ClusterUnreachable."""
    return newest_layout_view(fetch_layout_views(cluster, region))


def newest_layout_view(views: Sequence[LayoutView]) -> LayoutView:
    """Given several nodes' reports of a region's layout, return the one with the newest layout.

    A layout is the assignment of partitions to nodes. Reports from nodes that are not members of
    the region are used only if no member responded.
    """
    members = [view for view in views if view.node in view.own_region_layout.ids]
    return max(
        members or views,
        key=lambda view: (view.own_region_layout.epoch, len(view.own_region_layout.members)),
    )


def fetch_layout_views(cluster: Cluster, region: str) -> list[LayoutView]:
    """Fetch a region's layout from each of its responding nodes. Raises ClusterUnreachable.

    In a large region, only one node with the newest layout sends it in full. The others send a
    summary.
    """
    nodes = cluster.region_nodes(region)
    if len(nodes) <= LARGE_CLUSTER_THRESHOLD:
        return list(cluster.send_to_all(routes.LAYOUT(), nodes).received.values())
    views = cluster.send_to_all(routes.LAYOUT(query=routes.BRIEF), nodes).received
    best_node = newest_layout_view(list(views.values())).node
    views[best_node] = cluster.send(cluster.node_named(best_node), routes.LAYOUT())
    return list(views.values())


def layout_change_initiator(cluster: Cluster, region: str) -> NodeSettings:
    """Return the node that starts a region's layout changes.

    Raises ClusterUnreachable or UsageError.
    """
    return cluster.node_named(fetch_current_layout(cluster, region).change_initiator_node)


def follow_layout_change(cluster: Cluster, region: str, after: int, console: Console) -> LayoutView:
    """Show a progress bar until a region has finished rebalancing, and return its new layout.

    Args:
        after: The epoch (version number) of the layout before the change.
    """

    def poll_progress() -> JobProgress | None:
        views = fetch_layout_views(cluster, region)
        view = newest_layout_view(views)
        layout = view.own_region_layout
        # The first member would reject the next change until it knows that this one has ended.
        is_initiator_behind = any(
            other.node == view.change_initiator_node
            and other.own_region_layout.epoch < layout.epoch
            for other in views
        )
        if layout.is_stable and layout.epoch > after and not is_initiator_behind:
            return None
        total = max(view.moves_total for view in views)
        return (
            f"region {region}: {describe_layout_change_phase(view)}",
            count_moved_replicas(views),
            total,
        )

    _show_progress(console, "`stele layout --watch` shows the progress", poll_progress)
    return fetch_current_layout(cluster, region)


def wait_until_probation_ends(
    cluster: Cluster, nodes: Sequence[NodeSettings], console: Console, no_progress_timeout_s: float
) -> list[Finding]:
    """Wait until rebuilt nodes vote again, and return the findings of those that still don't.

    The wait ends early if a probation needs a node that is unreachable, or makes no progress.
    Raises ClusterUnreachable if one of ``nodes`` stops responding.
    """
    findings: list[Finding] = []
    seen_counts: set[int] = set()
    give_up_at_s = 0.0

    def poll_progress() -> JobProgress | None:
        nonlocal give_up_at_s
        responses = cluster.send_to_all(routes.STATUS(query=routes.BRIEF), nodes)
        if silent := [node for node in nodes if node.id in responses.errors]:
            raise unreachable_error(silent, *responses.errors.values())
        findings[:] = (
            finding
            for status in responses.received.values()
            for finding in status.findings or ()
            if finding.code == "probation"
        )
        left = sum(finding.values["count"] for finding in findings)
        if left not in seen_counts:
            seen_counts.add(left)
            give_up_at_s = time.monotonic() + no_progress_timeout_s
        can_end = any(finding.severity is Severity.NOTE for finding in findings)
        if not can_end or time.monotonic() >= give_up_at_s:
            return None
        return "rebuilt, and on probation", max(seen_counts) - left, max(seen_counts)

    _show_progress(console, "`stele status` shows who is still on probation", poll_progress)
    return findings


def show_progress_until_jobs_end(
    cluster: Cluster,
    nodes: Sequence[NodeSettings],
    jobs: dict[str, AdminJobProgress],
    console: Console,
    describe: Callable[[AdminJobProgress], str],
) -> list[str]:
    """Show progress until the jobs finish, and return the nodes that stopped responding.

    Args:
        jobs: The job of each node. It is updated in place with the latest states.
        describe: Returns a job's text for the progress bar.
    """
    unresponsive = list[str]()

    def fetch_job(node: NodeSettings) -> AdminJobProgress:
        return api.send(node, routes.JOB(jobs[node.id].id))

    def poll_progress() -> JobProgress | None:
        known = {name: job for name, job in jobs.items() if name not in unresponsive}
        running = [node for node in nodes if node.id in known and known[node.id].state == "running"]
        if not running:
            return None
        responses = cluster.query_each(fetch_job, running)
        for name, error in responses.errors.items():
            print_text(console, f"{name} stopped responding ({error})")
        unresponsive.extend(responses.errors)
        jobs.update(responses.received)
        done, total = (
            sum(getattr(job, field) for job in known.values()) for field in ("done", "total")
        )
        return (
            format_list([f"{name} {describe(job)}".rstrip() for name, job in known.items()]),
            done,
            total,
        )

    _show_progress(console, "`stele doctor` shows what is left", poll_progress)
    return unresponsive
