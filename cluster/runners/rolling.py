"""Restarts nodes without interrupting the cluster's service, on this machine or on other hosts.

Rules
-----
1. Nodes that are not ready serve nothing and may wait for each other, so they restart together,
   before the others. Nodes that are not members, and the load balancer, are last.
2. A ready node is stopped only once all restarted nodes are ready. So a setting that breaks a node
   takes down only that node.
3. A ready node is not stopped if, together with the members that are unavailable, that would leave
   a partition without a majority. A node on probation does not count toward a majority.
4. A node on another host restarts itself. Rule 3 applies even if that node is not ready, because
   the command would wait in vain for it to become ready.
"""

import time
from collections.abc import Callable, Collection, Sequence
from typing import Final

from cluster.admin.cluster import Cluster
from cluster.admin.upgrade import require_neighbouring_release
from cluster.errors import CommandError
from cluster.local.survey import query_nodes
from cluster.runners.choice import process_names, runner_of
from cluster.runners.runner import Call
from kvnode.topology.settings import LOAD_BALANCER_NAME, NodeSettings
from kvnode.views import routes
from kvnode.views.cluster import NodeState, NodeView
from kvnode.views.formatting import format_list

#: How long a running peer may take to become available, for example after a neighbour's restart.
_PEER_TIMEOUT_S: Final = 10.0
_POLL_INTERVAL_S: Final = 0.25


def restart_nodes(call: Call, named: Sequence[str], *, every_node: bool, at_once: bool) -> bool:
    """Restart the named processes, and return whether all are ready. Raises CommandError."""
    cluster, is_remote = call.cluster, call.var.site.is_remote
    # Nodes on other hosts restart themselves, so they must be running and accept the operator.
    candidates = cluster.nodes if is_remote and not at_once else cluster.roster.nodes
    names = process_names(call, [*(node.id for node in candidates if every_node), *named])
    if at_once:
        runner_of(call, names).require_control("restart --at-once", names)
    # Outdated nodes may restart with this release only if they all stop together.
    together = names if at_once or (not is_remote and len(names) == 1) else []
    require_neighbouring_release(cluster, [node for node in candidates if node.id not in together])

    def restart(step: Sequence[str]) -> bool:
        has_peers_up = len(step) < len(names)
        return runner_of(call, step).restart(step, at_once=at_once, has_peers_up=has_peers_up)

    if at_once:
        return restart(names)
    if remaining := restart_in_turn(cluster, names, restart):
        call.report(
            f"not restarted: {format_list(remaining)}. To restart these nodes although "
            f"requests may fail, run `stele restart --at-once {' '.join(remaining)}`"
        )
    return remaining is None


def restart_in_turn(
    cluster: Cluster, names: Sequence[str], restart: Callable[[Sequence[str]], bool]
) -> list[str] | None:
    """Restart processes step by step. Raises CommandError if a step is unsafe or fails.

    ``restart`` runs one step, and returns whether its processes are ready. If they are not, the
    result is the processes that were left alone. Otherwise it is None.
    """
    nodes = cluster.nodes_named([name for name in names if name != LOAD_BALANCER_NAME])
    views = query_nodes(cluster, nodes)
    ready = [view.node.id for view in views if view.state is NodeState.READY]
    outside = [view.node.id for view in views if view.state is NodeState.NOT_MEMBER]
    steps = [
        [node.id for node in nodes if node.id not in ready and node.id not in outside],
        *([name] for name in (*ready, *outside)),
        [name for name in names if name == LOAD_BALANCER_NAME],
    ]
    guarded = {
        view.node.id: view.node
        for view in views
        if view.state is NodeState.READY
        or (cluster.var.site.is_remote and view.state is NodeState.NOT_READY)
    }
    remaining = list(names)
    for step in filter(None, steps):
        needed = (
            _wait_for_needed_peers(cluster, guarded[name], step) for name in step if name in guarded
        )
        if missing := next(filter(None, needed), None):
            # For other hosts, this advice is rewritten into the service manager's command.
            forced = step if cluster.var.site.is_remote else ["--at-once", *remaining]
            raise CommandError(
                f"restarting {format_list(step)} is unsafe, because other nodes are not "
                f"ready: {format_list(missing)}. Not restarted: {format_list(remaining)}. Run "
                "`stele doctor`, or accept failed requests and use "
                f"`stele restart {' '.join(forced)}`."
            )
        remaining = [name for name in remaining if name not in step]
        try:
            if not restart(step):
                return remaining
        except CommandError as error:
            if not remaining:
                raise
            message = f"{str(error).rstrip('.')}. Not restarted: {format_list(remaining)}."
            raise type(error)(message, error.exit_code) from error
    return None


def find_needed_peers(
    name: str, unavailable: Collection[str], owners: Sequence[Sequence[str]]
) -> list[str]:
    """Return the unavailable owners of each partition that has no majority without ``name``."""
    needed = set[str]()
    for replicas in owners:
        missing = [owner for owner in replicas if owner in unavailable]
        if name in replicas and 2 * (len(missing) + 1) >= len(replicas):
            needed.update(missing)
    return sorted(needed)


def _wait_for_needed_peers(cluster: Cluster, node: NodeSettings, step: Sequence[str]) -> list[str]:
    """Return the members outside ``step`` without which a node cannot be stopped (rule 3)."""
    deadline_s = time.monotonic() + _PEER_TIMEOUT_S
    while True:
        cluster.refresh_periodically()
        views = query_nodes(cluster, cluster.region_nodes(node.region))
        # The node's own layout also has members that have joined since the last refresh.
        layout = cluster.send(node, routes.LAYOUT()).own_region_layout
        available = {*step, *(view.node.id for view in views if _is_available(view))}
        missing = [name for name in layout.ids if name not in available]
        # While partitions move, any member may be needed.
        if missing and layout.is_stable:
            missing = find_needed_peers(node.id, missing, cluster.send(node, routes.RING()).owners)
        is_down = any(view.node.id in missing and view.state is NodeState.DOWN for view in views)
        if not missing or is_down or time.monotonic() >= deadline_s:
            return missing
        time.sleep(_POLL_INTERVAL_S)


def _is_available(view: NodeView) -> bool:
    is_on_probation = any(finding.code == "probation" for finding in view.findings)
    return view.state is NodeState.READY and not is_on_probation
