"""The load balancer's routing and retry policy, under each kind of node failure."""

import asyncio
import json
import socket
import ssl
import time
import urllib.request
from contextlib import closing
from http.client import HTTPConnection

import msgspec
import pytest

from cluster.edge.haproxy import ATTEMPT_TIMEOUT_S
from cluster.edge.policy import (
    FAILURES_BEFORE_EJECTION,
    HEALTH_CHECK_TIMEOUT_S,
    HEDGED_REQUEST_DELAY_S,
    IDLE_BACKEND_HEALTH_CHECK_INTERVAL_S,
    READY_PATH,
    RETRIES_MAX,
    LoadBalancerTlsFiles,
    response_timeout_s,
)
from docservice.http.wire.problems import CATALOGUE, MEDIA_TYPE, Problem
from kvnode.config.ports import load_balancer_listeners
from kvnode.security.authority import new_certificate_authority
from kvnode.security.contexts import NodeTlsContexts
from scripts.failover import REPEATABLE as REPEATABLE_KINDS
from scripts.failover import prepare, watch
from scripts.stage.balancers import ENVOY, HAPROXY, running_balancer
from scripts.stage.cluster import call, wait_until
from tests.edge.fakes import fake_cluster, moments

pytestmark = pytest.mark.cluster

KEY = {"Idempotency-Key": "k"}
#: Envoy chooses at random, and may take the same of two nodes many times.
MANY = 32
#: For a busy machine.
LENIENCE_S = 5.0
#: The method and headers of requests that may be retried.
REPEATABLE = [("GET", {}), ("DELETE", {"Stele-Generation": "0"}), ("PUT", {}), ("POST", KEY)]


@pytest.fixture(scope="module")
def running(program, tmp_path_factory):
    """Two regions of two nodes behind a balancer."""
    with (
        fake_cluster("a1", "a2", "b1", "b2") as (settings, nodes),
        running_balancer(program, settings, tmp_path_factory.mktemp(program)) as balancer,
    ):
        yield balancer, nodes


@pytest.fixture
def nodes(running):
    """The nodes by name. Before each test all are serving, and the load balancer knows it."""
    balancer, nodes = running
    for node in nodes.values():
        node.behaviour, node.ready, node.serves, node.is_writable = "serves", True, False, True
        node.released.clear()
    balancer.wait_for(list(nodes))
    for node in nodes.values():
        node.received.clear()
    yield nodes
    for node in nodes.values():
        node.released.set()


@pytest.fixture
def balancer(running, nodes):
    """The load balancer in front of ``nodes``."""
    return running[0]


def send(balancer, method, headers=None, port=None):
    url = f"http://127.0.0.1:{port or balancer.settings.edge.port}/documents"
    return call(method, url, {"content": "x"} if method == "POST" else None, headers or {})


def created(balancer, headers):
    """Send a create with a custom ``Connection`` header. Returns its status, or 0 on a close.

    urllib can't be used, because it sets that header itself.
    """
    edge = balancer.settings.edge
    with closing(HTTPConnection(edge.host, edge.port, timeout=10)) as client:
        client.request("POST", "/documents", b"{}", headers)
        try:
            return client.getresponse().status
        except ConnectionError:
            return 0


def answering(balancer, method="GET", headers=None, port=None):
    """Send a request many times, and return the nodes that responded."""
    return {send(balancer, method, headers, port).json["node"] for _ in range(MANY)}


def behave(nodes, behaviour, *names):
    for name in names or nodes:
        nodes[name].behaviour = behaviour


def leave(balancer, nodes, *names):
    """Make nodes report that they are not ready, and wait until the load balancer knows."""
    for name in names:
        nodes[name].ready = False
    balancer.wait_for([name for name in nodes if name not in names])


def sent(nodes):
    """Requests that reached any node."""
    return sum(node.received.total() for node in nodes.values())


def problem(answer):
    """Return the problem in a response, after checking it against the API's catalogue."""
    headers = {name.lower(): value for name, value in answer.headers.items()}
    assert (headers["content-type"], headers["cache-control"]) == (MEDIA_TYPE, "no-store")
    raw = msgspec.json.decode(answer.body)
    optional = {"generation", "predecessor", "same_region", "out_of_service", "cause", "ended_at"}
    assert set(raw) == set(Problem.__struct_fields__) - optional
    kind = CATALOGUE[raw["code"]]
    known = (raw["type"], raw["title"], raw["status"], raw["retryable"])
    assert known == (f"/problems/{kind.code}", kind.title, answer.status, kind.retryable)
    return msgspec.convert(raw | {"instance": "", "trace_id": ""}, Problem)


def test_region_header_takes_precedence_over_the_listener_port(balancer, nodes):
    """A header that names an unknown region is ignored."""
    everyone, in_a, in_b = (
        listener.port for listener in load_balancer_listeners(balancer.settings)
    )
    a, b = {"a1", "a2"}, {"b1", "b2"}
    assert [answering(balancer, port=port) for port in (everyone, in_a, in_b)] == [a, a, b]
    for port, wish, expected in ((everyone, "b", b), (in_b, "a", a), (in_b, "x", b)):
        assert answering(balancer, "POST", {"Stele-Region": wish}, port) == expected


def test_load_balancer_fails_over_to_the_next_region_only_if_no_local_node_is_ready(
    balancer, nodes
):
    """Traffic returns to the local region when its nodes are back.

    Requests to a draining node stop before its drain period ends.
    """
    nodes["a1"].ready, said_s = False, time.monotonic()
    balancer.wait_for(["a2", "b1", "b2"])
    assert (
        balancer.settings.edge.drain_s
        > IDLE_BACKEND_HEALTH_CHECK_INTERVAL_S + HEALTH_CHECK_TIMEOUT_S
    )
    assert time.monotonic() - said_s < balancer.settings.edge.drain_s + LENIENCE_S
    assert answering(balancer) == {"a2"}
    leave(balancer, nodes, "a1", "a2")
    assert answering(balancer, "POST") == {"b1", "b2"}
    assert call("GET", balancer.url + READY_PATH).status == 200
    nodes["a1"].ready = True
    balancer.wait_for(["a1", "b1", "b2"])
    assert answering(balancer) == {"a1"}


def test_ready_node_with_a_full_disk_ranks_above_one_that_is_cut_off(balancer, nodes):
    nodes["a1"].serves = True
    leave(balancer, nodes, "a1")
    for node in nodes.values():
        node.is_writable = False
    if balancer.name == HAPROXY:
        balancer.wait_for([])
    wait_until(lambda: answering(balancer) == {"a2"})


def test_degraded_nodes_get_requests_if_no_node_is_ready(balancer, nodes):
    """The store accepts creates with a single node.

    Draining nodes and gone regions stay excluded.
    """
    nodes["a2"].serves = nodes["b2"].serves = True
    leave(balancer, nodes, "a1", "a2", "b1")
    assert answering(balancer, "POST") == {"b2"}
    nodes["b2"].ready = False
    wait_until(lambda: send(balancer, "GET").json.get("node") == "a2")
    assert answering(balancer, "POST") == {"a2"}
    assert call("GET", balancer.url + READY_PATH).status == 200
    nodes["a2"].serves = False
    wait_until(lambda: send(balancer, "GET").json.get("node") == "b2")
    nodes["a1"].ready = True
    balancer.wait_for(["a1"])
    assert answering(balancer) == {"a1"}


@pytest.mark.parametrize("behaviour", ["refuses", "breaks", "hangs"])
def test_idempotent_requests_are_retried_on_another_node(balancer, nodes, behaviour):
    """The client sees one response and no error.

    With half of a region down, the response may come from the next region. Envoy hedges with a
    second node. HAProxy abandons the first node and retries.
    """
    behave(nodes, behaviour, "a1")
    waits_s = HEDGED_REQUEST_DELAY_S if balancer.name == ENVOY else ATTEMPT_TIMEOUT_S
    for request in REPEATABLE if behaviour != "hangs" else REPEATABLE[-1:]:
        nodes["a1"].received.clear()
        while not nodes["a1"].received:
            sent_s = time.monotonic()
            assert send(balancer, *request).json["node"] != "a1"
        assert time.monotonic() - sent_s < waits_s + LENIENCE_S


def test_any_write_moves_on_from_a_node_that_is_short_of_disk_space(balancer, nodes):
    if balancer.name != ENVOY:
        pytest.skip("HAProxy cannot retry a 507, and relies on its health check")
    behave(nodes, "is full", "a1")
    for request in [("POST", {}), ("PUT", {"If-None-Match": "*"}), ("DELETE", {}), *REPEATABLE]:
        nodes["a1"].received.clear()
        while not nodes["a1"].received:
            assert send(balancer, *request).json["node"] != "a1"


#: Headers with which a client could steer a load balancer. Envoy obeys its own headers from trusted
#: clients, which used to mean every private address.
MEDDLING = {
    "X-Envoy-Retry-On": "5xx,gateway-error,reset,retriable-4xx,retriable-status-codes",
    "X-Envoy-Retry-Grpc-On": "unavailable,internal",
    "X-Envoy-Retriable-Status-Codes": "503,201",
    "X-Envoy-Retriable-Header-Names": "Location",
    "X-Envoy-Max-Retries": "3",
    "X-Envoy-Hedge-On-Per-Try-Timeout": "true",
    "X-Envoy-Upstream-Rq-Per-Try-Timeout-Ms": "50",
    "X-Envoy-Upstream-Rq-Timeout-Ms": "1",
    "X-Envoy-Expected-Rq-Timeout-Ms": "1",
    "Grpc-Timeout": "1m",
    "X-Forwarded-For": "10.0.0.1",
    "X-Envoy-Internal": "true",
    "X-Envoy-Original-Dst-Host": "127.0.0.1:1",
}


@pytest.mark.parametrize(
    ("behaviour", "status"), [("refuses", 503), ("breaks", 502), ("hangs", 504)]
)
@pytest.mark.parametrize("headers", [{}, MEDDLING], ids=["plain", "meddling"])
def test_a_create_without_a_key_is_never_sent_twice(balancer, nodes, behaviour, status, headers):
    """A retry would create a second document that no client knows about.

    The node's deadline is shorter than the load balancer's, which expires only if the node hangs.
    No client header changes either rule.
    """
    behave(nodes, behaviour)
    sent_s = time.monotonic()
    answer = send(balancer, "POST", headers)
    waited_s = time.monotonic() - sent_s
    assert (sent(nodes), answer.status) == (1, status)
    assert behaviour == "refuses" or problem(answer).outcome == "unknown"
    patient_s = response_timeout_s(balancer.settings)
    assert behaviour != "hangs" or patient_s - 0.1 < waited_s < patient_s + LENIENCE_S


def test_create_is_not_retried_if_the_load_balancer_strips_its_idempotency_key(balancer, nodes):
    """A balancer must drop the headers that a client lists in Connection (RFC 9110, 7.6.1)."""
    behave(nodes, "breaks")
    created(balancer, KEY | {"Connection": "Idempotency-Key"})
    assert [one for node in nodes.values() for one in node.received.elements()] in (
        [("POST", False)],
        [("POST", True)] * (1 + RETRIES_MAX),
    )


def test_http10_requests_and_requests_with_an_upgrade_header_are_served(balancer, nodes):
    """`ab` and nginx use HTTP/1.0. Apache's Java client offers a TLS upgrade on every request."""
    edge = balancer.settings.edge
    with socket.create_connection((edge.host, edge.port), timeout=10) as client:
        client.sendall(b"GET /documents HTTP/1.0\r\n\r\n")
        with client.makefile("rb") as answer:
            assert answer.readline().split()[1] == b"200"
    for protocol in ("TLS/1.2", "h2c", "websocket"):
        assert created(balancer, {"Upgrade": protocol, "Connection": "Upgrade"}) == 201
    assert sent(nodes) == 4


def test_load_balancer_does_not_eject_a_node_for_returning_503(balancer, nodes):
    """A node may return 503 for one document while it serves all others.

    With half of a region down, some requests go to the next region.
    """
    behave(nodes, "refuses", "a1")
    while nodes["a1"].received.total() < 2 * FAILURES_BEFORE_EJECTION:
        assert send(balancer, "GET").json["node"] != "a1"
    assert balancer.rotation() == list(nodes)


def test_load_balancer_returns_api_errors_when_all_nodes_are_down(balancer, nodes):
    """Errors are catalogued problems with the right outcome, and the balancer reports not ready."""
    leave(balancer, nodes, *nodes)
    wait_until(lambda: call("GET", balancer.url + READY_PATH).status == 503)
    answers = []

    def are_all_rejected():
        """Each of Envoy's threads learns of the nodes' health at its own time."""
        answers[:] = [send(balancer, *one) for one in [("POST", {}), *REPEATABLE]]
        return all(answer.status == 503 for answer in answers)

    wait_until(are_all_rejected)
    outcomes = [problem(answer).outcome for answer in answers]
    # For a retryable write, an earlier attempt may have reached a node.
    assert outcomes == ["not_applied", "not_applied", "unknown", "unknown", "unknown"]


def test_ready_node_is_ejected_if_its_connections_fail(balancer, nodes):
    """This happens when a node's data listener fails but its operations listener does not."""
    if balancer.name != ENVOY:
        pytest.skip("HAProxy takes a node back as soon as it says that it is ready")
    behave(nodes, "breaks", "a1")

    def is_left_out():
        nodes["a1"].received.clear()
        answering(balancer)
        return not nodes["a1"].received

    wait_until(is_left_out)


def test_region_loss_fails_only_requests_in_flight(program, tmp_path):
    """All nodes of the region fail at once, at 200 requests per second."""
    with (
        fake_cluster("a1", "a2", "a3", "b1", "b2", "b3") as (settings, nodes),
        running_balancer(program, settings, tmp_path) as balancer,
    ):
        balancer.wait_for(list(nodes))

        async def lose_region():
            await asyncio.sleep(0.3)
            for name in ("a1", "a2", "a3"):
                await asyncio.to_thread(nodes[name].vanish)
            await asyncio.sleep(1.2)

        async def watched():
            documents = await prepare(balancer.url)
            during = asyncio.ensure_future(lose_region())
            return await watch(balancer.url, documents, per_second=200, meanwhile=during)

        seen = asyncio.run(watched())
    # Each request that the load balancer still sends to one of the three may add an instant.
    assert moments(seen.failures(*REPEATABLE_KINDS, "keyless")) <= 10
    if program == ENVOY:  # which sends the last attempt to another region
        assert seen.failures(*REPEATABLE_KINDS) == []


def certified(authority, name):
    """A new certificate for a node on this machine."""
    return authority.issue_credentials("node", "0" * 32, name, ["127.0.0.1"], now_s=time.time())


def _protocol(address, trust, offered):
    """Return the protocol that the load balancer selects from those that a client offers."""
    context = ssl.create_default_context(cadata=trust.get_ca_certs(binary_form=True)[0])
    context.set_alpn_protocols(offered)
    host, port = address.split(":")
    with (
        socket.create_connection((host, int(port)), timeout=10) as stream,
        context.wrap_socket(stream, server_hostname=host) as link,
    ):
        return link.selected_alpn_protocol()


def test_load_balancer_terminates_tls_and_verifies_node_certificates(program, tmp_path):
    """An impostor at a node's address gets no request, and so no client's token."""
    ours, theirs = (
        new_certificate_authority("0" * 32, name, now_s=time.time()) for name in ("ours", "theirs")
    )
    shown = certified(ours, "edge")
    files = {"ca.crt": ours.certificate, "edge 1.crt": shown.certificate, "edge 1.key": shown.key}
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    secure = LoadBalancerTlsFiles(*(str(tmp_path / name) for name in files))

    def tls(name):
        signer = theirs if name == "a3" else ours
        return NodeTlsContexts(signer.certificate, certified(signer, name)).http_server_context

    with (
        fake_cluster("a1", "a2", "a3", tls=tls) as (settings, nodes),
        running_balancer(program, settings, tmp_path, secure) as balancer,
    ):
        balancer.wait_for(["a1", "a2"])
        url = f"https://127.0.0.1:{settings.edge.port}"
        trust = ssl.create_default_context(cafile=tmp_path / "ca.crt")

        def ask(path):
            with urllib.request.urlopen(url + path, context=trust, timeout=10) as answer:
                return bytes(answer.read())

        spoken = [
            _protocol(url.removeprefix("https://"), trust, offered)
            for offered in (["h2", "http/1.1"], ["http/1.1"], [])
        ]
        assert spoken == ["h2", "http/1.1", None]
        answering = {json.loads(ask("/documents/x"))["node"] for _ in range(MANY)}
        ask(READY_PATH)
        take = urllib.request.Request(f"{url}/documents/x/take", method="POST")
        with urllib.request.urlopen(take, context=trust, timeout=10) as answer:
            assert answer.status == 201
    assert answering == {"a1", "a2"}
    assert not nodes["a3"].received
