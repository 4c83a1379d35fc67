"""How ``stele`` connects to nodes, and how it reports failures."""

import errno
import socket

import pytest
from msgspec.structs import replace

from cluster.admin import api, findings
from cluster.admin.api import AccessDenied, NoResponse, WrongCluster
from cluster.admin.cluster import ClusterUnreachable, unreachable_error
from cluster.commands import access
from cluster.deployment.access import open_cluster_file
from cluster.errors import UsageError
from cluster.planner import plan_cluster
from kvnode.security.listener import TLS_REQUIRED_RESPONSE
from kvnode.views import routes
from kvnode.views.members import ClusterView
from tests.support.admin import cluster_of_file
from tests.support.listeners import Ready, listener
from tests.support.trusted import contexts, write_cluster


def readiness_request(node, timeout_s):
    return api.send(node, routes.READINESS(), timeout_s)


class Refusing(Ready):
    status, body = 401, b"show a certificate of an operator"


class Secure(Ready):
    status, body = 400, TLS_REQUIRED_RESPONSE.splitlines(keepends=True)[-1]


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    directory = tmp_path_factory.mktemp("prod")
    write_cluster(directory, ["127.0.0.1"] * 3, port_base=8000)
    return open_cluster_file(directory / "operator.stele").node[0]


def at(node, port):
    return api.copy_node_settings(node, ops_port=port)


def test_secure_node_is_reached_over_tls(node):
    assert api.base_url(node, 8101) == "https://127.0.0.1:8101"
    with listener(contexts("a1").ops_server_context) as port:
        assert readiness_request(at(node, port), 5.0).ready
    # For example the address of a document service, which is not in any cluster file.
    assert api.uses_tls(api.copy_node_settings(node, id="127.0.0.1:10109"))
    assert not api.uses_tls(replace(node))


def test_wrong_node_at_the_expected_address_is_detected(node):
    """A drain of a1 must not reach a2."""
    with (
        listener(contexts("a2").ops_server_context) as port,
        pytest.raises(NoResponse, match="node a2 responded at the address of a1"),
    ):
        readiness_request(at(node, port), 5.0)


@pytest.mark.parametrize(
    ("cluster_id", "answers", "why", "remedy"),
    [
        (
            "1" * 32,
            Ready,
            "its certificate is not of this cluster",
            "start it with its own node file",
        ),
        (None, Ready, "one side speaks TLS, the other plain text", "files of the same cluster"),
        ("0" * 32, Refusing, "does not accept this operator: show", "operator new NAME`"),
    ],
)
def test_tls_trust_failure_is_reported_with_a_fix(node, cluster_id, answers, why, remedy):
    """Otherwise the node would seem to be down, and the operator would restart it in vain."""
    context = cluster_id and contexts("a1", cluster_id=cluster_id).ops_server_context
    with (
        listener(context or None, answers) as port,
        pytest.raises(AccessDenied, match=why) as barred,
    ):
        readiness_request(at(node, port), 5.0)
    assert remedy in str(unreachable_error([node], barred.value))


def test_error_suggests_a_fix_if_the_nodes_use_tls_but_the_cluster_file_does_not(node):
    """After ``stele cluster new --from var``, commands that still use VAR reach TLS nodes."""
    with (
        listener(None, Secure) as port,
        pytest.raises(AccessDenied, match="takes only TLS") as barred,
    ):
        readiness_request(replace(node, ops_port=port), 5.0)
    assert "`stele --cluster DIR status`" in str(unreachable_error([node], barred.value))


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (ConnectionRefusedError(), "down"),
        (api.ResponseTimeout(), "swallowed"),
        (TimeoutError(), "unreachable"),
        (socket.gaierror(-2, "unknown"), "unknown-host"),
        (OSError(errno.EHOSTUNREACH, "no route"), "no-route"),
        (ConnectionResetError(), "broken-off"),
        (api.NodeCertificateMismatch("a2 answers"), "moved"),
        (None, "silent"),
    ],
)
def test_connection_errors_map_to_distinct_findings(node, error, code):
    """Advice to start a node is useless if it is running and the network drops its packets."""
    assert findings.diagnose_connection_error(node, error).code == code


def test_proxy_that_closes_the_connection_is_no_failure_of_trust(node):
    class Closing(Ready):
        def handle(self):
            self.request.recv(65536)

    with listener(None, Closing) as port, pytest.raises(NoResponse) as raised:
        readiness_request(at(node, port), 5.0)
    assert not isinstance(raised.value, AccessDenied), raised.value
    assert findings.diagnose_connection_error(node, raised.value.__cause__).code == "broken-off"


def test_node_that_accepts_connections_but_never_responds_is_reported_as_timed_out(node):
    """This happens if the network drops large packets: TCP connects, but the handshake hangs."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        silent = at(node, server.getsockname()[1])
        with pytest.raises(NoResponse) as caught:
            readiness_request(silent, 0.1)
    assert isinstance(caught.value.__cause__, api.ResponseTimeout)


def directory(nodes):
    settings = plan_cluster(
        cluster_id="ab" * 16, nodes=nodes, regions=2, port_base=8000, config=None
    )
    return cluster_of_file(settings)


@pytest.fixture
def other(monkeypatch):
    found = {}

    def respond(node, *_):
        if node.id in found:
            raise found[node.id]
        return ClusterView(node.id, True, {}, [])

    monkeypatch.setattr(api, "send", respond)
    return found


def test_only_responsive_nodes_of_this_cluster_are_used(other):
    """Another cluster's nodes are skipped, and so are hung nodes, which would delay requests."""
    var = directory(2)
    a1 = var.file.node[0]
    other |= {"a1": WrongCluster(a1, "cd" * 16), "a2": NoResponse("no answer within 1 s")}
    nodes, _ = access.find_usable_nodes(var, "", 1.0)
    assert nodes == {"http://127.0.0.1:8201": "b1", "http://127.0.0.1:8202": "b2"}


def test_error_includes_both_cluster_ids_if_only_nodes_of_another_cluster_respond(other):
    """Otherwise a forgotten cluster on the same ports would look like a broken cluster."""
    var = directory(1)
    other |= {one.id: WrongCluster(one, "cd" * 16) for one in var.file.node}
    with pytest.raises(ClusterUnreachable, match=f"{'cd' * 16}.*{'ab' * 16}"):
        access.find_usable_nodes(var, "", 1.0)


@pytest.mark.usefixtures("other")
def test_large_cluster_is_probed_by_sampling_each_region():
    """Any region may be down, and probing a thousand nodes would cost more than the request."""
    nodes, _ = access.find_usable_nodes(directory(100), "", 1.0)
    assert len(nodes) <= 30
    assert {name[0] for name in nodes.values()} == {"a", "b"}


def test_insecure_cluster_rejects_the_tenant_option():
    with pytest.raises(UsageError, match="Omit --tenant"):
        access.find_usable_nodes(directory(1), "shop", 1.0)
