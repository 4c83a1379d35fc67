"""Lets a rebuilt replica vote on read-once requests again, once that is safe.

A read-once request, or *take*, reads and erases a document. It needs the votes of a majority of
replicas. A replica that has lost its disk has also lost its votes, so it is on *probation* and may
not vote (``kvnode.replica.probation``).

Rules
-----
1. A probation ends when this node has repaired the partition against enough replicas to learn of
   every completed take. A completed take is stored on a majority of replicas. So in each active
   region, the replicas that this node has not repaired against must be a minority. In its own
   region, this node counts toward that minority, because it has lost its votes. With three copies,
   it must therefore repair against both other replicas in its region.
2. Repairs count only if they start at least TAKE_TIMEOUT_MAX_S into the probation. This replica may
   have voted for a take just before it lost its disk, and that take may be in flight to the other
   replicas for that long.
"""

from typing import Final

from kvnode.replica.reservations import TAKE_TIMEOUT_MAX_S
from kvnode.services.context import ServiceBase, ServiceContext
from kvnode.services.repair.ledger import RepairLedger
from kvnode.services.service import RunOutcome
from kvnode.topology.ids import PartitionId

#: How long a replica on probation waits for read-once requests that may still be in flight (rule
#: 2). The 10 % margin allows for clocks that run at slightly different rates.
IN_FLIGHT_READ_ONCE_WAIT_S: Final = 1.1 * TAKE_TIMEOUT_MAX_S


class TakeVotingProbationReview(ServiceBase):
    """Restores this node's right to vote on read-once requests after a partition's rebuild.

    The node may have lost its earlier votes, so it first repairs the partition against enough other
    replicas to learn their outcome.
    """

    name = "probation"
    interval_s = 1.0

    def __init__(self, context: ServiceContext, ledger: RepairLedger) -> None:
        super().__init__(context)
        self._ledger = ledger
        #: For each partition, the start of its probation and the sequence number of the last repair
        #: that is too early to count.
        self._partitions_awaiting_repair: dict[int, tuple[float, int]] = {}

    async def run_once(self) -> RunOutcome:
        replica, now_s = self._replica, self._clock.monotonic_with_suspend_s()
        waiting = {}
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
                if self._is_repaired_with_enough_replicas(PartitionId(partition), after_sequence):
                    replica.probation.end(partition)
        self._partitions_awaiting_repair = waiting
        return RunOutcome.IDLE

    def _is_repaired_with_enough_replicas(
        self, partition: PartitionId, after_sequence: int
    ) -> bool:
        """Return whether this node has repaired a partition with enough replicas to vote again.

        This node may vote on the partition's read-once requests only once it has learned of every
        completed one (module rule 1). Only repairs with a sequence number above ``after_sequence``
        count. If there are too few, the missing repairs are requested.
        """
        is_enough = True
        for region in (self._region, *self._node_state.region_states.other_active_regions):
            ring = self._rings.by_region[region]
            missing = [
                owner
                for owner in ring.replicas_counted_in_quorum(partition)
                if owner != self._node
                and not self._ledger.was_repaired_since(partition, owner, after_sequence)
            ]
            unrepaired = len(missing) + (region == self._region)
            if missing and unrepaired > len(ring.replicas_serving_reads(partition)) // 2:
                is_enough = False
                for owner in missing:
                    self._ledger.request_repair(partition, owner)
        return is_enough
