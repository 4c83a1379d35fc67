"""Starts the clusters to benchmark with the ``stele`` command, as users do.

They have the default settings, including three replicas and an fsync before each acknowledgement.
Each runs the code of a given source tree, which this module never imports.
"""

import json
import os
import re
import ssl
import subprocess
import sys
import time
import urllib.request
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

from kvnode.config.clusterfile import read_cluster_file
from kvnode.config.nodefile import read_trust_bundle
from kvnode.security.contexts import client_context
from kvnode.security.tokens import Grant, Scope, TokenSigner
from kvnode.topology.settings import LOAD_BALANCER_NAME
from scripts.bench.kinds import KEY_PREFIX, TOKENS
from scripts.bench.load import Endpoint
from scripts.bench.requests import Material
from scripts.bench.results import ROOT
from scripts.bench.servers import Servers, fill
from scripts.stage.balancers import ENVOY, HAPROXY, Balancer, running
from scripts.stage.cluster import ClusterError, LocalCluster, wait_until
from scripts.stage.processes import process_table

#: This exceeds ``ship_interval_s``, the time that a write waits before it goes to other regions.
_SHIPPING_PAUSE_S: Final = 0.3
_READY_WITHIN_S: Final = 120.0
_TOKEN_LIFE_S: Final = 86_400
_METRICS_TIMEOUT_S: Final = 30.0
_REQUESTS_BY_PATH: Final = re.compile(
    r'^stele_document_requests_total\{[^}]*\bpath="(\w+)"[^}]*\} (\S+)$', re.MULTILINE
)
_BOUND_PORT: Final = re.compile(r"^( *bind \S+:)(\d+)", re.MULTILINE)


def node_path(folders: Sequence[Path]) -> str:
    """Return the PYTHONPATH for a source tree. A hook among ``folders`` replaces ``node_hook``."""
    return os.pathsep.join(map(str, [*folders, Path(__file__).with_name("node_hook")]))


class Stele(LocalCluster):
    """A local cluster that runs the code of a source tree."""

    #: The cluster directory, and the credentials that clients need.
    files, token = "var", ""
    tokens: Sequence[str] = ()
    tls: ssl.SSLContext | None = None

    def __init__(
        self,
        directory: Path,
        source: Path = ROOT,
        *,
        regions: int = 1,
        nodes: int = 3,
        config: str = "",
        edge: bool = False,
    ) -> None:
        directory.mkdir()
        super().__init__(directory, regions=regions, nodes=nodes, config=config, edge=edge)
        self.python_path = [source]
        self._node_statuses: list[dict[str, Any]] = []

    def command(self, *arguments: str) -> list[str]:
        """Return a ``stele`` command line for this source tree. Nodes inherit its PYTHONPATH."""
        path = node_path(self.python_path)
        stele = ["env", f"PYTHONPATH={path}", sys.executable, "-m", "cluster", *arguments]
        takes_no_var = arguments[0] in {"cluster", "run"}
        return stele if takes_no_var else [*stele, "--var", self.files]

    def serving(self) -> tuple[Servers, list[Endpoint]]:
        """Return the processes of all nodes, and the endpoints of the first region's nodes."""
        self._node_statuses = json.loads(self.stele("status", "-o", "json").stdout)["nodes"]
        first_region = self._node_statuses[: len(self.regions["a"])]
        endpoints = [self._endpoint(node["http_url"]) for node in first_region]
        prefix = os.fsencode(self.directory) + b"/"
        pids = [
            pid
            for pid, arguments in process_table()
            if b"kvnode" in arguments and prefix in b"".join(arguments)
        ]
        if len(self.regions) > 1:
            return Servers(pids, _SHIPPING_PAUSE_S), endpoints
        return Servers(pids), endpoints

    async def load(
        self,
        nodes: Sequence[Endpoint],
        texts: Sequence[str],
        attributes: Mapping[str, str] | None = None,
    ) -> Material:
        """Store one document for each text, and return the ids and tokens for building requests."""
        ids = await fill(
            nodes, texts, token=self.token, key_prefix=KEY_PREFIX, attributes=attributes
        )
        return Material(ids, texts, self.token, self.tokens)

    @contextmanager
    def balancer(self, name: str) -> Iterator[tuple[Servers, Endpoint]]:
        """Provide a load balancer with this tree's configuration. Needs ``edge=True``."""
        if name == ENVOY:
            balancer = Balancer(ENVOY, self.var.settings())
            balancer.wait_for(self.nodes)
            yield Servers([self.running()[LOAD_BALANCER_NAME]]), self._endpoint(balancer.url)
            return
        # Envoy already listens on the ports in the cluster file.
        balancer = Balancer(HAPROXY, self.second_edge)
        offset = balancer.settings.edge.port - self.edge_port
        text = self.stele("edge", "config", "--for", HAPROXY).stdout
        file = self.directory / "haproxy.cfg"
        file.write_text(_BOUND_PORT.sub(lambda m: f"{m[1]}{int(m[2]) + offset}", text), "utf-8")
        with running([HAPROXY, "-db", "-f", str(file)], self.directory / "haproxy.log") as pid:
            balancer.wait_for(self.nodes)
            yield Servers([pid]), self._endpoint(balancer.url)

    def requests_by_path(self) -> Counter[str]:
        """Count the requests served by "native" and by "python"; empty for older versions."""
        counts = Counter[str]()
        headers = {"Authorization": f"Bearer {self.token}"} if self.token else {}
        for node in self._node_statuses:
            request = urllib.request.Request(f"{node['ops_url']}/metrics", headers=headers)  # noqa: S310
            with urllib.request.urlopen(  # noqa: S310 (a cluster that was started here)
                request, timeout=_METRICS_TIMEOUT_S, context=self.tls
            ) as response:
                counts.update(counts_by_path(response.read().decode()))
        return counts

    def _endpoint(self, url: str) -> Endpoint:
        parts = urlsplit(url)
        return Endpoint(str(parts.hostname), parts.port or 0, self.tls)


def counts_by_path(metrics: str) -> Counter[str]:
    """Read ``stele_document_requests_total`` from the text of ``/metrics``."""
    counts = Counter[str]()
    for path, value in _REQUESTS_BY_PATH.findall(metrics):
        counts[path] += round(float(value))
    return counts


class SecureStele(Stele):
    """A single-region cluster in production mode: TLS on all links, and tokens."""

    files = "prod"
    _host: subprocess.Popen[bytes] | None = None

    def up(self, exit_code: int | None = 0) -> subprocess.CompletedProcess[str]:
        assert exit_code == 0
        ports = ("--port-base", str(self.port_base + 101))
        result = self.stele("cluster", "new", "prod", "--node=a1=127.0.0.1", "--per-host=3", *ports)
        run = self.command("run", "prod/a1.stele", "--directory", str(self.directory / "disk"))
        with (self.directory / "log").open("wb") as log:
            self._host = subprocess.Popen(run, cwd=self.directory, stdout=log, stderr=log)
        try:
            wait_until(lambda: not self.stele("status", exit_code=None).returncode, _READY_WITHIN_S)
        except ClusterError as error:
            status = self.stele("status", exit_code=None)
            logged = (self.directory / "log").read_text(errors="replace")
            raise ClusterError(
                f"the secure cluster is not ready: {error}\n{status.stdout}{status.stderr}{logged}"
            ) from error
        host_file = self.directory / "prod" / "a1.stele"
        trust = read_trust_bundle(host_file)
        assert trust is not None, "a node file has a trust section"
        self.tls = client_context(trust.authority)
        # Signed here, because `stele token new` takes most of a second for each token.
        signer = TokenSigner(trust.secret_bytes, read_cluster_file(host_file).cluster_id)
        scopes = frozenset({Scope.CREATE, Scope.READ, Scope.DELETE, Scope.METRICS})
        now_s = int(time.time())
        self.token, *self.tokens = (
            signer.sign(Grant(f"bench-{number:04}", "", scopes, now_s, now_s + _TOKEN_LIFE_S))
            for number in range(1 + TOKENS)
        )
        return result

    def close(self) -> None:
        super().close()
        if self._host:
            self._host.wait()
