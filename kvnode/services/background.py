"""``BackgroundServices``: all that a node does beside requests.

Gossip, check-in, layouts, the guard of free disk space and placement are not built here, because
requests depend on them (``kvnode.node``).
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import msgspec

from kvnode.replica.watermarks import Watermarks
from kvnode.rpc.merges import Merges
from kvnode.services.backup.reading import BackupReader
from kvnode.services.backup.restoring import Restorer
from kvnode.services.budget import Budget
from kvnode.services.context import Component, ServiceContext
from kvnode.services.drain import Drain
from kvnode.services.indexing import Indexing
from kvnode.services.layout.phases import LayoutProtocol
from kvnode.services.layout.transfer import Transfer
from kvnode.services.membership.checkin import CheckIn
from kvnode.services.membership.clocks import ClockWatch
from kvnode.services.membership.neighbours import Neighbours
from kvnode.services.regions.links import RegionLinks
from kvnode.services.regions.repair import RegionRepair
from kvnode.services.regions.shipping import Shipping
from kvnode.services.regions.watermark_tree import WatermarkTree
from kvnode.services.removal.compaction import Compaction
from kvnode.services.removal.erasure import Erasure
from kvnode.services.removal.purge import Purge
from kvnode.services.removal.receipts import EraseRequests
from kvnode.services.removal.review import CopyReview
from kvnode.services.removal.stale_copies import StaleCopyResolver
from kvnode.services.removal.sweep import Sweep
from kvnode.services.removal.verification import RemovalVerifier
from kvnode.services.removal.window import RecoveryWindow
from kvnode.services.repair.antientropy import AntiEntropy
from kvnode.services.repair.handoff import Handoff
from kvnode.services.repair.ledger import RepairLedger
from kvnode.services.repair.probation import ProbationReview
from kvnode.services.repair.scrub import Scrub
from kvnode.services.service import Service
from kvnode.topology.ids import NodeId
from kvnode.topology.settings import ClusterSettings

#: How long a node that was dismissed delivers hints, and waits for connections before that.
DISMISSED_FLUSH_S: Final = 10.0
_CONNECT_TIMEOUT_S: Final = 2.0
#: Damage is rare, and reads notice it too. At the full rate, reading all records takes a tenth of a
#: node's time.
_SCRUB_RATE_DIVISOR: Final = 8


class BackgroundServices(Component):
    def __init__(
        self,
        context: ServiceContext,
        watermarks: Watermarks,
        *,
        ledger: RepairLedger,
        clocks: ClockWatch,
        neighbours: Neighbours,
        checkin: CheckIn,
        region_links: RegionLinks,
        layouts: LayoutProtocol,
    ) -> None:
        super().__init__(context)
        self.budget = context.budget
        # Ended documents leave the disks.
        self.sweep = Sweep(context)
        self.compaction = Compaction(context, self.sweep)
        self.purge = Purge(context, knows_region_states=region_links.knows_region_states)
        self.verification = RemovalVerifier(context, self.sweep)
        self.stale_copies = StaleCopyResolver(context)
        # Their content leaves every file.
        self.window = RecoveryWindow(context)
        self.copy_review = CopyReview(context)
        self.erasure = Erasure(context)
        self.erase_requests = EraseRequests(context, self.erasure)
        # This node's copies stay whole, and equal to the other owners'.
        self.handoff = Handoff(context)
        self.ledger = ledger
        self.transfer = Transfer(
            context, self.ledger, self.sweep.note_removed, all_settled=layouts.all_settled
        )
        self.antientropy = AntiEntropy(context, self.ledger, lambda: self.transfer.peers)
        self.scrub = Scrub(context)
        # Writes reach the other regions.
        self.shipping = {
            region: Shipping(context, region) for region in self._rings.other_regions(self._node)
        }
        self.region_repair = RegionRepair(context, self.ledger)
        self.watermark_tree = WatermarkTree(
            context,
            watermarks,
            neighbours=lambda: neighbours.all,
            confirmed_by=checkin.confirmed_by,
            observe_clock=clocks.observe,
        )
        # Operators take backups, restore them, and stop nodes.
        self.backup_reader = BackupReader(context)
        self.restorer = Restorer(context)
        self.drain = Drain(context)

    @property
    def erasure_overdue_s(self) -> float:
        """By how much the oldest content that may still be in a file has missed its deadline."""
        parts = self.sweep, self.window, self.copy_review
        unchecked_s = (self._clock.wall_ms() - min(part.done_until_ms for part in parts)) / 1000
        age_s = max(unchecked_s, self.erasure.pending_s)
        return max(0.0, age_s - self._settings.lifecycle.erasure_deadline_s)

    async def flush_hints(self, within_s: float, dismissed_by: Sequence[NodeId]) -> None:
        """Deliver hints, because this node is about to stop.

        If others refuse it under its own name, it calls itself a document service, and takes more
        time, for it will not come back.
        """
        if not dismissed_by or not self._replica.hints.targets():
            await self.handoff.flush(within_s)
            return
        are_there = asyncio.Event()

        def look(*_: object) -> None:
            if all(map(transport.connected, dismissed_by)):
                are_there.set()

        transport = self._transport.as_client(look)
        transport.dial_all()
        with suppress(TimeoutError):
            async with asyncio.timeout(_CONNECT_TIMEOUT_S):
                await are_there.wait()
        merges = Merges(asyncio.get_running_loop(), transport)
        as_client = msgspec.structs.replace(self._context, merges=merges, is_up=transport.connected)
        await Handoff(as_client).flush(DISMISSED_FLUSH_S)
        await transport.close()

    def layout_changed(self) -> None:
        for part in (self.handoff, self.transfer, self.antientropy, self.ledger):
            part.layout_changed()

    def services(self) -> list[Service]:
        near: list[Service] = [self.handoff, self.antientropy, self.transfer, self.scrub]
        near += [self.sweep, self.compaction, self.purge, self.verification, self.stale_copies]
        near += [Indexing(self._context), self.drain]
        near += [ProbationReview(self._context, self.ledger)]
        far: list[Service] = [*self.shipping.values(), self.region_repair, self.watermark_tree]
        erasing: list[Service] = [self.window, self.copy_review, self.erasure, self.erase_requests]
        return [*near, *(far if self.shipping else ()), *erasing]


def create_budget(settings: ClusterSettings) -> Budget:
    repair_bytes_per_s = settings.antientropy.rate_bytes_per_s
    return Budget(
        {
            Handoff.name: settings.hints.rate_bytes_per_s,
            AntiEntropy.name: repair_bytes_per_s,
            Scrub.name: repair_bytes_per_s // _SCRUB_RATE_DIVISOR,
            Compaction.name: repair_bytes_per_s,
        }
    )
