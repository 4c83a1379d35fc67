"""Commands and requests for a cluster on loopback, which may run a different release."""

import hashlib
import os
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from scripts.stage.cluster import ClusterError, call, wait_until


def say(text: str) -> None:
    sys.stdout.write(f"{text}\n")
    sys.stdout.flush()


def check(condition: object, problem: str) -> None:
    if not condition:
        raise ClusterError(problem)


def checksum(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()


class Loopback:
    """A cluster in the directory ``var``, with the ports of ``stele up --port-base``."""

    def __init__(self, var: Path, port_base: int) -> None:
        self.var = var
        self.port_base = port_base

    def stele(
        self, *arguments: str, env: Mapping[str, str] = os.environ, exit_code: int = 0
    ) -> str:
        """Run ``stele`` from the release on ``env``'s PYTHONPATH, and return its output."""
        command = [sys.executable, "-P", "-m", "cluster", *arguments, "--var", str(self.var)]
        result = subprocess.run(
            command, env=env, capture_output=True, text=True, check=False, timeout=600
        )
        output = result.stdout + result.stderr
        check(
            result.returncode == exit_code,
            f"{arguments} exited with {result.returncode}:\n{output}",
        )
        return output

    def up(self, config: str, *options: str, env: Mapping[str, str] = os.environ) -> None:
        """Create and start the cluster, without a load balancer."""
        path = self.var.with_suffix(".toml")
        path.write_text(f"{config}\n[edge]\nport = 0\ndrain_s = 0\n", encoding="utf-8")
        base = str(self.port_base)
        self.stele("up", "--port-base", base, "--config", str(path), *options, env=env)

    def url(self, node: str, path: str, *, admin: bool = False) -> str:
        port = self.port_base + 100 * (1 + "ab".index(node[0])) + int(node[1:])
        return f"http://127.0.0.1:{port + 2000 * admin}{path}"

    def status(self, node: str) -> dict[str, Any]:
        return call("GET", self.url(node, "/admin/status", admin=True)).json

    def wait_settled(self, *nodes: str, within_s: float = 180.0) -> None:
        """Wait until these nodes are ready, connected to all peers, and hold no hints."""

        def is_settled(node: str) -> bool:
            try:
                status = self.status(node)
            except (OSError, ValueError):
                return False
            return status["ready"] and not (status["apart"] or status["hints"] or status["fenced"])

        wait_until(lambda: all(map(is_settled, nodes)), within_s)
