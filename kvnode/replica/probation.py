"""Tracks the partitions in which this replica does not count toward a majority.

A take, a key election and a quorum read are correct because any two majorities share a replica,
which remembers what it has acknowledged. But a replica that lost its disk may be rebuilt from
replicas that missed a write. Together they could form a majority that returns a taken document, or
reports an existing one as absent.

A partition therefore goes on *probation* when it is taken out of service for a rebuild (fenced), or
when a corrupt record is replaced. The replica accepts writes as usual. It has no vote, and its
responses do not count toward a read quorum, until ``kvnode.services.repair.probation`` allows it.
"""

from collections.abc import Sequence

from kvnode.runtime.ports import Clock
from kvnode.storage.commit import Engine
from kvnode.storage.keys import (
    TAKE_VOTING_PROBATION_PREFIX,
    number_after_key_prefix,
    scan_prefix,
    take_voting_probation_key,
)


class Probation:
    """The partitions in which this replica may not vote. The set is stored on disk."""

    def __init__(self, engine: Engine, clock: Clock) -> None:
        self._engine = engine
        self._clock = clock
        #: The start of each partition's probation, or of this process if that is later, as a
        #: reading of ``Clock.monotonic_with_suspend_s``.
        self.started_at_s: dict[int, float] = {}
        #: The partitions on probation in which this replica does not count for reads either.
        self.excluded_from_reads: set[int] = set()

    def __contains__(self, partition: int) -> bool:
        return partition in self.started_at_s

    def start(self, partition: int) -> None:
        """Put a partition on probation, or restart its probation."""
        if partition not in self.started_at_s:
            self._engine.put(take_voting_probation_key(partition), b"")
        self._start_in_memory(partition)

    def _start_in_memory(self, partition: int) -> None:
        self.started_at_s[partition] = self._clock.monotonic_with_suspend_s()
        self.excluded_from_reads.add(partition)

    def end(self, partition: int) -> None:
        """Let this replica count toward every majority of a partition again."""
        del self.started_at_s[partition]
        self.excluded_from_reads.discard(partition)
        self._engine.delete(take_voting_probation_key(partition))

    def load_from_disk(self) -> None:
        """Load the partitions that are on probation from the database."""
        for key, _ in scan_prefix(self._engine, TAKE_VOTING_PROBATION_PREFIX):
            self._start_in_memory(number_after_key_prefix(key))


def describe_probation(nodes: Sequence[str]) -> str:
    """Return the part of an error message that explains why ``nodes`` did not count."""
    subject = f"{nodes[0]} is" if len(nodes) == 1 else f"{' and '.join(sorted(nodes))} are"
    return (
        f"{subject} on probation after a rebuild, which ends after a repair with the other "
        "replicas: retry shortly, or run `stele doctor` to see which nodes must return"
    )
