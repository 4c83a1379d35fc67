"""A node joins and another leaves, by the operator's commands, while clients write and read."""

import json

import msgspec
import pytest

from cluster.local.balancer import find_envoy, nodes_in_rotation
from scripts.stage.cluster import call, wait_until
from scripts.stage.load import running_load
from scripts.stage.play import LoadMonitor
from scripts.stage.workload.history import documents_of
from scripts.stage.workload.target import Target

pytestmark = pytest.mark.cluster

CONFIG = """
[replication]
partitions = 64
[http]
request_timeout_ms = 500
"""


@pytest.mark.long
def test_clients_see_no_errors_while_one_node_joins_and_another_leaves(make_cluster):
    """The operator needs two commands.

    No acknowledged document is lost, and none is resurrected. The load balancer, ``status`` and
    ``doctor`` all know the new set of nodes.
    """
    has_edge = find_envoy() is not None
    cluster = make_cluster(config=CONFIG, edge=has_edge)
    cluster.up()
    urls = [cluster.edge_url] if has_edge else [cluster.http_url(node) for node in cluster.nodes]
    with running_load(Target(http={"a": urls}, load_balancer=has_edge)) as load:
        monitor = LoadMonitor({"clients": load})
        monitor.run_step("a4 replaces a2", lambda: _change_owners(cluster))
        assert monitor.end()
    assert monitor.failures == {}
    assert len(documents_of(load.history)) > 50
    status = json.loads(cluster.stele("status", "-o", "json").stdout)
    assert [node["id"] for node in status["nodes"]] == ["a1", "a3", "a4"]
    if has_edge:
        assert sorted(status["edge"]["rotation"]) == ["a1", "a3", "a4"]
    findings = json.loads(cluster.stele("doctor", "-o", "json").stdout)["findings"]
    assert [one for one in findings if one["severity"] != "note"] == []


def _change_owners(cluster):
    cluster.stele("layout", "stage", "--add", "a4", "--zone", "z2")
    outside = json.loads(cluster.stele("status", "-o", "json").stdout)["nodes"][3]
    assert (outside["id"], outside["state"]) == ("a4", "outside")
    cluster.stele("layout", "stage", "--remove", "a2")
    plan = json.loads(cluster.stele("layout", "plan", "-o", "json").stdout)
    moved = {node["id"]: (node["gained"], node["lost"]) for node in plan["nodes"]}
    assert moved == {"a1": (0, 0), "a2": (0, 64), "a3": (0, 0), "a4": (64, 0)}
    stage, node = f"{cluster.ops_url('a1')}/admin/layout/stage", cluster.var.settings().node[3]
    far = msgspec.to_builtins(node) | {"id": "a5", "host": "10.0.0.1"}
    for body, status in (({"add": [far]}, 400), ({"remove": ["a9"]}, 409), ({"x": 1}, 400)):
        assert call("POST", stage, body).status == status, body
    refused = cluster.stele("forget", "a4", exit_code=1)
    assert "a4 is still running" in refused.stderr
    cluster.stele("layout", "commit")
    if cluster.edge_port:
        wait_until(lambda: sorted(nodes_in_rotation(cluster.var.settings())) == ["a1", "a3", "a4"])
    view = cluster.view("a3", "layout")["regions"]["a"]
    assert view["phase"] == "stable"
    owned = {member["id"]: member["now"] for member in view["members"]}
    assert owned == dict.fromkeys(("a1", "a3", "a4"), 64)
    left = call("GET", f"{cluster.ops_url('a2')}/readyz")
    assert left.status == 503
    assert "not a member" in left.json["reasons"][0]
    cluster.stele("stop", "a2")
    cluster.stele("forget", "a2")
