"""Reads and checks the cluster file, and plans the nodes and settings of a new cluster.

Rules
-----
1. Reading is strict. Unknown keys and values out of bounds are refused at start, never ignored or
   clamped. Otherwise a misspelt retention time would be replaced by the default, and data would be
   deleted too early.
2. A refusal names the place in the file, and what is allowed there (``cluster.config.tomlfile``).
3. CONFIG overrides settings once, when the cluster is created. After that only the cluster file
   counts, so two starts can't differ by what was typed.
4. Rules about several values (quorums within the copies, distinct ports, loopback only) are checked
   in one place, ``_complaints``, for planned and for edited files alike.
"""

import json
import math
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from itertools import chain, count
from operator import attrgetter
from pathlib import Path
from typing import Final

import msgspec

from cluster.config.tomlfile import explain, line_of, parsed, read_text
from cluster.edge.policy import listeners
from cluster.errors import UsageError
from kvnode.topology.formats import NEWEST_FORMAT
from kvnode.topology.settings import (
    NODES_MAX,
    PARTITIONS_MAX,
    REGIONS_MAX,
    AuthSettings,
    ClusterSettings,
    EdgeSettings,
    NodeSettings,
    ReplicationSettings,
    is_loopback,
    is_network,
)
from kvnode.views.cluster import EDGE

#: One zone for each of three replicas. More zones would add no safety.
ZONES: Final = 3
REGIONS: Final = "abcdefgh"
PORT_MAX: Final = 65_535
#: The minimum number of partitions per node. Each partition has several replicas.
_PARTITIONS_A_NODE: Final = 2.5
#: The offsets from PORT_BASE of the load balancer's ports and of the first region's ports.
_EDGE, _NODES = 80, 100
#: The minimum distance between the ports of two regions, and of two kinds of listener.
_REGION_PORTS, _LISTENER_PORTS = 100, 1000
#: The tables that a node file or an operator file adds to a cluster file.
CREDENTIALS_TABLES: Final = ("trust", "credentials")
#: Matches the key that a validation message starts with.
_ABOUT: Final = re.compile(r"(?P<key>[a-z_]+\.[a-z_]+) = ")
#: A host, a port, and a description of the listener.
Listening = tuple[str, int, str]


def read_cluster_file(path: Path) -> ClusterSettings:
    """Read and validate the settings in a cluster file, node file or operator file."""
    text = read_text(path)
    raw = parsed(text, path)
    for table in CREDENTIALS_TABLES:
        raw.pop(table, None)
    return _checked(raw, str(path), text)


def node_named(settings: ClusterSettings, name: str) -> NodeSettings:
    """Return the settings of the node with this id. Raises UsageError if there is none."""
    for node in settings.node:
        if node.id == name:
            return node
    known = ", ".join(node.id for node in settings.node)
    raise UsageError(f"the cluster file has no node {name!r}. Its nodes are {known}.")


def plan_cluster(
    *, cluster_id: str, nodes: int, regions: int, port_base: int, config: Path | None
) -> ClusterSettings:
    """Return the settings of a new local cluster with ``nodes`` nodes in each region.

    Region a uses the ports from ``port_base`` + 101 (HTTP), + 1101 (RPC) and + 2101 (operations).
    Each further region is 100 higher. These ranges grow if they are too small for the nodes.
    """
    if not 1 <= regions <= REGIONS_MAX:
        raise UsageError(f"REGIONS={regions}: a cluster has 1 to {REGIONS_MAX} regions.")
    most = NODES_MAX // regions
    if not 1 <= nodes <= most:
        more = "" if regions == 1 else f", because a cluster has at most {NODES_MAX}"
        raise UsageError(f"NODES={nodes}: a region has 1 to {most} nodes{more}.")
    block = _rounded_up(nodes + 1, _REGION_PORTS)
    apart = _rounded_up(_NODES + block * regions, _LISTENER_PORTS)
    highest = PORT_MAX - (2 * apart + _NODES + block * (regions - 1) + nodes)
    if not 1 <= port_base <= highest:
        raise UsageError(
            f"PORT_BASE={port_base}: {regions} x {nodes} nodes need a port base from 1 to "
            f"{highest}."
        )
    first = port_base + _NODES
    members = [
        NodeSettings(
            id=f"{region}{number}",
            region=region,
            zone=f"z{(number - 1) % ZONES + 1}",
            http_port=port,
            rpc_port=port + apart,
            ops_port=port + 2 * apart,
        )
        for place, region in enumerate(REGIONS[:regions])
        for number in range(1, nodes + 1)
        for port in [first + block * place + number]
    ]
    port = port_base + _EDGE
    edge = EdgeSettings(port=port, admin_port=port + 2 * apart)
    return planned(ClusterSettings(cluster_id=cluster_id, edge=edge, node=tuple(members)), config)


def planned(settings: ClusterSettings, config: Path | None) -> ClusterSettings:
    """Choose a new cluster's replication factor and partition count, then apply ``config``.

    The partition count cannot be changed later, and data is balanced in whole partitions, so a
    large region starts with more of them.
    """
    sizes = Counter(node.region for node in settings.node).values()
    # With fewer nodes than the default replication factor, the user wants a small cluster.
    copies = min(ReplicationSettings().copies, *sizes)
    partitions = ReplicationSettings().partitions
    while partitions < PARTITIONS_MAX and partitions < _PARTITIONS_A_NODE * max(sizes):
        partitions *= 2
    replication = ReplicationSettings(copies=copies, partitions=partitions)
    plan = msgspec.structs.replace(settings, replication=replication, initial_format=NEWEST_FORMAT)
    # Validate the arguments first, so that their errors are not blamed on the config file.
    found = validated(plan, "the plan")
    return overridden(found, config) if config else found


def newcomer(
    settings: ClusterSettings,
    name: str,
    region: str | None = None,
    zone: str | None = None,
    weight: float = 1.0,
    host: str | None = None,
) -> NodeSettings:
    """Return the settings for a node that is being added to a cluster.

    On loopback, the ports are derived from the number in the node's name if they are free. A node
    that returns under its old name thus gets its old ports, where its peers expect it. By default
    the region is derived from the name, the zone is the one with the fewest nodes, and the host is
    that of the region's last node.
    """
    if any(node.id == name for node in settings.node):
        raise UsageError(f"node {name} already exists. Choose another name.")
    regions = settings.region_names
    of = regions if len(regions) == 1 else [one for one in regions if name.startswith(one)]
    chosen = region or max(of, key=len, default="")
    its = settings.region_nodes(chosen)
    if not its:
        raise UsageError(
            f"cannot tell which region {name} is for. Pass --region, or append ,region=NAME to "
            f"its host. The regions are {', '.join(regions)}."
        )
    count_of = Counter(node.zone for node in its)
    host = host or its[-1].host
    there = [node for node in settings.node if node.host == host]
    taken = {port for node in there for port in node.ports}
    taken |= {port for _, port, _ in (*of_redis(settings, there), *of_edge(settings))}
    # All hosts use the same ports. Several nodes on one host get consecutive ports.
    by_port = attrgetter("http_port")
    last = max((node for node in there if node in its), key=by_port, default=None)
    first = last or min(settings.node, key=by_port)
    planned = number_of(name) - number_of(first.id) if last and is_loopback(host) else 0
    http_port, rpc_port, ops_port = next(
        ports
        for step in chain([planned], count())
        if taken.isdisjoint(ports := [port + step for port in first.ports])
        and settings.redis.port(ports[0]) not in taken
    )
    node = NodeSettings(
        id=name,
        region=chosen,
        zone=zone or min(count_of, key=lambda one: count_of[one]),
        weight=weight,
        host=host,
        http_port=http_port,
        rpc_port=rpc_port,
        ops_port=ops_port,
        joins=True,
    )
    with_it = msgspec.structs.replace(settings, node=(*settings.node, node))
    return validated(with_it, f"node {name}").node[-1]


def of_nodes(nodes: Iterable[NodeSettings]) -> Iterator[Listening]:
    """Yield the HTTP, RPC and operations port of each node."""
    for node in nodes:
        for name in ("http_port", "rpc_port", "ops_port"):
            yield node.host, getattr(node, name), f"{name} of node {node.id}"


def of_redis(settings: ClusterSettings, nodes: Iterable[NodeSettings]) -> Iterator[Listening]:
    """Yield the Redis port of each node, if that protocol is enabled."""
    for node in nodes:
        port = settings.redis.port(node.http_port)
        if port is not None:
            yield node.host, port, f"the Redis port of node {node.id}"


def of_edge(settings: ClusterSettings) -> Iterator[Listening]:
    """Yield the load balancer's ports, if it is enabled."""
    if settings.edge.port:
        for one in listeners(settings):
            yield settings.edge.host, one.port, one.name
        yield settings.edge.host, settings.edge.admin_port, "edge.admin_port"


def number_of(name: str) -> int:
    """Return the number at the end of a node's name, or 0 if there is none."""
    return int(name[len(name.rstrip("0123456789")) :] or 0)


def overridden(settings: ClusterSettings, config: Path) -> ClusterSettings:
    """Return the settings with the overrides from a ``--config`` file applied."""
    text = read_text(config)
    overrides = parsed(text, config)
    for key, instead in (("node", "NODES"), ("cluster_id", "the cluster file")):
        if key in overrides:
            raise UsageError(
                f"{config}: {key} cannot be set here, because it comes from {instead}. Remove it."
            )
    return with_tables(settings, overrides, str(config), text)


def following(
    own: Mapping[str, object], before: ClusterSettings, now: ClusterSettings, source: str
) -> ClusterSettings:
    """Apply a change of the cluster's settings to one host's file, keeping its own overrides.

    ``own`` holds the tables in the host's file. A value that differs from ``before`` is an
    override.
    """
    old = before.tables
    kept = {
        name: {key: value for key, value in table.items() if value != old[name].get(key)}
        for name, table in own.items()
        if name in old and isinstance(table, dict)
    }
    return with_tables(now, kept, source) if any(kept.values()) else now


def with_tables(
    settings: ClusterSettings, tables: Mapping[str, object], source: str, text: str = ""
) -> ClusterSettings:
    """Return the settings with some keys replaced. ``source`` names their origin in errors."""
    merged = msgspec.to_builtins(settings)
    for name, table in tables.items():
        known = merged.get(name)
        merged[name] = (
            known | table if isinstance(known, dict) and isinstance(table, dict) else table
        )
    return _checked(merged, source, text)


def validated(settings: ClusterSettings, source: str) -> ClusterSettings:
    """Return the settings if they are valid. Raises UsageError, which starts with ``source``."""
    return _checked(msgspec.to_builtins(settings), source)


def _complaints(settings: ClusterSettings) -> Iterator[str]:
    """Yield a message for each violated rule that a single field's type cannot express."""
    yield from _complaints_about_values(settings)
    if not settings.node:
        yield "there is no [[node]]; add at least one."
    if len(settings.node) > NODES_MAX:
        yield f"there are {len(settings.node)} nodes, but a cluster can have at most {NODES_MAX}."
    if len(regions := settings.region_names) > REGIONS_MAX:
        yield f"there are {len(regions)} regions, but a cluster can have at most {REGIONS_MAX}."
    if settings.node:
        yield from _complaints_about_nodes(settings)
    yield from _complaints_about_openness(settings)
    yield from _complaints_about_provider(settings.auth)
    for proxy in settings.http.trusted_proxies:
        if not is_network(proxy):
            yield (
                f"http.trusted_proxies has {json.dumps(proxy)}; write an address or a network, "
                'such as "10.0.0.9" or "10.0.9.0/24".'
            )
    copies = settings.replication.copies
    for region in settings.region_names:
        nodes = settings.region_nodes(region)
        count = sum(not node.joins for node in nodes)
        besides = " without joins = true" if count < len(nodes) else ""
        if copies > count:
            yield (
                f"replication.copies = {copies} needs as many nodes in region {region}, which has "
                f"{count}{besides}; lower copies or add nodes."
            )


def _complaints_about_values(settings: ClusterSettings) -> Iterator[str]:
    replication = settings.replication
    for name in ("read_quorum", "write_quorum"):
        quorum = getattr(replication, name)
        if isinstance(quorum, int) and quorum > replication.copies:
            yield (
                f"replication.{name} = {quorum} can never be met with replication.copies = "
                f"{replication.copies}; use 1 to {replication.copies}, or raise copies."
            )
    partitions = replication.partitions
    if partitions & (partitions - 1):
        yield (
            f"replication.partitions = {partitions} must be a power of two; "
            f"use {1 << partitions.bit_length() - 1}."
        )
    lifecycle = settings.lifecycle
    if lifecycle.tombstone_retention_s < lifecycle.clock_skew_max_s:
        # A node with a slow clock gives a new document an early timestamp. If later tombstones have
        # been purged already, the document would be mistaken for a stale copy of a deleted one.
        yield (
            f"lifecycle.tombstone_retention_s = {lifecycle.tombstone_retention_s:g} must be at "
            f"least lifecycle.clock_skew_max_s = {lifecycle.clock_skew_max_s:g}."
        )
    # TOML has inf and nan, which the range checks let through.
    for table, values in msgspec.to_builtins(settings).items():
        for name, value in values.items() if isinstance(values, dict) else ():
            if isinstance(value, float) and not math.isfinite(value):
                yield f"{table}.{name} = {value} must be a finite number."


def _complaints_about_nodes(settings: ClusterSettings) -> Iterator[str]:
    names = [node.id for node in settings.node]
    ((name, times),) = Counter(names).most_common(1)
    if times > 1:
        yield f"two nodes have the id {name}; give each its own id."
    if EDGE in names:
        yield f'the node id "{EDGE}" is reserved for the load balancer; choose another id.'
    taken: dict[tuple[str, int], str] = {}
    for host, port, name in (*of_nodes(settings.node), *of_edge(settings)):
        if not 1 <= port <= PORT_MAX:
            yield f"{name} = {port} is not a valid port; change edge.port or edge.admin_port."
        elif (other := taken.setdefault((host, port), name)) != name:
            yield f"{other} and {name} are both {port}; give each listener its own port."
    for host, port, name in of_redis(settings, settings.node):
        problem = f"redis.port_offset = {settings.redis.port_offset} makes {name} {port}"
        if not 1 <= port <= PORT_MAX:
            yield f"{problem}, which is not from 1 to {PORT_MAX}; choose another offset."
        elif (host, port) in taken:
            yield f"{problem}, which is also {taken[host, port]}; choose another offset."


def _complaints_about_openness(settings: ClusterSettings) -> Iterator[str]:
    if settings.secure and settings.insecure:
        yield "secure = true and insecure = true contradict each other; remove one of them."
    if bool(settings.tls.certificate) != bool(settings.tls.key):
        yield "only one of tls.certificate and tls.key is set; set both or neither."
    if settings.secure or settings.insecure:
        return
    exposed = [(f"node {node.id} has host", node.host) for node in settings.node]
    if settings.edge.port:
        exposed.append(("edge.host", settings.edge.host))
    for what, host in exposed:
        if not is_loopback(host):
            yield (
                f'{what} = "{host}", but only loopback addresses such as 127.0.0.1 are allowed '
                "without TLS. Create a secure cluster with `stele cluster new`, or set insecure "
                "= true to open this one to anyone who can reach it."
            )


def _complaints_about_provider(auth: AuthSettings) -> Iterator[str]:
    if auth.jwks.startswith("http://"):
        yield (
            f'auth.jwks = "{auth.jwks}" is not encrypted, so an attacker could replace the keys; '
            "use an https URL or a file."
        )
    for name in ("issuer", "audience"):
        if auth.jwks and not getattr(auth, name):
            yield (
                f'auth.{name} = "" would reject all of the provider\'s tokens; when auth.jwks is '
                f"set, set it to the {name} in those tokens."
            )


def _rounded_up(count: int, step: int) -> int:
    return -(-count // step) * step


def _checked(raw: dict[str, object], source: str, text: str = "") -> ClusterSettings:
    """Convert and validate parsed TOML. ``text`` is the file's text, for line numbers."""
    try:
        settings = msgspec.convert(raw, ClusterSettings, strict=True)
    except msgspec.ValidationError as error:
        raise UsageError(f"{source}: {explain(error, raw, ClusterSettings, text)}") from error
    for complaint in _complaints(settings):
        about = _ABOUT.match(complaint)
        line = line_of(text, about["key"].split(".")) if about else ""
        raise UsageError(f"{source}: {line}{complaint}")
    return settings
