"""Checks the rules that involve several settings, such as quorums and distinct ports.

The same checks apply to the settings of a new cluster and to a file that was edited by hand.
"""

import json
import math
import re
from collections import Counter
from collections.abc import Iterator
from typing import Final

import msgspec

from kvnode.config.ports import PORT_MAX, load_balancer_ports, node_ports, redis_ports
from kvnode.topology.settings import (
    LOAD_BALANCER_NAME,
    NODES_MAX,
    REGIONS_MAX,
    AuthSettings,
    ClusterSettings,
    is_ip_network,
    is_loopback,
)

_NODE_KEY_PATTERN: Final = re.compile(r"\s*([0-9a-fA-F]{64}\s*)+")


def find_settings_problems(settings: ClusterSettings) -> Iterator[str]:
    """Yield an error message for each problem in the settings that type checks cannot detect."""
    yield from _setting_value_problems(settings)
    if not settings.node:
        yield "there is no [[node]]; add at least one."
    if len(settings.node) > NODES_MAX:
        yield f"there are {len(settings.node)} nodes, but a cluster can have at most {NODES_MAX}."
    if len(regions := settings.region_names) > REGIONS_MAX:
        yield f"there are {len(regions)} regions, but a cluster can have at most {REGIONS_MAX}."
    if settings.node:
        yield from _node_problems(settings)
    yield from _security_problems(settings)
    yield from _identity_provider_problems(settings.auth)
    access_log = settings.log.access
    if access_log not in ("", "-") and (not access_log.startswith("/") or "\0" in access_log):
        yield (
            f"log.access = {json.dumps(access_log)} is not an absolute path; write one such as "
            '"/var/log/stele/access.log", or "-" for standard output.'
        )
    for proxy in settings.http.trusted_proxies:
        if not is_ip_network(proxy):
            yield (
                f"http.trusted_proxies has {json.dumps(proxy)}; write an address or a network, "
                'such as "10.0.0.9" or "10.0.9.0/24".'
            )
    copies = settings.replication.copies
    for region in settings.region_names:
        nodes = settings.region_nodes(region)
        # An added region has no founders.
        count = sum(not node.joins for node in nodes) or len(nodes)
        qualifier = " without joins = true" if count < len(nodes) else ""
        if copies > count:
            yield (
                f"replication.copies = {copies} needs as many nodes in region {region}, which has "
                f"{count}{qualifier}; lower copies or add nodes."
            )


def _setting_value_problems(settings: ClusterSettings) -> Iterator[str]:
    replication = settings.replication
    for name in ("read_quorum", "write_quorum"):
        quorum = getattr(replication, name)
        if isinstance(quorum, int) and quorum > replication.copies:
            yield (
                f"replication.{name} = {quorum} can never be met with replication.copies = "
                f"{replication.copies}; use 1 to {replication.copies}, or raise copies."
            )
    if _NODE_KEY_PATTERN.fullmatch(settings.storage.node_keys):
        yield (
            "storage.node_keys has a key, but must have the path of a file with keys; move the key "
            "into such a file."
        )
    elif "\0" in settings.storage.node_keys:
        yield "storage.node_keys contains a null character; write the path of a file."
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


def _node_problems(settings: ClusterSettings) -> Iterator[str]:
    names = [node.id for node in settings.node]
    ((name, occurrences),) = Counter(names).most_common(1)
    if occurrences > 1:
        yield f"two nodes have the id {name}; give each its own id."
    if LOAD_BALANCER_NAME in names:
        yield (
            f'the node id "{LOAD_BALANCER_NAME}" is reserved for the load balancer; '
            "choose another id."
        )
    taken: dict[tuple[str, int], str] = {}
    for host, port, name in (*node_ports(settings.node), *load_balancer_ports(settings)):
        if not 1 <= port <= PORT_MAX:
            yield f"{name} = {port} is not a valid port; change edge.port or edge.admin_port."
        elif (other := taken.setdefault((host, port), name)) != name:
            yield f"{other} and {name} are both {port}; give each listener its own port."
    for host, port, name in redis_ports(settings, settings.node):
        problem = f"redis.port_offset = {settings.redis.port_offset} makes {name} {port}"
        if not 1 <= port <= PORT_MAX:
            yield f"{problem}, which is not from 1 to {PORT_MAX}; choose another offset."
        elif (host, port) in taken:
            yield f"{problem}, which is also {taken[host, port]}; choose another offset."


def _security_problems(settings: ClusterSettings) -> Iterator[str]:
    if settings.secure and settings.insecure:
        yield "secure = true and insecure = true contradict each other; remove one of them."
    if bool(settings.tls.certificate) != bool(settings.tls.key):
        yield "only one of tls.certificate and tls.key is set; set both or neither."
    if settings.secure or settings.insecure:
        return
    exposed = [(f"node {node.id} has host", node.host) for node in settings.node]
    if settings.edge.port:
        exposed.append(("edge.host", settings.edge.host))
    for subject, host in exposed:
        if not is_loopback(host):
            yield (
                f'{subject} = "{host}", but only loopback addresses such as 127.0.0.1 are allowed '
                "without TLS. Create a secure cluster with `stele cluster new`, or set insecure "
                "= true to open this one to anyone who can reach it."
            )


def _identity_provider_problems(auth: AuthSettings) -> Iterator[str]:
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
