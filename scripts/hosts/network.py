"""Test hosts on one machine: network namespaces, each with its own address.

A bridge in a separate namespace connects them. The machine itself has no link to them, so their
addresses cannot collide with its own.
"""

import os
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from shutil import which
from typing import Final

_SWITCH: Final = "switch"
_TABLE: Final = "stele_cut"


class NetworkError(Exception):
    """The test hosts could not be created. The message is a complete sentence."""


def missing() -> str:
    """Return why this machine cannot create test hosts, or "" if it can."""
    for program, package in (("ip", "iproute2"), ("nft", "nftables")):
        if which(program) is None:
            return f"{program} is not installed (Debian's package {package})"
    if os.geteuid() != 0:
        return "only root may create network namespaces"
    name = f"stele{os.getpid()}-try"
    if _try_run(["ip", "netns", "add", name]):
        return "this system does not allow network namespaces"
    _try_run(["ip", "netns", "del", name])
    return ""


class Network:
    """A set of test hosts on one bridge."""

    def __init__(self) -> None:
        self._prefix = f"stele{os.getpid()}-"
        self._hosts: set[str] = set()
        self._port_count = 0

    def open(self) -> None:
        switch = self._namespace(_SWITCH)
        _run("ip", "netns", "add", switch)
        _run("ip", "-n", switch, "link", "add", "bridge", "type", "bridge")
        _run("ip", "-n", switch, "link", "set", "bridge", "up")

    def add(self, name: str, address: str) -> None:
        """Add a host. ``address`` is in 10.0.0.0/24."""
        namespace, port = self._namespace(name), f"p{self._port_count}"
        _run("ip", "netns", "add", namespace)
        self._hosts.add(name)
        self._port_count += 1
        switch = ("-n", self._namespace(_SWITCH))
        _run("ip", *switch, "link", "add", port, "type", "veth", "peer", "eth0", "netns", namespace)
        _run("ip", *switch, "link", "set", port, "master", "bridge", "up")
        _run("ip", "-n", namespace, "addr", "add", f"{address}/24", "dev", "eth0")
        for link in ("eth0", "lo"):
            _run("ip", "-n", namespace, "link", "set", link, "up")

    def on(self, name: str, command: Sequence[str | Path]) -> list[str]:
        """Return a command line that executes ``command`` on a host, keeping the same pid."""
        return ["ip", "netns", "exec", self._namespace(name), *map(str, command)]

    def namespace_file(self, name: str) -> Path:
        """Return the file by which another program can join a host's namespace."""
        return Path("/run/netns", self._namespace(name))

    def cut(self, name: str) -> None:
        """Silently drop every packet that arrives at a host."""
        chain = "type filter hook input priority 0; policy accept;"
        rules = f'table inet {_TABLE} {{\nchain input {{\n{chain}\niif "eth0" drop\n}}\n}}\n'
        subprocess.run(self.on(name, ["nft", "-f", "-"]), input=rules, text=True, check=True)

    def reconnect(self, name: str) -> None:
        """Undo ``cut``, so that the host receives packets again."""
        subprocess.run(self.on(name, ["nft", "delete", "table", "inet", _TABLE]), check=True)

    def remove(self, name: str) -> None:
        """Remove a host. Its processes must have exited."""
        self._hosts.discard(name)
        _try_run(["ip", "netns", "del", self._namespace(name)])

    def close(self) -> None:
        for name in list(self._hosts):
            self.remove(name)
        _try_run(["ip", "netns", "del", self._namespace(_SWITCH)])

    def _namespace(self, name: str) -> str:
        return self._prefix + name


@contextmanager
def network() -> Iterator[Network]:
    """Create an empty network, and remove it when the block exits. Raises NetworkError."""
    if reason := missing():
        raise NetworkError(f"{reason}, so the test hosts cannot be created.")
    created = Network()
    try:
        created.open()
        yield created
    finally:
        created.close()


def _run(*command: str) -> None:
    if error := _try_run(command):
        raise NetworkError(f"`{' '.join(command)}` failed: {error}.")


def _try_run(command: Sequence[str]) -> str:
    """Run a command, and return its error output if it fails, or else ""."""
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    return (result.stderr.strip() or str(result.returncode)) if result.returncode else ""
