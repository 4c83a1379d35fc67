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

#: Three copies need three zones; with more zones they would be no safer.
ZONES: Final = 3
REGIONS: Final = "abcdefgh"
PORT_MAX: Final = 65_535
#: Each is owned by several nodes.
_PARTITIONS_A_NODE: Final = 2.5
#: Where the ports of the edge, and of the first region's nodes, begin behind PORT_BASE.
_EDGE, _NODES = 80, 100
#: By these the ports of two regions, and of two kinds of listeners, are apart at least.
_REGION_PORTS, _LISTENER_PORTS = 100, 1000
#: What ``cluster.config.nodefile`` adds to a cluster file.
CREDENTIALS_TABLES: Final = ("trust", "credentials")
#: What a complaint is about.
_ABOUT: Final = re.compile(r"(?P<key>[a-z_]+\.[a-z_]+) = ")
#: Host, port, and what listens there.
Listening = tuple[str, int, str]


def read_cluster_file(path: Path) -> ClusterSettings:
    text = read_text(path)
    raw = parsed(text, path)
    for table in CREDENTIALS_TABLES:
        raw.pop(table, None)
    return _checked(raw, str(path), text)


def node_named(settings: ClusterSettings, name: str) -> NodeSettings:
    for node in settings.node:
        if node.id == name:
            return node
    known = ", ".join(node.id for node in settings.node)
    raise UsageError(f"the cluster file has no node {name!r}; it has {known}.")


def plan_cluster(
    *, cluster_id: str, nodes: int, regions: int, port_base: int, config: Path | None
) -> ClusterSettings:
    """The settings of a new local cluster, with so many nodes in each region.

    Behind ``port_base``, the listeners of region a are at +101.. (HTTP), +1101.. (RPC) and +2101..
    (operations), those of region b 100 further, and so on. With more nodes than such blocks have
    ports, they are larger.
    """
    if not 1 <= regions <= REGIONS_MAX:
        raise UsageError(f"REGIONS={regions}: a cluster has 1 to {REGIONS_MAX} regions.")
    most = NODES_MAX // regions
    if not 1 <= nodes <= most:
        more = "" if regions == 1 else f", for a cluster has at most {NODES_MAX}"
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
    """The settings of a new cluster, with copies and partitions for its nodes, and those of CONFIG.

    The number of partitions can't be changed later, and a node's share is at best whole partitions.
    """
    sizes = Counter(node.region for node in settings.node).values()
    # Fewer nodes than the default number of copies are no mistake: someone wants a small cluster.
    copies = min(ReplicationSettings().copies, *sizes)
    partitions = ReplicationSettings().partitions
    while partitions < PARTITIONS_MAX and partitions < _PARTITIONS_A_NODE * max(sizes):
        partitions *= 2
    replication = ReplicationSettings(copies=copies, partitions=partitions)
    plan = msgspec.structs.replace(settings, replication=replication, initial_format=NEWEST_FORMAT)
    # What was typed is checked here, before anything else is.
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
    """The settings of a node that is to be added to a cluster.

    On loopback its ports follow from the number in its name, if they are free. So a node that comes
    back under its old name gets its old ports, where the others look for it. The region may follow
    from its name, too. It gets the zone with the fewest nodes, and the host of the others.
    """
    if any(node.id == name for node in settings.node):
        raise UsageError(f"there is a node {name} already.")
    regions = settings.region_names
    of = regions if len(regions) == 1 else [one for one in regions if name.startswith(one)]
    chosen = region or max(of, key=len, default="")
    its = settings.region_nodes(chosen)
    if not its:
        raise UsageError(
            f"say which region {name} is for: --region, or ,region= behind its host; there are "
            f"{', '.join(regions)}."
        )
    count_of = Counter(node.zone for node in its)
    host = host or its[-1].host
    there = [node for node in settings.node if node.host == host]
    taken = {port for node in there for port in node.ports}
    taken |= {port for _, port, _ in (*of_redis(settings, there), *of_edge(settings))}
    # The ports are the same on every host. Several nodes on one get ports that follow each other.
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
    for node in nodes:
        for name in ("http_port", "rpc_port", "ops_port"):
            yield node.host, getattr(node, name), f"{name} of node {node.id}"


def of_redis(settings: ClusterSettings, nodes: Iterable[NodeSettings]) -> Iterator[Listening]:
    """The Redis ports of nodes, if that protocol is enabled."""
    for node in nodes:
        port = settings.redis.port(node.http_port)
        if port is not None:
            yield node.host, port, f"the Redis port of node {node.id}"


def of_edge(settings: ClusterSettings) -> Iterator[Listening]:
    """The ports of the edge, if there is to be one."""
    if settings.edge.port:
        for one in listeners(settings):
            yield settings.edge.host, one.port, one.name
        yield settings.edge.host, settings.edge.admin_port, "edge.admin_port"


def number_of(name: str) -> int:
    """The number at the end of a node's name; 0 if there is none."""
    return int(name[len(name.rstrip("0123456789")) :] or 0)


def overridden(settings: ClusterSettings, config: Path) -> ClusterSettings:
    text = read_text(config)
    overrides = parsed(text, config)
    for key, instead in (("node", "NODES"), ("cluster_id", "the cluster file")):
        if key in overrides:
            raise UsageError(
                f"{config}: {key} cannot be set here, it comes from {instead}; remove it."
            )
    return with_tables(settings, overrides, str(config), text)


def following(
    own: Mapping[str, object], before: ClusterSettings, now: ClusterSettings, source: str
) -> ClusterSettings:
    """The settings of one host's file when those of its cluster change. Its ``own`` values stay."""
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
    """``settings`` with other values for some keys, which come from ``source``."""
    merged = msgspec.to_builtins(settings)
    for name, table in tables.items():
        known = merged.get(name)
        merged[name] = (
            known | table if isinstance(known, dict) and isinstance(table, dict) else table
        )
    return _checked(merged, source, text)


def validated(settings: ClusterSettings, source: str) -> ClusterSettings:
    return _checked(msgspec.to_builtins(settings), source)


def _complaints(settings: ClusterSettings) -> Iterator[str]:
    yield from _complaints_about_values(settings)
    if not settings.node:
        yield "there is no [[node]]; add at least one."
    if len(settings.node) > NODES_MAX:
        yield f"there are {len(settings.node)} nodes, and a cluster has at most {NODES_MAX}."
    if len(regions := settings.region_names) > REGIONS_MAX:
        yield f"there are {len(regions)} regions, and a cluster has at most {REGIONS_MAX}."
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
        besides = " that do not join" if count < len(nodes) else ""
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
        # A node whose clock is behind gives a new document an early time. If deletions of a later
        # time are purged already, the document is taken for a stale copy of a deleted one.
        yield (
            f"lifecycle.tombstone_retention_s = {lifecycle.tombstone_retention_s:g} must be at "
            f"least lifecycle.clock_skew_max_s = {lifecycle.clock_skew_max_s:g}."
        )
    # TOML has inf and nan, which no bound refuses.
    for table, values in msgspec.to_builtins(settings).items():
        for name, value in values.items() if isinstance(values, dict) else ():
            if isinstance(value, float) and not math.isfinite(value):
                yield f"{table}.{name} = {value} must be a finite number."


def _complaints_about_nodes(settings: ClusterSettings) -> Iterator[str]:
    names = [node.id for node in settings.node]
    ((name, times),) = Counter(names).most_common(1)
    if times > 1:
        yield f"two nodes are called {name}; give each its own id."
    if EDGE in names:
        yield f'a node is called "{EDGE}", as the load balancer is; give it another id.'
    taken: dict[tuple[str, int], str] = {}
    for host, port, name in (*of_nodes(settings.node), *of_edge(settings)):
        if not 1 <= port <= PORT_MAX:
            yield f"{name} = {port} is no port; choose edge.port and edge.admin_port anew."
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
        yield "tls.certificate and tls.key belong together; name both files, or none."
    if settings.secure or settings.insecure:
        return
    exposed = [(f"node {node.id} has host", node.host) for node in settings.node]
    if settings.edge.port:
        exposed.append(("edge.host", settings.edge.host))
    for what, host in exposed:
        if not is_loopback(host):
            yield (
                f'{what} = "{host}", and without TLS only loopback addresses are taken, such as '
                "127.0.0.1; `stele cluster new` makes a secure cluster for several hosts, and "
                "insecure = true opens this one to everybody who can reach it."
            )


def _complaints_about_provider(auth: AuthSettings) -> Iterator[str]:
    if auth.jwks.startswith("http://"):
        yield (
            f'auth.jwks = "{auth.jwks}" is not encrypted, so others could replace the keys; write '
            "an https URL, or a file."
        )
    for name in ("issuer", "audience"):
        if auth.jwks and not getattr(auth, name):
            yield (
                f'auth.{name} = "" beside auth.jwks would refuse all tokens of the provider; write '
                f"the {name} that they name."
            )


def _rounded_up(count: int, step: int) -> int:
    return -(-count // step) * step


def _checked(raw: dict[str, object], source: str, text: str = "") -> ClusterSettings:
    """Convert what was read from a source. ``text`` is that of a file."""
    try:
        settings = msgspec.convert(raw, ClusterSettings, strict=True)
    except msgspec.ValidationError as error:
        raise UsageError(f"{source}: {explain(error, raw, ClusterSettings, text)}") from error
    for complaint in _complaints(settings):
        about = _ABOUT.match(complaint)
        line = line_of(text, about["key"].split(".")) if about else ""
        raise UsageError(f"{source}: {line}{complaint}")
    return settings
