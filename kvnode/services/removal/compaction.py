"""``Compaction`` returns the space of removed records to the file system.

LevelDB keeps removed bytes until it happens to rewrite their tables, which may never happen in a
partition that receives no more writes.

Rules
-----
1. Partitions are compacted once there is at least one removed record for every three that remain.
   An earlier compaction is not worth its cost, because LevelDB reclaims much of the space by
   itself.
2. Small adjacent partitions are compacted as a group, because each compaction has a fixed cost.
   LevelDB first flushes its write buffer, and then rewrites all tables that overlap the flushed
   keys. Those tables span all partitions, even if the group is small.
3. One group is compacted at a time, and only after ``Sweep`` has finished removing its records.
4. The removal counts are lost in a restart, or if a compaction fails. That space is reclaimed with
   later removals.
"""

from collections.abc import Sequence
from itertools import batched
from math import ceil
from typing import Final

from kvnode.services.context import ServiceBase, ServiceContext
from kvnode.services.removal.sweep import Sweep
from kvnode.services.service import RunOutcome
from kvnode.storage.commit import DiskErasureFailed

#: Partitions are compacted when at most this many records remain for each removed record.
_LIVE_TO_DEAD_RECORD_RATIO_MAX: Final = 3
#: The target number of records in a group of partitions, which is a few LevelDB tables.
_RECORDS_PER_COMPACTION_GROUP: Final = 32_000


class Compaction(ServiceBase):
    """Reclaims disk space by compacting partitions from which many records were removed."""

    name = "reclaim"

    def __init__(self, context: ServiceContext, sweep: Sweep) -> None:
        super().__init__(context)
        self.interval_s = context.settings.lifecycle.sweep_interval_s
        self._sweep = sweep
        self.compacted_partition_count = 0

    async def run_once(self) -> RunOutcome:
        due = self._next_partitions_to_compact()
        if not due:
            return RunOutcome.IDLE
        if not self._background_throttle.allowed_bytes(self.name, self._clock.monotonic_s()):
            return RunOutcome.THROTTLED
        removed = sum(self._sweep.removed_count_by_partition.pop(partition, 0) for partition in due)
        try:
            size_bytes = await self._replica.records.compact(due[0], due[-1])
        except DiskErasureFailed as error:
            self._log.warning("disk.not_compacted", partition=due[0], reason=str(error))
            return RunOutcome.IDLE
        self._background_throttle.spend_bytes(self.name, size_bytes)
        self.compacted_partition_count += len(due)
        self._log.debug(
            "partition.compacted", partition=due[0], partitions=len(due), removed=removed
        )
        return RunOutcome.BUSY

    def _next_partitions_to_compact(self) -> Sequence[int]:
        """Return the next group of adjacent partitions to compact, sorted; empty if none is due."""
        removed = self._sweep.removed_count_by_partition
        # Partitions that this node has handed over are included.
        partitions = sorted({*self._rings.partitions_of(self._node), *removed})
        if not removed:
            return ()
        records_per_partition = self._replica.records.count / len(partitions)
        group_size = ceil(_RECORDS_PER_COMPACTION_GROUP / max(1, records_per_partition))
        for group in batched(partitions, group_size, strict=False):
            removed_count = sum(removed.get(partition, 0) for partition in group)
            is_enough = (
                removed_count
                and removed_count * _LIVE_TO_DEAD_RECORD_RATIO_MAX
                >= records_per_partition * len(group)
            )
            if is_enough and not any(map(self._sweep.has_removable_records, group)):
                return group
        return ()
