"""Secure clusters whose backup follows them. All that a loss destroys is in one directory."""

import shutil
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from cluster.admin.cluster import Cluster
from cluster.secure.files import CA_CERTIFICATE_FILE
from docservice.client import Client
from kvnode.security.tokens import Scope
from kvnode.views import routes
from scripts.stage.cluster import (
    Answer,
    ClusterError,
    LocalCluster,
    call,
    complete_lines,
    wait_until,
)
from scripts.stage.processes import kill_all_under

_START_TIMEOUT_S: Final = 180.0
#: Frequent updates make a kill more likely to interrupt one.
_INTERVAL_S: Final = 1
_LOG_LINES_SHOWN: Final = 12


class Hosts(LocalCluster):
    """A cluster of ``stele up``, with ``stele backup --follow`` beside it."""

    def __init__(self, directory: Path, config: str, nodes: int = 1, regions: int = 1) -> None:
        directory.mkdir()
        config = f"[storage]\nballast_bytes = 0\n{config}"
        super().__init__(directory.resolve(), nodes=nodes, regions=regions, config=config)
        self.credentials = self.var.credentials.root
        self.processes: dict[str, subprocess.Popen[bytes]] = {}

    def command(self, *arguments: str, module: str = "cluster") -> list[str]:
        # ``close`` finds the processes by this absolute path.
        return [sys.executable, "-m", module, *arguments, "--cluster", str(self.var.root)]

    def launch(self, name: str, command: list[str]) -> None:
        """Start a command that must keep running. Its output goes to NAME.out and NAME.err."""
        stem = self.directory / name
        with stem.with_suffix(".out").open("wb") as out, stem.with_suffix(".err").open("wb") as err:
            self.processes[name] = subprocess.Popen(
                command, stdout=out, stderr=err, start_new_session=True
            )

    def require_running(self) -> None:
        for name, process in self.processes.items():
            if (code := process.poll()) is not None:
                raise ClusterError(f"the {name} exited with code {code}\n{self.logs()}")

    def logs(self) -> str:
        files = {*self.directory.glob("*.err"), *map(self.var.log_file, self.nodes)}
        return "\n".join(
            line
            for file in sorted(filter(Path.exists, files))
            for line in (f"--- {file.name}", *complete_lines(file)[-_LOG_LINES_SHOWN:])
        )

    def start_following(self, target: str, recovery_key: Path | None) -> None:
        """Start a new cluster, or with a recovery key, restore the backup in ``target``."""
        if recovery_key:
            like = "--like", target, "--backup-key", str(recovery_key)
            self.stele("up", "--secure", *self.up_options, *like)
            self.stele("restore", target)
        else:
            self.stele("up", "--secure", *self.up_options)
            self.stele("backup", "new-key", str(self.var.backup_key_file))
        self.use_credentials()
        self.launch_follower(target)

    def launch_follower(self, target: str) -> None:
        options = "--follow", f"--interval={_INTERVAL_S}", "--allow-same-disk"
        follow = self.command("backup", target, *options)
        self.launch("follower", follow)

    def new_token(self, tenant: str) -> str:
        scopes = Scope.CREATE, Scope.READ, Scope.DELETE
        request = routes.new_token_request(tenant or "default", scopes, tenant, 1)
        return Cluster(self.var).send_to_any(request).token

    def client(self, token: str, region: str = "a") -> Client:
        authority = self.credentials / CA_CERTIFICATE_FILE
        return Client(self.http_urls, region=region, token=token, ca=authority)

    def get(self, node: str, path: str, token: str) -> Answer:
        headers = {"Authorization": f"Bearer {token}"}
        return call("GET", self.http_url(node) + path, headers=headers, tls=self._tls)

    def followed_backup(self, node: str) -> dict[str, Any]:
        return self.view(node, "backup/follower")

    def followed_s(self) -> float:
        """Return the latest time up to which any node reports a complete backup, or 0."""
        self.require_running()
        times_ms = (self.followed_backup(node)["complete_to_ms"] or 0 for node in self.nodes)
        return max(times_ms) / 1000

    def close(self) -> None:
        """Send SIGKILL to every process."""
        super().close()
        for process in self.processes.values():
            process.kill()
            process.wait()
        # A supervisor may have started a node before it was killed itself.
        kill_all_under(self.directory)

    def delete_files(self) -> None:
        def is_deleted() -> bool:
            # A killed process may still complete the creation of a file.
            with suppress(OSError):
                shutil.rmtree(self.directory)
            return not self.directory.exists()

        wait_until(is_deleted)


class ServedHost(Hosts):
    """The single node of ``stele serve``."""

    def ops_url(self, node: str) -> str:
        return self._url(self.port_base + self._offset(node) + 2)

    def serve(self, *options: str) -> None:
        self.launch_node(*options)
        self.wait_until_announced()

    def launch_node(self, *options: str) -> None:
        settings = f"--port={self.port_base + self._offset('a1')}", f"--config={self._config}"
        self.launch("node", self.command("serve", "--secure", "-o", "json", *settings, *options))

    def wait_until_announced(self) -> None:
        """Wait until the command prints that it admits clients."""

        def has_announced() -> bool:
            self.require_running()
            return bool(complete_lines(self.directory / "node.out"))

        wait_until(has_announced, _START_TIMEOUT_S)
        self.use_credentials()

    def start_following(self, target: str, recovery_key: Path | None) -> None:
        key = [f"--backup-key={recovery_key}"] if recovery_key else []
        self.serve("--backup", target, "--allow-same-disk", *key)
