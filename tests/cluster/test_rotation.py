"""``stele rotate`` on real processes, while clients send requests."""

import json
import shutil
import socket
import ssl
import subprocess
import sys
import threading
import time
from contextlib import closing, contextmanager
from http.client import HTTPSConnection
from urllib.request import urlopen

import msgspec
import pytest

from cluster.hosts import rotation
from cluster.local.balancer import find_envoy
from cluster.secure.files import ClusterFiles
from kvnode.admin.operators import SESSION_COOKIE_NAME
from kvnode.config.nodefile import read_trust_bundle
from kvnode.security.contexts import client_context
from kvnode.security.tokens import Grant, Scope, TokenSigner
from kvnode.views.credentials import CredentialsUpdate
from scripts.stage.cluster import wait_until
from tests.cluster.hosts import WITHIN_S, Hosts
from tests.support.clusters import QUICK

pytestmark = pytest.mark.cluster


class CopyingHosts(Hosts):
    """Each host has its own copy of its node file, as a real one does."""

    def deploy(self, name):
        shutil.copy(self.prod / f"{name}.stele", self.root / f"{name}.stele")

    def start(self, name):
        self.run(
            name, "cluster", "run", self.root / f"{name}.stele", "--directory", self.disk(name)
        )

    def stop(self, name):
        self.running[name].terminate()
        self.running.pop(name).wait(WITHIN_S)

    def rotate(self, *arguments, exit_code=0):
        return json.loads(self.stele("rotate", *arguments, "-o", "json", exit_code=exit_code))

    def findings(self):
        found = json.loads(self.stele("doctor", "-o", "json", exit_code=None))["findings"]
        return {(finding["code"], name) for finding in found for name in finding["nodes"]}


@pytest.fixture
def hosts(tmp_path):
    with closing(CopyingHosts(tmp_path)) as started:
        for node in started.nodes:
            started.deploy(node.id)
            started.start(node.id)
        started.wait_ready()
        yield started


def send(connection, method, path, token="", body=None, **headers):
    headers |= {"Content-Type": "application/json"}
    headers |= {"Authorization": f"Bearer {token}"} if token else {}
    connection.request(method, path, body and msgspec.json.encode(body), headers)
    response = connection.getresponse()
    return response.status, response.read()


class Application:
    """A client that never retries, and reads ca.crt only when it is redeployed."""

    def __init__(self, ca_file, token):
        self._ca_file, self.created = ca_file, []
        self.redeploy(token)

    def redeploy(self, token):
        self.token, self.context = token, ssl.create_default_context(cafile=self._ca_file)

    def request(self, address, method, path, token=None, body=None, **headers):
        with closing(HTTPSConnection(*address, context=self.context, timeout=30)) as connection:
            token = self.token if token is None else token
            return send(connection, method, path, token, body, **headers)

    def create(self, address, token=None):
        return self.request(
            address, "POST", "/documents?consistency=all&sloppy=false", token, {"content": "x"}
        )

    @contextmanager
    def running(self, addresses):
        stopped, failures = threading.Event(), []

        def run():
            while not stopped.wait(0.005):
                for address in addresses:
                    try:
                        status, body = self.create(address)
                    except OSError as error:
                        status, body = 0, error
                    (self.created if status == 201 else failures).append(body)

        thread = threading.Thread(target=run)
        thread.start()
        try:
            wait_until(lambda: self.created or failures)
            yield
        finally:
            stopped.set()
            thread.join()
        assert failures == []


def token_from_file(bundle, cluster_id):
    """Sign a token with nothing but a node file."""
    now_s = int(time.time())
    grant = Grant("leaked", "", frozenset(Scope), now_s, now_s + 86_400)
    secret = (bundle.secret, *bundle.signing_secrets)[-1]
    return TokenSigner(bytes.fromhex(secret), cluster_id).sign(grant)


def sign_in(application, address, token):
    with closing(HTTPSConnection(*address, context=application.context, timeout=30)) as connection:
        form = {"Content-Type": "application/x-www-form-urlencoded"}
        connection.request("POST", "/ui/sign-in", f"token={token}", form)
        cookie = connection.getresponse().getheader("Set-Cookie").partition(";")[0]
    assert cookie.startswith(SESSION_COOKIE_NAME)
    return cookie


def test_rotation_fails_no_request_and_retires_everything_from_the_old_files(hosts, monkeypatch):
    node, leaked = hosts.nodes[0], read_trust_bundle(hosts.prod / "a1.stele")
    old_operator = read_trust_bundle(hosts.prod / "operator.stele").credentials[0]
    web, web_ops = ("127.0.0.1", hosts.port_base + 109), hosts.port_base + 2109
    file = shutil.copy(hosts.prod / "a2.stele", hosts.root / "web.stele")
    ports = "--host", web[0], "--port", str(web[1]), "--ops-port", str(web_ops)
    hosts.run("web", "docservice", "--cluster-file", file, *ports)
    service, ops = ("--service", f"127.0.0.1:{web_ops}"), (node.host, node.ops_port)
    new_token = "token", "new", "shop", "--tenant", "eu"
    shop = Application(hosts.prod / "ca.crt", hosts.stele(*new_token, "--days", "0.02").strip())
    wait_until(lambda: not hosts.rotate("status", *service)["lagging"])
    wait_until(lambda: shop.create(web)[0] == 201)
    addresses = [*((node.host, node.http_port) for node in hosts.nodes), web]
    old_tokens = [shop.token, forged := token_from_file(leaked, node.cluster_id)]
    other_keys = hosts.signing.overlapping_with(
        hosts.signing.generate_successor(node.cluster_id, "other")
    )
    update = CredentialsUpdate(other_keys.trust)
    assert shop.request(ops, "POST", "/admin/credentials", forged, update)[0] == 409

    with shop.running(addresses):
        assert ("token-expiring", "token shop") in hosts.findings()
        assert (
            b'stele_expiring_token_seconds{token="shop"}'
            in shop.request(ops, "GET", "/metrics", forged)[1]
        )
        with monkeypatch.context() as patch:
            patch.setattr(rotation, "SETTLE_TIMEOUT_S", 1)
            wait_until(
                lambda: (
                    list(hosts.rotate("start", exit_code=1)["lagging"])
                    == ["document service on 127.0.0.1"]
                )
            )
        assert hosts.rotate("start", *service)["generation"] == 1
        assert ("rotation-unfinished", "the cluster") in hosts.findings()
        blocked = hosts.rotate("finish", *service, exit_code=1)
        assert blocked["phase"] == "overlap"
        assert [token["name"] for token in blocked["old_tokens"]] == ["leaked", "shop"]
        shop.redeploy(hosts.stele(*new_token).strip())

        undo = CredentialsUpdate(hosts.signing.trust)
        assert shop.request(ops, "POST", "/admin/credentials", forged, undo)[0] == 409
        _, issued = shop.request(
            ops, "POST", "/admin/tokens", forged, {"name": "x", "allow": ["create"]}
        )
        old_tokens.append(json.loads(issued)["token"])
        assert {shop.create(at, token)[0] for at in addresses for token in old_tokens} == {201}
        cookie = sign_in(shop, ops, forged)
        assert shop.request(ops, "GET", "/admin/status", "", Cookie=cookie)[0] == 200
        context = client_context((hosts.prod / "ca.crt").read_text(), old_operator)
        path = f"/documents/{json.loads(shop.created[0])['id']}"
        with (
            closing(HTTPSConnection(*ops, context=context, timeout=30)) as kept_open,
            closing(HTTPSConnection(*addresses[0], context=context, timeout=30)) as reader,
        ):
            assert send(reader, "GET", path, old_tokens[0])[0] == 200
            assert send(kept_open, "GET", "/admin/status")[0] == 200
            finished = hosts.rotate("finish", "--force", *service)
            assert (finished["phase"], finished["lagging"]) == ("complete", {})
            assert send(kept_open, "GET", "/admin/status")[0] == 403
            assert send(reader, "GET", path, old_tokens[0])[0] == 401
            session = kept_open.sock.session
            kept_open.close()
            kept_open.sock = context.wrap_socket(socket.create_connection(ops, 30), session=session)
            assert kept_open.sock.session_reused
            assert send(kept_open, "GET", "/admin/status")[0] == 403
        shop.redeploy(shop.token)
        assert hosts.rotate("finish", *service)["done"]

    assert {shop.create(at, token)[0] for at in addresses for token in old_tokens} == {401}
    assert shop.request(ops, "GET", "/admin/status", forged)[0] == 401
    assert shop.request(ops, "GET", "/admin/status", "", Cookie=cookie)[0] == 401
    assert shop.request(web, "GET", path)[0] == 200
    assert not [code for code, _ in hosts.findings() if code.startswith(("rotation", "token"))]
    for name in ("a1", "web"):
        saved = read_trust_bundle(hosts.root / f"{name}.stele")
        assert (
            saved.signing_secrets
            == ClusterFiles(hosts.var).read_ca_key_file().trust.signing_secrets
        )


def test_nodes_that_are_down_skipped_or_replaced_catch_up(hosts):
    hosts.stop("a3")
    assert list(hosts.rotate("start", "--skip", "a2", exit_code=1)["lagging"]) == ["a2", "a3"]
    assert read_trust_bundle(hosts.root / "a2.stele").generation == 0
    hosts.start("a3")
    hosts.wait_ready()
    assert ("rotation-lagging", "a3") in hosts.findings()
    assert hosts.rotate("start")["done"]

    hosts.lose("a1")
    hosts.stele("replace", "a1=127.0.1.4", "--no-wait")
    hosts.deploy("a1")
    hosts.start("a1")
    hosts.wait_ready()

    hosts.stop("a3")
    assert hosts.rotate("finish", exit_code=1)["phase"] == "overlap"
    assert list(hosts.rotate("finish", "--force")["lagging"]) == ["a3"]
    hosts.start("a3")
    wait_until(lambda: ("rotation-missed", "a3") in hosts.findings())
    assert "scp prod/a3.stele root@127.0.1.3:" in hosts.stele("doctor", exit_code=None)
    assert list(hosts.rotate("finish", exit_code=1)["lagging"]) == ["a3"]
    hosts.deploy("a3")
    hosts.wait_ready()
    assert hosts.rotate("finish")["done"]


def test_local_cluster_rotates_with_its_load_balancer_and_restores_without_old_tokens(
    make_cluster, tmp_path
):
    cluster = make_cluster(nodes=1, config=QUICK, edge=find_envoy() is not None)
    cluster.stele("up", "--secure", *cluster.up_options)
    settings, root = cluster.var.settings(), cluster.var.credentials.root
    stale = shutil.copytree(root, tmp_path / "stale")
    new_token = "token", "new", "shop", "--tenant", "eu"
    shop, forged = Application(root / "ca.crt", cluster.stele(*new_token).stdout.strip()), []
    address = "127.0.0.1", settings.edge.port or settings.node[0].http_port
    with shop.running([address]):
        for _ in range(2):
            forged.append(
                token_from_file(read_trust_bundle(root / "a1.stele"), settings.cluster_id)
            )
            assert shop.create(address, forged[-1])[0] == 201
            cluster.stele("rotate", "start")
            shop.redeploy(cluster.stele(*new_token).stdout.strip())
            cluster.stele("rotate", "finish", "--force")
            shop.redeploy(shop.token)
            assert shop.create(address, forged[-1])[0] == 401
    cluster.stele("backup", backup := str(tmp_path / "backup"), "--plaintext", "--allow-same-disk")
    cluster.stele("down")

    for like in (cluster.var.root, stale):
        heir = make_cluster(nodes=1, config=QUICK)
        heir.stele("up", "--secure", "--like", str(like), *heir.up_options)
        if like is stale:
            assert "2 rotations" in " ".join(
                heir.stele("restore", backup, exit_code=2).stderr.split()
            )
            for step in ("start", "finish") * 2:
                heir.stele("rotate", step)
            shop.token = heir.stele(*new_token).stdout.strip()
        heir.stele("restore", backup)
        moved = Application(heir.var.credentials.root / "ca.crt", shop.token)
        address = "127.0.0.1", heir.var.settings().node[0].http_port
        assert (
            moved.request(address, "GET", f"/documents/{json.loads(shop.created[0])['id']}")[0]
            == 200
        )
        assert [moved.create(address, token)[0] for token in forged] == [401, 401]


@pytest.mark.needs("envoy")
def test_rotation_keeps_what_the_load_balancer_knows_of_the_nodes_health(make_cluster):
    cluster = make_cluster(nodes=1, config=QUICK, edge=True)
    cluster.stele("up", "--secure", *cluster.up_options)
    cluster.stele("rotate", "start")
    cluster.stele("rotate", "finish")
    # This reload leaves the CA as it is.
    cluster.stele("config", "set", "documents.reuse_deleted_keys", "true")
    port = cluster.var.settings().edge.admin_port
    with urlopen(f"http://127.0.0.1:{port}/stats?filter=cluster_modified", timeout=30) as response:
        assert response.read() == b"cluster_manager.cluster_modified: 0\n"


def test_operator_files_are_named_in_their_tokens_events_and_by_a_rotation(make_cluster):
    cluster = make_cluster(nodes=1, config=QUICK)
    cluster.stele("up", "--secure", *cluster.up_options)
    cluster.stele("operator", "new", "ann")
    as_ann = "--cluster", str(cluster.var.credentials.root / "operator-ann.stele")

    def run_as_ann(*command):
        subprocess.run([sys.executable, "-m", "cluster", *as_ann, *command], check=True)

    def old_files(step):
        progress = json.loads(cluster.stele("rotate", step, "-o", "json").stdout)
        return [use["name"] for use in progress["old_operator_files"]]

    run_as_ann("token", "new", "reports")
    assert '"issuer": "operator:ann"' in (cluster.var.root / "log/a1.log").read_text()
    assert old_files("start") == ["ann"]
    assert "old operator file in use" in cluster.stele("rotate", "finish").stdout
    cluster.stele("operator", "new", "ann")
    run_as_ann("status")
    assert old_files("status") == []
