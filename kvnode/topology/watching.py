"""Chooses the peers that a node monitors, so that it need not monitor all of them.

Rules
-----
1. A region's nodes are arranged in several circles, each ordered by a different hash of their ids.
   A node and its neighbours in each circle monitor each other.
2. If a neighbour is unreachable, the next node in the circle is monitored instead.
3. The graph of neighbours has short paths, and stays connected unless very many nodes fail. Each
   node forwards updates to its neighbours, so updates spread quickly, at a constant cost per node.
4. Each node also monitors one node of each other region, to notice immediately when that region is
   cut off. Where possible, no two nodes of a region monitor the same remote node.
5. In a very large cluster, rule 4 applies only to a few nodes for each remote region. These nodes
   notify the rest of their own region when the remote region is unresponsive.

Source of the circles: Law and Siu, "Distributed Construction of Random Expander Networks", INFOCOM
2003.
"""

import hashlib
from collections.abc import Collection, Sequence
from functools import lru_cache
from heapq import nsmallest
from typing import Final

from kvnode.topology.ids import NodeId

#: Up to this cluster size, every node can send a message to every other node each second.
SMALL_CLUSTER_NODES_MAX: Final = 16
#: Up to this cluster size, every node keeps a link to every other node. In a larger cluster, idle
#: links between regions may be closed (``kvnode.rpc.links``).
FULL_MESH_NODES_MAX: Final = 33
#: In a very large cluster, how many of a region's nodes monitor each remote region (rule 5).
MONITORS_PER_REMOTE_REGION: Final = 3
#: The number of hash orders (circles) in which a node monitors its predecessor and successor. With
#: two, a node has at most four neighbours, and is cut off only if all of them fail.
MONITORING_RING_COUNT: Final = 2


def is_large_cluster(node_count: int) -> bool:
    return node_count > SMALL_CLUSTER_NODES_MAX


def is_too_large_for_full_mesh(node_count: int) -> bool:
    return node_count > FULL_MESH_NODES_MAX


def neighbours_to_monitor(node: NodeId, others: Collection[NodeId]) -> tuple[NodeId, ...]:
    """Return the peers that ``node`` monitors.

    The nodes are sorted by several different hashes of their ids. In each order, ``node`` monitors
    its predecessor and its successor.
    """
    found: dict[NodeId, None] = {}
    for circle in range(MONITORING_RING_COUNT):
        position = _position_on_hash_circle(node, circle)
        ordered = sorted(others, key=lambda other: _position_on_hash_circle(other, circle))
        after = next(
            (
                index
                for index, other in enumerate(ordered)
                if _position_on_hash_circle(other, circle) > position
            ),
            0,
        )
        # Index -1 wraps around the circle.
        found.update(dict.fromkeys(ordered[index] for index in (after - 1, after) if ordered))
    return tuple(found)


def rank_remote_nodes_to_monitor(
    node: NodeId, region: Sequence[NodeId], other: Sequence[NodeId]
) -> Sequence[NodeId]:
    """Return another region's nodes, in the order in which ``node`` prefers to monitor them.

    Args:
        region: The nodes of the region that ``node`` is in.
        other: The nodes of the remote region.
    """
    if node not in region or not other:
        return ()
    position = sorted(region).index(node) % len(other)
    ordered = sorted(other)
    return ordered[position:] + ordered[:position]


def choose_remote_region_monitors(region: str, nodes: Collection[NodeId]) -> Collection[NodeId]:
    """Choose which of the local ``nodes`` monitor the remote ``region``.

    The choice depends on the region's name, which spreads the work over the local nodes.
    """
    return nsmallest(
        MONITORS_PER_REMOTE_REGION,
        nodes,
        key=lambda node: _position_on_hash_circle(NodeId(f"{region} {node}"), 0),
    )


@lru_cache(maxsize=16_384)
def _position_on_hash_circle(node: NodeId, circle: int) -> bytes:
    return hashlib.blake2b(node.encode(), digest_size=8, salt=bytes([circle])).digest()
