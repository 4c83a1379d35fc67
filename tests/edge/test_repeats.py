"""The load balancer never repeats a request that would then fail because of its first attempt."""

import select
import shutil
import socket
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection

import msgspec
import pytest

from cluster.edge import envoy
from cluster.edge.haproxy import ATTEMPT_TIMEOUT_S, RETRIED_BODY_BYTES_MAX, haproxy_configuration
from cluster.edge.policy import READY_PATH, RETRIES_MAX
from kvnode.model.record import CONTENT_BYTES_MAX
from kvnode.topology.settings import DocumentSettings
from scripts.stage.balancers import ENVOY, Balancer, running_balancer
from scripts.stage.balancers import running as running_program
from scripts.stage.cluster import call, wait_until
from tests.edge.fakes import fake_cluster
from tests.support.tools import skip_or_fail

pytestmark = pytest.mark.cluster

KEY = {"Idempotency-Key": "k"}
GENERATION = {"Stele-Generation": "unknown"}
UNKEYED = "/documents/01890a5d-ac96-774b-bcce-b302099a8057"
KEYED = "/documents/01890a5d-ac96-874b-bcce-b302099a8057"
EXPIRING_PUT = ("PUT", "/objects/k", {"Stele-TTL": "1"})
CREATE_ONLY = ("PUT", "/objects/k", {"If-None-Match": "*"})
DELETE_OBJECT = ("DELETE", "/objects/k", {})
#: The method, target and headers of each request.
SENT_ONCE = [
    CREATE_ONLY,
    ("PUT", "/objects/k?consistency=all", {"iF-nOnE-mAtCh": "*", **KEY}),
    ("PUT", "http://localhost/objects/k", {"If-None-Match": "*"}),
    EXPIRING_PUT,
    DELETE_OBJECT,
    ("DELETE", "/objects/k", GENERATION),
    ("DELETE", KEYED, {}),
    ("DELETE", "/documents?key=01890a5d-ac96-774b", {}),
    ("DELETE", KEYED, {"If-Match": "*", **GENERATION}),
    ("DELETE", "/objects/k?erase=true", KEY),
    ("DELETE", "/objects/../documents/k", {}),
    ("DELETE", "/objects//documents/k", {}),
    ("DELETE", "/objects/%2e%2e/documents?key=k", {}),
    ("DELETE", "http://localhost/objects/k", {}),
    ("DELETE", "http://documents/objects/k", {}),
    ("DELETE", UNKEYED, {"If-Match": "*"}),
    ("DELETE", "/documents?key=k", {"If-None-Match": '"a", "b"'}),
    ("DELETE", UNKEYED, {"If-Unmodified-Since": "Sun, 06 Nov 1994 08:49:37 GMT"}),
    ("POST", "/documents", {}),
    ("POST", "/subjects/erase", {}),
    ("POST", "/subjects/erase", KEY),
    *(
        ("POST", f"/secrets/{rest}", headers)
        for rest in ("take", "withdraw", "status/../take", "take?/secrets")
        for headers in ({}, KEY)
    ),
    *(
        ("POST", f"/documents/{rest}", headers)
        for rest in ("x/take", "take?key=k", "_bulk")
        for headers in ({}, KEY)
    ),
]
REPEATED = [
    ("GET", "/objects/k", {"If-None-Match": "*"}),
    ("GET", "/subjects/erasures/0", {}),
    ("POST", "/subjects/documents", {}),
    ("PUT", "/objects/k", {}),
    ("DELETE", f"{UNKEYED}?erase=true", {}),
    ("DELETE", KEYED, GENERATION),
    ("DELETE", "/documents?key=%2Fobjects%2Fk", GENERATION),
    ("DELETE", f"http://localhost{UNKEYED}", {}),
    ("POST", "/documents", KEY),
    ("POST", "/documents?consistency=all", KEY),
    ("POST", "/secrets", {}),
    ("POST", "/secrets/status", {}),
]


@pytest.fixture(scope="module")
def running(program, tmp_path_factory):
    """One node, so that the load balancer never ejects it, and every attempt reaches it."""
    with (
        fake_cluster("a1", request_timeout_ms=30_000) as (settings, nodes),
        running_balancer(program, settings, tmp_path_factory.mktemp(program)) as balancer,
    ):
        yield balancer, nodes["a1"]


@pytest.fixture
def node(running):
    balancer, node = running
    node.behaviour, node.ready = "serves", True
    node.received.clear()
    node.released.clear()
    balancer.wait_for(["a1"])
    yield node
    node.released.set()


@pytest.fixture
def balancer(running, node):
    return running[0]


def send(balancer, method, target, headers, body=b"{}"):
    """Send a request with exactly this target. Returns the status and the error's outcome."""
    edge = balancer.settings.edge
    with closing(HTTPConnection(edge.host, edge.port, timeout=30)) as client:
        client.request(method, target, body if method in ("PUT", "POST") else None, headers)
        with client.getresponse() as response:
            return response.status, msgspec.json.decode(response.read()).get("outcome")


@pytest.mark.parametrize("sent", [*SENT_ONCE, *REPEATED], ids=str)
def test_only_repeatable_requests_are_resent_after_a_broken_connection(balancer, node, sent):
    node.behaviour = "breaks"
    assert send(balancer, *sent) == (502, "unknown")
    assert node.received.total() == (1 + RETRIES_MAX if sent in REPEATED else 1)


@pytest.mark.parametrize("sent", SENT_ONCE, ids=str)
def test_client_gets_an_error_on_a_reused_connection_too(balancer, node, sent):
    """If the connection were just closed, curl and browsers would silently repeat the request."""
    if balancer.name != ENVOY and sent[:2] == ("POST", "/documents"):
        pytest.skip("HAProxy closes the connection, as the manual says")
    edge = balancer.settings.edge
    with closing(HTTPConnection(edge.host, edge.port, timeout=30)) as client:
        for node.behaviour, expected in (("serves", {200, 201}), ("breaks", {502})):
            client.request(sent[0], sent[1], headers=sent[2])
            with client.getresponse() as response:
                assert response.status in expected
                assert response.read()
    assert node.received.total() == 2


@pytest.mark.parametrize(
    "sent",
    [
        *(("POST", path, {}) for path in ("/documents/take?key=k", "/secrets/take")),
        *(DELETE_OBJECT, ("DELETE", KEYED, GENERATION)),
    ],
)
def test_node_learns_that_the_client_has_left(balancer, node, sent):
    """Otherwise a slow node would erase a document for nobody."""
    node.behaviour, edge = "waits", balancer.settings.edge
    with closing(HTTPConnection(edge.host, edge.port, timeout=30)) as client:
        client.request(sent[0], sent[1], headers=sent[2])
        wait_until(node.received.total)
        poller = select.poll()
        poller.register(node.latest_connection, select.POLLRDHUP)
        assert not poller.poll(0)
    # HAProxy gives up on a repeatable request by itself, but only after this time.
    assert poller.poll(900 * ATTEMPT_TIMEOUT_S)


@pytest.mark.parametrize("path", ["/documents", "/documents/x/take"])
def test_half_closed_client_is_not_told_that_a_sent_request_was_not_applied(balancer, node, path):
    node.behaviour, edge = "waits", balancer.settings.edge
    with socket.create_connection((edge.host, edge.port), timeout=30) as client:
        client.sendall(f"POST {path} HTTP/1.1\r\nHost: a\r\nContent-Length: 0\r\n\r\n".encode())
        wait_until(node.received.total)
        client.shutdown(socket.SHUT_WR)
        response = client.recv(10_000)
    assert not response or b'"outcome":"unknown"' in response


@pytest.mark.parametrize("path", ["/documents", "/documents/x/take"])
def test_http2_client_is_not_told_that_a_sent_request_was_refused(balancer, node, path):
    """After REFUSED_STREAM, a client may repeat any request (RFC 9113, section 8.7)."""
    if not shutil.which("curl") or b"HTTP2" not in subprocess.check_output(["curl", "-V"]):
        skip_or_fail("curl with HTTP/2 is not installed")
    node.behaviour = "breaks"
    command = ["curl", "-s", "--noproxy", "*", "--http2-prior-knowledge", "-d", "{}"]
    done = subprocess.run(
        [*command, balancer.url + path], capture_output=True, check=False, timeout=30
    )
    assert node.received.total() == 1
    assert msgspec.json.decode(done.stdout)["outcome"] == "unknown"


def test_haproxy_reports_the_clients_address_for_a_relayed_request(balancer, node):
    if balancer.name == ENVOY:
        pytest.skip("Envoy relays nothing")
    port = balancer.settings.edge.port
    with closing(HTTPConnection("127.0.0.1", port, 30, ("127.0.0.7", 0))) as client:
        client.request("DELETE", "/objects/k")
        assert client.getresponse().status == 200
    assert set(node.forwarded_for) == {"127.0.0.7"}


def test_haproxy_finishes_a_relayed_request_during_a_reload(program, tmp_path):
    if program == ENVOY:
        pytest.skip("Envoy is restarted instead")
    file = tmp_path / "haproxy.cfg"
    command = [program, "-db", "-f", str(file)]
    with fake_cluster("a1", request_timeout_ms=30_000) as (settings, nodes):
        file.write_text(haproxy_configuration(settings))
        balancer, node = Balancer(program, settings), nodes["a1"]
        node.behaviour = "waits"
        with running_program(command, tmp_path / "old") as old, ThreadPoolExecutor(1) as threads:
            balancer.wait_for(["a1"])
            response = threads.submit(send, balancer, *CREATE_ONLY)
            wait_until(lambda: node.received)
            with running_program([*command, "-sf", str(old)], tmp_path / "new"):
                wait_until(lambda: response.done() or "stopped" in (tmp_path / "old").read_text())
                node.released.set()
                assert response.result()[0] == send(balancer, *CREATE_ONLY)[0] == 200


def test_slow_request_that_is_sent_once_gets_its_own_response(balancer, node):
    """That includes repeatable requests that are too large for the load balancer's buffer."""
    node.behaviour = "waits"
    large = bytes(1_100_000 if balancer.name == ENVOY else 50_000)
    requests = [*SENT_ONCE, *(("PUT", "/objects/k", {}, body) for body in (large, [large]))]
    with ThreadPoolExecutor(len(requests)) as threads:
        responses = [threads.submit(send, balancer, *sent) for sent in requests]
        wait_until(lambda: node.received.total() >= len(requests))
        # A later read is retried only after the earlier requests would have been.
        edge = balancer.settings.edge
        with socket.create_connection((edge.host, edge.port), timeout=30) as reader:
            reader.sendall(b"GET /documents/x HTTP/1.1\r\nHost: localhost\r\n\r\n")
            wait_until(lambda: node.received["GET", False] > 1)
            node.released.set()
            assert {response.result()[0] for response in responses} == {200, 201}
    assert node.received.total() - node.received["GET", False] == len(requests)


def test_largest_write_that_the_manual_promises_to_retry_is_retried(balancer, node):
    node.behaviour = "breaks"
    body = bytes(CONTENT_BYTES_MAX if balancer.name == ENVOY else RETRIED_BODY_BYTES_MAX)
    assert send(balancer, "PUT", "/objects/k", {"Cookie": "c" * 8000}, body) == (502, "unknown")
    assert node.received.total() == 1 + RETRIES_MAX


def test_create_only_put_is_not_resent_after_a_503(balancer, node):
    """The first attempt may have left a vote, to which the second attempt would lose."""
    node.behaviour = "refuses"
    assert (send(balancer, *CREATE_ONLY)[0], node.received.total()) == (503, 1)


@pytest.mark.parametrize("sent", [DELETE_OBJECT, EXPIRING_PUT], ids=str)
def test_envoy_resends_any_delete_or_unconditional_put_after_a_503(balancer, node, sent):
    if balancer.name != ENVOY:
        pytest.skip("HAProxy can't choose the reasons for a retry per request")
    node.behaviour = "refuses"
    assert (send(balancer, *sent)[0], node.received.total()) == (503, 1 + RETRIES_MAX)


@pytest.mark.parametrize("documents", [{"reuse_deleted_keys": True}, {"object_ttl_s": 60}], ids=str)
def test_put_is_sent_once_if_its_key_can_soon_be_free_again(program, tmp_path, documents):
    """A second attempt would store a value again that has been taken or has expired."""
    with fake_cluster("a1") as (settings, nodes):
        changed = msgspec.structs.replace(settings, documents=DocumentSettings(**documents))
        with running_balancer(program, changed, tmp_path) as balancer:
            balancer.wait_for(["a1"])
            nodes["a1"].behaviour = "breaks"
            assert send(balancer, "PUT", "/objects/k", {}) == (502, "unknown")
    assert nodes["a1"].received.total() == 1


def test_outcome_is_not_applied_unless_an_earlier_attempt_may_have_written(balancer, node):
    node.ready = False
    wait_until(lambda: call("GET", balancer.url + READY_PATH).status == 503)
    for sent in (*SENT_ONCE, *REPEATED):
        outcome = "unknown" if sent in REPEATED and sent[0] != "GET" else "not_applied"
        assert send(balancer, *sent) == (503, outcome), sent


def test_request_that_is_sent_once_fails_over_if_the_connection_is_refused(program, tmp_path):
    """The node's health check passes, so the load balancer keeps choosing it."""
    with fake_cluster("a1", "a2") as (settings, nodes), socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        first = msgspec.structs.replace(settings.node[0], http_port=closed.getsockname()[1])
        changed = msgspec.structs.replace(settings, node=(first, settings.node[1]))
        with running_balancer(program, changed, tmp_path) as balancer:
            balancer.wait_for(["a1", "a2"])
            assert {send(balancer, *sent)[0] for sent in SENT_ONCE} == {200, 201}
    assert nodes["a2"].received.total() == len(SENT_ONCE)


def test_envoy_reports_an_unknown_outcome_if_a_limit_prevents_the_retry(
    program, tmp_path, monkeypatch
):
    """Envoy flags the request as an overflow, although a node has received it."""
    if program != ENVOY:
        pytest.skip("HAProxy has no retry budget")
    monkeypatch.setattr("cluster.edge.policy.RETRY_BUDGET_CONCURRENCY_MIN", 0)
    monkeypatch.setattr("cluster.edge.policy.RETRY_BUDGET_PERCENT", 0)
    with (
        fake_cluster("a1") as (settings, nodes),
        running_balancer(program, settings, tmp_path) as balancer,
    ):
        balancer.wait_for(["a1"])
        nodes["a1"].behaviour = "breaks"
        assert send(balancer, "PUT", "/objects/k", {}) == (502, "unknown")
        assert nodes["a1"].received.total() == 1


def test_envoy_sends_an_api_error_if_a_body_outgrows_its_buffer_before_a_retry(
    program, tmp_path, monkeypatch
):
    """Envoy's own response is 507 in plain text, which clients would take for a full disk."""
    if program != ENVOY:
        pytest.skip("HAProxy stops reading the body while it connects")
    retry_policy, slow = envoy._retry_policy, {"retry_back_off": {"base_interval": "1000s"}}
    monkeypatch.setattr(envoy, "_retry_policy", lambda on, **more: retry_policy(on, **more) | slow)
    with fake_cluster("a1") as (settings, _), socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        node = msgspec.structs.replace(settings.node[0], http_port=closed.getsockname()[1])
        changed = msgspec.structs.replace(settings, node=(node,))
        failures = (
            f"http://127.0.0.1:{settings.edge.admin_port}/stats?filter=a.upstream_cx_connect_fail"
        )

        def body():
            yield b"x"
            wait_until(lambda: call("GET", failures).body.endswith(b" 1\n"))
            yield bytes(1_100_000)

        with running_balancer(program, changed, tmp_path) as balancer:
            balancer.wait_for(["a1"])
            response = send(balancer, "POST", "/documents/_bulk", {}, body())
    assert response == (503, "not_applied")
