"""A local cluster in which each node can run a different release."""

import subprocess
from functools import partial
from pathlib import Path
from typing import Final

from cluster.local import processes
from cluster.secure.files import CREDENTIALS_FILE_SUFFIX
from scripts.stage.cluster import LocalCluster, wait_until
from scripts.stage.releases import Environment

#: This timeout is generous: only a failing check reaches it.
TIMEOUT_S: Final = 300.0


def _with(release: Environment, command: list[str]) -> list[str]:
    """Return a command line that runs a Python command with a release, keeping the same pid."""
    return ["env", f"PYTHONPATH={release.get('PYTHONPATH', '')}", *command]


class MixedCluster(LocalCluster):
    """A local cluster without a supervisor, which would start all nodes with the same release."""

    def __init__(self, directory: Path, *, regions: int, config: str, nodes: int = 3) -> None:
        super().__init__(directory, nodes=nodes, regions=regions, config=config)
        self._processes: dict[str, subprocess.Popen[bytes]] = {}

    def create(self, release: Environment, *, secure: bool) -> None:
        """Create and start the cluster with a release."""
        for arguments in (("up", *self.up_options), ("down",)):
            self._run_with(release, self.command(*arguments))
        if secure:
            convert = ("cluster", "new", str(self.credentials), "--from", str(self.var.root))
            self._run_with(release, processes.python_command("cluster", *convert))
            self.use_credentials()
        self.start_all(release)

    def stele_of(self, release: Environment, *arguments: str) -> str:
        """Run a release's ``stele`` on this cluster, and return its output."""
        return self._run_with(release, self.command(*arguments))

    def show_with(self, release: Environment, *arguments: str) -> None:
        """Like ``stele_of``, but with the output on the terminal, and without a time limit."""
        self._show(_with(release, self.command(*arguments)), arguments[0])

    def _run_with(self, release: Environment, command: list[str]) -> str:
        return self._run(_with(release, command), 0).stdout

    # Processes ----------------------------------------------------------------------------------

    def start_all(self, release: Environment) -> None:
        """Start all nodes with a release, and wait until the cluster has settled."""
        for node in self.nodes:
            self.spawn(node, release)
        self.wait_settled(TIMEOUT_S)

    def restart_all(self, release: Environment) -> None:
        """Stop all nodes, and start them with a release."""
        self.stop(*self.nodes)
        self.start_all(release)

    def spawn(self, node: str, release: Environment) -> subprocess.Popen[bytes]:
        """Start a node with a release, without waiting for it."""
        command = processes.node_command(self.var, node)
        command[command.index("--cluster-file") + 1] = str(self._cluster_file_of(node))
        self._processes[node] = processes.spawn(_with(release, command), self.var.log_file(node))
        return self._processes[node]

    def stop(self, *nodes: str) -> None:
        """Stop nodes gracefully, and wait until they have exited."""
        for node in nodes:
            self._processes[node].terminate()
        for node in nodes:
            self._processes.pop(node).wait(TIMEOUT_S)

    def kill(self, *nodes: str) -> None:
        """Send SIGKILL to nodes, and wait until they have exited."""
        for node in nodes:
            self._processes[node].kill()
        for node in nodes:
            self._processes.pop(node).wait(TIMEOUT_S)

    def roll(self, release: Environment, *nodes: str) -> None:
        """Restart nodes one at a time with a release."""
        for node in nodes:
            self.stop(node)
            self.spawn(node, release)
            # Polling the whole cluster would take CPU time from a node that is still starting.
            wait_until(partial(self._is_ready, node), TIMEOUT_S)
            self.wait_connected(TIMEOUT_S)

    def rebuild(self, node: str, release: Environment) -> None:
        """Restart a node with a release on an empty disk, and wait until the cluster settles."""
        self.stop(node)
        self.replace_disk(node, release)
        self.spawn(node, release)
        self.wait_settled(TIMEOUT_S)

    def wait_format(self, number: int) -> None:
        """Wait until every node has this cluster format."""

        def formats() -> set[int | None]:
            return {node["format"] for node in self.view(self.nodes[0], "upgrade")["nodes"]}

        wait_until(lambda: formats() == {number}, TIMEOUT_S)

    def close(self) -> None:
        super().close()
        for process in self._processes.values():
            process.wait(TIMEOUT_S)

    # Files --------------------------------------------------------------------------------------

    def replace_disk(self, node: str, release: Environment) -> Path:
        """Give a stopped node an empty database of a release. Returns the old database's path."""
        lost = self.var.node_directory(node).rename(self.directory / f"{node}-lost")
        file = self._cluster_file_of(node)
        self._run_with(release, processes.storage_tool_command_line(self.var, [node], file))
        return lost

    def _cluster_file_of(self, node: str) -> Path:
        node_file = self.credentials / f"{node}{CREDENTIALS_FILE_SUFFIX}"
        return node_file if self._tls else self.var.cluster_file
