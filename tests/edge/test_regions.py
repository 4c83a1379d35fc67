"""The load balancer takes a write to another region only if its own region cannot serve it."""

from contextlib import closing

import pytest

from cluster.edge.policy import HEDGED_REQUEST_DELAY_S, RETRIES_MAX
from docservice.http.wire.problems import NO_ENVOY_RETRY_HEADER
from scripts.stage.balancers import ENVOY, running_balancer
from scripts.stage.cluster import REUSE_CONFIG, LocalCluster, call, wait_until
from tests.edge.fakes import fake_cluster

pytestmark = pytest.mark.cluster

WRITES = [
    ("PUT", "/objects/k", {}),
    ("PUT", "/objects?key=k", {"Stele-TTL": "0"}),
    ("PUT", "/documents?key=k", {}),
    ("POST", "/documents", {"Idempotency-Key": "k"}),
    ("POST", "/secrets", {}),
]


@pytest.fixture(scope="module")
def running(program, tmp_path_factory):
    with (
        fake_cluster("a1", "b1", "c1", "d1", request_timeout_ms=2000) as (settings, nodes),
        running_balancer(program, settings, tmp_path_factory.mktemp(program)) as balancer,
    ):
        yield balancer, nodes


@pytest.fixture
def site(running):
    balancer, nodes = running
    for node in nodes.values():
        node.behaviour, node.ready, node.rejects_after_s = "serves", True, 0.0
        node.serves = False
    balancer.wait_for(list(nodes))
    wait_until(lambda: responders(balancer) == {"a1"})
    for node in nodes.values():
        node.received.clear()
    return running


def send(balancer, method, target, headers):
    return call(method, balancer.url + target, {}, headers)


def responders(balancer, headers=None):
    return {send(balancer, "PUT", "/objects/k", headers or {}).json.get("node") for _ in range(12)}


def receivers(nodes):
    return [name for name, node in nodes.items() if node.received]


@pytest.mark.parametrize("write", WRITES, ids=str)
def test_write_that_its_region_rejects_goes_to_no_other_region(site, write):
    balancer, nodes = site
    nodes["a1"].behaviour = "rejects"
    assert (send(balancer, *write).status, receivers(nodes)) == (503, ["a1"])


def test_put_that_waits_for_another_region_is_not_sent_there_meanwhile(site):
    """A node needs a few seconds to notice that the other region is cut off."""
    balancer, nodes = site
    nodes["a1"].behaviour = "rejects"
    nodes["a1"].rejects_after_s = (RETRIES_MAX + 0.5) * HEDGED_REQUEST_DELAY_S
    assert (send(balancer, *WRITES[0]).status, receivers(nodes)) == (503, ["a1"])


@pytest.mark.parametrize("write", WRITES, ids=str)
def test_envoy_takes_a_write_to_the_next_region_after_any_other_503(site, write):
    balancer, nodes = site
    if balancer.name != ENVOY:
        pytest.skip("HAProxy changes the region only after failed health checks")
    nodes["a1"].behaviour = "refuses"
    assert send(balancer, *write).json["node"] == "b1"


def test_last_attempt_goes_to_no_unready_node_while_one_is_ready(site):
    """A node that is cut off reports itself as degraded, and may lack a delete."""
    balancer, nodes = site
    for name in ("b1", "c1", "d1"):
        nodes[name].ready, nodes[name].serves = False, True
    wait_until(lambda: responders(balancer, {"Stele-Region": "b"}) == {"a1"})
    balancer.wait_for(["a1"])
    nodes["a1"].behaviour = "refuses"
    for node in nodes.values():
        node.received.clear()
    assert (send(balancer, "GET", "/objects/k", {}).status, receivers(nodes)) == (503, ["a1"])


def test_all_requests_of_a_region_fail_over_to_the_same_region(site):
    """Otherwise a client's repeat of a rejected put would reach a region that lacks its key."""
    balancer, nodes = site
    for failed, successor in (("a1", "b1"), ("b1", "c1"), ("c1", "d1")):
        nodes[failed].ready = False
        balancer.wait_for([name for name, node in nodes.items() if node.ready])
        wait_until(lambda successor=successor: responders(balancer) == {successor})
    nodes["b1"].ready, nodes["d1"].ready = True, False
    wait_until(lambda: responders(balancer, {"Stele-Region": "c"}) == {"b1"})


def test_real_node_forbids_the_failover_of_a_reuse_and_of_nothing_else(tmp_path):
    config = "[storage]\nballast_bytes = 0\n[replication]\ncopies = 1\n"
    # A safe put needs every region anyway.
    config += f'default_level = "one"\n{REUSE_CONFIG}'
    with closing(LocalCluster(tmp_path, regions=2, nodes=1, config=config)) as cluster:
        cluster.up()
        url = f"{cluster.http_url('a1')}/objects/k"
        assert [call("PUT", url, {}).status, call("DELETE", url).status] == [201, 204]
        cluster.kill("b1")
        wait_until(lambda: call("PUT", url, {}).status == 503)
        reuse = call("PUT", url, {})
        first_use = call("PUT", f"{url}2", {}, {"If-None-Match": "*"})
    assert (reuse.json["same_region"], reuse.headers[NO_ENVOY_RETRY_HEADER]) == (True, "true")
    assert (first_use.status, first_use.json.get("same_region")) == (503, None)
    assert NO_ENVOY_RETRY_HEADER not in first_use.headers
