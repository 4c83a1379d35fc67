"""Chooses the nodes, ports and settings of a new cluster, and of nodes that are added later."""

from collections import Counter
from collections.abc import Mapping
from itertools import chain, count
from operator import attrgetter
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from cluster.errors import UsageError
from kvnode.config.clusterfile import apply_config_file, override_settings, validate_settings
from kvnode.config.overrides import require_within_limits
from kvnode.config.ports import PORT_MAX, load_balancer_ports, redis_ports
from kvnode.topology.formats import NEWEST_FORMAT
from kvnode.topology.settings import (
    NODES_MAX,
    PARTITIONS_MAX,
    REGIONS_MAX,
    ClusterSettings,
    EdgeSettings,
    NodeSettings,
    ReplicationSettings,
    StorageSettings,
    is_loopback,
)
from kvnode.views.formatting import format_count

#: One zone for each of three replicas. More zones would add no safety.
DEFAULT_ZONE_COUNT: Final = 3
REGION_NAMES: Final = "abcdefgh"
#: The disk space that ``stele serve`` reserves. Its node's write buffers shrink to fit.
SINGLE_NODE_BALLAST_BYTES: Final = 20 * 1024 * 1024
#: The minimum number of partitions per node. Each partition has several replicas.
_PARTITIONS_PER_NODE_MIN: Final = 2.5
#: Added to the port base to get the load balancer's first port, and the start of the nodes' ports.
_EDGE_PORT_OFFSET, _NODE_PORT_OFFSET = 80, 100
#: The minimum distance between the ports of two regions, and of two kinds of listener.
_REGION_PORT_STRIDE, _LISTENER_PORT_STRIDE = 100, 1000


class Partitioning(NamedTuple):
    """The fixed settings that a cluster must share with a backup in order to continue it."""

    partitions: int
    purge_bucket_s: float

    @classmethod
    def of(cls, settings: ClusterSettings) -> Partitioning:
        return cls(settings.replication.partitions, settings.lifecycle.purge_bucket_s)


def format_option_name(name: str) -> str:
    """Format an option's name for a message, together with the equivalent make variable.

    For example, ``port_base`` becomes ``--port-base (PORT_BASE for `make up`)``.
    """
    return f"--{name.replace('_', '-')} ({name.upper()} for `make up`)"


def plan_cluster(
    *,
    cluster_id: str,
    nodes: int,
    regions: int,
    port_base: int,
    config: Path | None,
    secure: bool = False,
    like: Partitioning | None = None,
) -> ClusterSettings:
    """Return the settings of a new local cluster with ``nodes`` nodes in each region.

    With a ``port_base`` of 8000, node a1 gets the ports 8101 (HTTP), 9101 (RPC) and 10101
    (operations). The ports of node a2 are higher by 1, and those of node b1 by 100. In a large
    cluster, the steps of 100 and 1000 grow so that ports do not collide.
    """
    if not 1 <= regions <= REGIONS_MAX:
        raise UsageError(
            f"a cluster can have 1 to {REGIONS_MAX} regions, not {regions}. "
            f"Change {format_option_name('regions')}."
        )
    nodes_max = NODES_MAX // regions
    if not 1 <= nodes <= nodes_max:
        because_of_total_limit = (
            "" if regions == 1 else f", because a cluster has at most {NODES_MAX} nodes"
        )
        raise UsageError(
            f"a region can have 1 to {nodes_max} nodes, not {nodes}{because_of_total_limit}. "
            f"Change {format_option_name('nodes')}."
        )
    block = _round_up(nodes + 1, _REGION_PORT_STRIDE)
    listener_offset = _round_up(_NODE_PORT_OFFSET + block * regions, _LISTENER_PORT_STRIDE)
    highest = PORT_MAX - (2 * listener_offset + _NODE_PORT_OFFSET + block * (regions - 1) + nodes)
    if not 1 <= port_base <= highest:
        raise UsageError(
            f"with {format_count(regions, 'region')} of {format_count(nodes, 'node')} each, the "
            f"port base must be from 1 to {highest}, not {port_base}. "
            f"Change {format_option_name('port_base')}."
        )
    first = port_base + _NODE_PORT_OFFSET
    members = [
        NodeSettings(
            id=f"{region}{number}",
            region=region,
            zone=f"z{(number - 1) % DEFAULT_ZONE_COUNT + 1}",
            http_port=port,
            rpc_port=port + listener_offset,
            ops_port=port + 2 * listener_offset,
        )
        for region_index, region in enumerate(REGION_NAMES[:regions])
        for number in range(1, nodes + 1)
        for port in [first + block * region_index + number]
    ]
    port = port_base + _EDGE_PORT_OFFSET
    edge = EdgeSettings(port=port, admin_port=port + 2 * listener_offset)
    settings = ClusterSettings(cluster_id=cluster_id, secure=secure, edge=edge, node=tuple(members))
    return apply_initial_settings(settings, config, like)


def plan_single_node(
    *,
    cluster_id: str,
    port: int,
    config: Path | None,
    secure: bool,
    like: Partitioning | None = None,
) -> ClusterSettings:
    """Return the settings of a new cluster for ``stele serve``, with three consecutive ports.

    The distances of a host's ports would put the console on port 10080, which browsers block.
    """
    node = NodeSettings(
        id="a1", region="a", zone="z1", http_port=port, rpc_port=port + 1, ops_port=port + 2
    )
    settings = ClusterSettings(
        cluster_id=cluster_id,
        secure=secure,
        storage=StorageSettings(ballast_bytes=SINGLE_NODE_BALLAST_BYTES),
        node=(node,),
    )
    return apply_initial_settings(settings, config, like)


def apply_initial_settings(
    settings: ClusterSettings, config: Path | None, like: Partitioning | None = None
) -> ClusterSettings:
    """Choose a new cluster's replication factor, partitions and placement, then apply ``config``.

    A partition is the smallest unit of data that is assigned to a node, so regions with many nodes
    need more partitions for an even balance. The partition count cannot be changed later.

    The partitioning ``like`` is kept, unless it has too few partitions for these nodes.
    """
    sizes = Counter(node.region for node in settings.node).values()
    # With fewer nodes than the default replication factor, the user wants a small cluster.
    copies = min(ReplicationSettings().copies, *sizes)
    partitions = ReplicationSettings().partitions
    while partitions < PARTITIONS_MAX and partitions < _PARTITIONS_PER_NODE_MIN * max(sizes):
        partitions *= 2
    if like is not None:
        if like.partitions >= _PARTITIONS_PER_NODE_MIN * max(sizes) or max(sizes) == copies:
            partitions = like.partitions
        lifecycle = msgspec.structs.replace(settings.lifecycle, purge_bucket_s=like.purge_bucket_s)
        settings = msgspec.structs.replace(settings, lifecycle=lifecycle)
    replication = ReplicationSettings(copies=copies, partitions=partitions)
    plan = msgspec.structs.replace(
        settings, replication=replication, initial_format=NEWEST_FORMAT, initial_placement="grouped"
    )
    # Validate the arguments first, so that their errors are not blamed on the config file.
    plan = validate_settings(plan, "the plan")
    if config:
        plan = apply_config_file(plan, config)
        require_within_limits(plan, config)
    if max(sizes) > plan.replication.copies:
        return plan
    # Every node holds every partition, so the default is as good. The Helm chart relies on this
    # when it derives an existing cluster's files from `existingSecret`.
    return msgspec.structs.replace(plan, initial_placement="scattered")


def plan_new_node(
    settings: ClusterSettings,
    name: str,
    region: str | None = None,
    zone: str | None = None,
    weight: float = 1.0,
    host: str | None = None,
) -> NodeSettings:
    """Return the settings for a node that is being added to a cluster.

    By default, the region is derived from the node's name, the zone is the one with the fewest
    nodes, and the host is that of the region's last node.
    """
    regions = settings.region_names
    candidates = (
        regions if len(regions) == 1 else [prefix for prefix in regions if name.startswith(prefix)]
    )
    chosen_region = region or max(candidates, key=len, default="")
    region_nodes = settings.region_nodes(chosen_region)
    if not region_nodes:
        raise UsageError(
            f"cannot tell which region node {name} belongs to. Pass --region, or use the form "
            f"{name}=HOST,region=NAME. The regions are {', '.join(regions)}."
        )
    node = place_node(settings, name, chosen_region, zone, weight, host or region_nodes[-1].host)
    extended = msgspec.structs.replace(settings, node=(*settings.node, node))
    return validate_settings(extended, f"node {name}").node[-1]


def place_node(
    settings: ClusterSettings, name: str, region: str, zone: str | None, weight: float, host: str
) -> NodeSettings:
    """Choose the zone and ports of a new node, whose region may be new too. Nothing is validated.

    On a loopback address, the ports are derived from the number in the node's name, if those ports
    are free. A node that rejoins under its old name thus gets its old ports, where its peers expect
    it.
    """
    if any(node.id == name for node in settings.node):
        raise UsageError(f"node {name} already exists. Choose another name.")
    region_nodes = settings.region_nodes(region)
    zone_sizes = Counter(node.zone for node in region_nodes)
    same_host = [node for node in settings.node if node.host == host]
    taken = {port for node in same_host for port in node.ports}
    taken |= {
        port for _, port, _ in (*redis_ports(settings, same_host), *load_balancer_ports(settings))
    }
    # All hosts use the same ports. Several nodes on one host get consecutive ports.
    by_port = attrgetter("http_port")
    last = max((node for node in same_host if node in region_nodes), key=by_port, default=None)
    first = last or min(settings.node, key=by_port)
    preferred_step = 0
    if is_loopback(host) and same_host and (last or not region_nodes):
        preferred_step = number_in_node_name(name) - number_in_node_name(first.id)
        preferred_step += 0 if last else _REGION_PORT_STRIDE * len(settings.region_names)
    http_port, rpc_port, ops_port = next(
        ports
        for step in chain([preferred_step], count())
        if taken.isdisjoint(ports := [port + step for port in first.ports])
        and settings.redis.port(ports[0]) not in taken
    )
    return NodeSettings(
        id=name,
        region=region,
        zone=zone or min(zone_sizes, key=lambda candidate: zone_sizes[candidate], default="z1"),
        weight=weight,
        host=host,
        http_port=http_port,
        rpc_port=rpc_port,
        ops_port=ops_port,
        joins=True,
    )


def number_in_node_name(name: str) -> int:
    """Return the number at the end of a node's name, or 0 if there is none."""
    return int(name[len(name.rstrip("0123456789")) :] or 0)


def reapply_host_overrides(
    own: Mapping[str, object], before: ClusterSettings, after: ClusterSettings, source: str
) -> ClusterSettings:
    """Return a host's settings after a cluster-wide change, keeping the host's own overrides.

    Args:
        own: The TOML tables in the host's file. Each value that differs from ``before`` is an
            override.
        before: The cluster's settings before the change.
        after: The cluster's settings after the change.
        source: The name of the host's file, for error messages.
    """
    old = before.values_by_section
    kept = {
        name: {key: value for key, value in table.items() if value != old[name].get(key)}
        for name, table in own.items()
        if name in old and isinstance(table, dict)
    }
    return override_settings(after, kept, source) if any(kept.values()) else after


def _round_up(count: int, step: int) -> int:
    return -(-count // step) * step
