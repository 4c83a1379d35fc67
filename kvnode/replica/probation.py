"""Tracks the partitions in which this replica may not vote in takes (read-once requests).

A take returns a document and deletes it (``kvnode.coordinator.take``). A second take fails only
because a majority of the replicas has the first take's tombstone. But a replica that lost its disk
may be rebuilt from replicas that missed that tombstone. Together they could form a majority for a
second take.

A partition therefore goes on *probation* when it is taken out of service for a rebuild (fenced), or
when a corrupt record is replaced. Probation does not affect reads and writes, but the replica has
no vote in takes until ``kvnode.services.repair.probation`` ends it.
"""

from kvnode.ports import Clock
from kvnode.storage.commit import Engine
from kvnode.storage.keys import (
    TAKE_VOTING_PROBATION_PREFIX,
    number_after_key_prefix,
    scan_prefix,
    take_voting_probation_key,
)


class TakeVotingProbation:
    """The partitions in which this replica may not vote on takes (read-once requests).

    The set is stored on disk.
    """

    def __init__(self, engine: Engine, clock: Clock) -> None:
        self._engine = engine
        self._clock = clock
        #: The start of each partition's probation, or of this process if that is later, as a
        #: reading of ``Clock.monotonic_with_suspend_s``.
        self.started_at_s: dict[int, float] = {}

    def __contains__(self, partition: int) -> bool:
        return partition in self.started_at_s

    def start(self, partition: int) -> None:
        """Bar this replica from voting on takes (read-once requests) in a partition.

        If the partition is already on probation, its probation restarts.
        """
        if partition not in self.started_at_s:
            self._engine.put(take_voting_probation_key(partition), b"")
        self.started_at_s[partition] = self._clock.monotonic_with_suspend_s()

    def end(self, partition: int) -> None:
        """Allow this replica to vote on takes (read-once requests) in a partition again."""
        del self.started_at_s[partition]
        self._engine.delete(take_voting_probation_key(partition))

    def load_from_disk(self) -> None:
        """Load the partitions that are on probation from the database."""
        for key, _ in scan_prefix(self._engine, TAKE_VOTING_PROBATION_PREFIX):
            self.started_at_s[number_after_key_prefix(key)] = self._clock.monotonic_with_suspend_s()
