"""Deploys a secure cluster on test hosts, breaks it under load, and tells what its clients saw.

Exit codes: 0 if no request failed that may be repeated and every document is as the clients were
told; 1 otherwise; 2 if this machine can't make such hosts. Whatever the code, nothing that was
started still runs.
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
from scripts.hosts.releases import Release, install
from scripts.stage.cluster import ClusterError, wait_until
from scripts.stage.play import PROGRAM, Load, Play, at_work, typed

_OPERATOR: Final = "office"
_FIRST: Final = {"a1": "10.0.0.1", "a2": "10.0.0.2", "a3": "10.0.0.3"}
_COMMAND_WITHIN_S: Final = 120.0
_CUT_S: Final = 6.0
_DOWN_S: Final = 3.0


class Hosts:
    """The hosts, what runs on them, and the operator's.

    Args:
        directory: Has a directory for each host.
    """

    def __init__(self, net: Network, directory: Path, release: Release) -> None:
        self._net = net
        self._directory = directory
        self.release = release
        self._running: dict[str, subprocess.Popen[bytes]] = {}
        #: When the file of each host was made.
        self._sent_ns: dict[str, int] = {}
        self.add(_OPERATOR, "10.0.0.100")

    def add(self, host: str, address: str) -> None:
        self._net.add(host, address)
        (self._directory / host).mkdir()

    def lose(self, host: str) -> None:
        self.end(host, signal.SIGKILL)
        self._net.remove(host)
        shutil.rmtree(self._directory / host)
        # `stele add` has renewed it since it was sent.
        self._sent_ns[host] = self._made(host).stat().st_mtime_ns

    def _made(self, node: str) -> Path:
        """Return the file that the operator has for a node."""
        return self._directory / _OPERATOR / "prod" / f"{node}.stele"

    def type(self, line: str, meanwhile: Callable[[], None] = lambda: None) -> str:
        """Run a command as the operator, and return what it printed on standard output.

        Args:
            line: The command as it is typed.
            meanwhile: What the operator does in another terminal.
        """
        typed(f"$ {line}")
        with subprocess.Popen(
            self._net.on(_OPERATOR, shlex.split(line)),
            cwd=self._directory / _OPERATOR,
            env=self.release.environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        ) as process:
            try:
                meanwhile()
                printed, complaint = process.communicate(timeout=_COMMAND_WITHIN_S)
            except subprocess.TimeoutExpired as error:
                raise ClusterError(f"`{line}` takes longer than {_COMMAND_WITHIN_S:g} s") from error
            finally:
                process.kill()
        typed((printed + complaint).rstrip())
        if process.returncode:
            raise ClusterError(f"`{line}` ended with code {process.returncode}")
        return printed

    def deploy(self, node: str) -> None:
        """Copy a node's file to its host when it is there, as scp would, and run the node."""
        made = self._made(node)
        # A node that is replaced had another one, under the same name.
        sent_ns = self._sent_ns.get(node)
        wait_until(lambda: made.exists() and made.stat().st_mtime_ns != sent_ns, _COMMAND_WITHIN_S)
        typed(f"$ scp prod/{node}.stele {node}:node.stele")
        shutil.copy2(made, self._directory / node / "node.stele")
        self._sent_ns[node] = made.stat().st_mtime_ns
        self.run(node)

    def run(self, host: str) -> None:
        command = ["stele", "run", "node.stele", "--directory", "data"]
        own = self._directory / host
        with (own / "log").open("ab") as log:
            self._running[host] = subprocess.Popen(
                self._net.on(host, command),
                cwd=own,
                env=self.release.environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def end(self, host: str, number: signal.Signals) -> None:
        """Send a signal to the node of a host, and wait for its end."""
        process = self._running.pop(host)
        process.send_signal(number)
        process.wait(_COMMAND_WITHIN_S)

    def close(self) -> None:
        for process in self._running.values():
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait(_COMMAND_WITHIN_S)

    def wait_until_ready(self) -> None:
        """Wait until all nodes that were started serve."""
        wait_until(
            lambda: {name for name, at in self._states() if at == "ready"} >= {*self._running}
        )

    def _states(self) -> list[tuple[str, str]]:
        done = subprocess.run(
            self._net.on(_OPERATOR, ["stele", "--cluster", "prod", "status", "-o", "json"]),
            cwd=self._directory / _OPERATOR,
            env=self.release.environment,
            capture_output=True,
            timeout=_COMMAND_WITHIN_S,
            check=False,
        )
        with suppress(ValueError, KeyError):
            return [(node["id"], node["state"]) for node in json.loads(done.stdout)["nodes"]]
        return []

    @contextmanager
    def clients(self, addresses: Sequence[str]) -> Iterator[Load]:
        """Clients at work on the operator's host."""
        token = self.type("stele --cluster prod token new shop --allow create,read,delete")
        place = self._directory / _OPERATOR
        (place / "shop.token").write_text(token)
        urls = [f"https://{address}:8000" for address in addresses]
        command = [*PROGRAM, *urls, "--token", "shop.token", "--ca", "prod/ca.crt"]
        with at_work(self._net.on(_OPERATOR, command), place, self.release.environment) as load:
            yield load


def _play(net: Network, directory: Path) -> bool:
    """Deploy a cluster, break it and upgrade it. True if its clients noticed nothing."""
    now, later = install(directory / "releases")
    with closing(Hosts(net, directory, now)) as hosts:
        for host, address in _FIRST.items():
            hosts.add(host, address)
        nodes = " ".join(f"--node {host}={address}" for host, address in _FIRST.items())
        hosts.type(f"stele cluster new prod {nodes}")
        for host in _FIRST:
            hosts.deploy(host)
        hosts.wait_until_ready()
        with hosts.clients(list(_FIRST.values())) as load:
            play = Play({"clients": load})
            for what, does in _acts(hosts, net, later):
                play.act(what, does)
            hosts.type("stele --cluster prod status")
            return play.end() and not play.failures


def _acts(hosts: Hosts, net: Network, later: Release) -> list[tuple[str, Callable[[], None]]]:
    """What happens, in this order."""

    def kill() -> None:
        hosts.end("a2", signal.SIGKILL)
        time.sleep(_DOWN_S)
        hosts.run("a2")
        hosts.wait_until_ready()

    def cut() -> None:
        net.cut("a3")
        time.sleep(_CUT_S)
        net.mend("a3")
        hosts.wait_until_ready()

    def add() -> None:
        hosts.add("a4", "10.0.0.4")
        hosts.type("stele --cluster prod add a4=10.0.0.4", partial(hosts.deploy, "a4"))

    def replace() -> None:
        hosts.lose("a2")
        hosts.add("a2", "10.0.0.9")
        hosts.type("stele --cluster prod replace a2=10.0.0.9", partial(hosts.deploy, "a2"))
        hosts.wait_until_ready()

    def upgrade() -> None:
        hosts.release = later
        for node in (*_FIRST, "a4"):
            hosts.end(node, signal.SIGTERM)
            hosts.run(node)
            hosts.wait_until_ready()
        hosts.type("stele --cluster prod upgrade finalize")

    return [
        ("a node is killed", kill),
        ("a host is cut off", cut),
        ("a host is added", add),
        ("a host is lost and replaced", replace),
        ("all nodes are upgraded, one by one, and that is finalized", upgrade),
    ]


def main() -> int:
    # So that it removes the hosts as after Ctrl-C.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with tempfile.TemporaryDirectory(prefix="stele-hosts-") as directory:
        try:
            with network() as net:
                return int(not _play(net, Path(directory)))
        except (NetworkError, ClusterError) as error:
            print(f"hosts: {error}", file=sys.stderr)
            return 2 if isinstance(error, NetworkError) else 1


if __name__ == "__main__":
    sys.exit(main())
