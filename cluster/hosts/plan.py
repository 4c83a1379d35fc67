"""Plans a cluster on several hosts from the operator's NODE=HOST arguments.

    a1=10.0.0.1                         listens on this address, and is reached there
    a1=node1.example                    reached by this name, and listens on all addresses
    a1=[fd00::1],region=eu,zone=z1      an IPv6 address goes in brackets
    a1=0.0.0.0,advertise=203.0.113.7    listens on the first address, and is reached at the second

Rules
-----
1. All hosts use the same ports. Several nodes on one address get consecutive ports.
2. All nodes are in one region unless the operator specifies regions. Zones are optional, because
   replicas are placed on different hosts anyway (``kvnode.topology.claim``).
"""

import ipaddress
import re
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from cluster.config.topology import PORT_MAX, newcomer, planned, validated
from cluster.errors import UsageError
from kvnode.security.identity import ANY_IPV4
from kvnode.topology.settings import (
    ClusterSettings,
    EdgeSettings,
    NodeSettings,
    is_address,
    is_loopback,
)

PORT_BASE_DEFAULT: Final = 8000
PER_HOST_MAX: Final = 64
#: The offsets of the RPC port and the operations port from the HTTP port.
_RPC, _OPS = 1000, 2000
#: Leaves enough ports for further nodes on the same host.
_PORT_BASE_MAX: Final = PORT_MAX - _OPS - 99
_OPERATOR: Final = "operator"
_REGION: Final = "a"
_ZONE: Final = "z1"
_KEYS: Final = ("region", "zone", "weight", "advertise")
_LABEL: Final = "[A-Za-z0-9_]([A-Za-z0-9_-]{0,61}[A-Za-z0-9_])?"
#: Docker allows underscores in host names. A name that ends in a number is a mistyped address.
_HOST_NAME: Final = re.compile(rf"(?=.{{1,253}}\Z)(?!.*\.\d+\Z){_LABEL}(\.{_LABEL})*")


class Place(NamedTuple):
    """A parsed NODE=HOST argument. Options that were not given are empty."""

    name: str
    #: The advertised address, without brackets.
    host: str
    #: The listen address, if it differs from the advertised one.
    listen: str = ""
    region: str = ""
    zone: str = ""
    weight: float = 1.0


class Host(NamedTuple):
    """A host and the nodes that it runs."""

    #: The name of the host's node file, without the extension.
    name: str
    nodes: tuple[NodeSettings, ...]
    #: The nodes' listen address, if it differs from the advertised one.
    listen: str = ""


def read_place(typed: str) -> Place:
    """Parse a NODE=HOST argument with its options. Raises UsageError."""
    name, equals, rest = typed.partition("=")
    address, *pairs = rest.split(",")
    if not (name and equals and address):
        raise UsageError(f"{typed!r} is not of the form NODE=HOST, such as a1=10.0.0.1.")
    if name.partition("-")[0] == _OPERATOR:
        raise UsageError(
            f"{typed}: this name is reserved for operator files. Choose another node name."
        )
    options: dict[str, str] = {}
    for pair in pairs:
        key, equals, value = pair.partition("=")
        if key not in _KEYS or not value:
            known = ", ".join(f"{one}=..." for one in _KEYS)
            raise UsageError(
                f"{typed}: unknown option {pair!r}. The options after the host are {known}."
            )
        options[key] = value
    listen = _address(typed, address)
    host = _address(typed, options.get("advertise", address))
    if is_address(host) and ipaddress.ip_address(host).is_unspecified:
        raise UsageError(
            f"{typed}: peers cannot connect to {host}. Add the address at which they reach the "
            f"node, such as {name}={address},advertise=10.0.0.1."
        )
    if listen == host:
        # On the host itself, its name often resolves to a loopback address.
        listen = "" if is_address(host) or is_loopback(host) else ANY_IPV4
    share = options.get("weight", "1")
    try:
        weight = float(share)
    except ValueError:
        raise UsageError(f"{typed}: the weight {share!r} is not a number.") from None
    return Place(name, host, listen, options.get("region", ""), options.get("zone", ""), weight)


def _address(typed: str, text: str) -> str:
    # A fully qualified DNS name may end in a dot, but names in certificates do not.
    plain = text[1:-1] if text.startswith("[") and text.endswith("]") else text.removesuffix(".")
    if is_address(plain) or _HOST_NAME.fullmatch(plain):
        return plain
    ports = (
        " Do not include a port: all hosts use the same ports, set with --port-base."
        if ":" in text
        else ""
    )
    raise UsageError(f"{typed}: {text!r} is not an IP address or a host name.{ports}")


def read_names(typed: Sequence[str]) -> list[str]:
    """Validate the extra certificate names given with ``--name``. Raises UsageError.

    A name may start with the wildcard ``*.``, which matches any one label.
    """
    wild = "*."
    return [
        wild * one.startswith(wild) + _address(f"--name {one}", one.removeprefix(wild))
        for one in typed
        if one
    ]


def plan(
    cluster_id: str,
    places: Sequence[Place],
    *,
    per_host: int = 1,
    port_base: int = PORT_BASE_DEFAULT,
    config: Path | None = None,
) -> tuple[ClusterSettings, list[Host]]:
    """Return the settings of a new secure cluster, and the nodes of each host."""
    if not 1 <= per_host <= PER_HOST_MAX:
        raise UsageError(f"--per-host {per_host}: a host runs 1 to {PER_HOST_MAX} nodes.")
    if not 1 <= port_base <= _PORT_BASE_MAX:
        raise UsageError(f"--port-base {port_base}: it must be from 1 to {_PORT_BASE_MAX}.")
    used: Counter[str] = Counter()
    hosts: list[Host] = []
    for place in places:
        nodes = []
        for name in _names(place.name, per_host):
            nodes.append(_node(name, place, port_base + used[place.host]))
            used[place.host] += 1
        hosts.append(Host(place.name, tuple(nodes), place.listen))
    every = tuple(node for host in hosts for node in host.nodes)
    return planned(ClusterSettings(cluster_id=cluster_id, secure=True, node=every), config), hosts


def moved(
    settings: ClusterSettings, places: Sequence[Place], *, port_base: int = PORT_BASE_DEFAULT
) -> tuple[ClusterSettings, list[Host]]:
    """Return the settings and hosts for converting a local cluster into a secure one.

    If ``places`` is empty, all nodes keep their addresses and ports.
    """
    of = {place.name: place for place in places}
    names = [node.id for node in settings.node]
    if places and set(of) != set(names):
        raise UsageError(
            "--from needs a --node for each node of that cluster, under its old name: "
            f"{', '.join(names)}."
        )
    hosts = [Host(node.id, (node,)) for node in settings.node]
    if places:
        as_before = [
            of[one.id]._replace(region=one.region, zone=one.zone, weight=one.weight)
            for one in settings.node
        ]
        _, hosts = plan(settings.cluster_id, as_before, port_base=port_base)
    secure = msgspec.structs.replace(
        settings,
        secure=True,
        insecure=False,
        # The local cluster's load balancer is not carried over.
        edge=EdgeSettings(drain_s=settings.edge.drain_s),
        node=tuple(
            msgspec.structs.replace(new, joins=old.joins)
            for old, host in zip(settings.node, hosts, strict=True)
            for new in host.nodes
        ),
    )
    return validated(secure, "the plan"), hosts


def joining(settings: ClusterSettings, place: Place, per_host: int = 1) -> Host:
    """Return the nodes of a host that is being added. Raises UsageError if a name is taken."""
    names = _names(place.name, per_host)
    if known := [node.id for node in settings.node if node.id in names]:
        raise UsageError(
            f"node {known[0]} already exists. To move it to another host, run `stele replace "
            f"{place.name}={place.host}`."
        )
    for name in names:
        node = newcomer(settings, name, place.region, place.zone, place.weight, place.host)
        settings = msgspec.structs.replace(settings, node=(*settings.node, node))
    return Host(place.name, settings.node[-per_host:], place.listen)


def rehomed(
    settings: ClusterSettings, names: Sequence[str], file: str, place: Place
) -> tuple[ClusterSettings, Host]:
    """Move the named nodes to a replacement host. Returns the new settings and that host."""
    every = {
        node.id: msgspec.structs.replace(node, host=place.host) if node.id in names else node
        for node in settings.node
    }
    nodes = tuple(node for name, node in every.items() if name in names)
    if not nodes:
        raise UsageError(f"there is no node {place.name}. The nodes are {', '.join(every)}.")
    wanted = msgspec.structs.replace(settings, node=tuple(every.values()))
    return validated(wanted, place.name), Host(file, nodes, place.listen)


def _names(name: str, per_host: int) -> list[str]:
    return [f"{name}-{n}" for n in range(1, per_host + 1)] if per_host > 1 else [name]


def _node(name: str, place: Place, port: int) -> NodeSettings:
    return NodeSettings(
        id=name,
        region=place.region or _REGION,
        zone=place.zone or _ZONE,
        host=place.host,
        http_port=port,
        rpc_port=port + _RPC,
        ops_port=port + _OPS,
        weight=place.weight,
    )
