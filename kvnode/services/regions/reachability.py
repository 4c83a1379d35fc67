"""Tracks since when nodes and regions have been unreachable."""

from kvnode.topology.ids import NodeId
from kvnode.topology.rings import Rings


class Reachability:
    """Since when another node, or a whole region, can't be reached from this node.

    A region is cut off from the end of the last connection to any of its nodes until the next one
    begins. A connection that is silent for too long is ended (``kvnode.rpc``).
    """

    def __init__(self, rings: Rings, node: NodeId, now_ms: int) -> None:
        self._region_of = rings.region_of
        self._region = rings.region_of[node]
        #: By node, since when it is not connected; None: it is.
        self.disconnected_since_ms: dict[NodeId, int | None] = {node: None}
        self.layout_changed(now_ms)

    def layout_changed(self, now_ms: int) -> None:
        for peer in self._region_of:
            self.disconnected_since_ms.setdefault(peer, now_ms)

    def connection_changed(self, peer: NodeId, connected: bool, now_ms: int) -> str | None:
        """Note that a connection has begun or ended. Returns its region if that changes state."""
        region = self._region_of[peer]
        was_cut_off = self.cut_off_since_ms(region) is not None
        if connected:
            self.disconnected_since_ms[peer] = None
        elif self.disconnected_since_ms.get(peer) is None:
            self.disconnected_since_ms[peer] = now_ms
        is_cut_off = self.cut_off_since_ms(region) is not None
        return region if region != self._region and was_cut_off != is_cut_off else None

    def cut_off_since_ms(self, region: str) -> int | None:
        """Since when a region is cut off, in Unix milliseconds; None when it is not."""
        its = [
            since
            for one, since in self.disconnected_since_ms.items()
            if self._region_of[one] == region
        ]
        apart_ms = [since_ms for since_ms in its if since_ms is not None]
        return max(apart_ms, default=0) if len(apart_ms) == len(its) else None
