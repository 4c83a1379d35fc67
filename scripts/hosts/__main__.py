"""Deploys a secure cluster on test hosts, injects faults under load, and verifies the results.

Exit codes: 0 if no retryable request failed and the checker found no violation; 1 otherwise; 2
if this machine cannot create network namespaces. In every case, all started processes are stopped.
"""

import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final

from scripts.hosts.network import Network, NetworkError, network
from scripts.stage.cluster import ClusterError, wait_until
from scripts.stage.final import Files
from scripts.stage.load import Launcher, Load, running_load
from scripts.stage.play import LoadMonitor
from scripts.stage.releases import LAST_RELEASE, Environment, install_release, install_tree
from scripts.stage.report import print_raw
from scripts.stage.workload.target import Target

_OPERATOR: Final = "office"
_INITIAL_NODES: Final = {"a1": "10.0.0.1", "a2": "10.0.0.2", "a3": "10.0.0.3"}
_COMMAND_TIMEOUT_S: Final = 120.0
_CUT_S: Final = 6.0
_DOWN_S: Final = 3.0
#: The clients' pause between rounds leaves CPU time for rebalancing and rebuilding.
_PAUSE_S: Final = 0.25
_ERASURE_DEADLINE_S: Final = 5
_CONFIG: Final = f"""
[redis]
enabled = true
[lifecycle]
erasure_deadline_s = {_ERASURE_DEADLINE_S}
"""
#: The options of each application's token. Without a tenant, a token uses the default tenant.
_TOKEN_OPTIONS: Final = {"blog": "", "shop": " --tenant shop"}


class Hosts:
    """The test hosts with their node processes, and the operator's host.

    Args:
        directory: The parent of each host's working directory.
        release: The build with which commands and nodes start from now on.
    """

    def __init__(self, net: Network, directory: Path, release: Environment) -> None:
        self._net = net
        self._directory = directory
        self.release = release
        self._running: dict[str, subprocess.Popen[bytes]] = {}
        #: The modification time of each node file when it was last copied to its host.
        self._sent_ns: dict[str, int] = {}
        self.add(_OPERATOR, "10.0.0.100")

    def add(self, host: str, address: str) -> None:
        self._net.add(host, address)
        (self._directory / host).mkdir()

    def lose(self, host: str) -> None:
        """Destroy a host: kill its node, and delete its network namespace and its files."""
        self.stop(host, signal.SIGKILL)
        self._net.remove(host)
        shutil.rmtree(self._directory / host)
        # `stele add` has rewritten the file since it was copied.
        self._sent_ns[host] = self._node_file(host).stat().st_mtime_ns

    def _node_file(self, node: str) -> Path:
        """Return the path of a node's file on the operator's host."""
        return self._directory / _OPERATOR / "prod" / f"{node}.stele"

    def run_as_operator(self, line: str, meanwhile: Callable[[], None] = lambda: None) -> str:
        """Run a command on the operator's host, and return its standard output.

        Args:
            line: The command line.
            meanwhile: A function to call while the command runs.
        """
        print_raw(f"$ {line}")
        with subprocess.Popen(
            self._net.on(_OPERATOR, shlex.split(line)),
            cwd=self._directory / _OPERATOR,
            env=self.release,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        ) as process:
            try:
                meanwhile()
                stdout_text, stderr_text = process.communicate(timeout=_COMMAND_TIMEOUT_S)
            except subprocess.TimeoutExpired as error:
                raise ClusterError(f"`{line}` timed out after {_COMMAND_TIMEOUT_S:g} s") from error
            finally:
                process.kill()
        print_raw((stdout_text + stderr_text).rstrip())
        if process.returncode:
            raise ClusterError(f"`{line}` exited with code {process.returncode}")
        return stdout_text

    def deploy(self, node: str) -> None:
        """Wait until a node's file is generated, copy it to its host, and start the node."""
        node_file = self._node_file(node)
        # A replaced node had an older file with the same name.
        sent_ns = self._sent_ns.get(node)
        wait_until(
            lambda: node_file.exists() and node_file.stat().st_mtime_ns != sent_ns,
            _COMMAND_TIMEOUT_S,
        )
        print_raw(f"$ scp prod/{node}.stele {node}:node.stele")
        shutil.copy2(node_file, self._directory / node / "node.stele")
        self._sent_ns[node] = node_file.stat().st_mtime_ns
        self.run(node)

    def run(self, host: str) -> None:
        command = ["stele", "run", "node.stele", "--directory", "data"]
        host_directory = self._directory / host
        with (host_directory / "log").open("ab") as log:
            self._running[host] = subprocess.Popen(
                self._net.on(host, command),
                cwd=host_directory,
                env=self.release,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def stop(self, host: str, number: signal.Signals) -> None:
        """Send a signal to a host's node, and wait for it to exit."""
        process = self._running.pop(host)
        process.send_signal(number)
        process.wait(_COMMAND_TIMEOUT_S)

    def close(self) -> None:
        for process in self._running.values():
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait(_COMMAND_TIMEOUT_S)

    def wait_until_ready(self) -> None:
        """Wait until all started nodes are ready."""
        wait_until(
            lambda: {name for name, state in self._states() if state == "ready"} >= {*self._running}
        )

    def _states(self) -> list[tuple[str, str]]:
        result = subprocess.run(
            self._net.on(_OPERATOR, ["stele", "--cluster", "prod", "status", "-o", "json"]),
            cwd=self._directory / _OPERATOR,
            env=self.release,
            capture_output=True,
            timeout=_COMMAND_TIMEOUT_S,
            check=False,
        )
        with suppress(ValueError, KeyError):
            return [(node["id"], node["state"]) for node in json.loads(result.stdout)["nodes"]]
        return []

    def data_directories(self) -> list[Path]:
        return [self._directory / host / "data" for host in self._running]

    @contextmanager
    def clients(self, addresses: Sequence[str]) -> Iterator[Load]:
        """Run the workload on the operator's host."""
        operator_directory = self._directory / _OPERATOR
        tokens = {name: f"{name}.token" for name in _TOKEN_OPTIONS}
        for name, options in _TOKEN_OPTIONS.items():
            token = self.run_as_operator(
                f"stele --cluster prod token new {name} --allow create,read,delete{options}"
            )
            (operator_directory / tokens[name]).write_text(token)
        target = Target(
            http={"a": [f"https://{address}:8000" for address in addresses]},
            redis={"a": [f"{address}:11000" for address in addresses]},
            ca="prod/ca.crt",
            tokens=tokens,
            pause_s=_PAUSE_S,
            release=LAST_RELEASE.version,
        )
        launcher = Launcher(self._net.on(_OPERATOR, []), cwd=operator_directory, env=self.release)
        with running_load(target, launcher) as load:
            yield load


def _run_under_load(net: Network, directory: Path) -> bool:
    """Deploy a cluster, inject faults and upgrade it. Returns True if no client saw an error."""
    released = install_release(LAST_RELEASE, directory / "releases")
    upgraded = install_tree(directory / "releases")
    with closing(Hosts(net, directory, released)) as hosts:
        for host, address in _INITIAL_NODES.items():
            hosts.add(host, address)
        nodes = " ".join(f"--node {host}={address}" for host, address in _INITIAL_NODES.items())
        (directory / _OPERATOR / "settings.toml").write_text(_CONFIG)
        hosts.run_as_operator(f"stele cluster new prod --config settings.toml {nodes}")
        for host in _INITIAL_NODES:
            hosts.deploy(host)
        hosts.wait_until_ready()
        with hosts.clients(list(_INITIAL_NODES.values())) as load:
            monitor = LoadMonitor({"clients": load})
            for name, action in _steps(hosts, net, upgraded, load):
                monitor.run_step(name, action)
            hosts.run_as_operator("stele --cluster prod status")
            # The final checks send thousands of requests. An empty host at the lost address rejects
            # their connections at once, so that they do not each wait for a timeout.
            hosts.add("vacant", _INITIAL_NODES["a2"])
            files = Files(hosts.data_directories, _ERASURE_DEADLINE_S)
            return monitor.end(files=files) and not monitor.failures


def _steps(
    hosts: Hosts, net: Network, upgraded: Environment, load: Load
) -> list[tuple[str, Callable[[], None]]]:
    """Return the name and the action of each step, in order."""

    def kill() -> None:
        hosts.stop("a2", signal.SIGKILL)
        time.sleep(_DOWN_S)
        hosts.run("a2")
        hosts.wait_until_ready()

    def cut() -> None:
        net.cut("a3")
        time.sleep(_CUT_S)
        net.reconnect("a3")
        hosts.wait_until_ready()

    def add() -> None:
        hosts.add("a4", "10.0.0.4")
        hosts.run_as_operator("stele --cluster prod add a4=10.0.0.4", partial(hosts.deploy, "a4"))

    def replace() -> None:
        hosts.lose("a2")
        hosts.add("a2", "10.0.0.9")
        hosts.run_as_operator(
            "stele --cluster prod replace a2=10.0.0.9", partial(hosts.deploy, "a2")
        )
        hosts.wait_until_ready()

    def upgrade() -> None:
        hosts.release = upgraded
        for node in (*_INITIAL_NODES, "a4"):
            hosts.stop(node, signal.SIGTERM)
            hosts.run(node)
            hosts.wait_until_ready()
        hosts.run_as_operator("stele --cluster prod upgrade finalize")
        load.note_finalized()

    return [
        ("a node is killed", kill),
        ("a host is cut off", cut),
        ("a host is added", add),
        ("a host is lost and replaced", replace),
        ("a rolling upgrade is run and finalized", upgrade),
    ]


def main() -> int:
    # Treat SIGTERM like Ctrl-C, so that the hosts are removed.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with tempfile.TemporaryDirectory(prefix="stele-hosts-") as directory:
        try:
            with network() as net:
                return int(not _run_under_load(net, Path(directory)))
        except (NetworkError, ClusterError) as error:
            print(f"hosts: {error}", file=sys.stderr)
            return 2 if isinstance(error, NetworkError) else 1


if __name__ == "__main__":
    sys.exit(main())
