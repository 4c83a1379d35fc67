"""``WatermarkTree``: tells other regions how far this one's writes have arrived there.

Rules
-----
1. A node tells its watermark (``kvnode.replica.outbox``, rule 6) only while it is sure of its disk,
   and only to peers that have confirmed its incarnation. A disk that has lost its outbox must not
   claim that all writes have arrived. The answers have the peers' times, for regions exchange no
   gossip.
2. In a large cluster the nodes of a region agree first. They form a tree, which follows from their
   ids. Each reports to the node above the least watermark of itself and all nodes below it, and who
   these are. So a node has few to tell and few to hear, however many there are. The watermark is
   some seconds older then, and reads that find nothing ask this region for that much longer
   (``kvnode.coordinator.regions``, rule 3).
3. The node at the top tells the least watermark of all members to one node of each other region.
   While the report of a member is missing, it repeats the last one and names that member.
4. What a node hears from other regions is reported as well if the node above lacks it, and answers
   bring it down to everybody. What was told once stays true, whoever repeats it.
5. It does not cover nodes that became members later, so it has the epoch of the layout, and nodes
   that know a later one ignore it.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Final

import msgspec

from kvnode.replica.outbox import RegionWatermark
from kvnode.replica.watermarks import Watermarks
from kvnode.rpc.connection import Handler, Lost, Outcome, Responder
from kvnode.rpc.operations import Fields, Op
from kvnode.services.context import Component, ObserveClock, ServiceContext
from kvnode.services.service import Work
from kvnode.topology.ids import NodeId
from kvnode.topology.watching import is_large

#: How many intervals of ``kvnode.services.regions.shipping`` pass between two watermarks, and
#: between two reports.
_WATERMARK_INTERVALS: Final = 5
_REPORT_INTERVALS: Final = 10
#: How many nodes report to the same one.
CHILDREN_MAX: Final = 8
#: After so many intervals a report counts no more: the node may report to another one.
_FRESH_INTERVALS: Final = 3.0
#: The approximate size of a report and of its answer.
_REPORT_BYTES: Final = 512


class MinWatermark(
    msgspec.Struct, frozen=True, order=True, array_like=True, forbid_unknown_fields=True
):
    """The least watermark of some nodes for one other region, and whose it is."""

    region: str
    until_ms: int
    node: NodeId


class Report(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    #: Of the layout that numbers the members.
    epoch: int
    #: Whom it covers: a bit for each member.
    members: bytes
    #: One for each other region.
    least: tuple[MinWatermark, ...]

    def for_region(self, region: str) -> MinWatermark | None:
        return next((one for one in self.least if one.region == region), None)


#: The fields of REPORT, and those of its answer, which begins with the time there.
_ReportRequest = tuple[Report | None, tuple[RegionWatermark, ...]]
_ReportResponse = tuple[int, tuple[RegionWatermark, ...]]


class WatermarkTree(Component):
    name = "reports"

    def __init__(
        self,
        context: ServiceContext,
        watermarks: Watermarks,
        *,
        neighbours: Callable[[], Sequence[NodeId]],
        confirmed_by: Callable[[Sequence[NodeId]], list[NodeId]],
        observe_clock: ObserveClock,
    ) -> None:
        super().__init__(context)
        self._neighbours = neighbours
        self._confirmed_by = confirmed_by
        self._observe_clock = observe_clock
        self.interval_s = _WATERMARK_INTERVALS * context.settings.regions.ship_interval_s
        self._outbox = context.replica.outbox
        self._watermarks = watermarks
        #: What the node above has said of other regions.
        self._known_to_parent: tuple[RegionWatermark, ...] = ()
        #: By node below this one, its latest report and when that came.
        self._child_reports: dict[NodeId, tuple[float, Report]] = {}
        #: The latest watermark of all members, by other region. Only the node at the top has some.
        self._region_watermarks: dict[str, RegionWatermark] = {}

    async def run_once(self) -> Work:
        if not self._outbox.regions:
            return Work.IDLE
        if not is_large(len(self._rings.region_of)):
            await self._send_directly()
            return Work.IDLE
        self.interval_s = _REPORT_INTERVALS * self._settings.regions.ship_interval_s
        own: tuple[MinWatermark, ...] = ()
        neighbours = self._neighbours()
        # See rule 1. Without neighbours nobody has confirmed anything.
        if 0 < len(neighbours) == len(self._confirmed_by(neighbours)):
            regions, node = self._outbox.regions, self._node
            own = tuple(
                MinWatermark(region, self._outbox.publish_watermark(region), node)
                for region in regions
            )
            await self._replica.durable()
        report = self._combine_reports(own)
        region_of, peers = self._rings.region_of, self._transport.connected_peers()
        top = parent_of(self._node, [one for one in peers if region_of[one] == self._region])
        if top is not None:
            known = self._watermarks.region_watermarks()
            self._send(top, report, [one for one in known if one not in self._known_to_parent])
            return Work.IDLE
        for peer in self._neighbours():
            region = region_of[peer]
            if region in self._outbox.regions:
                self._send(peer, None, [self._watermark_for(region, report)])
        return Work.IDLE

    async def _send_directly(self) -> None:
        watermarks = {
            peer: self._outbox.publish_watermark(region)
            for region in self._outbox.regions
            for peer in self._confirmed_by(self._rings.nodes_of(region))
        }
        await self._replica.durable()
        for peer, watermark_ms in watermarks.items():
            # A peer that misses this message gets a later watermark the next time.
            told = partial(self._on_watermark_response, peer, self._clock.wall_ms())
            fields = [watermark_ms]
            self._transport.request(peer, Op.WATERMARK, self._deadline_s(), fields, 64, told)

    def _on_watermark_response(self, peer: NodeId, sent_ms: int, outcome: Outcome) -> None:
        if not isinstance(outcome, Lost):
            (theirs_ms,) = outcome
            self._observe_clock(peer, sent_ms, theirs_ms)

    def _combine_reports(self, own: tuple[MinWatermark, ...]) -> Report:
        layout, now_s = self._rings.layouts[self._region], self._clock.monotonic_s()
        oldest_s = now_s - _FRESH_INTERVALS * self.interval_s
        self._child_reports = {
            node: one for node, one in self._child_reports.items() if one[0] >= oldest_s
        }
        reports = [one for _, one in self._child_reports.values() if one.epoch == layout.epoch]
        size_bytes = len(layout.ids) // 8 + 1
        if own:
            bit = 1 << layout.ids.index(self._node) if self._node in layout.ids else 0
            reports.append(Report(layout.epoch, bit.to_bytes(size_bytes, "little"), own))
        members, least = 0, []
        for report in reports:
            members |= int.from_bytes(report.members, "little")
        for region in self._outbox.regions:
            found = [one for report in reports if (one := report.for_region(region)) is not None]
            # If somebody says nothing of a region, the others can't speak for all.
            if found and len(found) == len(reports):
                least.append(min(found))
        return Report(layout.epoch, members.to_bytes(size_bytes, "little"), tuple(least))

    def _watermark_for(self, region: str, report: Report) -> RegionWatermark:
        """What another region is told of this one; see rules 3 and 5."""
        members = int.from_bytes(report.members, "little")
        ids = self._rings.layouts[self._region].ids
        missing = [one for place, one in enumerate(ids) if not members >> place & 1]
        least = report.for_region(region)
        if missing or least is None:
            known = self._region_watermarks.get(region)
            until_ms = known.until_ms if known is not None and known.epoch == report.epoch else 0
            slowest = missing[0] if missing else self._node
        else:
            until_ms, slowest = least.until_ms, least.node
        said_ms = self._clock.wall_ms()
        told = RegionWatermark(self._region, report.epoch, said_ms, until_ms, slowest)
        self._region_watermarks[region] = told
        return told

    def _send(
        self, peer: NodeId, report: Report | None, regions: Sequence[RegionWatermark]
    ) -> None:
        fields = msgspec.to_builtins([report, regions], builtin_types=(bytes,))
        answered = partial(self._on_report_response, peer, self._clock.wall_ms())
        self._transport.request(
            peer, Op.REPORT, self._deadline_s(), fields, _REPORT_BYTES, answered
        )

    def _on_report_response(self, peer: NodeId, sent_ms: int, outcome: Outcome) -> None:
        if isinstance(outcome, Lost):
            # The next report has later watermarks anyway.
            return
        wall_ms, self._known_to_parent = msgspec.convert(outcome, _ReportResponse)
        self._observe_clock(peer, sent_ms, wall_ms)
        self._record_watermarks(self._known_to_parent)

    def _record_watermarks(self, regions: Sequence[RegionWatermark]) -> None:
        for told in regions:
            self._watermarks.update_region(told)

    def handlers(self) -> Mapping[int, Handler]:
        return {Op.REPORT: self._handle_report}

    def _handle_report(
        self, connection: Responder, request_id: int, _: float, fields: Fields
    ) -> None:
        peer, *rest = fields
        report, regions = msgspec.convert(rest, _ReportRequest)
        self._record_watermarks(regions)
        is_near = self._rings.region_of.get(NodeId(peer)) == self._region
        # A report from another region numbers other members, and would cover for missing ones here.
        if is_near and report is not None:
            self._child_reports[NodeId(peer)] = (self._clock.monotonic_s(), report)
        known = self._watermarks.region_watermarks() if is_near else ()
        answer = msgspec.to_builtins([self._clock.wall_ms(), known])
        connection.reply(request_id, answer, _REPORT_BYTES)


def parent_of(node: NodeId, others: Sequence[NodeId]) -> NodeId | None:
    """Return to whom a node reports that can reach the others; None if it is at the top."""
    ordered = sorted([node, *others])
    place = ordered.index(node)
    return ordered[(place - 1) // CHILDREN_MAX] if place else None
