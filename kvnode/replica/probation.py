"""Partitions in which this replica may have lost a tombstone that decided a take.

A take relies on a majority of the owners keeping its tombstone (``kvnode.coordinator.take``). A
replica that lost its disk is trusted again once it is rebuilt from the co-owners that are up, and
those may be the ones that missed the tombstone. Together they would be a majority for a second
take. So a partition goes on *probation* when it becomes untrusted, or when a corrupt record is
replaced. It serves reads and writes as usual, but has no vote in takes until
``kvnode.services.repair.probation`` ends the probation.
"""

from kvnode.ports import Clock
from kvnode.storage.commit import Engine
from kvnode.storage.keys import PROBATION_PREFIX, number_of, probation_key, scan_prefix


class Probation:
    def __init__(self, engine: Engine, clock: Clock) -> None:
        self._engine = engine
        self._clock = clock
        #: For each partition on probation, when that started or this process did, as a reading of
        #: ``Clock.elapsed_s``.
        self.since_s: dict[int, float] = {}

    def __contains__(self, partition: int) -> bool:
        return partition in self.since_s

    def start(self, partition: int) -> None:
        """Start or restart a partition's probation, in the current batch."""
        if partition not in self.since_s:
            self._engine.put(probation_key(partition), b"")
        self.since_s[partition] = self._clock.elapsed_s()

    def end(self, partition: int) -> None:
        del self.since_s[partition]
        self._engine.delete(probation_key(partition))

    def restore(self) -> None:
        for key, _ in scan_prefix(self._engine, PROBATION_PREFIX):
            self.since_s[number_of(key)] = self._clock.elapsed_s()
