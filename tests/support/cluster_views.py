"""Builds the views that ``stele doctor`` and the console have of a healthy or faulty cluster."""

from msgspec.structs import replace

from cluster.planner import plan_cluster
from kvnode.views.cluster import NodeState, NodeView, node_view_from_status
from kvnode.views.findings import make_finding
from kvnode.views.layout import LayoutView, MemberPartitionCounts, RegionLayout
from kvnode.views.nodes import MemberView
from tests.support.statuses import snapshot_of, status_of

SETTINGS = plan_cluster(cluster_id="ab" * 16, nodes=3, regions=1, port_base=8000, config=None)
ALL = ("a1", "a2", "a3")


def sound(settings=SETTINGS):
    """Return the views of all nodes of a healthy cluster."""
    views = {}
    for node in settings.node:
        nodes = settings.region_nodes(node.region)
        members = [MemberView(one.id, "alive", zone=one.zone) for one in nodes]
        views[node.id] = node_view_from_status(
            node, status_of(node, members=members, findings=[], disconnected_s_by_peer={})
        )
    return views


def says(views, *names, **changes):
    """Change fields in the status of some nodes."""
    for name in names:
        status = views[name].status
        assert status
        views[name] = node_view_from_status(views[name].node, replace(status, **changes))


def silent(views, *names, code="unreachable"):
    """Make some nodes unresponsive."""
    for name in names:
        node = views[name].node
        state = NodeState.DOWN if code == "down" else NodeState.UNRESPONSIVE
        views[name] = NodeView(
            node, state, None, make_finding(code, name, host=node.host, port=node.ops_port)
        )


def changing(views, **changes):
    """Have the nodes report a layout change in progress."""
    members = [MemberPartitionCounts(name, "z1", 1.0, 256, 256) for name in ALL]
    known = RegionLayout("a", 2, "fill", "new owners are being filled", 85, members)
    for name in [name for name, view in views.items() if view.status]:
        view = LayoutView(
            *(name, "a", "a1", "", {"a": known}, 85, 400.0, 0, 0, {"a2": "to settle"}),
            data_left_to_hand_over=[],
            nodes_with_outdated_layout=[],
            since_last_progress_s=0.0,
        )
        says(views, name, layout=replace(view, **changes))


SNAPSHOT = snapshot_of(sound()["a1"].status)
