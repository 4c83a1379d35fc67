"""Runs nodes, operator commands and clients on the test hosts."""

import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from kvnode.storage.disk import replace_file
from scripts.hosts.network import Network, NetworkError, network
from scripts.stage.cluster import ClusterError, wait_until
from scripts.stage.load import Launcher
from scripts.stage.releases import Environment
from scripts.stage.report import print_raw
from scripts.stage.workload.target import Target

_OPERATOR: Final = "office"
_COMMAND_TIMEOUT_S: Final = 300.0
#: The clients' pause between rounds leaves CPU time for rebalancing and rebuilding.
_PAUSE_S: Final = 0.25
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
        #: The operator's working directory, and the cluster's directory within it.
        self.office, self.cluster = directory / _OPERATOR, "prod"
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
        return self.office / self.cluster / f"{node}.stele"

    def run_as_operator(
        self, line: str, meanwhile: Callable[[], None] = lambda: None, *, fails: bool = False
    ) -> str:
        """Run a command on the operator's host, and return its standard output.

        Args:
            line: The command line.
            meanwhile: A function to call while the command runs.
            fails: Whether the command must fail. The result is then its standard error.
        """
        print_raw(f"$ {line}")
        with subprocess.Popen(
            self._net.on(_OPERATOR, shlex.split(line)),
            cwd=self.office,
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
        if bool(process.returncode) != fails:
            raise ClusterError(f"`{line}` exited with code {process.returncode}")
        return stderr_text if fails else stdout_text

    def deploy(self, node: str) -> None:
        """Wait until a node's file is generated, copy it to its host, and start the node."""
        node_file = self._node_file(node)
        # A replaced node had an older file with the same name.
        sent_ns = self._sent_ns.get(node)
        wait_until(
            lambda: node_file.exists() and node_file.stat().st_mtime_ns != sent_ns,
            _COMMAND_TIMEOUT_S,
        )
        print_raw(f"$ scp {self.cluster}/{node}.stele {node}:node.stele")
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

        def ready() -> set[str]:
            nodes = self.query("status").get("nodes", ())
            return {node["id"] for node in nodes if node["state"] == "ready"}

        wait_until(lambda: ready() >= {*self._running})

    def query(self, command: str) -> dict[str, Any]:
        """Run a command without printing it. Returns its JSON result, or {} if it has none."""
        words = ["stele", "--cluster", self.cluster, *command.split(), "-o", "json"]
        result = subprocess.run(
            self._net.on(_OPERATOR, words),
            cwd=self.office,
            env=self.release,
            capture_output=True,
            timeout=_COMMAND_TIMEOUT_S,
            check=False,
        )
        return dict(json.loads(result.stdout or "{}"))

    def data_directories(self) -> list[Path]:
        return [self._directory / host / "data" for host in self._running]

    def issue_tokens(self) -> None:
        """Give each application a new token."""
        for name, options in _TOKEN_OPTIONS.items():
            token = self.run_as_operator(
                f"stele --cluster prod token new {name} --allow create,read,delete{options}"
            )
            replace_file(self.office / f"{name}.token", token)

    @property
    def launcher(self) -> Launcher:
        """Runs the workload on the operator's host."""
        return Launcher(self._net.on(_OPERATOR, []), cwd=self.office, env=self.release)


def target_at(addresses: Sequence[str], cluster: str = "prod") -> Target:
    """Describe the nodes at these addresses to the workload."""
    return Target(
        http={"a": [f"https://{address}:8000" for address in addresses]},
        redis={"a": [f"{address}:11000" for address in addresses]},
        ca=f"{cluster}/ca.crt",
        tokens={name: f"{name}.token" for name in _TOKEN_OPTIONS},
        pause_s=_PAUSE_S,
    )


def run_on_hosts(name: str, scenario: Callable[[Network, Path], bool]) -> int:
    """Run a scenario in a new network and directory, and return the exit code."""
    # Treat SIGTERM like Ctrl-C, so that the hosts are removed.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with tempfile.TemporaryDirectory(prefix="stele-hosts-") as directory:
        try:
            with network() as net:
                return int(not scenario(net, Path(directory)))
        except (NetworkError, ClusterError) as error:
            print(f"{name}: {error}", file=sys.stderr)
            return 2 if isinstance(error, NetworkError) else 1
