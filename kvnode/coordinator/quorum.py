"""Decides when enough replicas have answered a read or a write.

A tally is a small state machine: it takes in replies, and its ``verdict`` says whether the request
can be answered. It knows no sockets, clocks or tasks, so the coordinator, the simulation and the
property tests run the same code.

Rules
-----
1. A verdict never changes once it is REACHED or LOST.
2. A node counts once, however often it answers and in whichever roles (replica, fallback node).
3. A fallback node's hint counts toward W unless the request is strict. The write's durability then
   depends on that hint.
4. A record that was found counts, whichever node has it. "Absent" counts only from an owner that
   vouches for it. The whole answer is "absent" only when a majority of the N owners, and at least R
   of them, say so, and all others have answered or had the time that an answer takes. One of them
   may be the only one that has an acknowledged document yet.

Source: DeCandia et al., "Dynamo", SOSP 2007, sections 4.5 and 4.6.
"""

from enum import Enum, auto

from kvnode.topology.ids import NodeId


class Verdict(Enum):
    """Whether enough replicas have answered."""

    PENDING = auto()
    REACHED = auto()
    LOST = auto()


class WriteTally:
    """Counts durable acknowledgements toward W.

    ``open_count`` is the number of nodes that were asked and have not answered. The caller may
    still ask more.
    """

    def __init__(self, required: int) -> None:
        self.required = required
        self.acked = 0
        self.hints = 0
        #: How many nodes may have stored the write without acknowledging it.
        self.unknown = 0
        self.open_count = 0
        self.acked_by: list[NodeId] = []

    def asked(self) -> None:
        """Count one more node that was sent the write."""
        self.open_count += 1

    def acknowledge(self, node: NodeId, *, hint: bool) -> None:
        """Count ``node``, which has the write on disk."""
        self.open_count -= 1
        if node not in self.acked_by:
            self.acked_by.append(node)
            self.acked += 1
            self.hints += hint

    def fail(self, *, maybe_stored: bool) -> None:
        """Count a node that refused, or was lost when it may have stored the write."""
        self.open_count -= 1
        self.unknown += maybe_stored

    @property
    def verdict(self) -> Verdict:
        """REACHED, LOST, or PENDING while open replies can still decide."""
        if self.acked >= self.required:
            return Verdict.REACHED
        if self.acked + self.open_count < self.required:
            return Verdict.LOST
        return Verdict.PENDING


class ReadTally:
    """Counts answers toward R.

    ``open_count`` is the number of nodes that can still answer, including those not asked yet. The
    caller sets ``had_time`` once they have had the time that an answer takes.
    """

    def __init__(self, required: int, copies: int, askable: int) -> None:
        self.required = required
        self.absent_required = max(required, copies // 2 + 1)
        self.open_count = askable
        self.found = 0
        self.absent = 0
        self.had_time = False

    def find(self) -> None:
        """Count a replica or a fallback node that has a record."""
        self.open_count -= 1
        self.found += 1

    def miss(self) -> None:
        """Count an owner that vouches for having nothing."""
        self.open_count -= 1
        self.absent += 1

    def fail(self) -> None:
        """Count a node that was lost, or that answered "unknown" because it can't vouch."""
        self.open_count -= 1

    @property
    def verdict(self) -> Verdict:
        """REACHED, LOST or PENDING. REACHED with nothing found means "absent"."""
        answered = self.found + self.absent
        if self.found:
            reached = answered >= self.required
        else:
            enough = self.absent >= self.absent_required
            reached = enough and (self.had_time or not self.open_count)
        if reached:
            return Verdict.REACHED
        if not self.open_count or answered + self.open_count < self.required:
            return Verdict.LOST
        return Verdict.PENDING
