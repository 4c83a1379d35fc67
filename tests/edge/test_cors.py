"""Pages of the origins in ``cors_origins`` can read the load balancer's own error responses."""

from contextlib import closing
from http.client import HTTPConnection

import pytest

from cluster.edge.policy import READY_PATH
from scripts.stage.balancers import running_balancer
from scripts.stage.cluster import call, wait_until
from tests.edge.fakes import fake_cluster

pytestmark = pytest.mark.cluster

ORIGINS = ("https://app.example.com", "http://[::1]:3000")
STRANGERS = ("https://app.example.com.example.org", "https://example.org, https://app.example.com")
ALLOW_ORIGIN = "Access-Control-Allow-Origin"
PREFLIGHT = {
    "Access-Control-Request-Method": "DELETE",
    "Access-Control-Request-Headers": "authorization,stele-session",
}


@pytest.fixture(scope="module", params=[ORIGINS, ("*",), ()], ids=["listed", "any", "none"])
def running(request, program, tmp_path_factory):
    """One node behind a balancer, which never ejects its only node."""
    limits = {"header_timeout_s": 1.0, "body_timeout_s": 1.0}
    with (
        fake_cluster("a1", cors_origins=request.param, **limits) as (settings, nodes),
        running_balancer(program, settings, tmp_path_factory.mktemp(program)) as balancer,
    ):
        yield balancer, nodes["a1"]


@pytest.fixture
def node(running):
    balancer, node = running
    node.behaviour, node.ready = "serves", True
    node.released.clear()
    balancer.wait_for(["a1"])
    yield node
    node.released.set()


@pytest.fixture
def balancer(running, node):
    return running[0]


def send(balancer, method, origin, headers=None):
    """Send a request without a body, and return the status and the headers of its response."""
    edge = balancer.settings.edge
    with closing(HTTPConnection(edge.host, edge.port, timeout=30)) as client:
        sent = ({"Origin": origin} if origin else {}) | (headers or {})
        client.request(method, "/documents", headers=sent)
        with client.getresponse() as response:
            return response.status, response.headers


def allowed(balancer, origin):
    """The values of Access-Control-Allow-Origin that a node would send."""
    origins = balancer.settings.http.cors_origins
    return ["*"] if "*" in origins else [origin] if origin in origins else None


def lose_all_nodes(balancer, node):
    node.ready = False
    wait_until(lambda: call("GET", balancer.url + READY_PATH).status == 503)


def test_only_allowed_origins_get_cors_headers_on_a_503(balancer, node):
    lose_all_nodes(balancer, node)
    for origin in (*ORIGINS, *STRANGERS, ""):
        for method in ("GET", "POST", "DELETE"):
            status, headers = send(balancer, method, origin)
            assert (status, headers.get_all(ALLOW_ORIGIN)) == (503, allowed(balancer, origin))
            assert headers["Content-Type"] == "application/problem+json"


@pytest.mark.parametrize("running", [ORIGINS], ids=["listed"], indirect=True)
@pytest.mark.parametrize(
    ("behaviour", "headers", "expected"),
    [("breaks", {}, 502), ("hangs", {}, 504), ("serves", {"Content-Length": "5"}, 408)],
)
def test_allowed_origins_get_cors_headers_on_errors_other_than_503(
    balancer, node, behaviour, headers, expected
):
    node.behaviour = behaviour
    status, received = send(balancer, "POST", ORIGINS[1], headers)
    assert (status, received.get_all(ALLOW_ORIGIN)) == (expected, allowed(balancer, ORIGINS[1]))


def test_cors_preflight_from_an_allowed_origin_succeeds_while_all_nodes_are_down(balancer, node):
    """Otherwise the browser would never send the request, and the page would see no status."""
    lose_all_nodes(balancer, node)
    for origin in (*ORIGINS, *STRANGERS):
        status, headers = send(balancer, "OPTIONS", origin, PREFLIGHT)
        assert headers.get_all(ALLOW_ORIGIN) == allowed(balancer, origin)
        assert status == (204 if allowed(balancer, origin) else 503)
        if status == 204:
            assert "DELETE" in headers["Access-Control-Allow-Methods"]
            assert headers["Access-Control-Allow-Headers"] == "Authorization, *"
            assert headers["Access-Control-Max-Age"] == "0"
    assert send(balancer, "OPTIONS", ORIGINS[0])[0] == 503


@pytest.mark.parametrize(("behaviour", "expected"), [("serves", 200), ("refuses", 503)])
def test_load_balancer_adds_no_cors_headers_to_node_responses(balancer, node, behaviour, expected):
    """Nodes decide by their own settings, which may be newer than the balancer's."""
    node.behaviour = behaviour
    for method, headers in (("GET", {}), ("OPTIONS", PREFLIGHT)):
        status, received = send(balancer, method, ORIGINS[0], headers)
        assert (status, received[ALLOW_ORIGIN]) == (expected, None)
