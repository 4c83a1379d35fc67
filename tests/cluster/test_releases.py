"""Real nodes of this release serve with those of the last one, and reject earlier ones."""

import pytest

from scripts.corebuild.options import ROOT
from scripts.stage.cluster import call, wait_until
from scripts.stage.releases import OLDEST_PEER
from tests.cluster.mixed import MixedNodes
from tests.support.released_tree import released_tree

pytestmark = [pytest.mark.long, pytest.mark.cluster]
_REMEDY = "a3 runs a release before 0.6: upgrade all nodes to 0.6 first"


def _tree(commit, directory):
    (directory / commit).mkdir()
    return released_tree(commit, directory / commit, "kvnode", "docservice", "cluster")


def test_unfinalized_cluster_is_joined_once_its_nodes_have_the_oldest_peer(make_cluster, tmp_path):
    def status_of(node):
        return call("GET", f"{cluster.ops_url(node)}/admin/status").json

    cluster, last = make_cluster(), _tree(OLDEST_PEER.commit, tmp_path)
    nodes = MixedNodes(cluster, {"a1": ROOT, "a2": last, "a3": _tree("9f7d4212", tmp_path)})
    try:
        nodes.start(*cluster.nodes)
        for node in ("a1", "a3"):
            wait_until(lambda node=node: _REMEDY in str(status_of(node)))
        assert "Older release on a3" in cluster.stele("upgrade", "status").stdout

        nodes.kill("a3")
        nodes.trees["a3"] = last
        nodes.start("a3")
        cluster.wait_settled()
        assert cluster.view("a1", "upgrade")["format"] == 7
        for writer, reader in (("a1", "a2"), ("a3", "a1")):
            body = {"content": writer, "subjects": [writer], "ttl_seconds": 60}
            created = call("POST", f"{cluster.http_url(writer)}/documents?w=all", body)
            url, subject = f"{cluster.http_url(reader)}/subjects", {"subject": writer}
            found = call("POST", f"{url}/documents", subject).json
            assert ([one["id"] for one in found["documents"]], found["complete"]) == (
                [created.json["id"]],
                True,
            )
            assert call("POST", f"{url}/erase", subject).json["documents"] == 1
    finally:
        nodes.kill()
