"""Lists the ports on which a cluster's nodes and its load balancer listen."""

from collections.abc import Iterable, Iterator
from typing import Final

import msgspec

from kvnode.topology.settings import (
    LOAD_BALANCER_NAME,
    ClusterSettings,
    NodeSettings,
)

PORT_MAX: Final = 65_535
#: A host, a port, and a description of the listener.
PortAssignment = tuple[str, int, str]


def node_ports(nodes: Iterable[NodeSettings]) -> Iterator[PortAssignment]:
    """Yield the HTTP, RPC and operations port of each node."""
    for node in nodes:
        for name in ("http_port", "rpc_port", "ops_port"):
            yield node.host, getattr(node, name), f"{name} of node {node.id}"


def redis_ports(
    settings: ClusterSettings, nodes: Iterable[NodeSettings]
) -> Iterator[PortAssignment]:
    """Yield the Redis port of each node, if that protocol is enabled."""
    for node in nodes:
        port = settings.redis.port(node.http_port)
        if port is not None:
            yield node.host, port, f"the Redis port of node {node.id}"


def load_balancer_ports(settings: ClusterSettings) -> Iterator[PortAssignment]:
    """Yield the load balancer's ports, if it is enabled."""
    if settings.edge.port:
        for listener in load_balancer_listeners(settings):
            yield settings.edge.host, listener.port, listener.name
        yield settings.edge.host, settings.edge.admin_port, "edge.admin_port"


class LoadBalancerListener(msgspec.Struct, frozen=True):
    """A client port of the load balancer, and the region whose nodes it prefers."""

    name: str
    port: int
    region: str


def load_balancer_listeners(settings: ClusterSettings) -> list[LoadBalancerListener]:
    """Return the load balancer's client ports: the default port, then one port per region.

    A region's port prefers the nodes of that region.
    """
    port, names = settings.edge.port, settings.region_names
    return [
        LoadBalancerListener(LOAD_BALANCER_NAME, port, names[0]),
        *(
            LoadBalancerListener(f"{LOAD_BALANCER_NAME}-{region}", port + number, region)
            for number, region in enumerate(names, start=1)
        ),
    ]
