"""``Watermarks``: how many of each other region's writes have arrived in this region.

Each node of another region tells the time up to which its writes have arrived here
(``kvnode.replica.outbox``, rule 6). The watermark of a region is the least of these times: *every
write that the region coordinated before it is on a majority of the owners here*. A node that is
silent holds it back, and so does one that has told nothing since this node started. In a large
cluster the nodes of a region agree on it (``kvnode.services.regions.watermark_tree``). The later of
the two counts.
"""

from collections.abc import Sequence

import msgspec

from kvnode.replica.outbox import RegionWatermark
from kvnode.topology.ids import NodeId
from kvnode.topology.rings import Rings


class Watermarks:
    def __init__(self, rings: Rings, node: NodeId) -> None:
        self.regions = rings.other_regions(node)
        self._rings = rings
        self._told_ms = {
            region: dict.fromkeys(rings.nodes_of(region), 0) for region in self.regions
        }
        self._region_of = rings.region_of
        #: What whole regions have said.
        self._of_all: dict[str, RegionWatermark] = {}

    def review(self) -> None:
        """Take over new members of other regions. They begin where their region is.

        Before that they have coordinated nothing (``kvnode.services.layout.phases``, rule 5), and
        all writes of those that have left have arrived.
        """
        for region, told_ms in self._told_ms.items():
            since_ms = self.of(region)
            nodes = self._rings.nodes_of(region)
            self._told_ms[region] = {node: told_ms.get(node, since_ms) for node in nodes}

    def take(self, node: NodeId, watermark_ms: int) -> None:
        told_ms = self._told_ms.get(self._region_of.get(node, ""))
        if told_ms is None:
            raise ValueError(f"{node} is in no other region")
        # A node that is not in the list is no member, or not yet.
        if node in told_ms:
            told_ms[node] = max(told_ms[node], watermark_ms)

    def update_region(self, told: RegionWatermark) -> None:
        """Take in what all members of a region say, unless this node knows later members."""
        layout = self._rings.layouts.get(told.region)
        if told.region not in self._told_ms or layout is None or told.epoch < layout.epoch:
            return
        known = self._of_all.get(told.region)
        # The time at which it was said is not enough, for some clock may have been ahead once.
        if known is None or told.said_ms > known.said_ms or told.until_ms > known.until_ms:
            until_ms = max(told.until_ms, known.until_ms if known is not None else 0)
            self._of_all[told.region] = msgspec.structs.replace(told, until_ms=until_ms)

    def rewind(self, limit_ms: int) -> None:
        """Drop watermarks beyond a time that no clock has reached. Their senders were ahead."""
        for told_ms in self._told_ms.values():
            told_ms.update({node: 0 for node, ms in told_ms.items() if ms > limit_ms})
        self._of_all = {name: one for name, one in self._of_all.items() if one.until_ms <= limit_ms}

    def region_watermarks(self) -> Sequence[RegionWatermark]:
        return tuple(self._of_all.values())

    def of(self, region: str) -> int:
        return max(min(self._told_ms[region].values()), self._until_ms(region))

    def _until_ms(self, region: str) -> int:
        known = self._of_all.get(region)
        return known.until_ms if known is not None else 0

    def told_ms(self, node: NodeId) -> int:
        """What a node of another region has told, in Unix milliseconds; 0 for nothing yet."""
        region = self._region_of[node]
        told_ms = self._told_ms[region].get(node)
        return max(told_ms, self._until_ms(region)) if told_ms is not None else 0

    def slowest(self, region: str) -> NodeId:
        told_ms, known = self._told_ms[region], self._of_all.get(region)
        slowest = min(told_ms, key=told_ms.__getitem__)
        if known is not None and known.until_ms > told_ms[slowest]:
            return known.slowest
        return slowest
