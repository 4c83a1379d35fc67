"""Compacts partitions after their records were removed."""

from collections.abc import Sequence
from math import ceil
from typing import Final

from kvnode.services.context import Component, ServiceContext
from kvnode.services.removal.sweep import Sweep
from kvnode.services.service import Work

#: Partitions are compacted when this many records are left for each one removed, or fewer.
_LEFT_PER_REMOVED: Final = 3
#: Partitions are compacted together until they have so many records: a few tables of LevelDB.
_GROUP_RECORDS: Final = 32_000


class Compaction(Component):
    name = "reclaim"

    def __init__(self, context: ServiceContext, sweep: Sweep) -> None:
        super().__init__(context)
        self.interval_s = context.settings.lifecycle.sweep_interval_s
        self._sweep = sweep
        self.compacted_count = 0

    async def run_once(self) -> Work:
        due = self._due_group()
        if not due:
            return Work.IDLE
        if not self._budget.allowed_bytes(self.name, self._clock.monotonic_s()):
            return Work.THROTTLED
        removed = sum(self._sweep.removed.pop(partition, 0) for partition in due)
        size_bytes = await self._replica.records.compact(due[0], due[-1])
        self._budget.spend(self.name, size_bytes)
        self.compacted_count += len(due)
        self._log.debug(
            "partition.compacted", partition=due[0], partitions=len(due), removed=removed
        )
        return Work.BUSY

    def _due_group(self) -> Sequence[int]:
        """Neighbours of which enough was removed, in order; empty if there are none."""
        removed = self._sweep.removed
        # What was removed from a partition that this node has handed over counts as well.
        partitions = sorted({*self._rings.partitions_of(self._node), *removed})
        if not removed:
            return ()
        left = self._replica.records.count / len(partitions)
        together = ceil(_GROUP_RECORDS / max(1, left))
        for start in range(0, len(partitions), together):
            group = partitions[start : start + together]
            gone = sum(removed.get(partition, 0) for partition in group)
            is_enough = gone and gone * _LEFT_PER_REMOVED >= left * len(group)
            if is_enough and not any(map(self._sweep.is_due, group)):
                return group
        return ()
