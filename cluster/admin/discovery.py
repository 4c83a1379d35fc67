"""Finds a cluster's current nodes, starting from the first contacts in an operator's file.

Rules
-----
1. Several contacts are queried, because one may have left the cluster or lost its disk.
2. The first round is short, so that a hanging node delays no command for long. If it finds no ready
   node, all other contacts get the full timeout.
3. The thief of a node file can register an address. So the addresses that nodes report are asked
   about the members only if no contact is ready.
"""

from collections.abc import Callable, Sequence
from typing import Final

from cluster.admin import api
from kvnode.topology.settings import NodeSettings
from kvnode.views import routes
from kvnode.views.formatting import LARGE_CLUSTER_THRESHOLD
from kvnode.views.members import ClusterView, Roster, build_roster

PROBE_TIMEOUT_S: Final = 1.0
#: Queries nodes with a timeout in seconds, and returns the views of those that responded.
Probe = Callable[[Sequence[NodeSettings], float], list[ClusterView]]


def sample(nodes: Sequence[NodeSettings]) -> Sequence[NodeSettings]:
    """Return all nodes of a small cluster, or evenly spaced nodes of a large one."""
    return nodes[:: -(-len(nodes) // LARGE_CLUSTER_THRESHOLD) or 1]


def discover(contacts: Sequence[NodeSettings], probe: Probe) -> Roster | None:
    """Return the cluster's nodes, or None if no contact responds."""
    views = probe(sample(contacts), PROBE_TIMEOUT_S)
    if not any(view.ready for view in views):
        responded = {view.node for view in views}
        others = [node for node in contacts if node.id not in responded]
        views += probe(others, routes.DEFAULT_TIMEOUT_S)
    if not views:
        return None
    roster = build_roster(contacts, views)
    if any(view.ready for view in views):
        return roster
    known = set(contacts)
    learned = [node for node in roster.nodes if node not in known]
    return build_roster(roster.nodes, views + probe(sample(learned), routes.DEFAULT_TIMEOUT_S))


def fetch_view(node: NodeSettings, timeout_s: float) -> ClusterView:
    """Fetch the members that a node knows. Raises NoResponse."""
    try:
        return api.send(node, routes.CLUSTER(), timeout_s)
    except api.NotFound:
        # A node without the route is probably outdated, and this request then raises that error.
        api.send(node, routes.VERSION(), timeout_s)
        raise
