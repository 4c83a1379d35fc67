"""Decides when enough replicas have responded to a read or a write.

A write needs W acknowledgements, and a read needs R responses, from a partition's N replicas. A
*tally* is a small state machine: it counts responses, and its ``verdict`` reports whether the
request can complete. It uses no sockets, clocks or tasks, so the coordinator, the simulation and
the property tests run the same code.

Rules
-----
1. A request acts on the first verdict that is REACHED or LOST. By the counts alone, that verdict
   never changes.
2. A node counts once, even if it responds several times, or as both a replica and a fallback node.
3. In a sloppy quorum, a hint on a fallback node counts toward W. The write's durability then
   depends on that hint.
4. A response with a record counts toward R, whichever node sent it. A response of "absent" counts
   only if it comes from a replica that currently serves the partition. The read's result is
   "absent" only if the number of such responses is at least R and a majority of N. The remaining
   replicas must also have responded or timed out, because one of them may have the only copy of a
   document that was just acknowledged.
5. A read needs more responses while its record is older than the client has seen, depends on a
   replica on probation, or is a document that only fallback nodes and replicas with a caveat have
   returned (``kvnode.coordinator.read``, rules 5, 7 and 8). That ends once all replicas have
   responded.
6. A safe read returns a document only if a replica with a read lease has responded, or so many
   replicas that every majority includes one of them. Replicas on probation do not count.

Source: DeCandia et al., "Dynamo", SOSP 2007, sections 4.5 and 4.6.
"""

from enum import Enum, auto

from kvnode.model.record import Record, VersionSeenByClient
from kvnode.topology.ids import NodeId


class QuorumState(Enum):
    """Whether a quorum was reached, was lost, or is still pending."""

    PENDING = auto()
    REACHED = auto()
    LOST = auto()


class WriteTally:
    """Counts a write's acknowledgements toward the write quorum W.

    ``pending_count`` is the number of nodes that were sent the write and have not responded. It
    grows if the caller sends the write to further nodes.
    """

    def __init__(self, required: int, pending_count: int = 0) -> None:
        self.required = required
        self.acked = 0
        self.hint_count = 0
        #: How many nodes may have stored the write without acknowledging it.
        self.maybe_stored_count = 0
        self.pending_count = pending_count
        self.acked_by: list[NodeId] = []

    def add_pending(self) -> None:
        """Count one more node that was sent the write."""
        self.pending_count += 1

    def acknowledge(self, node: NodeId, *, hint: bool) -> None:
        """Count an acknowledgement from ``node``, which has the write on disk."""
        self.pending_count -= 1
        if node not in self.acked_by:
            self.acked_by.append(node)
            self.acked += 1
            self.hint_count += hint

    def fail(self, *, maybe_stored: bool) -> None:
        """Count a node that failed, or whose acknowledgement does not count toward the quorum.

        ``maybe_stored`` is true if the node may still have stored the write.
        """
        self.pending_count -= 1
        self.maybe_stored_count += maybe_stored

    @property
    def verdict(self) -> QuorumState:
        """Whether the write quorum is REACHED, LOST, or still PENDING on outstanding responses."""
        if self.acked >= self.required:
            return QuorumState.REACHED
        if self.acked + self.pending_count < self.required:
            return QuorumState.LOST
        return QuorumState.PENDING


class ReadTally:
    """Counts the replicas' responses toward the read quorum R.

    ``pending_count`` is the number of nodes that can still respond, including those not queried
    yet. The caller sets ``straggler_wait_expired`` once it has waited long enough for any healthy
    node to respond.
    """

    # Few reads change these, and every assignment in the constructor would slow down all reads.
    #: How many of the responding replicas are behind or on probation.
    caveat_count = 0
    nodes_on_probation: tuple[NodeId, ...] = ()
    #: The caller sets this once it has waited long enough for a replica without a caveat.
    confirmation_wait_expired = False
    #: How many replicas a safe read needs (rule 6); 0 once a replica with a lease has responded.
    covering_count = 0

    def __init__(
        self,
        required: int,
        copies: int,
        queryable_count: int,
        seen: VersionSeenByClient | None = None,
    ) -> None:
        self.required, self.copies, self._seen = required, copies, seen
        #: The result of merging the records so far. The caller merges them.
        self.record: Record | None = None
        #: The responses of replicas, without those of fallback nodes.
        self.replica_count = 0
        self.absent_responses_required = max(required, copies // 2 + 1)
        self.pending_count = queryable_count
        self.found_count = 0
        self.absent_count = 0
        self.straggler_wait_expired = False

    def add_found(self) -> None:
        """Count a replica or a fallback node that has a record."""
        self.pending_count -= 1
        self.found_count += 1

    def add_absent(self) -> None:
        """Count a replica that serves the partition and has no record of the document."""
        self.pending_count -= 1
        self.absent_count += 1

    def fail(self) -> None:
        """Count a node that did not respond, or that can't tell whether the document exists."""
        self.pending_count -= 1

    def add_caveat(self, node: NodeId, *, is_on_probation: bool) -> None:
        """Record that the read may not rely on the response that a replica has just sent."""
        self.caveat_count += 1
        if is_on_probation:
            self.nodes_on_probation += (node,)

    @property
    def needed_count(self) -> int:
        """How many responses the result so far needs (rule 4)."""
        return self.required if self.found_count else self.absent_responses_required

    @property
    def reliable_count(self) -> int:
        """The number of responses that do not come from a replica on probation."""
        return self.found_count + self.absent_count - len(self.nodes_on_probation)

    @property
    def has_only_absent_responses(self) -> bool:
        return self.absent_count > 0 and not self.found_count

    def is_older_than_client_has_seen(self) -> bool:
        return self._seen is not None and not self._seen.is_satisfied_by(self.record)

    def depends_on_probation(self) -> bool:
        """Whether the read lacks its quorum without the replicas on probation."""
        return bool(self.nodes_on_probation) and 1 < self.needed_count > self.reliable_count

    def is_unconfirmed(self) -> bool:
        """Whether the result is a document, and no up-to-date replica has responded."""
        record = self.record
        return self.replica_count == self.caveat_count and bool(record and not record.tombstone)

    def may_miss_delete(self) -> bool:
        """Whether the result of a safe read is a document that a majority may have deleted."""
        reliable_count, record = self.replica_count - len(self.nodes_on_probation), self.record
        return reliable_count < self.covering_count and bool(record and not record.tombstone)

    def awaits_confirmation(self) -> bool:
        """Whether the read still waits for a replica to confirm a copy that may be outdated."""
        return self.is_unconfirmed() and not self.confirmation_wait_expired

    @property
    def verdict(self) -> QuorumState:
        """Whether the read quorum is REACHED, LOST or PENDING.

        If it is REACHED and no node had a record, the document is absent.
        """
        counted = self._verdict_by_count()
        if counted is not QuorumState.REACHED or self.replica_count >= self.copies:
            return counted
        if (
            self.is_older_than_client_has_seen()
            or self.depends_on_probation()
            or self.may_miss_delete()
        ):
            return QuorumState.PENDING if self.pending_count else QuorumState.LOST
        return QuorumState.PENDING if self.pending_count and self.awaits_confirmation() else counted

    def _verdict_by_count(self) -> QuorumState:
        answered = self.found_count + self.absent_count
        if self.found_count:
            reached = answered >= self.required
        else:
            enough = self.absent_count >= self.absent_responses_required
            reached = enough and (self.straggler_wait_expired or not self.pending_count)
        if reached:
            return QuorumState.REACHED
        if not self.pending_count or answered + self.pending_count < self.required:
            return QuorumState.LOST
        return QuorumState.PENDING
