"""The load balancer as a process of a cluster: starting, status, failure and stopping."""

import json
import shutil
import sys

import pytest

from cluster.local.balancer import find_envoy
from scripts.stage.cluster import call, wait_until
from scripts.stage.disks import DISK_FINDINGS
from tests.support.clusters import QUICK, Cluster

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.needs("envoy"),
]


@pytest.fixture(scope="module")
def started(tmp_path_factory):
    """One node and a load balancer."""
    cluster = Cluster(tmp_path_factory.mktemp("edge"), nodes=1, config=QUICK, edge=True)
    try:
        cluster.up()
        yield cluster
    finally:
        cluster.close()


@pytest.fixture
def single(started):
    """The ``started`` cluster, restored after whatever the previous test did to it."""
    started.restore_all_nodes()
    return started


def test_stopping_node_reports_not_ready_and_serves_while_draining(single):
    """/readyz returns 503 with the reason "draining"."""
    leaving = single.start_command("stop", "a1")
    wait_until(lambda: call("GET", f"{single.ops_url('a1')}/readyz").status == 503)
    assert call("GET", f"{single.ops_url('a1')}/readyz").json["reasons"] == ["draining"]
    created = call("POST", f"{single.http_url('a1')}/documents", {"content": "x"})
    assert created.status == 201
    assert leaving.wait(60) == 0
    assert single.events("a1", "node.draining")
    single.start("a1")


def test_drained_node_is_removed_from_the_load_balancer_until_it_is_undrained(single):
    """Meanwhile the node still serves requests that are sent to it directly."""
    created = call("POST", f"{single.http_url('a1')}/documents", {"content": "x"})
    path = f"/documents/{created.json['id']}"
    assert "a1 drained" in single.stele("drain", "a1").stdout
    assert call("GET", f"{single.edge_url}{path}").status == 503
    assert call("GET", f"{single.http_url('a1')}{path}").status == 200
    findings = json.loads(single.stele("doctor", "-o", "json", exit_code=1).stdout)["findings"]
    (warning,) = (one for one in findings if one["code"] not in {*DISK_FINDINGS, "no-backup"})
    assert "an operator has drained it" in warning["what"]
    assert "stele stop a1" in warning["do"]
    assert "a1 ready again" in single.stele("drain", "a1", "--back").stdout
    wait_until(lambda: call("GET", f"{single.edge_url}{path}").status == 200)


def test_envoy_binary_is_found_if_installed_and_reported_missing_otherwise(monkeypatch):
    """Any installed Envoy binary is accepted."""
    assert find_envoy()
    monkeypatch.setitem(sys.modules, "envoy", None)
    monkeypatch.setattr(shutil, "which", lambda _: None)
    assert find_envoy() is None


def test_load_balancer_is_started_monitored_and_stopped_with_the_nodes(single):
    """Its URL is printed first, and no process is left behind at the end."""
    assert call("POST", f"{single.edge_url}/documents", {"content": "x"}).status == 201
    status = json.loads(single.stele("status", "-o", "json").stdout)
    assert status["edge"]["rotation"] == ["a1"]
    assert status["edge"]["pid"] == single.running()["edge"]
    single.kill("edge")
    degraded = single.stele("status", exit_code=1).stdout
    assert "edge is down; start it with `stele start edge`" in degraded
    assert "edge: is down" in single.stele("doctor", exit_code=1).stdout
    again = single.up().stdout
    assert again.index(single.edge_url) < again.index(single.http_url("a1"))
    assert "a1 already run" in again
    single.stele("stop", "edge")
    assert "edge" not in single.running()
    assert "edge" in single.stele("start", "edge").stdout
    single.stele("down")
    assert single.running() == {}
