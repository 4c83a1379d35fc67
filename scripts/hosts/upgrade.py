"""Upgrades a cluster of the last release under load, rolls it back, upgrades it and finalizes.

Every acknowledged create and delete is read back from all replicas at the end. Run it with
``make upgrade-check``; it needs the git history.
"""

import argparse
import base64
import os
import subprocess
import sys
import threading
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from http.client import HTTPException
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from scripts.hosts.loopback import Loopback, check, say
from scripts.hosts.releases import RELEASED, install_released
from scripts.stage.cluster import Answer, ClusterError, call, wait_until

_LARGE: Final = "\n[documents]\ncontent_bytes_max = 100000\n"


class Nodes(Loopback):
    """Nodes that are started individually, so that each can run a different release."""

    def __init__(self, var: Path, port_base: int, regions: int) -> None:
        super().__init__(var, port_base)
        self.names = [f"{region}{number}" for region in "ab"[:regions] for number in (1, 2, 3)]
        self._running: dict[str, subprocess.Popen[bytes]] = {}

    def start(self, node: str, env: Mapping[str, str]) -> subprocess.Popen[bytes]:
        options = {
            "--cluster-file": self.var / "cluster.toml",
            "--secret-file": self.var / "cluster.secret",
            "--directory": self.var / "nodes" / node,
            "--node": node,
        }
        arguments = [str(part) for option in options.items() for part in option]
        with self.log(node).open("wb") as log:
            command = [sys.executable, "-P", "-m", "kvnode", "run", *arguments]
            self._running[node] = subprocess.Popen(command, env=env, stdout=log, stderr=log)
        return self._running[node]

    def log(self, node: str) -> Path:
        return self.var / f"{node}.out"

    def stop(self, *nodes: str) -> None:
        for process in [self._running.pop(node) for node in nodes or [*self._running]]:
            process.terminate()
            process.wait(300)

    def roll(self, env: Mapping[str, str], *nodes: str) -> None:
        """Restart nodes one at a time, with the release of ``env``."""
        for node in nodes:
            self.stop(node)
            self.start(node, env)
            self.wait_settled(node)


class Load(threading.Thread):
    """Creates documents through all nodes in turn, and deletes every fifth one."""

    def __init__(self, nodes: Nodes) -> None:
        super().__init__()
        self._nodes = nodes
        self._stopping = threading.Event()
        #: By id, the acknowledged content; None after an acknowledged delete.
        self.expected: dict[str, str | None] = {}
        self.failed = 0

    def run(self) -> None:
        for number in count():
            if self._stopping.wait(0.1):
                return
            names = self._nodes.names
            node, content = names[number % len(names)], f"document {number}"
            created = self._send("POST", node, "", {"content": content})
            if created is None:
                continue
            document = created.json["id"]
            if number % 5:
                self.expected[document] = content
            elif self._send("DELETE", node, f"/{document}"):
                self.expected[document] = None

    def _send(self, method: str, node: str, path: str, body: object = None) -> Answer | None:
        with suppress(OSError, HTTPException):
            response = call(method, self._nodes.url(node, f"/documents{path}?w=quorum"), body)
            if response.status < 300:
                return response
        self.failed += 1
        return None

    def end(self) -> None:
        self._stopping.set()
        self.join()


def _send_new_feature_requests(nodes: Nodes, node: str) -> dict[str, Answer]:
    """Send one request for each feature that needs the new format."""
    url = nodes.url(node, "/documents")
    first, second = (call("POST", f"{url}?w=quorum", {"content": "x"}).json["id"] for _ in "12")
    binary = {"content": base64.b64encode(b"\xff\x00").decode(), "encoding": "base64"}
    return {
        "erase": call("DELETE", f"{url}/{first}?erase=true"),
        "take": call("POST", f"{url}/{second}/take"),
        "binary content": call("POST", url, binary),
        "attributes": call("POST", url, {"content": "x", "attributes": {"media_type": "a/b"}}),
        "large content": call("POST", url, {"content": "x" * 50_000}),
    }


def _check_rejected(nodes: Nodes, node: str, *, large: bool) -> None:
    for name, response in _send_new_feature_requests(nodes, node).items():
        if name != "large content" or large:
            has_remedy = response.status == 409 and b"stele upgrade finalize" in response.body
            check(has_remedy, f"{name} before finalizing: {response.status} {response.body!r}")


def _check_documents(nodes: Nodes, expected: Mapping[str, str | None]) -> None:
    for node in nodes.names[::3]:
        remaining = dict(expected)

        def has_all(node: str = node, remaining: dict[str, str | None] = remaining) -> bool:
            for document, content in list(remaining.items()):
                response = call("GET", nodes.url(node, f"/documents/{document}?r=all"))
                found = response.json["content"] if response.status == 200 else response.status
                if found == (410 if content is None else content):
                    del remaining[document]
            return not remaining

        try:
            wait_until(has_all)
        except ClusterError as error:
            raise ClusterError(
                f"{node} lacks {len(remaining)} writes: {[*remaining][:5]}"
            ) from error


def _upgrade(nodes: Nodes, old: Mapping[str, str]) -> None:
    new, first, last = os.environ, nodes.names[::3], nodes.names[-1]
    rest = [node for node in nodes.names if node not in first]
    say(nodes.stele("upgrade", "finalize", exit_code=1))
    say("== upgrading node by node")
    nodes.roll(new, *first)
    _check_rejected(nodes, "a1", large=False)
    rejected = nodes.stele("upgrade", "finalize", exit_code=1)
    check(", ".join(rest) in rejected, f"the outdated nodes are not named: {rejected}")
    say(rejected)
    nodes.roll(new, *rest)
    say("== rolling back")
    nodes.roll(old, *nodes.names)
    say("== upgrading again")
    nodes.roll(new, *nodes.names[:-1])
    nodes.stop(last)
    rejected = nodes.stele("upgrade", "finalize", exit_code=1)
    check(f"No connection to {last}" in rejected, f"the node that is down is not named: {rejected}")
    say(rejected)
    with (nodes.var / "cluster.toml").open("a", encoding="utf-8") as cluster_file:
        cluster_file.write(_LARGE)
    nodes.start(last, new)
    nodes.wait_settled(*nodes.names)
    _check_rejected(nodes, last, large=True)
    say(nodes.stele("upgrade", "status"))
    say(nodes.stele("upgrade", "finalize"))
    for name, response in _send_new_feature_requests(nodes, last).items():
        check(
            response.status < 300, f"{name} after finalizing: {response.status} {response.body!r}"
        )


def _check_locked_out(nodes: Nodes, old: Mapping[str, str]) -> None:
    """Check that the old release can neither open finalized data nor join with an empty disk."""
    cluster_file = nodes.var / "cluster.toml"
    cluster_file.write_text(cluster_file.read_text("utf-8").replace(_LARGE, ""), "utf-8")
    nodes.stop("a2")
    code = nodes.start("a2", old).wait(300)
    output = nodes.log("a2").read_text("utf-8")
    check(code and "format version 5" in output, f"the old release exited with {code}: {output}")
    say(f"== the old release on finalized data\n{output.splitlines()[-1]}")
    directory = nodes.var / "nodes" / "a2"
    directory.rename(nodes.var / "a2-lost")
    create = [sys.executable, "-P", "-m", "kvnode.storage", "--cluster-file", str(cluster_file)]
    subprocess.run([*create, "--node", "a2", "--directory", directory], env=old, check=True)
    nodes.start("a2", old)
    wait_until(lambda: "stele upgrade finalize" in nodes.log("a2").read_text("utf-8"), 300.0)
    lines = nodes.log("a2").read_text("utf-8").splitlines()
    say(
        f"== the old release on an empty disk\n{next(line for line in lines if 'finalize' in line)}"
    )
    nodes.roll(os.environ, "a2")
    nodes.wait_settled(*nodes.names)
    view = call("GET", nodes.url("a2", "/admin/upgrade", admin=True)).json
    check({node["format"] for node in view["nodes"]} == {5}, f"a2 has not caught up: {view}")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--port-base", type=int, default=18_000, help="First port to use.")
    parser.add_argument("--regions", type=int, choices=(1, 2), default=2, help="Number of regions.")
    parser.add_argument("--releases", type=Path, help="Directory that caches the built release.")
    arguments = parser.parse_args()
    with ExitStack() as stack:
        directory = Path(stack.enter_context(TemporaryDirectory(prefix="stele-upgrade-")))
        old = install_released(arguments.releases or directory).environment
        nodes = Nodes(directory / "var", arguments.port_base, arguments.regions)
        say(f"== a cluster of {RELEASED}: {', '.join(nodes.names)}")
        nodes.up("", "--nodes", "3", "--regions", str(arguments.regions), env=old)
        nodes.stele("down", env=old)
        stack.callback(nodes.stop)
        for node in nodes.names:
            nodes.start(node, old)
        nodes.wait_settled(*nodes.names)
        load = Load(nodes)
        load.start()
        stack.callback(load.end)
        _upgrade(nodes, old)
        load.end()
        _check_documents(nodes, load.expected)
        say(f"== all {len(load.expected)} acknowledged writes were read back")
        _check_locked_out(nodes, old)
    deleted = [*load.expected.values()].count(None)
    say(
        f"Nothing lost: {len(load.expected) - deleted} documents are there and {deleted} stay "
        f"deleted. {load.failed} requests failed, including those sent to stopped nodes."
    )
    return 0


if __name__ == "__main__":
    sys.exit(main())
