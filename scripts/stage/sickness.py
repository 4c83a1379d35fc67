"""Makes running nodes sick: slow, hung or full disks, and lost packets.

Disk faults come from ``sickness.c``, which the nodes preload. They need a C compiler, but no
privileges. Packets are dropped by the kernel, and only in a network namespace that has nothing but
loopback. ``proxy.py`` imitates that loss between nodes, and works anywhere.
"""

import errno
import os
import socket
import struct
import subprocess
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from ipaddress import IPv4Address
from pathlib import Path
from typing import Final, NamedTuple
from unittest.mock import patch

_SOURCE: Final = Path(__file__).with_suffix(".c")
_CONTROL: Final = struct.Struct("5q")
_FIRST_ADDRESS: Final = IPv4Address("127.0.1.1")


class CannotSicken(Exception):
    """This machine cannot inject a fault. The message is a clause that gives the reason."""


class Disk(NamedTuple):
    """How a node's disk behaves. The default is a healthy disk."""

    #: The delay of each fsync.
    sync_ms: int = 0
    #: The delay of each pread. Files that are mapped into memory are not slowed.
    read_ms: int = 0
    #: The errno with which writes fail.
    write_error: int = 0
    #: The free space that the file system reports, or -1 for the true amount.
    free_bytes: int = -1


SLOW_DISK: Final = Disk(sync_ms=300)
HUNG_DISK: Final = Disk(sync_ms=2**62)
FULL_DISK: Final = Disk(write_error=errno.ENOSPC, free_bytes=0)
READ_ONLY_DISK: Final = Disk(write_error=errno.EROFS)


class Sickness:
    """The switches for the faults of each node. ``preloaded`` creates it."""

    def __init__(self, controls: Path, nodes: Sequence[str]) -> None:
        self._controls = controls
        self._addresses = {node: _FIRST_ADDRESS + index for index, node in enumerate(nodes)}
        for node in nodes:
            (controls / node).touch()
            self._set_disk(node, Disk())

    @contextmanager
    def disk(self, node: str, disk: Disk) -> Iterator[None]:
        """Give a node this disk for a while, also across restarts."""
        self._set_disk(node, disk)
        try:
            yield
        finally:
            self._set_disk(node, Disk())

    @contextmanager
    def packet_loss(self, node: str, ports: Iterable[int], percent: int) -> Iterator[None]:
        """Drop a share of a node's packets, in each direction. Raises CannotSicken.

        This affects the connections that the node opens, and those to these ports of the node.
        """
        if not is_network_private():
            raise CannotSicken("packets are dropped only in a namespace: run under `unshare -rn`")
        address, listed = self._addresses[node], ", ".join(map(str, ports))
        chance = f"numgen random mod 100 < {percent}" if percent < 100 else ""
        matches = [f"ip {end} {address}" for end in ("saddr", "daddr")]
        matches += [f"tcp {end} {{ {listed} }}" for end in ("sport", "dport")]
        rules = "".join(f"{match} {chance} drop\n" for match in matches)
        table = f"table ip sick_{node}"
        chain = f"chain arriving {{\ntype filter hook input priority 0\n{rules}}}"
        _run(["nft", "-f", "-"], f"{table} {{\n{chain}\n}}\n")
        try:
            yield
        finally:
            _run(["nft", "-f", "-"], f"delete {table}\n")

    def _set_disk(self, node: str, disk: Disk) -> None:
        address = int(self._addresses[node]) if is_network_private() else 0
        # The node has mapped the file, so it must not be truncated.
        with (self._controls / node).open("r+b") as file:
            file.write(_CONTROL.pack(*disk, address))


@contextmanager
def preloaded(directory: Path, nodes: Sequence[str]) -> Iterator[Sickness]:
    """Let these nodes be made sick, if they start within the block. Raises CannotSicken.

    Their supervisor, if they have one, must start within the block too.
    """
    controls, library = directory.resolve() / "sickness", directory.resolve() / "sickness.so"
    controls.mkdir(exist_ok=True)
    _run(["cc", "-O2", "-shared", "-fPIC", str(_SOURCE), "-o", str(library), "-ldl"])
    with patch.dict(os.environ, LD_PRELOAD=str(library), SICKNESS_CONTROLS=str(controls)):
        yield Sickness(controls, nodes)


def is_network_private() -> bool:
    """Return whether this process has a network namespace without a route to anywhere."""
    # A new namespace may also have the kernel's tunnel devices, but they are down.
    routes = Path("/proc/net/route").read_text(encoding="ascii").splitlines()[1:]
    names = [name for _, name in socket.if_nameindex()]
    return not routes and not any(name.startswith(("eth", "en", "wl")) for name in names)


def _run(command: list[str], text: str = "") -> None:
    try:
        result = subprocess.run(command, input=text, capture_output=True, text=True, check=False)
    except FileNotFoundError as error:
        raise CannotSicken(f"there is no {command[0]} command") from error
    if result.returncode != 0:
        raise CannotSicken(f"{command[0]} failed: {result.stderr.strip()}")
