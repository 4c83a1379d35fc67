"""``RegionDeparture`` erases a node's files once its whole region has retired.

No erasure reaches the node any more, so its disk must not keep what is later erased elsewhere.

Rules
-----
1. The other regions had all of this region's data before it was released
   (``kvnode.services.regions.retirement``). Its hints are therefore copies too.
2. A node that still has a write to ship must have missed the retirement, for example on an old
   disk. It erases nothing, and reports that (``kvnode.services.membership.former_disks``).
3. The nodes of a region that was declared gone erase nothing either. They may have the only copies.
4. The node first stops storing records and hints, so that nothing follows its report.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from kvnode.services.context import ServiceContext
from kvnode.services.layout.departure import Departure
from kvnode.services.service import RunOutcome
from kvnode.topology.ids import PartitionId
from kvnode.views.formatting import format_count

_ROWS_PER_RUN: Final = 512


class RegionDeparture(Departure):
    """Removes this node's records, and then departs as a single node does.

    Args:
        report: Called with a description of the content that remains.
    """

    name = "region departure"

    def __init__(
        self,
        context: ServiceContext,
        *,
        fence_all: Callable[[], None],
        wait_until_erased: Callable[[], Awaitable[None]],
        report: Callable[[str], None],
    ) -> None:
        super().__init__(
            context,
            has_handed_over=lambda: True,
            wait_until_erased=wait_until_erased,
            report=lambda _, remains: report(remains),
        )
        self._fence_all = fence_all
        #: The partition that is being emptied, and the last id in it that was removed or skipped.
        self._partition, self._after = 0, b""

    @property
    def is_pending(self) -> bool:
        return not self._finished_epoch and self._node_state.region_states.has_retired(self._region)

    async def run_once(self) -> RunOutcome | asyncio.Future[None]:
        if not self.is_pending:
            return RunOutcome.FINISHED if self._finished_epoch else self._sleeper.sleep()
        outbox = self._replica.outbox
        if count := max(map(outbox.backlog_count, outbox.regions), default=0):
            remains = f"it could not ship {format_count(count, 'write')}, and has erased nothing"
            await self._finish(self._rings.layouts[self._region].epoch, remains)
            return RunOutcome.FINISHED
        if self._partition == 0:
            # Writes from other regions may still be in flight (rule 4).
            self._fence_all()
            self._replica.hints.is_closed = True
        if self._remove_records() or self._remove_votes_and_hints():
            await self._disk.wait_until_durable()
            return RunOutcome.BUSY
        return await super().run_once()

    def _remove_records(self) -> bool:
        """Remove some records, and return False once there were none left to look at."""
        records = self._replica.records
        while self._partition < self._rings.partitions:
            leaves = records.forest.leaf_range_of_partition(PartitionId(self._partition))
            if found := records.records_in_leaf_range(leaves, self._after, _ROWS_PER_RUN):
                records.remove_transferred_records(document_id for document_id, _ in found)
                self._after = found[-1][0]
                return True
            self._partition, self._after = self._partition + 1, b""
        return False

    def _remove_votes_and_hints(self) -> bool:
        votes, hints = self._replica.votes, self._replica.hints
        removed = [*votes.open][:_ROWS_PER_RUN]
        for document_id in removed:
            votes.drop(document_id)
        hint_count = sum(
            hints.remove_hint(target, document_id, hint, "expired")
            for target, _ in hints.target_nodes_with_stats()
            for document_id, hint in hints.page_for_target(target, b"", _ROWS_PER_RUN)
        )
        return bool(removed or hint_count)

    def _describe_remains(self) -> str:
        replica = self._replica
        count = replica.hints.stored_count + sum(replica.quarantine.counts.values())
        kept = f"it has kept {format_count(count, 'unverified record')}" if count else ""
        return ", and ".join(filter(None, (super()._describe_remains(), kept)))
