"""Starts Envoy or HAProxy as the load balancer of a local cluster."""

import csv
import http.client
import json
import shutil
import subprocess
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import msgspec

from cluster.admin.api import NoResponse
from cluster.edge.envoy import envoy_configuration
from cluster.edge.haproxy import haproxy_configuration
from cluster.edge.policy import READY_PATH, LoadBalancerTlsFiles, backend_name
from cluster.local.balancer import envoy_command, find_envoy, load_balancer_url, nodes_in_rotation
from kvnode.topology.settings import ClusterSettings
from scripts.stage.cluster import ClusterError, LocalCluster, call, wait_until

ENVOY: Final = "envoy"
HAPROXY: Final = "haproxy"
_STOP_TIMEOUT_S: Final = 5.0


class Balancer(msgspec.Struct, frozen=True):
    """A running load balancer."""

    name: str
    settings: ClusterSettings

    @property
    def url(self) -> str:
        return load_balancer_url(self.settings)

    def rotation(self) -> list[str]:
        """Return the nodes to which the load balancer currently sends requests."""
        try:
            if self.name == ENVOY:
                return nodes_in_rotation(self.settings)
            return _haproxy_rotation(self.settings)
        except NoResponse, OSError, http.client.HTTPException:
            return []

    def is_responding(self) -> bool:
        """Whether the load balancer responds, even if it has no healthy node."""
        try:
            return bool(call("GET", self.url + READY_PATH).status)
        except OSError:
            return False

    def wait_for(self, nodes: list[str]) -> None:
        """Wait until exactly these nodes are in rotation."""
        wait_until(lambda: sorted(self.rotation()) == sorted(nodes))


def missing(name: str) -> str:
    """Return why a load balancer cannot run on this machine, or "" if it can."""
    return "" if _find_program(name) else f"{name} is not installed"


@contextmanager
def running_balancer(
    name: str,
    settings: ClusterSettings,
    directory: Path,
    secure: LoadBalancerTlsFiles | None = None,
) -> Iterator[Balancer]:
    """Run a load balancer for ``settings``, and yield it after its first health checks."""
    program = _find_program(name)
    assert program is not None, missing(name)
    file = directory / f"{name}.conf"
    if name == ENVOY:
        command = envoy_command(program, file)
        file.write_text(json.dumps(envoy_configuration(settings, secure=secure)), encoding="utf-8")
    else:
        file.write_text(haproxy_configuration(settings, secure), encoding="utf-8")
        command = [str(program), "-db", "-f", str(file)]
    with running(command, directory / f"{name}.log"):
        balancer = Balancer(name, settings)
        wait_until(balancer.rotation if secure else balancer.is_responding)
        yield balancer


@contextmanager
def balancer_for(cluster: LocalCluster, name: str) -> Iterator[Balancer]:
    """Yield a load balancer with all nodes in rotation. Envoy is the one from ``stele up``."""
    if name == ENVOY:
        balancer = Balancer(name, cluster.var.settings())
        balancer.wait_for(cluster.nodes)
        yield balancer
        return
    with running_balancer(name, cluster.second_edge, cluster.directory) as balancer:
        balancer.wait_for(cluster.nodes)
        yield balancer


def _find_program(name: str) -> Path | None:
    if name == ENVOY:
        return find_envoy()
    found = shutil.which("haproxy")
    return Path(found) if found else None


@contextmanager
def running(command: list[str], log: Path) -> Iterator[int]:
    """Run a program for the duration of a ``with`` block, and yield its process id."""
    with log.open("wb") as output:
        process = subprocess.Popen(command, stdout=output, stderr=subprocess.STDOUT)
    try:
        yield process.pid
    except ClusterError as error:
        log_text = log.read_text(errors="replace")
        raise ClusterError(f"{error}\n--- {log.name}\n{log_text}") from error
    finally:
        process.terminate()
        try:
            process.wait(_STOP_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()


def _haproxy_rotation(settings: ClusterSettings) -> list[str]:
    url = f"http://{settings.edge.host}:{settings.edge.admin_port}/;csv"
    with urllib.request.urlopen(url, timeout=1) as response:
        rows = csv.DictReader(response.read().decode().removeprefix("# ").splitlines())
    backends = set(map(backend_name, settings.region_names))
    statuses: dict[str, str] = {}
    for row in rows:
        if row["pxname"] in backends:
            statuses.setdefault(row["svname"], row["status"])
    return [node.id for node in settings.node if statuses.get(node.id, "").startswith("UP")]
