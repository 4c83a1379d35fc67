"""Finds out at which address other hosts reach this one."""

import ipaddress
import socket
import sys
from collections.abc import Collection
from pathlib import Path
from typing import Final

from cluster.errors import UsageError
from cluster.secure.plan import HostSpec
from kvnode.runtime.paths import exists
from kvnode.security.identity import ANY_IPV4
from kvnode.security.listener import ALL_INTERFACES
from kvnode.topology.settings import is_ip_address, is_loopback

#: The state of a listening socket in /proc/net/tcp.
_LISTEN_STATE: Final = "0A"
#: Connecting a UDP socket sends nothing, so any port will do.
_ANY_PORT: Final = 9


def address_towards(peer: str) -> str:
    """Return the address that this host's route to a peer starts at. Raises UsageError."""
    try:
        family, *_, address = socket.getaddrinfo(peer, _ANY_PORT, type=socket.SOCK_DGRAM)[0]
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect(address)
            return str(probe.getsockname()[0])
    except OSError as error:
        raise UsageError(
            f"this host cannot reach {peer} ({error.strerror}). Check that name or address."
        ) from error


def is_own_address(host: str) -> bool:
    """Return whether a name or an address leads to this host, without NAT."""
    try:
        family, *_, address = socket.getaddrinfo(host, 0, type=socket.SOCK_DGRAM)[0]
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.bind(address)
    except OSError:
        return False
    return True


def check_own_address(own: HostSpec, peers: Collection[str]) -> None:
    """Raise UsageError if the peers, or this host's commands, would not find it at an address."""
    address_towards(own.host)
    if is_loopback(own.host) and not all(map(is_loopback, peers)):
        raise UsageError(f"other hosts cannot reach this one at {own.host}. Pass another address.")
    if not (own.listen_address or is_own_address(own.host)):
        raise UsageError(
            f"{own.host} is not an address of this host. Correct it, or with NAT, pass "
            f"{ANY_IPV4},advertise={own.host}."
        )


def wildcard_for(host: str) -> str:
    """Return the listen address that covers both loopback and an advertised address."""
    return ALL_INTERFACES if ":" in host or not is_ip_address(host) else ANY_IPV4


def find_rival_listener(ports: Collection[int], own: str, wildcard: str) -> str:
    """Return an address that keeps a node from widening its listeners from ``own``, or ""."""
    tables = ("tcp", "tcp6") if wildcard == ALL_INTERFACES else ("tcp",)
    for table in filter(exists, (Path("/proc/net", name) for name in tables)):
        for line in table.read_text(encoding="ascii").splitlines()[1:]:
            _, local, _, state, *_ = line.split()
            digits, _, port = local.partition(":")
            if state != _LISTEN_STATE or int(port, 16) not in ports:
                continue
            words = (int(digits[at : at + 8], 16) for at in range(0, len(digits), 8))
            address = ipaddress.ip_address(b"".join(w.to_bytes(4, sys.byteorder) for w in words))
            if not (address.is_unspecified or str(address) == own):
                return f"{address} port {int(port, 16)}"
    return ""
