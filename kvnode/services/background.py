"""Builds the background services that client requests don't depend on.

``kvnode.node`` builds the services that requests do depend on: gossip, leases, layouts, the disk
space check and placement.
"""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

import msgspec

from kvnode.replica.watermarks import Watermarks
from kvnode.rpc.merges import MergeBatcher
from kvnode.services.backup.reading import BackupReader
from kvnode.services.backup.restoring import Restorer
from kvnode.services.context import ServiceBase, ServiceContext
from kvnode.services.drain import NodeDrain
from kvnode.services.id_filter_builder import IdFilterBuilder
from kvnode.services.layout.departure import Departure
from kvnode.services.layout.phases import LayoutPhaseService
from kvnode.services.layout.transfer import PartitionTransfer
from kvnode.services.membership.clocks import ClockSkewMonitor
from kvnode.services.membership.former_disks import FormerDisks
from kvnode.services.membership.lease_manager import LeaseManager
from kvnode.services.membership.neighbours import NeighbourMonitor
from kvnode.services.membership.upgrade import RollingUpgrade
from kvnode.services.regions.addition import RegionAddition
from kvnode.services.regions.catchup import RegionCatchUp
from kvnode.services.regions.departure import RegionDeparture
from kvnode.services.regions.gone_region_tracker import GoneRegionTracker
from kvnode.services.regions.readmission import Readmission
from kvnode.services.regions.repair import RegionRepair
from kvnode.services.regions.retirement import RegionRetirement
from kvnode.services.regions.shipping import CrossRegionShipper
from kvnode.services.regions.watermark_tree import WatermarkAggregator
from kvnode.services.removal.compaction import Compaction
from kvnode.services.removal.deleted_content_eraser import DeletedContentEraser
from kvnode.services.removal.disk_erasure import DiskErasureService
from kvnode.services.removal.erased_copy_cleaner import ErasedCopyCleaner
from kvnode.services.removal.handlers import LocalErasure
from kvnode.services.removal.old_digests import OldDigestEraser
from kvnode.services.removal.purge import TombstonePurger
from kvnode.services.removal.stale_copies import StaleCopyResolver
from kvnode.services.removal.sweep import Sweep
from kvnode.services.removal.undelivered import UndeliveredErasures
from kvnode.services.removal.verification import RemovalVerifier
from kvnode.services.repair.antientropy import AntiEntropy
from kvnode.services.repair.catchup import CatchUp
from kvnode.services.repair.handoff import Handoff
from kvnode.services.repair.ledger import RepairLedger
from kvnode.services.repair.probation import ProbationReview
from kvnode.services.repair.scrub import Scrub
from kvnode.services.repair.sealing import SealingCheck
from kvnode.services.repair.wrapping import Wrapping
from kvnode.services.service import Service
from kvnode.topology.ids import NodeId
from kvnode.topology.settings import ClusterSettings

#: How long a replaced or removed node tries to deliver its hints before it exits.
FINAL_HINT_FLUSH_TIMEOUT_S: Final = 10.0
#: How long a replaced or removed node waits for connections before it delivers its hints.
_CONNECT_TIMEOUT_S: Final = 2.0
#: The scrub runs at the repair rate divided by this. Corruption is rare, and reads detect it too.
#: At the full rate, the scrub would take a tenth of a node's time.
_SCRUB_SLOWDOWN_FACTOR: Final = 8


class BackgroundServices(ServiceBase):
    """Creates and holds a node's repair, removal, cross-region, backup and drain services."""

    def __init__(
        self,
        context: ServiceContext,
        watermarks: Watermarks,
        *,
        ledger: RepairLedger,
        clocks: ClockSkewMonitor,
        neighbours: NeighbourMonitor,
        lease_manager: LeaseManager,
        gone_region_tracker: GoneRegionTracker,
        layouts: LayoutPhaseService,
        former_disks: FormerDisks,
        upgrade: RollingUpgrade,
        unreachable_peers: Callable[[], Sequence[NodeId]],
        has_quorum: Callable[[], bool],
    ) -> None:
        super().__init__(context)
        # Removal of expired records and old tombstones.
        self.sweep = Sweep(context)
        self.compaction = Compaction(context, self.sweep)
        self.purge = TombstonePurger(
            context, knows_region_states=gone_region_tracker.peer_agrees_on_region_states
        )
        self.removal_verifier = RemovalVerifier(context, self.sweep)
        self.stale_copy_resolver = StaleCopyResolver(context)
        # Erasure of dropped content from all files.
        self.deleted_content_eraser = DeletedContentEraser(context)
        self.erased_copy_cleaner = ErasedCopyCleaner(context)
        self.erasure = DiskErasureService(context)
        self.local_erasure = LocalErasure(context, self.erasure)
        self.undelivered_erasures = UndeliveredErasures(context)
        # Repair and rebalancing.
        self.handoff = Handoff(context)
        self.ledger = ledger
        self.transfer = PartitionTransfer(
            context,
            self.ledger,
            self.sweep.add_to_removed_record_count,
            all_finished_earlier_requests=layouts.is_previous_phase_drained,
        )
        self.departure = Departure(
            context,
            has_handed_over=self.transfer.has_handed_over_everything,
            wait_until_erased=self.local_erasure.rewriter.wait_until_erased,
            report=former_disks.record_own_departure,
        )
        self.antientropy = AntiEntropy(
            context, self.ledger, lambda: self.transfer.peers_to_repair_with
        )
        self.scrub = Scrub(context)
        self.sealing = SealingCheck(context, self.local_erasure.rewriter.start)
        self.wrapping = Wrapping(context)
        self.probation_review = ProbationReview(context, self.ledger)
        self.catch_up = CatchUp(context, self.ledger, unreachable_peers)
        # Cross-region replication.
        self.shipping_by_region: dict[str, CrossRegionShipper] = {}
        self._update_shippers()
        self.region_repair = RegionRepair(context, self.ledger)
        self.region_catch_up = RegionCatchUp(context, watermarks, self.ledger, has_quorum)
        self.readmission = Readmission(context, self.ledger, gone_region_tracker)
        self.watermark_tree = WatermarkAggregator(
            context,
            watermarks,
            neighbours=lambda: neighbours.monitored_peers,
            checked_in_peers=lease_manager.peers_that_confirmed_our_disk,
            observe_clock=clocks.record_peer_clock_reading,
        )
        # Operations that an operator starts.
        self.backup_reader = BackupReader(context)
        self.restorer = Restorer(context)
        self.drain = NodeDrain(context)
        self.region_addition = RegionAddition(context, gone_region_tracker, upgrade)
        self.retirement = RegionRetirement(
            context,
            gone_region_tracker,
            upgrade,
            lambda: layouts.request_duration_max_s,
            self.local_erasure.sync.has_offered_all_to,
        )
        self._region_departure = RegionDeparture(
            context,
            fence_all=ledger.fence_all,
            wait_until_erased=self.local_erasure.rewriter.wait_until_erased,
            report=former_disks.record_own_retirement,
        )
        #: The names of the services for regions that have been handed out to run.
        self._running_region_services: set[str] = set()

    def _update_shippers(self) -> None:
        self.shipping_by_region = {
            region: self.shipping_by_region.get(region) or CrossRegionShipper(self._context, region)
            for region in self._rings.other_regions(self._node)
        }

    @property
    def erasure_overdue_s(self) -> float:
        """How many seconds this node is late in erasing content or in delivering an erasure."""
        return max([self.own_erasure_overdue_s, *self.undelivered_erasures.overdue_s.values()])

    @property
    def own_erasure_overdue_s(self) -> float:
        """How many seconds this node is late in erasing its own content; 0 if it is on time."""
        scanners = self.sweep, self.deleted_content_eraser, self.erased_copy_cleaner
        unchecked_s = (
            self._clock.now_ms() - min(scanner.processed_until_ms for scanner in scanners)
        ) / 1000
        age_s = max(unchecked_s, self.erasure.oldest_unerased_age_s)
        return max(0.0, age_s - self._settings.lifecycle.erasure_deadline_s)

    async def flush_hints(self, timeout_s: float, dismissed_by: Sequence[NodeId]) -> None:
        """Deliver as many hints as possible before this node stops.

        Args:
            timeout_s: How long to try during a normal shutdown.
            dismissed_by: Empty during a normal shutdown. If this node was replaced or removed, the
                peers that now reject its node id. The node then connects to them as a client. It
                tries for FINAL_HINT_FLUSH_TIMEOUT_S, because it will never restart.
        """
        if not dismissed_by or not self._replica.hints.target_nodes_with_stats():
            await self.handoff.flush(timeout_s)
            return
        all_connected = asyncio.Event()

        def on_peer_change(*_: object) -> None:
            if all(map(transport.connected, dismissed_by)):
                all_connected.set()

        transport = self._transport.new_client_transport(on_peer_change)
        transport.dial_all()
        with suppress(TimeoutError):
            async with asyncio.timeout(_CONNECT_TIMEOUT_S):
                await all_connected.wait()
        merges = MergeBatcher(asyncio.get_running_loop(), transport)
        as_client = msgspec.structs.replace(
            self._context, merge_batcher=merges, is_node_up=transport.connected
        )
        await Handoff(as_client).flush(FINAL_HINT_FLUSH_TIMEOUT_S)
        await transport.close()

    def layout_changed(self) -> None:
        """Update the services whose state depends on which nodes own which partitions."""
        for service in (self.handoff, self.transfer, self.antientropy, self.ledger, self.departure):
            service.layout_changed()
        self._update_shippers()

    def region_states_changed(self) -> None:
        self.retirement.region_states_changed()
        self._region_departure.layout_changed()

    def new_region_services(self) -> list[Service]:
        """Return the services that the regions now need, and that no call has returned before."""
        states, needed = self._node_state.region_states, list[Service]()
        if self.shipping_by_region:
            needed += self.shipping_by_region.values()
            needed += (
                self.region_repair,
                self.watermark_tree,
                self.region_catch_up,
                self.readmission,
            )
        if states.retiring_regions:
            needed.append(self.retirement)
        if states.has_left(self._region):
            needed.append(self._region_departure)
        new = [service for service in needed if service.name not in self._running_region_services]
        self._running_region_services.update(service.name for service in new)
        return new

    def services(self) -> list[Service]:
        """Return the services to run, in start order.

        Changing the order changes the result of every seeded simulation test.
        """
        local: list[Service] = [self.handoff, self.antientropy, self.transfer, self.scrub]
        local += [
            self.sealing,
            self.sweep,
            self.compaction,
            self.purge,
            self.removal_verifier,
            self.stale_copy_resolver,
        ]
        local += [IdFilterBuilder(self._context), self.drain]
        local += [self.probation_review, self.catch_up]
        erasing: list[Service] = [
            self.deleted_content_eraser,
            self.erased_copy_cleaner,
            self.undelivered_erasures,
            self.erasure,
            *self.local_erasure.services(),
            self.departure,
            OldDigestEraser(self._context),
        ]
        return [*local, *self.new_region_services(), *erasing, self.wrapping]


def background_rates(settings: ClusterSettings) -> dict[str, int]:
    """Return the bytes per second that each throttled service may use."""
    repair_bytes_per_s = settings.antientropy.rate_bytes_per_s
    return {
        Handoff.name: settings.hints.rate_bytes_per_s,
        AntiEntropy.name: repair_bytes_per_s,
        Scrub.name: repair_bytes_per_s // _SCRUB_SLOWDOWN_FACTOR,
        SealingCheck.name: repair_bytes_per_s,
        Compaction.name: repair_bytes_per_s,
    }
