"""Commands reject a node whose release is too old, and name the remedy."""

import json
from contextlib import contextmanager

import pytest
from msgspec.structs import replace

from cluster.admin import api
from cluster.admin.cluster import ClusterDenied
from cluster.admin.upgrade import require_neighbouring_release
from cluster.errors import CommandError
from cluster.local.survey import query_nodes
from cluster.planner import plan_cluster
from kvnode.views.findings import describe_finding
from kvnode.views.releases import Release
from tests.support.admin import cluster_of_file
from tests.support.listeners import Ready, listener

SETTINGS = plan_cluster(cluster_id="ab" * 16, nodes=1, regions=1, port_base=8000, config=None)
REMEDY = "upgrade all nodes to 0.9 first, or stop them all"
MEMBERS = {"node": "a1", "ready": True, "regions": {}, "nodes": []}


@contextmanager
def cluster_of_release(version, reports):
    """Yield a cluster whose only node has the route /version, and those in ``reports``."""

    class Node(Ready):
        def do_GET(self):  # noqa: N802 (the name that http.server calls)
            report = ({"/version": {}} | reports).get(self.path.partition("?")[0])
            self.status = 404 if report is None else 200
            self.body = json.dumps({"version": version, **(report or {})}).encode()
            super().do_GET()

    with listener(None, Node) as port:
        node = api.copy_node_settings(SETTINGS.node[0], ops_port=port)
        yield cluster_of_file(replace(SETTINGS, node=(node,)))


def test_versions_are_compared_as_numbers():
    versions = ["0.1.0", "0.8.12", "0.9.0", "0.9.0rc1", "0.10.0", "1.0"]
    assert [version for version in versions if Release(version).is_outdated] == versions[:2]


@pytest.mark.parametrize("reports", [{"/admin/cluster": MEMBERS}, {}], ids=["decodes", "no route"])
def test_command_rejects_an_outdated_node(reports):
    with (
        cluster_of_release("0.8.0", reports) as cluster,
        pytest.raises(ClusterDenied, match=rf"a1 .* before 0\.9 \(0\.8\.0\); {REMEDY}"),
    ):
        cluster.region_nodes("a")


def test_status_lists_an_outdated_node_with_the_remedy():
    with cluster_of_release("0.5.0", {"/admin/status": {}}) as cluster:
        [view] = query_nodes(cluster, cluster.roster.nodes)
    message = describe_finding(view.problem)
    assert message.symptom.endswith("before 0.9 (0.5.0)")
    assert message.advice.startswith(REMEDY)


@pytest.mark.parametrize(
    ("version", "reports"),
    [("0.8.0", {}), ("0.10.0", {"/admin/backup": {}}), ("0.10.0", {})],
    ids=["old version", "package upgraded", "package upgraded, no backups"],
)
def test_no_node_restarts_beside_an_outdated_peer(version, reports):
    with (
        cluster_of_release(version, reports) as cluster,
        pytest.raises(CommandError, match=f"nothing was changed, because a1 .* {REMEDY}"),
    ):
        require_neighbouring_release(cluster, cluster.file.node)


def test_peer_of_the_last_release_is_accepted():
    reports = {"/admin/backup": {"awaits_follower": False}, "/admin/cluster": MEMBERS}
    with cluster_of_release("0.9.0", reports) as cluster:
        require_neighbouring_release(cluster, cluster.file.node)
        assert [node.id for node in cluster.nodes] == ["a1"]
