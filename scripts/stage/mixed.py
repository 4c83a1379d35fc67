"""A local cluster in which each node can run a different release."""

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Final

from cluster.hosts.files import CREDENTIALS_FILE_SUFFIX
from cluster.local import processes
from kvnode.config.clusterfile import apply_config_file, read_cluster_file
from kvnode.config.nodefile import read_trust_bundle
from kvnode.config.template import render_cluster_file
from kvnode.config.writing import write_credentials_file
from scripts.stage.cluster import Answer, LocalCluster, call, wait_until
from scripts.stage.releases import Environment

#: This timeout is generous: only a failing check reaches it.
TIMEOUT_S: Final = 300.0


def _with(release: Environment, command: list[str]) -> list[str]:
    """Return a command line that runs a Python command with a release, keeping the same pid."""
    return ["env", f"PYTHONPATH={release.get('PYTHONPATH', '')}", *command]


class MixedCluster(LocalCluster):
    """A local cluster without a supervisor, which would start all nodes with the same release."""

    def __init__(self, directory: Path, *, regions: int, config: str) -> None:
        super().__init__(directory, regions=regions, config=config)
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self._headers: dict[str, str] = {}

    def create(self, release: Environment, *, secure: bool) -> None:
        """Create and start the cluster with a release."""
        for arguments in (("up", *self.up_options), ("down",)):
            self._run_with(release, self.command(*arguments))
        if secure:
            convert = ("cluster", "new", str(self.credentials), "--from", str(self.var.root))
            self._run_with(release, processes.python_command("cluster", *convert))
            self.use_credentials()
        self.start_all(release)
        if secure:
            token = self._run_with(release, self.command("token", "new", "script"))
            self._headers["Authorization"] = f"Bearer {token.strip()}"

    def request(self, node: str, method: str, path: str, body: object = None) -> Answer:
        """Send a request to a node's HTTP port, with a token if the cluster is secure."""
        return call(method, self.http_url(node) + path, body, self._headers, tls=self._tls)

    def _run_with(self, release: Environment, command: list[str]) -> str:
        return self._run(_with(release, command), 0).stdout

    # Processes ----------------------------------------------------------------------------------

    def start_all(self, release: Environment) -> None:
        """Start all nodes with a release, and wait until the cluster has settled."""
        for node in self.nodes:
            self.spawn(node, release)
        self.wait_settled(TIMEOUT_S)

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

    def roll(self, release: Environment, *nodes: str) -> None:
        """Restart nodes one at a time with a release."""
        for node in nodes:
            self.stop(node)
            self.spawn(node, release)
            # Polling the whole cluster would take CPU time from a node that is still starting.
            wait_until(partial(self._is_ready, node), TIMEOUT_S)
            self.wait_connected(TIMEOUT_S)

    def close(self) -> None:
        super().close()
        for process in self._processes.values():
            process.wait(TIMEOUT_S)

    # Files --------------------------------------------------------------------------------------

    def replace_disk(self, node: str, release: Environment) -> None:
        """Give a stopped node an empty database that a release has created."""
        self.var.node_directory(node).rename(self.directory / f"{node}-lost")
        file = self._cluster_file_of(node)
        self._run_with(release, processes.storage_tool_command_line(self.var, [node], file))

    def wait_for_log(self, node: str, text: str, start: int) -> str:
        """Return the first line with ``text`` that a node logs after the byte offset ``start``."""

        def find() -> str:
            logged = self.var.log_file(node).read_bytes()[start:].decode(errors="replace")
            return next((line for line in logged.splitlines() if text in line), "")

        wait_until(find, TIMEOUT_S)
        return find()

    @contextmanager
    def additional_settings(self, config: str) -> Iterator[None]:
        """Add settings for the nodes that start within the block, which must run this tree."""
        (changes := self.directory / "changes.toml").write_text(config, encoding="utf-8")
        files = {self.var.cluster_file, *map(self._cluster_file_of, self.nodes)}
        originals = {file: file.read_bytes() for file in files}
        for file in files:
            settings = apply_config_file(read_cluster_file(file), changes)
            if bundle := read_trust_bundle(file):
                write_credentials_file(file, settings, bundle)
            else:
                file.write_text(render_cluster_file(settings), encoding="utf-8")
        try:
            yield
        finally:
            for file, original in originals.items():
                file.write_bytes(original)

    def _cluster_file_of(self, node: str) -> Path:
        node_file = self.credentials / f"{node}{CREDENTIALS_FILE_SUFFIX}"
        return node_file if self._tls else self.var.cluster_file
