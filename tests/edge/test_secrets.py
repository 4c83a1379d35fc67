"""Secrets behind a load balancer: repeats work, and a home that is down costs others nothing."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from cluster.edge.policy import FAILURES_BEFORE_EJECTION, RETRIES_MAX
from docservice.http.endpoints import ENDPOINTS
from docservice.http.wire.routes import PROBE_ROUTE, SECRET_STATUS_ROUTE, SECRETS_ROUTE
from scripts.stage.balancers import ENVOY, balancer_for, running_balancer
from scripts.stage.cluster import LocalCluster, call, wait_until
from tests.edge.fakes import fake_cluster
from tests.support.repeats import OTHER_CALLER, REPEATABLE, create_secret, take_status

pytestmark = pytest.mark.cluster

SECRET_ROUTES = [route for route in ENDPOINTS if route.startswith(SECRETS_ROUTE)]


def envoy_counter(balancer, name):
    url = f"http://127.0.0.1:{balancer.settings.edge.admin_port}/stats?filter=-a.{name}$"
    lines = call("GET", url).body.splitlines()
    assert lines
    return sum(int(line.split()[-1]) for line in lines)


def test_unavailable_home_uses_no_retries_and_ejects_no_node(program, tmp_path):
    config = "[storage]\nballast_bytes = 0\n[replication]\ncopies = 1\n"
    cluster = LocalCluster(tmp_path, regions=2, nodes=1, config=config, edge=True)
    new = {"content": "ann", "purpose": "login", "ttl_seconds": 300}
    with closing(cluster):
        cluster.up()
        with balancer_for(cluster, program) as balancer:
            made = call("POST", cluster.http_url("b1") + SECRETS_ROUTE, new).json
            cluster.kill("b1")
            balancer.wait_for(["a1"])
            handle, ticket = {"handle": made["handle"]}, {"ticket": made["ticket"]}
            bodies = {"status": handle, "withdraw": handle, "take": ticket | {"purpose": "login"}}
            for action, body in [*bodies.items()] * 2 * FAILURES_BEFORE_EJECTION:
                response = call("POST", f"{balancer.url}/secrets/{action}", body)
                assert (response.status, response.json["code"]) == (503, "home-unavailable")
            assert program != ENVOY or envoy_counter(balancer, "upstream_rq_retry") == 0
            assert balancer.rotation() == ["a1"]
            assert call("POST", balancer.url + SECRETS_ROUTE, new).json["home"] == "a"


@pytest.mark.parametrize("query", [("POST", SECRET_STATUS_ROUTE, {}), ("GET", PROBE_ROUTE, None)])
def test_envoy_hedges_a_create_but_no_query_that_waits_for_other_nodes(program, tmp_path, query):
    """Each hedge would use the retry budget, and count towards the ejection of a healthy node."""
    if program != ENVOY:
        pytest.skip("HAProxy has no retry budget, and ejects no node for being slow")
    (method, route, body), queries = query, 2 * FAILURES_BEFORE_EJECTION
    with (
        fake_cluster("a1", request_timeout_ms=30_000) as (settings, nodes),
        running_balancer(program, settings, tmp_path) as balancer,
        ThreadPoolExecutor(queries + 1) as threads,
    ):
        balancer.wait_for(["a1"])
        node = nodes["a1"]
        node.behaviour = "waits"
        for _ in range(queries):
            threads.submit(call, method, balancer.url + route, body)
        wait_until(lambda: node.received.total() >= queries)
        # The create starts later, so the queries would have been hedged before it is.
        threads.submit(call, "POST", balancer.url + SECRETS_ROUTE, {}, {"Idempotency-Key": "k"})
        wait_until(lambda: node.received["POST", True] > RETRIES_MAX)
        node.released.set()
        assert node.received[method, False] == queries


@pytest.mark.parametrize(("behaviour", "status"), [("refuses", 503), ("breaks", 502)])
def test_envoy_moves_on_only_with_a_take_that_was_rejected(program, tmp_path, behaviour, status):
    with (
        fake_cluster("a1") as (settings, nodes),
        running_balancer(program, settings, tmp_path) as balancer,
    ):
        balancer.wait_for(["a1"])
        nodes["a1"].behaviour = behaviour
        assert call("POST", f"{balancer.url}/secrets/take", {}).status == status
    assert nodes["a1"].received.total() == 1 + RETRIES_MAX * (program == ENVOY and status == 503)


def test_ticket_reaches_neither_the_log_nor_an_error_response(program, tmp_path):
    ticket = "stele_t_" + "7" * 80
    with (
        fake_cluster("a1") as (settings, nodes),
        running_balancer(program, settings, tmp_path) as balancer,
    ):
        balancer.wait_for(["a1"])
        for nodes["a1"].behaviour in ("serves", "refuses", "breaks"):
            for route in SECRET_ROUTES:
                response = call("POST", balancer.url + route, {"ticket": ticket})
                assert ticket.encode() not in response.body
    assert nodes["a1"].received.total() >= 3 * len(SECRET_ROUTES)
    assert ticket not in (tmp_path / f"{program}.log").read_text()


def test_web_page_repeats_the_take_of_another_regions_secret(program, tmp_path):
    origin = "https://shop.example"
    config = "[storage]\nballast_bytes = 0\n[replication]\ncopies = 1\n"
    config += f'[http]\ncors_origins = ["{origin}"]\n'
    cluster = LocalCluster(tmp_path, regions=2, nodes=1, config=config, edge=True)
    with closing(cluster):
        cluster.up()
        with balancer_for(cluster, program) as balancer:
            url, body = f"{balancer.url}/secrets/take", create_secret(cluster.http_url("b1"))
            preflight = {
                "Origin": origin,
                "Access-Control-Request-Method": "POST",
                "Access-Control-Request-Headers": "content-type,prefer,request-nonce",
            }
            allowed = call("OPTIONS", url, None, preflight).headers["access-control-allow-headers"]
            assert set(REPEATABLE) <= set(allowed.split(", "))
            for _ in range(2):
                response = call("POST", url, body, REPEATABLE | {"Origin": origin})
                assert response.json["content"] == "a code"
                assert response.headers["access-control-allow-origin"] == origin
            assert take_status(balancer.url, body, OTHER_CALLER) == 410
