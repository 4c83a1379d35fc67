"""A secure cluster on several hosts, which loopback addresses stand in for."""

import json
import shutil
import signal
import ssl
import subprocess
import sys
import time
from contextlib import closing
from functools import partial
from http.client import HTTPSConnection

from cluster.admin import api
from cluster.admin.cluster import Cluster
from cluster.directory import ClusterDirectory
from cluster.local.survey import query_nodes
from cluster.secure.files import ClusterFiles
from kvnode.config.nodefile import TrustBundle
from kvnode.config.writing import write_credentials_file
from kvnode.security.authority import CertificateAuthority
from kvnode.security.tokens import Grant, TokenSigner
from kvnode.views import routes
from kvnode.views.doctor import ClusterHealth, assess_cluster_health
from scripts.stage.cluster import claim_ports, wait_until
from tests.support.clusters import QUICK
from tests.support.clusters import typed as type_stele

PLACES = {"a1": "127.0.1.1", "a2": "127.0.1.2", "a3": "127.0.1.3"}
#: For a busy machine.
WITHIN_S = 60


class Hosts:
    """The hosts, each with its node file and its disk, and an operator's directory."""

    def __init__(self, root, settings="", places=PLACES):
        self.root, self.prod = root, root / "prod"
        self.running: dict[str, subprocess.Popen[bytes]] = {}
        self.port_base, self._claims = claim_ports(1)
        config = root / "config.toml"
        config.write_text(f"{QUICK}{settings}[edge]\ndrain_s = 0\n")
        nodes = [word for name, at in places.items() for word in ("--node", f"{name}={at}")]
        port = str(self.port_base + 101)
        self.stele("cluster", "new", "prod", *nodes, "--port-base", port, "--config", str(config))
        self.var = ClusterDirectory(self.prod)
        self.signing = ClusterFiles(self.var).read_ca_key_file()
        self.trust = ssl.create_default_context(cafile=self.prod / "ca.crt")

    @property
    def nodes(self):
        return self.var.settings().node

    def stele(self, *typed, exit_code=0, content=b""):
        """Run a command, and return its output."""
        code, out, err = type_stele(["--cluster", "prod", *typed], self.root, content)
        assert exit_code in (None, code), f"{typed}\n{out}{err}"
        return out

    def run(self, name, *command):
        with (self.root / f"{name}.log").open("ab") as log:
            self.running[name] = subprocess.Popen(
                [sys.executable, "-m", *command], stdout=log, stderr=log
            )

    def start(self, name):
        """Start a host's node, as systemd does."""
        file = self.prod / f"{name}.stele"
        self.run(name, "cluster", "run", file, "--directory", self.disk(name))

    def lose(self, name):
        """Destroy a host and its disk."""
        self.running[name].kill()
        self.running.pop(name).wait()
        shutil.rmtree(self.disk(name))

    def disk(self, name):
        return self.root / "disks" / name

    def wait_ready(self):
        """Wait until ``status`` would find nothing wrong."""
        nodes = self.nodes
        for node in nodes:
            # Wait for one node at a time, because polling the running ones would slow down the
            # others.
            wait_until(partial(self._answers, node))

        def is_healthy():
            views = query_nodes(Cluster(self.var), nodes)
            return assess_cluster_health(views) is ClusterHealth.OK

        wait_until(is_healthy)

    def _answers(self, node):
        try:
            return api.send(node, routes.READINESS()).ready
        except api.NoResponse:
            return False

    def token(self, *scopes, tenant=""):
        """Issue a token that is valid for an hour."""
        now_s = int(time.time())
        grant = Grant("shop", tenant, frozenset(scopes), now_s, now_s + 3600)
        return TokenSigner(bytes.fromhex(self.signing.secret), self.nodes[0].cluster_id).sign(grant)

    def connection(self, host, port):
        """Connect to a client-facing listener, and verify the host name as clients do."""
        return closing(HTTPSConnection(host, port, context=self.trust, timeout=30))

    def close(self):
        """Stop all processes, and check that they exit cleanly."""
        try:
            for process in self.running.values():
                process.send_signal(signal.SIGTERM)
            assert {one.wait(WITHIN_S) for one in self.running.values()} == {0}
        finally:
            for process in self.running.values():
                process.kill()
            for claim in self._claims:
                claim.close()


def ask(connection, method, path, body=None, *, bearer=""):
    """Send a request, and return the status and body of the response."""
    headers = {"Content-Type": "application/json"}
    headers |= {"Authorization": f"Bearer {bearer}"} if bearer else {}
    connection.request(method, path, json.dumps(body) if body else None, headers)
    answer = connection.getresponse()
    return answer.status, json.loads(answer.read() or "{}")


def start_document_service(hosts):
    """Start a standalone document service, and return its port."""
    authority = CertificateAuthority(hosts.signing.certificate, hosts.signing.key)
    cluster_id, file = hosts.nodes[0].cluster_id, hosts.root / "web.stele"
    own = authority.issue_credentials(
        "service", cluster_id, "web", ["127.0.0.1"], now_s=time.time()
    )
    trust = TrustBundle(hosts.signing.certificate, (own,), hosts.signing.secret)
    write_credentials_file(file, hosts.var.settings(), trust)
    port, ops_port = hosts.port_base + 109, hosts.port_base + 2109
    ports = ("--port", str(port), "--ops-port", str(ops_port))
    hosts.run("web", "docservice", "--cluster-file", file, *ports)

    def is_ready():
        try:
            with hosts.connection("127.0.0.1", ops_port) as service:
                return ask(service, "GET", "/readyz")[0] == 200
        except OSError:
            return False

    wait_until(is_ready)
    return port
