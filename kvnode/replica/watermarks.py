"""Tracks how far each other region's writes have been replicated to this region.

Each node of another region reports the time up to which its writes have arrived here
(``kvnode.replica.outbox``, rule 6). A region's *watermark* is the minimum of these times. Every
write that the region coordinated before its watermark is on a majority of the replicas here.

The watermark does not advance while one of the region's nodes is unresponsive, or has not reported
since this node started. Watermarks are not stored on disk, because nodes soon report them again.

In a large cluster, the other region also computes that minimum itself and reports it
(``kvnode.services.regions.watermark_tree``). This node uses the later of the two values.
"""

from collections.abc import Sequence

import msgspec

from kvnode.rpc.request_types import RegionWatermark
from kvnode.topology.ids import NodeId
from kvnode.topology.rings import Rings


class Watermarks:
    """Tracks, for each remote region and node, the time up to which its writes have arrived."""

    def __init__(self, rings: Rings, node: NodeId) -> None:
        self.regions = rings.other_regions(node)
        self._rings, self._node = rings, node
        self._node_watermarks_ms = {
            region: dict.fromkeys(rings.nodes_of(region), 0) for region in self.regions
        }
        self._region_of = rings.region_of
        #: The combined watermark that each region has reported.
        self._region_watermarks: dict[str, RegionWatermark] = {}

    def refresh_tracked_nodes(self) -> None:
        """Update the tracked nodes after the regions or their members have changed.

        A new member's watermark (the time up to which its writes have arrived) starts at that of
        its region, because it has coordinated no earlier writes (see rule 5 in
        ``kvnode.services.layout.phases``). Departed members are dropped, because all their writes
        have arrived.
        """
        self.regions = self._rings.other_regions(self._node)
        for region in self.regions:
            unreported = dict.fromkeys(self._rings.nodes_of(region), 0)
            reported_ms = self._node_watermarks_ms.setdefault(region, unreported)
            since_ms = self.region_watermark_ms(region)
            nodes = self._rings.nodes_of(region)
            self._node_watermarks_ms[region] = {
                node: reported_ms.get(node, since_ms) for node in nodes
            }

    def update_node_watermark(self, node: NodeId, watermark_ms: int) -> None:
        """Record the watermark that a node of another region has reported."""
        reported_ms = self._node_watermarks_ms.get(self._region_of.get(node, ""))
        if reported_ms is None:
            raise ValueError(
                f"{node} reported its cross-region replication progress (watermark), but is not a "
                "known node of another region"
            )
        # Ignore a node that is not, or not yet, a member.
        if node in reported_ms:
            reported_ms[node] = max(reported_ms[node], watermark_ms)

    def update_region_watermark(self, reported: RegionWatermark) -> None:
        """Record a remote region's combined watermark, which is the minimum over all its nodes.

        It is ignored if it is based on an outdated layout.
        """
        layout = self._rings.layouts.get(reported.region)
        if (
            reported.region not in self._node_watermarks_ms
            or layout is None
            or reported.layout_epoch < layout.epoch
        ):
            return
        known = self._region_watermarks.get(reported.region)
        # Comparing ``computed_at_ms`` alone is not enough, because a clock may have been ahead.
        if (
            known is None
            or reported.computed_at_ms > known.computed_at_ms
            or reported.replicated_until_ms > known.replicated_until_ms
        ):
            until_ms = max(
                reported.replicated_until_ms, known.replicated_until_ms if known is not None else 0
            )
            self._region_watermarks[reported.region] = msgspec.structs.replace(
                reported, replicated_until_ms=until_ms
            )

    def reset_future_timestamps(self, limit_ms: int) -> None:
        """Discard watermarks later than ``limit_ms``, which only a fast clock can have produced."""
        for reported_ms in self._node_watermarks_ms.values():
            reported_ms.update({node: 0 for node, ms in reported_ms.items() if ms > limit_ms})
        self._region_watermarks = {
            name: combined
            for name, combined in self._region_watermarks.items()
            if combined.replicated_until_ms <= limit_ms
        }

    def region_watermarks(self) -> Sequence[RegionWatermark]:
        return tuple(self._region_watermarks.values())

    def region_watermark_ms(self, region: str) -> int:
        """Return the time (Unix ms) up to which a region's writes have arrived here."""
        return max(
            min(self._node_watermarks_ms[region].values()),
            self._watermark_reported_by_region_ms(region),
        )

    def _watermark_reported_by_region_ms(self, region: str) -> int:
        known = self._region_watermarks.get(region)
        return known.replicated_until_ms if known is not None else 0

    def node_watermark_ms(self, node: NodeId) -> int:
        """Return a remote node's watermark in Unix milliseconds; 0 if it has reported none."""
        region = self._region_of[node]
        reported_ms = self._node_watermarks_ms[region].get(node)
        return (
            max(reported_ms, self._watermark_reported_by_region_ms(region))
            if reported_ms is not None
            else 0
        )

    def slowest_node(self, region: str) -> NodeId:
        reported_ms, known = self._node_watermarks_ms[region], self._region_watermarks.get(region)
        slowest = min(reported_ms, key=reported_ms.__getitem__)
        if known is not None and known.replicated_until_ms > reported_ms[slowest]:
            return known.slowest_node
        return slowest
