"""Installs the third-party programs, and starts a cluster behind HAProxy for them."""

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple
from urllib.parse import urlsplit

from scripts.stage.balancers import running
from scripts.stage.cluster import ClusterError, LocalCluster, call, wait_until
from scripts.stage.ports import free_ports
from scripts.stage.proxy import lossy_proxy

#: ``LocalCluster`` reserves ten ports from its first HTTP port, so the Redis ports lie among them.
PORT_OFFSET: Final = 5
REDIS_ENABLED: Final = f"[redis]\nenabled = true\nport_offset = {PORT_OFFSET}\n"
INSTALLED: Final = Path(sys.prefix) / "programs"
PYTHON: Final = INSTALLED / "python/bin/python"
NODE_MODULES: Final = INSTALLED / "node/node_modules"
#: SnapPass imports distutils, which only setuptools provides since Python 3.12.
_PYTHON_PACKAGES: Final = ("snappass==1.6.2", "setuptools", "redis==8.2.1", "django>=5.2,<5.3")
_NODE_PACKAGES: Final = ("redis@6.4.0", "ioredis@6.2.0", "turbo@2.11.14")
#: The programs that must be on the path, and their Debian packages.
_REQUIRED_PROGRAMS: Final = {
    "cc": "gcc",
    "ccache": "ccache",
    "haproxy": "haproxy",
    "node": "nodejs",
    "npm": "npm",
    "redis-cli": "redis-tools",
}
#: These variables turn off telemetry and update checks.
_NO_TELEMETRY: Final = {
    "DO_NOT_TRACK": "1",
    "NO_UPDATE_NOTIFIER": "1",
    "NPM_CONFIG_UPDATE_NOTIFIER": "false",
    "TURBO_NO_UPDATE_NOTIFIER": "1",
    "TURBO_TELEMETRY_DISABLED": "1",
}
_RUN_TIMEOUT_S: Final = 300.0


class Setting(NamedTuple):
    """The cluster and load balancer that the programs run against."""

    cluster: LocalCluster
    #: The ports of HAProxy, which sends all clients to the first node that is up.
    redis_port: int
    http_port: int
    #: The port of a relay to ``redis_port`` that loses marked replies.
    lossy_port: int
    #: Stops the programs' processes at the end of the run.
    cleanup: ExitStack

    @property
    def redis_url(self) -> str:
        return f"redis://127.0.0.1:{self.redis_port}"

    def directory(self, name: str) -> Path:
        path = self.cluster.directory / name
        path.mkdir()
        return path


def http_port_of(cluster: LocalCluster, node: str) -> int:
    return urlsplit(cluster.http_url(node)).port or 0


def redis_port_of(cluster: LocalCluster, node: str) -> int:
    return http_port_of(cluster, node) + PORT_OFFSET


def environment(variables: Mapping[str, str]) -> dict[str, str]:
    return {**os.environ, **_NO_TELEMETRY, **variables}


def run(*command: str | Path, cwd: Path | None = None, **variables: str) -> str:
    """Run a program, and return its output. Raises ClusterError if it fails."""
    result = subprocess.run(
        command,
        cwd=cwd,
        env=environment(variables),
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=_RUN_TIMEOUT_S,
        check=False,
    )
    if result.returncode:
        raise ClusterError(f"{command[0]} exited with code {result.returncode}:\n{result.stdout}")
    return result.stdout


def install() -> None:
    """Install the packages from PyPI and npm, unless that was done. Raises ClusterError."""
    if missing := [
        package for name, package in _REQUIRED_PROGRAMS.items() if not shutil.which(name)
    ]:
        raise ClusterError(f"programs are missing; run `apt install {' '.join(missing)}`.")
    stamp, wanted = INSTALLED / "installed", "\n".join((*_PYTHON_PACKAGES, *_NODE_PACKAGES))
    if stamp.exists() and stamp.read_text() == wanted:
        return
    print(f"installing the programs into {INSTALLED} ...", flush=True)
    run(sys.executable, "-m", "venv", INSTALLED / "python")
    run(PYTHON, "-m", "pip", "install", "--disable-pip-version-check", *_PYTHON_PACKAGES)
    options = "--no-audit", "--no-fund", "--ignore-scripts"
    run("npm", "install", "--prefix", NODE_MODULES.parent, *options, *_NODE_PACKAGES)
    stamp.write_text(wanted)


@contextmanager
def started(directory: Path) -> Iterator[Setting]:
    """Start a cluster behind HAProxy for the duration of a ``with`` block."""
    config = f"{REDIS_ENABLED}[documents]\ncontent_bytes_max = 1000000\n"
    with closing(LocalCluster(directory, config=config)) as cluster, ExitStack() as cleanup:
        cluster.up()
        redis_port, http_port = free_ports(2)
        file = directory / "haproxy.cfg"
        file.write_text(_proxy(cluster, redis_port, PORT_OFFSET) + _proxy(cluster, http_port, 0))
        cleanup.enter_context(running(["haproxy", "-f", str(file)], directory / "haproxy.log"))
        wait_until(lambda: responds(f"http://127.0.0.1:{http_port}/docs"))
        lossy_port, _ = cleanup.enter_context(lossy_proxy(redis_port, partial(_loses_reply, set())))
        yield Setting(cluster, redis_port, http_port, lossy_port, cleanup)


def responds(url: str) -> bool:
    try:
        return call("GET", url).status == 200
    except OSError:
        return False


def _loses_reply(lost: set[bytes], command: bytes) -> bool:
    """Select a marked command, but not its repeat. That shows whether a client repeats commands."""
    if b"lose-reply:" not in command or command in lost:
        return False
    lost.add(command)
    return True


def _proxy(cluster: LocalCluster, port: int, offset: int) -> str:
    """Return the HAProxy section from docs/redis.md, changed to prefer the first node."""
    lines = [
        f"listen port-{port}",
        f"bind 127.0.0.1:{port}",
        "mode tcp",
        "balance first",
        "option httpchk GET /readyz",
        "option redispatch 1",
        "timeout connect 1s",
        "timeout client 24h",
        "timeout server 24h",
        *(
            f"server {node} 127.0.0.1:{http_port_of(cluster, node) + offset} "
            f"check port {urlsplit(cluster.ops_url(node)).port} inter 500ms"
            for node in cluster.nodes
        ),
    ]
    return "\n  ".join(lines) + "\n"
