"""``PeerFeatures`` tracks which optional features of the protocol each node has."""

from collections.abc import Iterable

from kvnode.rpc.transport import Transport
from kvnode.topology.ids import NodeId


class PeerFeatures:
    """The features in each peer's latest handshake.

    They outlast the connection, because a node that is down can change its release only by starting
    again. If it is then reported as up without a new handshake, its features are unknown.
    """

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._by_node: dict[NodeId, frozenset[str]] = {}
        self._down: set[NodeId] = set()

    def peer_connection_changed(self, peer: NodeId, *, connected: bool) -> None:
        if not connected:
            self._down.add(peer)
            return
        if (link := self._transport.links.get(peer)) is not None:
            self._by_node[peer] = link.handshake.peer_features
        elif peer in self._down:
            self._by_node.pop(peer, None)
        self._down.discard(peer)

    def all_have(self, nodes: Iterable[NodeId], feature: str) -> bool:
        """Return whether all these nodes are known to have a feature, as this process has."""
        own = self._transport.name
        return all(node == own or feature in self._by_node.get(node, ()) for node in nodes)
