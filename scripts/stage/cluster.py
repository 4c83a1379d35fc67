"""A cluster of real processes on this host, for one test or script.

Each region reserves a block of ten ports below the kernel's ephemeral range. It claims the block by
listening on its first port, which no node uses, so that concurrent runs do not collide. The blocks
of one cluster are 100 ports apart. A region of more than ten nodes reserves two adjacent blocks. A
load balancer claims its own block in the same way.
"""

import json
import os
import random
import signal
import socket
import ssl
import subprocess
import sys
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec

from cluster.directory import ClusterDirectory
from cluster.local import processes, startup
from cluster.secure.files import CA_CERTIFICATE_FILE, CREDENTIALS_FILE_SUFFIX
from kvnode.config.clusterfile import read_cluster_file
from kvnode.config.nodefile import TrustBundle, read_trust_bundle
from kvnode.security.contexts import client_context
from kvnode.topology.settings import ClusterSettings
from scripts.stage.processes import kill_all_under
from scripts.stage.workload.target import Target

NODES_MAX: Final = 20
_BLOCK_PORTS: Final = 10
#: The setting that frees a key as soon as its value is deleted or taken.
REUSE_CONFIG: Final = "[documents]\nreuse_deleted_keys = true\n"
#: The distances from a block to its HTTP, RPC, operations and default Redis ports.
_LISTENER_OFFSETS: Final = (100, 1100, 2100, 3100)
_PORT_BASES: Final = [
    base + 10 * block for base in range(20_000, 28_001, 4_000) for block in range(80)
]
_EDGE_BASES: Final = range(19_000, 19_900, 20)
#: Offsets within a load balancer's block: the claim port, the admin port, and the first port of a
#: second load balancer.
_EDGE_CLAIM, _EDGE_ADMIN, _SECOND_EDGE = 9, 5, 10
#: These timeouts are generous: only a failing test reaches them.
_COMMAND_TIMEOUT_S: Final = 120.0
_TERMINATE_TIMEOUT_S: Final = 15.0
_STOP_TIMEOUT_S: Final = 20.0
_WAIT_TIMEOUT_S: Final = 60.0
_REQUEST_TIMEOUT_S: Final = 30.0
_POLL_S: Final = 0.02


class ClusterError(Exception):
    """A cluster or command failed. The message is one sentence, followed by relevant output."""


class Answer(NamedTuple):
    """An HTTP response."""

    status: int
    headers: dict[str, str]
    body: bytes

    @property
    def json(self) -> dict[str, Any]:
        """The body as JSON. Every response body of this API is an object."""
        decoded: dict[str, Any] = json.loads(self.body)
        return decoded


class LocalCluster:
    """A local cluster under ``directory``, with ``nodes`` nodes per region: a1, a2 and so on.

    Nothing runs before ``up``, and ``close`` kills all processes. With ``edge``, a load balancer is
    started if Envoy is installed. Nodes then drain for longer than by default before they stop,
    because on a busy machine Envoy is slow to notice a draining node. Without ``edge``, they do not
    drain at all.
    """

    def __init__(
        self,
        directory: Path,
        *,
        nodes: int = 3,
        regions: int = 1,
        config: str = "",
        edge: bool = False,
    ) -> None:
        assert 1 <= nodes <= NODES_MAX
        self.directory = directory
        self.var = ClusterDirectory(directory / "var")
        #: Nodes by region.
        self.regions = {
            region: [f"{region}{number}" for number in range(1, nodes + 1)]
            for region in "abc"[:regions]
        }
        self.nodes = [node for region in self.regions.values() for node in region]
        self.port_base, self._claims = claim_ports(regions, nodes)
        self.edge_port = 0
        #: Where a secure cluster has the files that ``stele cluster new`` creates.
        self.credentials = directory / "secure"
        #: The operator's TLS context, if the cluster is secure.
        self._tls: ssl.SSLContext | None = None
        drain = "drain_s = 0\n"
        if edge:
            self.edge_port, claim = claim_edge_ports()
            self._claims.append(claim)
            drain = "drain_s = 4\n"
        ports = "".join(f"{key} = {port}\n" for key, port in edge_ports(self.edge_port).items())
        self._config = directory / "config.toml"
        self._config.write_text(f"{config}\n[edge]\n{ports}{drain}", encoding="utf-8")

    def use_credentials(self) -> None:
        """Reach the nodes over TLS from now on, with the operator's file in ``credentials``."""
        operator = self.trust_bundle_of("operator")
        self._tls = client_context(operator.authority, operator.credentials[0])

    def trust_bundle_of(self, name: str) -> TrustBundle:
        bundle = read_trust_bundle(self.credentials / f"{name}{CREDENTIALS_FILE_SUFFIX}")
        assert bundle is not None
        return bundle

    # Commands -----------------------------------------------------------------------------------

    def stele(self, *arguments: str, exit_code: int | None = 0) -> subprocess.CompletedProcess[str]:
        """Run ``stele`` on this cluster, and check its exit code unless ``exit_code`` is None."""
        return self._run(self.command(*arguments), exit_code)

    def show(self, *arguments: str) -> float:
        """Run ``stele`` with its output on the terminal, and return the elapsed seconds."""
        return self._show(self.command(*arguments), arguments[0])

    def _show(self, command: list[str], name: str) -> float:
        started_s = time.monotonic()
        if code := subprocess.run(command, cwd=self.directory, check=False).returncode:
            raise ClusterError(f"`stele {name}` exited with code {code}")
        return time.monotonic() - started_s

    def start_command(self, *arguments: str) -> subprocess.Popen[bytes]:
        """Start ``stele`` in the background, and return its process."""
        return subprocess.Popen(
            self.command(*arguments), cwd=self.directory, stdout=subprocess.DEVNULL
        )

    def command(self, *arguments: str) -> list[str]:
        var = self.credentials.name if self._tls else "var"
        return [sys.executable, "-m", "cluster", *arguments, "--var", var]

    @property
    def up_options(self) -> list[str]:
        return [
            *("--nodes", str(len(self.regions["a"]))),
            *("--regions", str(len(self.regions))),
            *("--port-base", str(self.port_base)),
            *("--config", str(self._config)),
        ]

    def up(self, exit_code: int | None = 0) -> subprocess.CompletedProcess[str]:
        """Create or start the cluster, and wait until all nodes are ready and connected."""
        result = self.stele("up", *self.up_options, exit_code=exit_code)
        if exit_code == 0:
            self.wait_connected()
        return result

    def _run(self, command: list[str], exit_code: int | None) -> subprocess.CompletedProcess[str]:
        """Run a command and check its exit code. On an interrupt, terminate it gracefully."""
        # The command gets its own session, so that Ctrl-C reaches only this process, which then
        # terminates the command gracefully.
        with subprocess.Popen(
            command,
            cwd=self.directory,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            start_new_session=True,
        ) as process:
            try:
                out, err = process.communicate(timeout=_COMMAND_TIMEOUT_S)
            except BaseException:
                process.terminate()
                with suppress(subprocess.TimeoutExpired):
                    process.wait(_TERMINATE_TIMEOUT_S)
                process.kill()
                raise
        if exit_code is not None and process.returncode != exit_code:
            name = " ".join(command[2:4])
            raise ClusterError(
                f"`{name}` exited with code {process.returncode}\n{out}{err}{self.logs()}"
            )
        return subprocess.CompletedProcess(command, process.returncode, out, err)

    # Processes ----------------------------------------------------------------------------------

    def running(self) -> dict[str, int]:
        """Return the process id of each running node, including nodes without a pid file."""
        return {
            name: process.pid for name, process in processes.running_processes(self.var).items()
        }

    def kill(self, *nodes: str) -> None:
        """Send SIGKILL, as ``stele stop --kill`` does, and wait until the processes have exited."""
        if missing := {*nodes}.difference(
            processes.stop(self.var, nodes, 0.0, stop_signal=signal.SIGKILL)
        ):
            raise ClusterError(f"{', '.join(missing)} is not running\n{self.logs()}")

    def stop(self, *nodes: str) -> None:
        """Stop nodes gracefully, as ``stele stop`` does, and wait until they have exited."""
        hung = processes.stop(self.var, nodes, _STOP_TIMEOUT_S, stop_signal=signal.SIGTERM)
        if names := [node for node, is_hung in hung.items() if is_hung]:
            raise ClusterError(f"{', '.join(names)} did not stop after SIGTERM\n{self.logs()}")

    def send_signal(self, node: str, number: signal.Signals) -> None:
        """Send a signal to a node, such as SIGSTOP to freeze it or SIGCONT to resume it."""
        os.kill(self.running()[node], number)

    def start(self, *nodes: str) -> None:
        """Start nodes, and wait until they are ready."""
        self.start_in_background(*nodes)
        try:
            wait_until(lambda: all(self._is_ready(node) for node in nodes))
        except ClusterError as error:
            raise ClusterError(f"{nodes} not ready: {error}\n{self.logs()}") from error

    def start_in_background(self, *nodes: str) -> None:
        """Start nodes without waiting for them."""
        startup.start(self.var, nodes)

    def initialise(self, node: str) -> None:
        """Create an empty database for a node whose data directory was deleted."""
        self._run(processes.storage_tool_command_line(self.var, [node], self.var.cluster_file), 0)

    def close(self) -> None:
        """Kill all processes and release the ports. The files are kept for debugging."""
        kill_all_under(self.directory.resolve())
        self.release_ports()

    def release_ports(self) -> None:
        """Release the port claims, once the nodes have exited or have bound their ports."""
        for claim in self._claims:
            claim.close()

    # Waiting ------------------------------------------------------------------------------------

    def restore_all_nodes(self) -> None:
        """Resume or restart every node that a test has frozen or stopped, and wait for recovery.

        On return, each node is ready, is connected to all others, and has no pending hints.
        """
        running = self.running()
        for pid in running.values():
            os.kill(pid, signal.SIGCONT)
        if any(node not in running for node in self.nodes):
            self.up()
        self.wait_settled()

    def wait_settled(self, within_s: float = _WAIT_TIMEOUT_S) -> None:
        """Wait until all nodes are connected, have caught up, and have no pending hints."""
        self.wait_connected(within_s)
        wait_until(lambda: all(map(self._is_settled, self.nodes)), within_s)

    def _is_settled(self, node: str) -> bool:
        try:
            status = self.status(node)
        except OSError:
            # A node restarts itself when it finds that its database is corrupt.
            return False
        # Older releases lack the second field.
        return not (status["hints"] or status.get("catching_up_partitions"))

    def wait_connected(self, within_s: float = _WAIT_TIMEOUT_S) -> None:
        """Wait until all nodes are ready and connected to each other, as ``?w=all`` requires."""
        try:
            wait_until(lambda: not self.unready_reasons(), within_s)
        except ClusterError as error:
            raise ClusterError(
                f"{error}: {'; '.join(self.unready_reasons())}\n{self.logs()}"
            ) from error

    def unready_reasons(self) -> list[str]:
        """Return the reasons why nodes are not ready or not connected to each other."""
        reasons = []
        for node in self.nodes:
            try:
                status, regions = self.status(node), self.view(node, "regions")["regions"]
            except OSError, ValueError:
                reasons.append(f"{node} does not respond")
                continue
            connected = {member["id"] for member in status["members"] if member["connected"]} | {
                node
            }
            connected = connected.union(*(region["connected"] for region in regions.values()))
            reasons += [f"{node}: {reason}" for reason in status["reasons"]]
            reasons += [
                f"{node} does not reach {peer}" for peer in self.nodes if peer not in connected
            ]
        return reasons

    def wait_converged(self, within_s: float = _WAIT_TIMEOUT_S) -> None:
        """Wait until all hints and queued writes are delivered, and all replicas are equal."""
        self.wait_settled(within_s)
        self.wait_replicated(within_s)
        wait_until(self._replicas_are_equal, within_s)

    def _replicas_are_equal(self) -> bool:
        """Run anti-entropy repair, and return whether it found no difference."""
        nodes = json.loads(self.stele("repair", "-o", "json").stdout)["nodes"]
        return not any(job["pushed"] or job["pulled"] for job in nodes.values())

    def wait_replicated(self, within_s: float = _WAIT_TIMEOUT_S) -> None:
        """Wait until every region has received all earlier writes of the other regions."""
        now_ms = time.time() * 1000
        wait_until(
            lambda: all(self._has_replicated_until(node, now_ms) for node in self.nodes), within_s
        )

    def _has_replicated_until(self, node: str, at_ms: float) -> bool:
        regions = self.view(node, "regions")["regions"]
        return all((region["watermark_ms"] or 0) > at_ms for region in regions.values())

    def _is_ready(self, node: str) -> bool:
        try:
            return call("GET", f"{self.ops_url(node)}/readyz", tls=self._tls).status == 200
        except OSError:
            return False

    # Inspection ---------------------------------------------------------------------------------

    def http_url(self, node: str) -> str:
        return self._url(self.port_base + self._offset(node))

    def ops_url(self, node: str) -> str:
        return self._url(self.port_base + 2000 + self._offset(node))

    def _url(self, port: int) -> str:
        return f"{'https' if self._tls else 'http'}://127.0.0.1:{port}"

    @property
    def http_urls(self) -> dict[str, list[str]]:
        """The URLs of the nodes, by region."""
        return {region: [*map(self.http_url, nodes)] for region, nodes in self.regions.items()}

    def target(self, tenants: Sequence[str] = ()) -> Target:
        """Describe the running cluster for the workload. In a secure one, issue the tokens."""
        settings, tokens = read_cluster_file(self.var.cluster_file), {}
        for tenant in tenants:
            file = self.directory / f"{tenant}.token"
            file.write_text(self.stele("token", "new", tenant, "--tenant", tenant).stdout, "ascii")
            tokens[tenant] = str(file)
        redis = {
            region: [
                f"{node.host}:{settings.redis.port(node.http_port)}"
                for node in settings.region_nodes(region)
            ]
            for region in self.regions
            if settings.redis.enabled
        }
        return Target(
            http=self.http_urls,
            redis=redis,
            ca=str(self.credentials / CA_CERTIFICATE_FILE) if self._tls else None,
            tokens=tokens,
            retention_s=settings.lifecycle.tombstone_retention_s,
            clock_skew_s=settings.lifecycle.clock_skew_max_s,
            reuses_deleted_keys=settings.documents.reuse_deleted_keys,
        )

    def _offset(self, node: str) -> int:
        return 100 * (1 + list(self.regions).index(node[0])) + int(node[1:])

    @property
    def edge_url(self) -> str:
        return f"http://127.0.0.1:{self.edge_port}"

    @property
    def second_edge(self) -> ClusterSettings:
        """The cluster's settings, with the ports for a second load balancer that a test starts."""
        settings, port = self.var.settings(), self.edge_port + _SECOND_EDGE
        replace = msgspec.structs.replace
        return replace(settings, edge=replace(settings.edge, **edge_ports(port)))

    def status(self, node: str) -> dict[str, Any]:
        """Return a node's ``/admin/status``."""
        return self.view(node, "status")

    def view(self, node: str, name: str) -> dict[str, Any]:
        return call("GET", f"{self.ops_url(node)}/admin/{name}", tls=self._tls).json

    def metrics(self, node: str) -> bytes:
        return call("GET", f"{self.ops_url(node)}/metrics", tls=self._tls).body

    def logs(self) -> str:
        return "".join(
            f"--- {node}\n{self.var.log_file(node).read_text(errors='replace')}"
            for node in self.nodes
            if self.var.log_file(node).exists()
        )

    def events(self, node: str, name: str) -> list[dict[str, Any]]:
        """Return the events with this name in a node's log, across restarts."""
        return [event for event in self.log(node) if event.get("event") == name]

    def log(self, node: str) -> list[dict[str, Any]]:
        lines = complete_lines(self.var.log_file(node))
        return [json.loads(line) for line in lines if line.startswith("{")]


def call(
    method: str,
    url: str,
    body: object = None,
    headers: dict[str, str] | None = None,
    *,
    tls: ssl.SSLContext | None = None,
) -> Answer:
    """Send a request, with ``body`` as JSON. Raises URLError if the node can't be reached."""
    request = urllib.request.Request(  # noqa: S310 (a cluster that was started here)
        url,
        method=method,
        data=None if body is None else json.dumps(body).encode(),
        headers={"Content-Type": "application/json"} | (headers or {}),
    )
    try:
        with urllib.request.urlopen(request, timeout=_REQUEST_TIMEOUT_S, context=tls) as response:  # noqa: S310
            return Answer(response.status, dict(response.headers), response.read())
    except urllib.error.HTTPError as error:
        with error:
            return Answer(error.code, dict(error.headers), error.read())


def complete_lines(log: Path) -> list[str]:
    """Return the lines of a file, without a last line that is still being written."""
    return log.read_text(errors="replace").rpartition("\n")[0].splitlines()


def wait_until(condition: Callable[[], object], within_s: float = _WAIT_TIMEOUT_S) -> None:
    """Poll until a condition holds. Raises ClusterError after ``within_s`` seconds."""
    deadline_s = time.monotonic() + within_s
    while not condition():
        if time.monotonic() >= deadline_s:
            raise ClusterError(f"timed out after {within_s:g} s")
        time.sleep(_POLL_S)


def claim_ports(regions: int, nodes: int = _BLOCK_PORTS) -> tuple[int, list[socket.socket]]:
    """Claim ports for the nodes of each region. Returns the base port and the claim sockets."""

    def blocks(base: int) -> list[int]:
        starts = range(base, base + 100 * regions, 100)
        return [block for start in starts for block in range(start, start + nodes, _BLOCK_PORTS)]

    def required_ports(base: int) -> Iterable[int]:
        for block in blocks(base):
            for offset in _LISTENER_OFFSETS:
                yield from range(block + offset + 1, block + offset + 1 + _BLOCK_PORTS)

    return _claim(_PORT_BASES, blocks, required_ports)


def redis_config(nodes: int) -> str:
    """Return the settings that open the Redis ports, within each region's block if they fit."""
    offset = f"port_offset = {_BLOCK_PORTS // 2}\n" if nodes <= _BLOCK_PORTS // 2 else ""
    return f"[redis]\nenabled = true\n{offset}"


def edge_ports(port: int) -> dict[str, int]:
    """Return the port settings of a load balancer that listens on ``port``."""
    return {"port": port, "admin_port": port + _EDGE_ADMIN}


def claim_edge_ports() -> tuple[int, socket.socket]:
    """Claim a block of load balancer ports. Returns its first port and the claim socket."""

    def required_ports(base: int) -> Iterable[int]:
        return (base + offset for offset in range(2 * _SECOND_EDGE) if offset != _EDGE_CLAIM)

    port, (claim,) = _claim(_EDGE_BASES, lambda base: [base + _EDGE_CLAIM], required_ports)
    return port, claim


def _claim(
    bases: Sequence[int],
    claim_ports_of: Callable[[int], Iterable[int]],
    required_ports: Callable[[int], Iterable[int]],
) -> tuple[int, list[socket.socket]]:
    """Claim a random free block. Returns its base port and the sockets that hold the claim."""
    for base in random.sample(bases, len(bases)):
        claims = [_listen(port) for port in claim_ports_of(base)]
        listening = [claim for claim in claims if claim is not None]
        if len(listening) == len(claims) and all(map(_is_free, required_ports(base))):
            return base, listening
        for claim in listening:
            claim.close()
    raise ClusterError("no block of ports is free; stop other test clusters")


def _listen(port: int) -> socket.socket | None:
    try:
        return socket.create_server(("127.0.0.1", port))
    except OSError:
        return None


def _is_free(port: int) -> bool:
    probe = _listen(port)
    if probe is not None:
        probe.close()
    return probe is not None
