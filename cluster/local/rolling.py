"""Restarts the nodes of a local cluster without interrupting its service.

Rules
-----
1. Nodes that are not ready serve nothing and may wait for each other, so they restart together,
   before the others.
2. A ready node is stopped only once all restarted nodes are ready. So a setting that breaks a node
   takes down only that node.
"""

from collections.abc import Sequence

from cluster.directory import ClusterDirectory, nodes_by_name
from cluster.local.survey import query_nodes
from kvnode.topology.settings import LOAD_BALANCER_NAME
from kvnode.views.cluster import NodeState


def plan_restart_steps(var: ClusterDirectory, names: Sequence[str]) -> list[list[str]]:
    """Return the processes to restart in each step. The load balancer is last."""
    if len(names) == 1:
        return [list(names)]
    nodes = nodes_by_name(var, [name for name in names if name != LOAD_BALANCER_NAME])
    views = query_nodes(var, nodes)
    steps = [
        [view.node.id for view in views if view.state is not NodeState.READY],
        *([view.node.id] for view in views if view.state is NodeState.READY),
        [name for name in names if name == LOAD_BALANCER_NAME],
    ]
    return [step for step in steps if step]
