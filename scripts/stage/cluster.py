"""A cluster of real processes on this host, for one test or script.

Ports: each region of a cluster takes a block of ten below the range from which the kernel takes
ports for outgoing connections. It holds the block by listening on the first port, which no node
uses, so runs at the same time don't collide. The blocks of one cluster are 100 ports apart. An edge
has a block of its own, held in the same way.
"""

import json
import os
import random
import signal
import socket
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

from cluster.local import processes, startup
from cluster.local.vardir import VarDirectory
from kvnode.topology.settings import ClusterSettings
from scripts.stage.processes import end_all_under

NODES_MAX: Final = 10
_PORT_BASES: Final = [
    base + 10 * block for base in range(20_000, 29_001, 3_000) for block in range(80)
]
_EDGE_BASES: Final = range(19_000, 19_900, 20)
#: Offsets from the block's first port: the port that holds it, the edge's statistics, and the ports
#: of another balancer.
_EDGE_CLAIM, _EDGE_ADMIN, _OTHER_EDGE = 9, 5, 10
#: Only a failing test ever waits as long as these.
_COMMAND_TIMEOUT_S: Final = 120.0
_COMMAND_ENDS_WITHIN_S: Final = 15.0
_STOPS_WITHIN_S: Final = 20.0
_WITHIN_S: Final = 60.0
_REQUEST_TIMEOUT_S: Final = 30.0
_POLL_S: Final = 0.02


class ClusterError(Exception):
    """Real processes did not do what they should. One sentence, then the end of their output."""


class Answer(NamedTuple):
    status: int
    headers: dict[str, str]
    body: bytes

    @property
    def json(self) -> dict[str, Any]:
        """The body, decoded: every body of this API is an object."""
        decoded: dict[str, Any] = json.loads(self.body)
        return decoded


class LocalCluster:
    """Regions of ``nodes`` nodes each, a1 and so on, in a VAR under ``directory``.

    Nothing runs before ``up``, and ``close`` ends everything. With ``edge``, an edge is started if
    this machine has Envoy. Without one, a node that is stopped need not drain; with one it takes
    longer than usual, because on a busy machine the edge is slow to hear of it.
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
        self.var = VarDirectory(directory / "var")
        #: Nodes by region.
        self.regions = {
            region: [f"{region}{number}" for number in range(1, nodes + 1)]
            for region in "abc"[:regions]
        }
        self.nodes = [node for region in self.regions.values() for node in region]
        self.port_base, self._claims = claim_ports(regions)
        self.edge_port = 0
        drain = "drain_s = 0\n"
        if edge:
            self.edge_port, claim = claim_edge_ports()
            self._claims.append(claim)
            drain = "drain_s = 4\n"
        ports = "".join(f"{key} = {port}\n" for key, port in edge_ports(self.edge_port).items())
        self._config = directory / "config.toml"
        self._config.write_text(f"{config}\n[edge]\n{ports}{drain}", encoding="utf-8")

    # Commands -----------------------------------------------------------------------------------

    def stele(self, *arguments: str, exit_code: int | None = 0) -> subprocess.CompletedProcess[str]:
        """Run ``stele`` from the directory that holds VAR. ``exit_code`` None accepts any code."""
        return self._run(self.command(*arguments), exit_code)

    def show(self, *arguments: str) -> float:
        """Run ``stele``, which shows its own progress. Returns the seconds that it took."""
        began_s = time.monotonic()
        code = subprocess.run(self.command(*arguments), cwd=self.directory, check=False).returncode
        if code:
            raise ClusterError(f"`stele {arguments[0]}` ended with {code}")
        return time.monotonic() - began_s

    def start_command(self, *arguments: str) -> subprocess.Popen[bytes]:
        """Start ``stele`` without waiting for its end, to look at something meanwhile."""
        return subprocess.Popen(
            self.command(*arguments), cwd=self.directory, stdout=subprocess.DEVNULL
        )

    def command(self, *arguments: str) -> list[str]:
        return [sys.executable, "-m", "cluster", *arguments, "--var", "var"]

    @property
    def up_options(self) -> list[str]:
        return [
            *("--nodes", str(len(self.regions["a"]))),
            *("--regions", str(len(self.regions))),
            *("--port-base", str(self.port_base)),
            *("--config", str(self._config)),
        ]

    def up(self, exit_code: int | None = 0) -> subprocess.CompletedProcess[str]:
        """Create or start the cluster. On return each node is ready and connected to all others."""
        done = self.stele("up", *self.up_options, exit_code=exit_code)
        if exit_code == 0:
            self.wait_connected()
        return done

    def _run(self, command: list[str], exit_code: int | None) -> subprocess.CompletedProcess[str]:
        """Run a command to its end. If it is interrupted, it stops what it has started."""
        # In a session of its own, so that Ctrl-C reaches only this process, which ends the command
        # gently.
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
                    process.wait(_COMMAND_ENDS_WITHIN_S)
                process.kill()
                raise
        if exit_code is not None and process.returncode != exit_code:
            what = " ".join(command[2:4])
            raise ClusterError(f"`{what}` ended with {process.returncode}\n{out}{err}{self.logs()}")
        return subprocess.CompletedProcess(command, process.returncode, out, err)

    # Processes ----------------------------------------------------------------------------------

    def running(self) -> dict[str, int]:
        """Process ids by node, also of nodes without a pid file."""
        return {name: process.pid for name, process in processes.running(self.var).items()}

    def kill(self, *nodes: str) -> None:
        """Send SIGKILL, as ``stele stop --kill`` does, and return when the processes have ended."""
        if missing := {*nodes}.difference(processes.stop(self.var, nodes, 0.0, by=signal.SIGKILL)):
            raise ClusterError(f"{', '.join(missing)} is not running\n{self.logs()}")

    def stop(self, *nodes: str) -> None:
        """Stop nodes as ``stele stop`` does, and return when they have ended."""
        hung = processes.stop(self.var, nodes, _STOPS_WITHIN_S, by=signal.SIGTERM)
        if any(hung.values()):
            raise ClusterError(f"{hung}: true did not stop when asked to\n{self.logs()}")

    def send_signal(self, node: str, number: signal.Signals) -> None:
        """Send a signal, such as SIGSTOP to make a node hang and SIGCONT to let it go on."""
        os.kill(self.running()[node], number)

    def start(self, *nodes: str) -> None:
        self.start_at_once(*nodes)
        try:
            wait_until(lambda: all(self._is_ready(node) for node in nodes))
        except ClusterError as error:
            raise ClusterError(f"{nodes} not ready: {error}\n{self.logs()}") from error

    def start_at_once(self, *nodes: str) -> None:
        """Start nodes without waiting for them."""
        startup.start(self.var, nodes)

    def initialise(self, node: str) -> None:
        """Make an empty database for a node that has lost its own."""
        self._run(processes.make_command(self.var, [node], self.var.cluster_file), 0)

    def close(self) -> None:
        """End all processes and give the ports back. The files stay, for looking into failures."""
        end_all_under(self.directory.resolve())
        self.release_ports()

    def release_ports(self) -> None:
        """Release the block of ports, once the nodes are gone or hold it themselves."""
        for claim in self._claims:
            claim.close()

    # What is waited for -------------------------------------------------------------------------

    def make_whole(self) -> None:
        """Bring back all that a test has stopped or left hanging, and wait until nothing is owed.

        On return each node is ready, connected to all others, and holds no writes for them.
        """
        running = self.running()
        for pid in running.values():
            os.kill(pid, signal.SIGCONT)
        if any(node not in running for node in self.nodes):
            self.up()
        self.wait_settled()

    def wait_settled(self, within_s: float = _WITHIN_S) -> None:
        """Wait until all nodes are connected, and none holds writes for others."""
        self.wait_connected(within_s)
        wait_until(lambda: not any(self.status(node)["hints"] for node in self.nodes), within_s)

    def wait_connected(self, within_s: float = _WITHIN_S) -> None:
        """Wait until all nodes are ready and connected: ?w=all needs more than a quorum."""
        try:
            wait_until(lambda: not self.unready(), within_s)
        except ClusterError as error:
            raise ClusterError(f"{error}: {'; '.join(self.unready())}\n{self.logs()}") from error

    def unready(self) -> list[str]:
        """Why some nodes don't serve yet, or are not connected with each other."""
        reasons = []
        for node in self.nodes:
            try:
                status, regions = self.status(node), self.view(node, "regions")["regions"]
            except (OSError, ValueError):
                reasons.append(f"{node} does not answer")
                continue
            seen = {one["id"] for one in status["members"] if one["connected"]} | {node}
            seen = seen.union(*(region["connected"] for region in regions.values()))
            reasons += [f"{node}: {reason}" for reason in status["reasons"]]
            reasons += [f"{node} does not reach {one}" for one in self.nodes if one not in seen]
        return reasons

    def wait_level(self, within_s: float = _WITHIN_S) -> None:
        """Wait until each node knows that its region has all earlier writes of all regions."""
        now_ms = time.time() * 1000
        wait_until(
            lambda: all(self._knows_all_until(node, now_ms) for node in self.nodes), within_s
        )

    def _knows_all_until(self, node: str, at_ms: float) -> bool:
        regions = self.view(node, "regions")["regions"]
        return all((seen["watermark_ms"] or 0) > at_ms for seen in regions.values())

    def _is_ready(self, node: str) -> bool:
        try:
            return call("GET", f"{self.ops_url(node)}/readyz").status == 200
        except OSError:
            return False

    # What is seen -------------------------------------------------------------------------------

    def http_url(self, node: str) -> str:
        return f"http://127.0.0.1:{self.port_base + self._offset(node)}"

    def ops_url(self, node: str) -> str:
        return f"http://127.0.0.1:{self.port_base + 2000 + self._offset(node)}"

    def _offset(self, node: str) -> int:
        return 100 * (1 + list(self.regions).index(node[0])) + int(node[1:])

    @property
    def edge_url(self) -> str:
        return f"http://127.0.0.1:{self.edge_port}"

    @property
    def other_edge(self) -> ClusterSettings:
        """The cluster's settings, with ports for a balancer that the test starts itself."""
        settings, port = self.var.settings(), self.edge_port + _OTHER_EDGE
        replace = msgspec.structs.replace
        return replace(settings, edge=replace(settings.edge, **edge_ports(port)))

    def status(self, node: str) -> dict[str, Any]:
        """What a node reports of itself and of the others."""
        return self.view(node, "status")

    def view(self, node: str, name: str) -> dict[str, Any]:
        return call("GET", f"{self.ops_url(node)}/admin/{name}").json

    def logs(self) -> str:
        return "".join(
            f"--- {node}\n{self.var.log_file(node).read_text(errors='replace')}"
            for node in self.nodes
            if self.var.log_file(node).exists()
        )

    def events(self, node: str, name: str) -> list[dict[str, Any]]:
        """The events with this name in a node's log, over all its starts."""
        return [event for event in self.log(node) if event.get("event") == name]

    def log(self, node: str) -> list[dict[str, Any]]:
        lines = whole_lines(self.var.log_file(node))
        return [json.loads(line) for line in lines if line.startswith("{")]


def call(
    method: str, url: str, body: object = None, headers: dict[str, str] | None = None
) -> Answer:
    """Send a request, with ``body`` as JSON. Raises URLError if the node can't be reached."""
    request = urllib.request.Request(  # noqa: S310 (a cluster that was started here)
        url,
        method=method,
        data=None if body is None else json.dumps(body).encode(),
        headers={"Content-Type": "application/json"} | (headers or {}),
    )
    try:
        with urllib.request.urlopen(request, timeout=_REQUEST_TIMEOUT_S) as answer:  # noqa: S310
            return Answer(answer.status, dict(answer.headers), answer.read())
    except urllib.error.HTTPError as error:
        with error:
            return Answer(error.code, dict(error.headers), error.read())


def whole_lines(log: Path) -> list[str]:
    """The lines of a file, without one that is just being written."""
    return log.read_text(errors="replace").rpartition("\n")[0].splitlines()


def wait_until(condition: Callable[[], object], within_s: float = _WITHIN_S) -> None:
    """Check a condition again and again, for real processes don't signal their progress."""
    deadline_s = time.monotonic() + within_s
    while not condition():
        if time.monotonic() >= deadline_s:
            raise ClusterError(f"not within {within_s:g} s")
        time.sleep(_POLL_S)


def claim_ports(regions: int) -> tuple[int, list[socket.socket]]:
    """The first port of a free block for each region, and the sockets that hold the blocks."""

    def needed(base: int) -> Iterable[int]:
        for block in range(base, base + 100 * regions, 100):
            for first in (block + 100, block + 1100, block + 2100):
                yield from range(first + 1, first + 1 + NODES_MAX)

    return _claim(_PORT_BASES, lambda base: range(base, base + 100 * regions, 100), needed)


def edge_ports(port: int) -> dict[str, int]:
    """The ports of an edge in the half of a block that begins with ``port``."""
    return {"port": port, "admin_port": port + _EDGE_ADMIN}


def claim_edge_ports() -> tuple[int, socket.socket]:
    """The first port of a free block for edges, and the socket that holds it."""

    def needed(base: int) -> Iterable[int]:
        return (base + offset for offset in range(2 * _OTHER_EDGE) if offset != _EDGE_CLAIM)

    port, (claim,) = _claim(_EDGE_BASES, lambda base: [base + _EDGE_CLAIM], needed)
    return port, claim


def _claim(
    bases: Sequence[int],
    held: Callable[[int], Iterable[int]],
    needed: Callable[[int], Iterable[int]],
) -> tuple[int, list[socket.socket]]:
    """One of the first ports, and sockets that listen on the ports by which its block is held."""
    for base in random.sample(bases, len(bases)):
        claims = [_listen(port) for port in held(base)]
        listening = [claim for claim in claims if claim is not None]
        if len(listening) == len(claims) and all(map(_is_free, needed(base))):
            return base, listening
        for claim in listening:
            claim.close()
    raise ClusterError("every block of ports is taken")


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
