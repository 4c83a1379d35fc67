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

from cluster.errors import UsageError
from cluster.planner import (
    Partitioning,
    apply_initial_settings,
    place_node,
    plan_new_node,
)
from kvnode.config.clusterfile import validate_settings
from kvnode.config.ports import PORT_MAX
from kvnode.security.identity import ANY_IPV4
from kvnode.topology.settings import (
    ClusterSettings,
    EdgeSettings,
    NodeSettings,
    ReplicationSettings,
    is_ip_address,
    is_loopback,
)

PORT_BASE_DEFAULT: Final = 8000
NODES_PER_HOST_MAX: Final = 64
#: The offsets of the RPC port and the operations port from the HTTP port.
_RPC_PORT_OFFSET, _OPS_PORT_OFFSET = 1000, 2000
#: Leaves enough ports for further nodes on the same host.
_PORT_BASE_MAX: Final = PORT_MAX - _OPS_PORT_OFFSET - 99
_NAME_PREFIX_RESERVED_FOR_OPERATORS: Final = "operator"
_DEFAULT_REGION: Final = "a"
_DEFAULT_ZONE: Final = "z1"
_HOST_OPTION_NAMES: Final = ("region", "zone", "weight", "advertise")
_DNS_LABEL_PATTERN: Final = "[A-Za-z0-9_]([A-Za-z0-9_-]{0,61}[A-Za-z0-9_])?"
#: Docker allows underscores in host names. A name that ends in a number is a mistyped address.
_HOST_NAME_PATTERN: Final = re.compile(
    rf"(?=.{{1,253}}\Z)(?!.*\.\d+\Z){_DNS_LABEL_PATTERN}(\.{_DNS_LABEL_PATTERN})*"
)


class HostSpec(NamedTuple):
    """A parsed NODE=HOST argument. Options that were not given are empty."""

    name: str
    #: The advertised address, without brackets.
    host: str
    #: The listen address, if it differs from the advertised one.
    listen_address: str = ""
    region: str = ""
    zone: str = ""
    weight: float = 1.0


class Host(NamedTuple):
    """A host and the nodes that it runs."""

    #: The name of the host's node file, without the extension.
    name: str
    nodes: tuple[NodeSettings, ...]
    #: The nodes' listen address, if it differs from the advertised one.
    listen_address: str = ""


def parse_host_spec(argument: str) -> HostSpec:
    """Parse an argument such as ``a1=10.0.0.1,zone=z1``. Raises UsageError."""
    name, equals, rest = argument.partition("=")
    address, *pairs = rest.split(",")
    if not (name and equals and address):
        raise UsageError(f"{argument!r} is not of the form NODE=HOST, such as a1=10.0.0.1.")
    if name.partition("-")[0] == _NAME_PREFIX_RESERVED_FOR_OPERATORS:
        raise UsageError(
            f"{argument}: the node name {name!r} is reserved for operator credentials files. "
            "Choose another node name."
        )
    options: dict[str, str] = {}
    for pair in pairs:
        key, equals, value = pair.partition("=")
        if key not in _HOST_OPTION_NAMES or not value:
            valid_options = ", ".join(f"{option}=..." for option in _HOST_OPTION_NAMES)
            raise UsageError(
                f"{argument}: unknown option {pair!r}. The options after the host are "
                f"{valid_options}."
            )
        options[key] = value
    listen = _parse_address(argument, address)
    host = _parse_address(argument, options.get("advertise", address))
    if is_ip_address(host) and ipaddress.ip_address(host).is_unspecified:
        raise UsageError(
            f"{argument}: peers cannot connect to {host}, because it is a wildcard address. Add "
            "the address at which they reach the node, such as "
            f"{name}={address},advertise=10.0.0.1."
        )
    if listen == host:
        # On the host itself, its name often resolves to a loopback address.
        listen = "" if is_ip_address(host) or is_loopback(host) else ANY_IPV4
    weight_text = options.get("weight", "1")
    try:
        weight = float(weight_text)
    except ValueError:
        raise UsageError(
            f"{argument}: the weight {weight_text!r} is not a number. Use a value such as weight=2."
        ) from None
    return HostSpec(name, host, listen, options.get("region", ""), options.get("zone", ""), weight)


def _parse_address(argument: str, text: str) -> str:
    """Validate an IP address or a host name, and return it without brackets or a final dot.

    ``argument`` is the command-line argument that contains ``text``. The error message quotes it.
    """
    # A fully qualified DNS name may end in a dot, but names in certificates do not.
    bare = text[1:-1] if text.startswith("[") and text.endswith("]") else text.removesuffix(".")
    if is_ip_address(bare) or _HOST_NAME_PATTERN.fullmatch(bare):
        return bare
    port_advice = (
        " Do not include a port: all hosts use the same ports, set with --port-base."
        if ":" in text
        else ""
    )
    raise UsageError(f"{argument}: {text!r} is not an IP address or a host name.{port_advice}")


def parse_certificate_names(arguments: Sequence[str]) -> list[str]:
    """Validate the extra certificate names given with ``--name``. Raises UsageError.

    A name may start with the wildcard ``*.``, which matches any one label.
    """
    wildcard = "*."
    return [
        wildcard * name.startswith(wildcard)
        + _parse_address(f"--name {name}", name.removeprefix(wildcard))
        for name in arguments
        if name
    ]


def plan_secure_cluster(
    cluster_id: str,
    specs: Sequence[HostSpec],
    *,
    per_host: int = 1,
    port_base: int = PORT_BASE_DEFAULT,
    config: Path | None = None,
    like: Partitioning | None = None,
) -> tuple[ClusterSettings, list[Host]]:
    """Return the settings of a new secure cluster, and the nodes of each host."""
    if not 1 <= port_base <= _PORT_BASE_MAX:
        raise UsageError(
            f"--port-base {port_base}: the port base must be from 1 to {_PORT_BASE_MAX}."
        )
    used: Counter[str] = Counter()
    hosts: list[Host] = []
    for spec in specs:
        nodes = []
        for name in _node_ids(spec.name, per_host):
            nodes.append(_node_settings(name, spec, port_base + used[spec.host]))
            used[spec.host] += 1
        hosts.append(Host(spec.name, tuple(nodes), spec.listen_address))
    all_nodes = tuple(node for host in hosts for node in host.nodes)
    return apply_initial_settings(
        ClusterSettings(cluster_id=cluster_id, secure=True, node=all_nodes), config, like
    ), hosts


def plan_secure_cluster_from_local(settings: ClusterSettings) -> tuple[ClusterSettings, list[Host]]:
    """Return the settings and hosts that make a local cluster secure, on the same addresses."""
    # The local cluster's load balancer is not carried over.
    edge = EdgeSettings(drain_s=settings.edge.drain_s)
    secure = msgspec.structs.replace(settings, secure=True, insecure=False, edge=edge)
    return validate_settings(secure, "the plan"), [Host(node.id, (node,)) for node in settings.node]


def plan_new_host(settings: ClusterSettings, spec: HostSpec, per_host: int = 1) -> Host:
    """Return the nodes of a host that is being added. Raises UsageError if a name is taken."""
    names = _node_ids(spec.name, per_host)
    if known := [node.id for node in settings.node if node.id in names]:
        raise UsageError(
            f"node {known[0]} already exists. To move it to another host, run `stele replace "
            f"{spec.name}={spec.host}`."
        )
    for name in names:
        node = plan_new_node(settings, name, spec.region, spec.zone, spec.weight, spec.host)
        settings = msgspec.structs.replace(settings, node=(*settings.node, node))
    return Host(spec.name, settings.node[-per_host:], spec.listen_address)


def plan_new_region(
    settings: ClusterSettings, specs: Sequence[HostSpec], per_host: int
) -> tuple[ClusterSettings, list[Host]]:
    """Return the settings with a region's hosts, and those hosts. Raises UsageError or ConfigError.

    If the settings have the region already, ``specs`` must name exactly its nodes.
    """
    region, hosts = specs[0].region, list[Host]()
    if known := {node.id: node for node in settings.region_nodes(region)}:
        places = {(name, spec.host) for spec in specs for name in _node_ids(spec.name, per_host)}
        if places != {(node.id, node.host) for node in known.values()}:
            listed = " ".join(f"{node.id}={node.host}" for node in known.values())
            raise UsageError(
                f"the cluster file has other nodes for region {region}: {listed}. Name exactly "
                f"those, or stop them and run `stele forget {' '.join(known)}`."
            )
    for spec in specs:
        names = _node_ids(spec.name, per_host)
        for name in (name for name in names if name not in known):
            known[name] = place_node(settings, name, region, spec.zone, spec.weight, spec.host)
            settings = msgspec.structs.replace(settings, node=(*settings.node, known[name]))
        hosts.append(Host(spec.name, tuple(known[name] for name in names), spec.listen_address))
    # The cluster judges the number of nodes, because the file may not have its replication factor.
    single_copy = msgspec.structs.replace(settings, replication=ReplicationSettings(copies=1))
    validate_settings(single_copy, f"region {region}")
    return settings, hosts


def plan_host_replacement(
    settings: ClusterSettings, names: Sequence[str], file: str, spec: HostSpec
) -> tuple[ClusterSettings, Host]:
    """Plan the move of the named nodes to a replacement host.

    Returns the updated cluster settings and the replacement host.
    """
    all_nodes = {
        node.id: msgspec.structs.replace(node, host=spec.host) if node.id in names else node
        for node in settings.node
    }
    nodes = tuple(node for name, node in all_nodes.items() if name in names)
    if not nodes:
        raise UsageError(f"there is no node {spec.name}. The nodes are {', '.join(all_nodes)}.")
    updated = msgspec.structs.replace(settings, node=tuple(all_nodes.values()))
    return validate_settings(updated, spec.name), Host(file, nodes, spec.listen_address)


def _node_ids(name: str, per_host: int) -> list[str]:
    """Return the ids of a host's nodes: ``name`` for a single node, or else name-1, name-2, ..."""
    if not 1 <= per_host <= NODES_PER_HOST_MAX:
        raise UsageError(f"--per-host {per_host}: a host runs 1 to {NODES_PER_HOST_MAX} nodes.")
    return [f"{name}-{n}" for n in range(1, per_host + 1)] if per_host > 1 else [name]


def _node_settings(name: str, spec: HostSpec, port: int) -> NodeSettings:
    return NodeSettings(
        id=name,
        region=spec.region or _DEFAULT_REGION,
        zone=spec.zone or _DEFAULT_ZONE,
        host=spec.host,
        http_port=port,
        rpc_port=port + _RPC_PORT_OFFSET,
        ops_port=port + _OPS_PORT_OFFSET,
        weight=spec.weight,
    )
