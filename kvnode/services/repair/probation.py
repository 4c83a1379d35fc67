"""Lets a rebuilt replica count toward majorities again, once that is safe.

A replica that has lost its disk has also lost the writes and votes that it acknowledged, so it is
on *probation* (``kvnode.replica.probation``).

Rules
-----
1. A probation ends when this node has repaired the partition against enough replicas to learn of
   every write that a majority has stored. So in each active region, the replicas that this node has
   not repaired against must be a minority. In its own region, this node counts toward that
   minority, because it has lost its writes. With three copies, it must therefore repair against
   both other replicas in its region.
2. A read's quorum lies within one region. So the replica counts for reads as soon as rule 1 holds
   in its own region, even while another region is cut off.
3. Repairs count only if they start at least TAKE_TIMEOUT_MAX_S into the probation. This replica may
   have voted in a take or a key election just before it lost its disk, and that request may be in
   flight to the other replicas for that long.
"""

from typing import Final

from kvnode.replica.reservations import TAKE_TIMEOUT_MAX_S
from kvnode.services.context import ServiceBase, ServiceContext
from kvnode.services.repair.ledger import RepairLedger
from kvnode.services.service import RunOutcome
from kvnode.topology.ids import NodeId, PartitionId

#: How long a replica on probation waits for read-once requests that may still be in flight (rule
#: 3). The 10 % margin allows for clocks that run at slightly different rates.
IN_FLIGHT_READ_ONCE_WAIT_S: Final = 1.1 * TAKE_TIMEOUT_MAX_S


class ProbationReview(ServiceBase):
    """Requests the repairs that a rebuilt partition needs, and then ends its probation."""

    name = "probation"
    interval_s = 1.0

    def __init__(self, context: ServiceContext, ledger: RepairLedger) -> None:
        super().__init__(context)
        self._ledger = ledger
        #: For each partition, the start of its probation and the sequence number of the last repair
        #: that is too early to count.
        self._partitions_awaiting_repair: dict[int, tuple[float, int]] = {}
        #: The nodes whose repairs the probations are waiting for.
        self.awaited_peers: set[NodeId] = set()

    async def run_once(self) -> RunOutcome:
        replica, now_s = self._replica, self._clock.monotonic_with_suspend_s()
        waiting, self.awaited_peers = {}, set()
        for partition, since_s in list(replica.probation.started_at_s.items()):
            if not replica.owns(partition):
                # If the partition returns to this node, it is fenced and starts another probation.
                replica.probation.end(partition)
            elif not replica.fenced[partition] and now_s >= since_s + IN_FLIGHT_READ_ONCE_WAIT_S:
                known = self._partitions_awaiting_repair.get(partition)
                after_sequence = (
                    known[1]
                    if known is not None and known[0] == since_s
                    else self._ledger.latest_attempt_number
                )
                waiting[partition] = since_s, after_sequence
                self._review(PartitionId(partition), after_sequence)
        self._partitions_awaiting_repair = waiting
        return RunOutcome.IDLE

    def _review(self, partition: PartitionId, after_sequence: int) -> None:
        """End a partition's probation as far as its repairs allow, and request the missing ones.

        Only repairs with a sequence number above ``after_sequence`` count.
        """
        missing = self._missing_repairs(self._region, partition, after_sequence)
        if not missing:
            self._replica.probation.excluded_from_reads.discard(partition)
        for region in self._node_state.region_states.other_active_regions:
            missing += self._missing_repairs(region, partition, after_sequence)
        if not missing:
            self._replica.probation.end(partition)
        self.awaited_peers.update(missing)
        for peer in missing:
            self._ledger.request_repair(partition, peer)

    def _missing_repairs(
        self, region: str, partition: PartitionId, after_sequence: int
    ) -> list[NodeId]:
        """Return a region's replicas that lack a repair, or [] if they are a minority (rule 1)."""
        ring = self._rings.by_region[region]
        missing = [
            owner
            for owner in ring.replicas_counted_in_quorum(partition)
            if owner != self._node
            and not self._ledger.was_repaired_since(partition, owner, after_sequence)
        ]
        unrepaired = len(missing) + (region == self._region)
        return missing if unrepaired > len(ring.replicas_serving_reads(partition)) // 2 else []
