"""Ends the probation of partitions (``kvnode.replica.probation``), so that they vote in takes.

Rules
-----
1. A probation ends when the partition was compared with enough owners to meet every majority that
   can have decided a take. In each active region, the owners that were not compared, counting this
   node, must be a minority. With three copies that means both co-owners in this region.
2. Only comparisons count that start TAKE_MAX_S after the probation. A take for which this replica
   voted before it lost its disk may be on its way to the other owners until then.
"""

from typing import Final

from kvnode.replica.reservations import TAKE_MAX_S
from kvnode.services.context import Component, ServiceContext
from kvnode.services.repair.ledger import RepairLedger
from kvnode.services.service import Work
from kvnode.topology.ids import PartitionId

#: The clocks of two nodes don't run at exactly the same rate.
WAIT_S: Final = 1.1 * TAKE_MAX_S


class ProbationReview(Component):
    name = "probation"
    interval_s = 1.0

    def __init__(self, context: ServiceContext, ledger: RepairLedger) -> None:
        super().__init__(context)
        self._ledger = ledger
        #: By partition: the start of its probation, and the last comparison that is too early.
        self._waiting: dict[int, tuple[float, int]] = {}

    async def run_once(self) -> Work:
        replica, now_s = self._replica, self._clock.elapsed_s()
        waiting = {}
        for partition, since_s in list(replica.probation.since_s.items()):
            if not replica.owns(partition):
                # If it returns to this node, it is untrusted and starts another probation.
                replica.probation.end(partition)
            elif not replica.fenced[partition] and now_s >= since_s + WAIT_S:
                known = self._waiting.get(partition)
                after = (
                    known[1] if known is not None and known[0] == since_s else self._ledger.sequence
                )
                waiting[partition] = since_s, after
                if self._has_enough_repairs(PartitionId(partition), after):
                    replica.probation.end(partition)
        self._waiting = waiting
        return Work.IDLE

    def _has_enough_repairs(self, partition: PartitionId, after: int) -> bool:
        """Return whether rule 1 holds, and request the missing comparisons if it does not."""
        is_enough = True
        for region in (self._region, *self._replica.region_states.others):
            ring = self._rings.by_region[region]
            missing = [
                owner
                for owner in ring.voters(partition)
                if owner != self._node and not self._ledger.is_complete(partition, owner, after)
            ]
            uncompared = len(missing) + (region == self._region)
            if missing and uncompared > len(ring.readers(partition)) // 2:
                is_enough = False
                for owner in missing:
                    self._ledger.request(partition, owner)
        return is_enough
