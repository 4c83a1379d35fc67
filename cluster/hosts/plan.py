"""Plans a cluster on several hosts from what an operator types about each node.

    a1=10.0.0.1                         reached at this address, and listens there
    a1=node1.example                    reached by this name, and listens on all addresses
    a1=[fd00::1],region=eu,zone=z1      IPv6 stands in brackets
    a1=0.0.0.0,advertise=203.0.113.7    listens on the one address, and is reached at the other

Rules
-----
1. The ports are the same on every host. Several nodes on one address get ports that follow each
   other.
2. Nodes are of one region unless the operator names others. They need no zones to keep the copies
   of a document apart: those are on different hosts first (``kvnode.topology.claim``).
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
#: Distance of the ports for other nodes and for operators from that for clients.
_RPC, _OPS = 1000, 2000
#: Behind the first port there must be some for further nodes on the same host.
_PORT_BASE_MAX: Final = PORT_MAX - _OPS - 99
_OPERATOR: Final = "operator"
_REGION: Final = "a"
_ZONE: Final = "z1"
_KEYS: Final = ("region", "zone", "weight", "advertise")
_LABEL: Final = "[A-Za-z0-9_]([A-Za-z0-9_-]{0,61}[A-Za-z0-9_])?"
#: Docker names hosts with underscores. What ends in a number is a mistyped address.
_HOST_NAME: Final = re.compile(rf"(?=.{{1,253}}\Z)(?!.*\.\d+\Z){_LABEL}(\.{_LABEL})*")


class Place(NamedTuple):
    """Where one node, or each node of one host, is to run. Empty: not typed."""

    name: str
    #: The address at which others reach it, without brackets.
    host: str
    #: Where it listens, if that is another address.
    listen: str = ""
    region: str = ""
    zone: str = ""
    weight: float = 1.0


class Host(NamedTuple):
    #: The name of the file, without its ending.
    name: str
    nodes: tuple[NodeSettings, ...]
    #: Where they listen, if that is not where others reach them.
    listen: str = ""


def read_place(typed: str) -> Place:
    name, equals, rest = typed.partition("=")
    address, *pairs = rest.split(",")
    if not (name and equals and address):
        raise UsageError(f"{typed!r} names no node and its host; write it as a1=10.0.0.1.")
    if name.partition("-")[0] == _OPERATOR:
        raise UsageError(f"{typed}: files of operators are called so; give the node another name.")
    options: dict[str, str] = {}
    for pair in pairs:
        key, equals, value = pair.partition("=")
        if key not in _KEYS or not value:
            known = ", ".join(f"{one}=..." for one in _KEYS)
            raise UsageError(
                f"{typed}: {pair!r} means nothing here; behind the host stand {known}."
            )
        options[key] = value
    listen = _address(typed, address)
    host = _address(typed, options.get("advertise", address))
    if is_address(host) and ipaddress.ip_address(host).is_unspecified:
        raise UsageError(
            f"{typed}: nobody can call {host}; add the address at which others reach the node, as "
            f"in {name}={address},advertise=10.0.0.1."
        )
    if listen == host:
        # The name of a host often means a loopback address on that host itself.
        listen = "" if is_address(host) or is_loopback(host) else ANY_IPV4
    share = options.get("weight", "1")
    try:
        weight = float(share)
    except ValueError:
        raise UsageError(f"{typed}: {share!r} is no number.") from None
    return Place(name, host, listen, options.get("region", ""), options.get("zone", ""), weight)


def _address(typed: str, text: str) -> str:
    # A name may end in a dot, as the DNS writes it. Certificates have none.
    plain = text[1:-1] if text.startswith("[") and text.endswith("]") else text.removesuffix(".")
    if is_address(plain) or _HOST_NAME.fullmatch(plain):
        return plain
    ports = (
        " The ports are the same on every host: --port-base chooses them." if ":" in text else ""
    )
    raise UsageError(f"{typed}: {text!r} is no address and no name of a host.{ports}")


def read_names(typed: Sequence[str]) -> list[str]:
    """The names and addresses that certificates are to have besides. Raises UsageError.

    ``*.`` stands for any one label, as in certificates.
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
    """The settings of a new cluster, and what each host runs."""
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
    """The settings of a cluster that has run on one host, and is to go on as a secure one.

    Without places, all nodes stay where they are, on the same ports.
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
        # The load balancer of a local cluster stays behind.
        edge=EdgeSettings(drain_s=settings.edge.drain_s),
        node=tuple(
            msgspec.structs.replace(new, joins=old.joins)
            for old, host in zip(settings.node, hosts, strict=True)
            for new in host.nodes
        ),
    )
    return validated(secure, "the plan"), hosts


def joining(settings: ClusterSettings, place: Place, per_host: int = 1) -> Host:
    names = _names(place.name, per_host)
    if known := [node.id for node in settings.node if node.id in names]:
        raise UsageError(
            f"there is a node {known[0]} already; `stele replace {place.name}={place.host}` has it "
            "run on another host."
        )
    for name in names:
        node = newcomer(settings, name, place.region, place.zone, place.weight, place.host)
        settings = msgspec.structs.replace(settings, node=(*settings.node, node))
    return Host(place.name, settings.node[-per_host:], place.listen)


def rehomed(
    settings: ClusterSettings, names: Sequence[str], file: str, place: Place
) -> tuple[ClusterSettings, Host]:
    """The settings of a cluster that lost the host of these nodes, and what runs in its place."""
    every = {
        node.id: msgspec.structs.replace(node, host=place.host) if node.id in names else node
        for node in settings.node
    }
    nodes = tuple(node for name, node in every.items() if name in names)
    if not nodes:
        raise UsageError(f"there is no node {place.name}; there are {', '.join(every)}.")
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
