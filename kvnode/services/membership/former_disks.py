"""``FormerDisks`` records the disks that have left the cluster, until they are known to be wiped.

Erasure reaches only members, so every receipt must name such disks. The records are entries of the
access registry (``kvnode.state.registry``), which every node stores.

Rules
-----
1. The nodes detect each event themselves, so it makes no difference which tool caused it.
   - When a node leaves, the remaining members record its disk. The leaving node marks that record
     as wiped if it has erased its files (``kvnode.services.layout.departure``).
   - A node records its earlier disk when a peer knows a start that this disk lacks, or when its
     files turn out to be a copy.
   - When a region is declared gone, the other regions record the disks of all its nodes. If the
     region returns, its nodes receive erasures again, which closes their records.
   - When a region has retired, the others record the disks of its nodes. Each of those nodes marks
     its record as wiped once it has erased its files (``kvnode.services.regions.departure``).
2. Each event has its own record, so a confirmation never covers a disk that leaves later.
3. A record only changes from unwiped to wiped, so recording an event twice is harmless.
4. If a node's old database is set aside in its own directory, the record starts as wiped. The
   node's receipts name that directory until it is removed (``kvnode.storage.places``).
"""

from msgspec.structs import replace

from kvnode.errors import AdminRequestRefused
from kvnode.services.access import AccessRegistrySync
from kvnode.services.context import ServiceBase, ServiceContext
from kvnode.state.registry import ClusterRegistry
from kvnode.topology.layout import Layout, RebalancePhase
from kvnode.views.erasure import UnwipedNode
from kvnode.views.former_disks import (
    COPIED,
    GONE,
    LEFT,
    REPLACED,
    RETIRED,
    RETURNED,
    FormerDisk,
    unwiped_nodes,
)


class FormerDisks(ServiceBase):
    """Records former disks, and operators' confirmations that they are wiped."""

    def __init__(
        self, context: ServiceContext, registry: ClusterRegistry, sync: AccessRegistrySync
    ) -> None:
        super().__init__(context)
        self._registry = registry
        self._sync = sync
        #: Whether this run started with a new database, and the old one was set aside (rule 4).
        self.has_set_old_database_aside = False

    def all(self) -> list[FormerDisk]:
        return [disk for _, disk in sorted(self._registry.former_disks.items())]

    def unwiped_nodes(self) -> list[UnwipedNode]:
        """Return the former nodes whose disks may still have content."""
        counter_of = self._node_state.region_states.state_counter_of
        return unwiped_nodes(
            # Until this node learns of the return too, it sends the region no erasure.
            replace(disk, remains="", wiped_at_s=0)
            if disk.remains == RETURNED and disk.number == counter_of(disk.region)
            else disk
            for disk in self._registry.former_disks.values()
        )

    def confirm_wiped(self, node: str) -> list[FormerDisk]:
        """Record that a node's former disks are wiped, and return their records.

        Raises AdminRequestRefused if this node knows of no such disk.
        """
        disks = [disk for disk in self.all() if disk.node == node]
        if not disks:
            raise AdminRequestRefused(
                f"no former disk of a node {node!r} is known; `stele doctor` lists the former disks"
            )
        for disk in disks:
            if not disk.wiped_at_s:
                self._record(disk, is_wiped=True)
        return [disk for disk in self.all() if disk.node == node]

    def record_own_departure(self, epoch: int, remains: str) -> None:
        """Record that this node has erased its files, except for what ``remains`` describes."""
        disk = FormerDisk(self._node, self._region, LEFT, epoch, remains)
        self._record(disk, is_wiped=not remains)

    def record_own_retirement(self, remains: str) -> None:
        """Like ``record_own_departure``, for a node whose whole region has left."""
        self._record(
            FormerDisk(self._node, self._region, RETIRED, 0, remains), is_wiped=not remains
        )

    def layout_adopted(self, before: Layout) -> None:
        """Record the nodes that have left, if ``before`` was the last phase of a layout change."""
        if before.phase is RebalancePhase.RETIRE and before.is_last_rebalance_step:
            for node in before.leaving:
                self._record(FormerDisk(node, before.region, LEFT, before.epoch))

    def own_disk_was_replaced(self, incarnation: int) -> None:
        """Record the disk on which this node had a start that its present disk lacks."""
        # A peer that was down reports an earlier start of a disk that is already recorded.
        if not any(
            (disk.node, disk.cause) == (self._node, REPLACED) and disk.number >= incarnation
            for disk in self.all()
        ):
            disk = FormerDisk(self._node, self._region, REPLACED, incarnation)
            self._record(disk, is_wiped=self.has_set_old_database_aside)

    def own_files_were_copied(self, incarnation: int) -> None:
        self._record(FormerDisk(self._node, self._region, COPIED, incarnation))

    def region_states_changed(self) -> None:
        """Record the nodes of regions that are gone or have left, and close those that return."""
        states = self._node_state.region_states
        for disk in self.all():
            is_back = disk.cause == GONE and disk.number < states.state_counter_of(disk.region)
            if is_back and not disk.wiped_at_s and disk.node in self._rings.nodes:
                self._record(replace(disk, remains=RETURNED), is_wiped=True)
        for region in states.gone_regions:
            for node in self._rings.nodes_of(region) if region != self._region else ():
                self._record(FormerDisk(node, region, GONE, states.state_counter_of(region)))
        for region in self._rings.layouts.former:
            is_lost, state = states.is_declared_gone(region), states.state_counter_of(region)
            cause, number = (GONE, state) if is_lost else (RETIRED, 0)
            for node in self._rings.nodes_of(region):
                self._record(FormerDisk(node, region, cause, number))

    def _record(self, disk: FormerDisk, *, is_wiped: bool = False) -> None:
        wiped_at_s = max(1, self._sync.now_s) if is_wiped else 0
        self._sync.set_former_disk(replace(disk, wiped_at_s=wiped_at_s))
