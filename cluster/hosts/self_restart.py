"""Makes running nodes restart themselves, wherever they are.

A node drains, and then executes its own command line again. It keeps its process id, so its
supervisor notices nothing.
"""

import time
from collections.abc import Callable, Sequence
from typing import Final

from cluster.admin.api import NoResponse
from cluster.admin.cluster import Cluster
from cluster.admin.upgrade import require_neighbouring_release
from cluster.errors import CommandError
from cluster.local.survey import query_nodes
from kvnode.topology.settings import NodeSettings
from kvnode.views import routes
from kvnode.views.cluster import NodeState
from kvnode.views.formatting import format_list

_POLL_INTERVAL_S: Final = 0.25
_RESTART_TIMEOUT_S: Final = 300.0


def restart_remote_nodes(
    cluster: Cluster, names: Sequence[str], report: Callable[[str], None]
) -> None:
    """Restart nodes on other hosts together, and wait until they are ready. Raises CommandError."""
    views = query_nodes(cluster, cluster.nodes_named(names))
    if down := [view.node.id for view in views if view.status is None]:
        require_neighbouring_release(cluster, cluster.nodes_named(down))
        raise CommandError(
            f"there is no response from {format_list(down)}. Run `stele doctor`, or use "
            f"`stele restart {' '.join(down)}`"
        )
    requested_at_s = {}
    for view in views:
        name = view.node.id
        report(f"restarting {name} ...")
        if isinstance(cluster.try_send(view.node, routes.RESTART()), NoResponse):
            raise CommandError(f"{name} does not respond. Use `stele restart {name}`")
        requested_at_s[name] = time.monotonic()
    for view in views:
        is_member = view.state is not NodeState.NOT_MEMBER
        _wait_for_restart(cluster, view.node, requested_at_s[view.node.id], is_member)
        report(f"{view.node.id} {'ready' if is_member else 'restarted'}")


def restart_node(cluster: Cluster, node: NodeSettings) -> None:
    """Restart a member at a given address, and wait until it is ready. Raises CommandError."""
    cluster.send(node, routes.RESTART())
    _wait_for_restart(cluster, node, time.monotonic(), is_member=True)


def _wait_for_restart(
    cluster: Cluster, node: NodeSettings, requested_at_s: float, is_member: bool
) -> None:
    while (elapsed_s := time.monotonic() - requested_at_s) < _RESTART_TIMEOUT_S:
        status = cluster.try_send(node, routes.LIFECYCLE())
        is_new = not isinstance(status, NoResponse) and status.uptime_s < elapsed_s
        if is_new and (not is_member or query_nodes(cluster, [node])[0].state is NodeState.READY):
            return
        time.sleep(_POLL_INTERVAL_S)
    raise CommandError(
        f"{node.id} is not ready {_RESTART_TIMEOUT_S:g} s after its restart. Run `stele doctor`"
    )
