"""Restarts the nodes on other hosts one at a time, through their admin API.

A node drains, and then executes its own command line again. It keeps its process id, so its service
manager notices nothing. A node is restarted only while all other members of its region are ready.
"""

import time
from collections.abc import Callable, Sequence
from typing import Any, Final

from cluster.admin.api import NoResponse, get, post
from cluster.admin.fanout import try_request
from cluster.directory import ClusterDirectory
from cluster.errors import CommandError
from cluster.local.survey import query_nodes
from kvnode.topology.settings import NodeSettings
from kvnode.views.cluster import NodeState
from kvnode.views.formatting import format_list
from kvnode.views.nodes import RecordLifecycleView

_RESTART_TIMEOUT_S: Final = 300.0
_POLL_INTERVAL_S: Final = 0.25


def restart_remote_nodes(
    var: ClusterDirectory, nodes: Sequence[NodeSettings], report: Callable[[str], None]
) -> None:
    """Restart nodes in turn, and wait until each is ready. Raises CommandError."""
    for index, node in enumerate(nodes):
        try:
            _restart(var, node, report)
        except CommandError as error:
            rest = format_list([later.id for later in nodes[index + 1 :]])
            message = f"{str(error).rstrip('.')}." + (f" Not restarted: {rest}." if rest else "")
            raise CommandError(message) from error


def _restart(var: ClusterDirectory, node: NodeSettings, report: Callable[[str], None]) -> None:
    views = query_nodes(var, var.settings().region_nodes(node.region))
    states = {view.node.id: view.state for view in views}
    is_member = states.pop(node.id) is not NodeState.NOT_MEMBER
    healthy = (NodeState.READY, NodeState.NOT_MEMBER)
    if unready := [name for name, state in states.items() if state not in healthy]:
        raise CommandError(
            f"{node.id} was not restarted, because other nodes are not ready: "
            f"{format_list(unready)}. Run `stele doctor`, or accept failed requests and use "
            f"`stele restart {node.id}`"
        )
    report(f"restarting {node.id} ...")
    response = try_request(node, post("/admin/restart", dict[str, Any]))
    if isinstance(response, NoResponse):
        raise CommandError(
            f"{node.id} does not respond, or runs a release that cannot restart itself. Use "
            f"`stele restart {node.id}`"
        )
    requested_s = time.monotonic()
    while (elapsed_s := time.monotonic() - requested_s) < _RESTART_TIMEOUT_S:
        status = try_request(node, get("/admin/lifecycle", RecordLifecycleView))
        is_new = not isinstance(status, NoResponse) and status.uptime_s < elapsed_s
        if is_new and (not is_member or query_nodes(var, [node])[0].state is NodeState.READY):
            report(f"{node.id} {'ready' if is_member else 'restarted'}")
            return
        time.sleep(_POLL_INTERVAL_S)
    raise CommandError(
        f"{node.id} is not ready {_RESTART_TIMEOUT_S:g} s after its restart. Run `stele doctor`"
    )
