"""``WatermarkAggregator`` tells other regions up to when they have all of this region's writes.

That time is the *watermark*: all writes coordinated before it have arrived in the other region
(``kvnode.replica.outbox``, rule 6). In a small cluster, each node sends its own watermark directly.
In a large cluster, the nodes of a region form a tree that computes one watermark for the region.

Responses also carry the peer's time, because regions exchange no gossip but must still detect clock
skew.

Rules
-----
1. A node with an outdated disk may have lost queued writes, so it must not claim that they have
   arrived. A node therefore sends its watermark only if it holds all its leases, and the receiver
   has confirmed that its disk is current (``kvnode.services.membership.lease_manager``).
2. The shape of the tree follows from the node ids. Each node sends its parent the minimum watermark
   of its subtree, and the list of nodes in that subtree. So a node exchanges few messages in a
   cluster of any size. The cost is a few more seconds of lag. During that lag, a remote node that
   can't find a document still queries this region (``kvnode.coordinator.regions``, rule 3).
3. The root sends the minimum watermark of all nodes to one node of each other region. While the
   root lacks the watermark of some node, it can't compute a new minimum. It then repeats the
   previous watermark, together with the id of the missing node.
4. A node forwards watermarks from other regions to its parent if the parent lacks them. Each parent
   includes these watermarks in its responses to its children, so they reach every node. A watermark
   is valid no matter which node forwards it.
5. A region's watermark does not cover nodes that joined after it was computed. It is therefore sent
   with the version (epoch) of the region's layout. A receiver that knows a later layout ignores the
   watermark (``kvnode.replica.watermarks``).
"""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Final

from kvnode.replica.watermarks import Watermarks
from kvnode.rpc.connection import Handler, Responder, RpcFailure
from kvnode.rpc.dispatch import route_with_sender
from kvnode.rpc.operations import Op
from kvnode.rpc.request_types import (
    RegionWatermark,
    Report,
    SlowestNodeWatermark,
    Watermark,
    WatermarkReport,
)
from kvnode.rpc.response_types import ReportResponse, WatermarkResponse
from kvnode.services.context import PeerClockReadingCallback, ServiceBase, ServiceContext
from kvnode.services.service import RunOutcome
from kvnode.topology.ids import NodeId
from kvnode.topology.watching import is_large_cluster

#: How often a node of a small cluster sends its watermark, as a multiple of ``ship_interval_s``.
_WATERMARK_PERIOD_IN_SHIP_INTERVALS: Final = 5
#: How often a node of a large cluster reports to its parent, as a multiple of ``ship_interval_s``.
_REPORT_PERIOD_IN_SHIP_INTERVALS: Final = 10
#: The most children of one node in the tree.
TREE_CHILDREN_MAX: Final = 8
#: A report expires after this many intervals, because its sender may have a new parent.
_MISSED_REPORTS_BEFORE_EXPIRY: Final = 3.0
#: The approximate size of a report and of its response.
_ESTIMATED_REPORT_BYTES: Final = 512


class WatermarkAggregator(ServiceBase):
    """Tells other regions up to what time they have received all of this region's writes.

    That time is the *watermark*. In a small cluster, each node sends its own. In a large cluster,
    the nodes form a tree that computes the minimum, and the root sends it.

    Args:
        neighbours: Returns this node's neighbours in all regions.
        checked_in_peers: Returns those of the given peers that have confirmed this node's disk.
        observe_clock: Receives the clock readings in responses.
    """

    name = "reports"

    def __init__(
        self,
        context: ServiceContext,
        watermarks: Watermarks,
        *,
        neighbours: Callable[[], Sequence[NodeId]],
        checked_in_peers: Callable[[Sequence[NodeId]], list[NodeId]],
        observe_clock: PeerClockReadingCallback,
    ) -> None:
        super().__init__(context)
        self._get_neighbours = neighbours
        self._filter_checked_in_peers = checked_in_peers
        self._observe_clock = observe_clock
        self.interval_s = (
            _WATERMARK_PERIOD_IN_SHIP_INTERVALS * context.settings.regions.ship_interval_s
        )
        self._outbox = context.replica.outbox
        self._watermarks = watermarks
        #: The other regions' watermarks in the parent's last response.
        self._watermarks_from_parent: Sequence[RegionWatermark] = ()
        #: For each child, the arrival time and the content of its latest report.
        self._child_reports: dict[NodeId, tuple[float, WatermarkReport]] = {}
        #: The region-wide watermark that was last sent to each other region. This is empty except
        #: on the root.
        self._last_sent_watermarks: dict[str, RegionWatermark] = {}

    async def run_once(self) -> RunOutcome:
        if not self._outbox.regions:
            return RunOutcome.IDLE
        if not is_large_cluster(len(self._rings.region_of)):
            await self._send_watermarks_directly()
            return RunOutcome.IDLE
        self.interval_s = _REPORT_PERIOD_IN_SHIP_INTERVALS * self._settings.regions.ship_interval_s
        own: tuple[SlowestNodeWatermark, ...] = ()
        neighbours = self._get_neighbours()
        # See rule 1. A node without neighbours has not been confirmed by anyone.
        if 0 < len(neighbours) == len(self._filter_checked_in_peers(neighbours)):
            regions, node = self._outbox.regions, self._node
            own = tuple(
                SlowestNodeWatermark(region, self._outbox.advance_sent_watermark(region), node)
                for region in regions
            )
            await self._disk.wait_until_durable()
        report = self._combine_subtree_watermarks(own)
        region_of, peers = self._rings.region_of, self._transport.connected_peers()
        parent = parent_in_watermark_tree(
            self._node, [peer for peer in peers if region_of[peer] == self._region]
        )
        if parent is not None:
            known = self._watermarks.region_watermarks()
            self._send_report(
                parent,
                report,
                [watermark for watermark in known if watermark not in self._watermarks_from_parent],
            )
            return RunOutcome.IDLE
        for peer in self._get_neighbours():
            region = region_of[peer]
            if region in self._outbox.regions:
                self._send_report(peer, None, [self._compute_region_watermark(region, report)])
        return RunOutcome.IDLE

    async def _send_watermarks_directly(self) -> None:
        """Tell the nodes of other regions up to what time they have all of this node's writes.

        A remote node is skipped until it has confirmed that this node's disk is not an old copy
        (module rule 1).
        """
        watermarks = {
            peer: self._outbox.advance_sent_watermark(region)
            for region in self._outbox.regions
            for peer in self._filter_checked_in_peers(self._rings.nodes_of(region))
        }
        await self._disk.wait_until_durable()
        for peer, watermark_ms in watermarks.items():
            # A peer that misses this message gets a later watermark the next time.
            on_response = partial(
                self._on_watermark_response, peer, self._node_state.clock_guard.wall_ms()
            )
            request = Watermark(watermark_ms)
            self._transport.request(
                peer, Op.WATERMARK, self._request_deadline_s(), request, 64, on_response
            )

    def _on_watermark_response(
        self, peer: NodeId, sent_ms: int, outcome: WatermarkResponse | RpcFailure
    ) -> None:
        if not isinstance(outcome, RpcFailure):
            self._observe_clock(peer, sent_ms, outcome.wall_ms)

    def _combine_subtree_watermarks(self, own: tuple[SlowestNodeWatermark, ...]) -> WatermarkReport:
        """Combine this node's watermarks (``own``) with those of its children in the tree.

        The result has the minimum watermark for each remote region. Outdated reports from children
        are ignored.
        """
        layout, now_s = self._rings.layouts[self._region], self._clock.monotonic_s()
        oldest_s = now_s - _MISSED_REPORTS_BEFORE_EXPIRY * self.interval_s
        self._child_reports = {
            node: received
            for node, received in self._child_reports.items()
            if received[0] >= oldest_s
        }
        reports = [
            report
            for _, report in self._child_reports.values()
            if report.layout_epoch == layout.epoch
        ]
        size_bytes = len(layout.ids) // 8 + 1
        if own:
            bit = 1 << layout.ids.index(self._node) if self._node in layout.ids else 0
            reports.append(WatermarkReport(layout.epoch, bit.to_bytes(size_bytes, "little"), own))
        members, minima = 0, []
        for report in reports:
            members |= int.from_bytes(report.covered_nodes_bitmap, "little")
        for region in self._outbox.regions:
            found = [
                minimum
                for report in reports
                if (minimum := report.minimum_for_region(region)) is not None
            ]
            # If any report lacks a region, no minimum for that region covers the entire subtree.
            if found and len(found) == len(reports):
                minima.append(min(found))
        return WatermarkReport(layout.epoch, members.to_bytes(size_bytes, "little"), tuple(minima))

    def _compute_region_watermark(self, region: str, report: WatermarkReport) -> RegionWatermark:
        """Return up to what time the remote ``region`` has received all of this region's writes.

        That time is the minimum watermark of all local nodes. If ``report`` lacks a node, the
        result is the previously sent time, or 0 if none was sent for this layout version (module
        rules 3 and 5).
        """
        members = int.from_bytes(report.covered_nodes_bitmap, "little")
        ids = self._rings.layouts[self._region].ids
        missing = [node for index, node in enumerate(ids) if not members >> index & 1]
        minimum = report.minimum_for_region(region)
        if missing or minimum is None:
            known = self._last_sent_watermarks.get(region)
            until_ms = (
                known.replicated_until_ms
                if known is not None and known.layout_epoch == report.layout_epoch
                else 0
            )
            slowest = missing[0] if missing else self._node
        else:
            until_ms, slowest = minimum.replicated_until_ms, minimum.node
        now_ms = self._clock.now_ms()
        watermark = RegionWatermark(self._region, report.layout_epoch, now_ms, until_ms, slowest)
        self._last_sent_watermarks[region] = watermark
        return watermark

    def _send_report(
        self, peer: NodeId, report: WatermarkReport | None, regions: Sequence[RegionWatermark]
    ) -> None:
        request = Report(report, regions)
        on_response = partial(
            self._on_report_response, peer, self._node_state.clock_guard.wall_ms()
        )
        self._transport.request(
            peer,
            Op.REPORT,
            self._request_deadline_s(),
            request,
            _ESTIMATED_REPORT_BYTES,
            on_response,
        )

    def _on_report_response(
        self, peer: NodeId, sent_ms: int, outcome: ReportResponse | RpcFailure
    ) -> None:
        if isinstance(outcome, RpcFailure):
            # The next report has later watermarks anyway.
            return
        self._watermarks_from_parent = outcome.regions
        self._observe_clock(peer, sent_ms, outcome.wall_ms)
        self._record_watermarks(self._watermarks_from_parent)

    def _record_watermarks(self, regions: Sequence[RegionWatermark]) -> None:
        for watermark in regions:
            self._watermarks.update_region_watermark(watermark)

    def handlers(self) -> Mapping[int, Handler]:
        return route_with_sender(Op.REPORT, self._handle_report)

    def _handle_report(
        self, connection: Responder[ReportResponse], request_id: int, peer: NodeId, request: Report
    ) -> None:
        report = request.report
        self._record_watermarks(request.regions)
        is_local = self._rings.region_of.get(peer) == self._region
        # The bitmap of another region's report refers to other members, and would hide missing ones
        # here.
        if is_local and report is not None:
            self._child_reports[peer] = (self._clock.monotonic_s(), report)
        known = self._watermarks.region_watermarks() if is_local else ()
        response = ReportResponse(self._node_state.clock_guard.wall_ms(), known)
        connection.reply(request_id, response, _ESTIMATED_REPORT_BYTES)


def parent_in_watermark_tree(node: NodeId, others: Sequence[NodeId]) -> NodeId | None:
    """Return a node's parent in the watermark tree, or None if the node is the root.

    The tree consists of ``node`` and ``others``, ordered by id.
    """
    ordered = sorted([node, *others])
    index = ordered.index(node)
    return ordered[(index - 1) // TREE_CHILDREN_MAX] if index else None
