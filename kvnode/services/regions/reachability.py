"""Tracks how long nodes and regions have been unreachable."""

from kvnode.topology.ids import NodeId
from kvnode.topology.rings import Rings


class ReachabilityTracker:
    """Records the time at which each peer, and each entire region, became unreachable.

    A region is *cut off* while this node has no connection to any of its nodes. An unresponsive
    connection is closed after a timeout (``kvnode.rpc``).
    """

    def __init__(self, rings: Rings, node: NodeId, now_ms: int) -> None:
        self._region_of = rings.region_of
        self._region = rings.region_of[node]
        #: For each node, the Unix time since which it has been disconnected, or None if it is
        #: connected.
        self.disconnected_since_ms: dict[NodeId, int | None] = {node: None}
        self.layout_changed(now_ms)

    def layout_changed(self, now_ms: int) -> None:
        for peer in self._region_of:
            self.disconnected_since_ms.setdefault(peer, now_ms)

    def connection_changed(self, peer: NodeId, connected: bool, now_ms: int) -> str | None:
        """Record that a peer has connected or disconnected.

        If this makes a remote region reachable or unreachable, returns that region's name.
        Otherwise returns None.
        """
        region = self._region_of[peer]
        was_cut_off = self.region_unreachable_since_ms(region) is not None
        if connected:
            self.disconnected_since_ms[peer] = None
        elif self.disconnected_since_ms.get(peer) is None:
            self.disconnected_since_ms[peer] = now_ms
        is_cut_off = self.region_unreachable_since_ms(region) is not None
        return region if region != self._region and was_cut_off != is_cut_off else None

    def region_unreachable_since_ms(self, region: str) -> int | None:
        """Return the Unix time at which a region was cut off, or None if it is reachable."""
        per_node = [
            since
            for node, since in self.disconnected_since_ms.items()
            if self._region_of[node] == region
        ]
        disconnected_ms = [since_ms for since_ms in per_node if since_ms is not None]
        return max(disconnected_ms, default=0) if len(disconnected_ms) == len(per_node) else None
