"""Chooses the peers that a node monitors, so that it need not monitor all of them.

Rules
-----
1. A region's nodes are arranged in several circles, each ordered by a different hash of their ids.
   A node and its neighbours in each circle monitor each other.
2. Unreachable nodes are skipped, so the next nodes take their places.
3. Such a graph has short paths, and splits only if very many nodes fail. So news that each node
   forwards to its neighbours spreads quickly, at a constant cost per node.
4. Each node also monitors one node of each other region, to notice immediately when that region is
   cut off. A region's nodes choose as many different ones as possible.
5. In a very large cluster, only a few nodes of a region, its *lookouts*, monitor another region.
   They notify the others when it is unresponsive.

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
SMALL_NODES: Final = 16
#: In a larger cluster, idle links between regions may be closed (``kvnode.rpc.links``).
LINKED_NODES: Final = 33
#: The number of lookouts that a region has for each other region; see rule 5.
LOOKOUTS: Final = 3
#: With two circles a node has at most four neighbours, and is cut off only if all of them fail.
CIRCLES: Final = 2


def is_large(nodes: int) -> bool:
    return nodes > SMALL_NODES


def may_rest(nodes: int) -> bool:
    return nodes > LINKED_NODES


def neighbours(node: NodeId, others: Collection[NodeId]) -> tuple[NodeId, ...]:
    found: dict[NodeId, None] = {}
    for circle in range(CIRCLES):
        place = _place(node, circle)
        ordered = sorted(others, key=lambda other: _place(other, circle))
        after = next((at for at, other in enumerate(ordered) if _place(other, circle) > place), 0)
        # In Python the last element comes before the first.
        found.update(dict.fromkeys(ordered[at] for at in (after - 1, after) if ordered))
    return tuple(found)


def counterparts(
    node: NodeId, region: Sequence[NodeId], other: Sequence[NodeId]
) -> Sequence[NodeId]:
    """Return the nodes of another region in the order in which a node would watch them."""
    if node not in region or not other:
        return ()
    place = sorted(region).index(node) % len(other)
    ordered = sorted(other)
    return ordered[place:] + ordered[:place]


def lookouts(region: str, nodes: Collection[NodeId]) -> Collection[NodeId]:
    """Return which of some nodes watch another region. For each region they are different ones."""
    return nsmallest(LOOKOUTS, nodes, key=lambda node: _place(NodeId(f"{region} {node}"), 0))


@lru_cache(maxsize=16_384)
def _place(node: NodeId, circle: int) -> bytes:
    return hashlib.blake2b(node.encode(), digest_size=8, salt=bytes([circle])).digest()
