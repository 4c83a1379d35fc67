"""Counts a take's reservations and votes, and decides what follows from them, without IO.

``kvnode.coordinator.take`` feeds a tally for one document, and ``kvnode.coordinator.fast_take`` one
for a batch. A replica responds once for a whole batch, and lists the positions of the documents to
which it *objects*. A single document has position 0.

Rules
-----
1. A take may erase a document only if it is live, a majority has granted reservations, and time
   remains. A take that has already ended an earlier document of the key erases nothing.
2. One objection to a reservation stops a document, even if a majority has granted it. The batch has
   not seen that replica's record, which may be a tombstone or a later generation.
3. A reservation is no vote, so responses to the first phase are ignored once the second has begun.
4. A take wins if a majority has voted for its document by the deadline. An objection only withholds
   that replica's vote. Votes that arrive after the count do not change its result.
5. A take that has won still fails if the document's home was declared gone during the second phase
   (``kvnode.coordinator.homes``, rule 2).
"""

from collections.abc import Collection, Iterable
from enum import Enum, auto
from typing import Final

from msgspec.structs import replace

from kvnode.coordinator.voters import Electorate
from kvnode.errors import WriteTimeout
from kvnode.model.endings import UNKNOWN_ENDING
from kvnode.model.record import Record, Status
from kvnode.model.repeats import is_repeated_take
from kvnode.replica.probation import describe_probation
from kvnode.topology.ids import NodeId, is_derived_from_key


class ReplicaState(Enum):
    """How far one replica has come in the first phase."""

    RESERVING = auto()
    RESERVED = auto()
    #: The response was lost, or its record could not be read.
    MAYBE_RESERVED = auto()
    #: Another take has reserved the document.
    BUSY = auto()
    #: The replica has a tombstone, or is on probation.
    REFUSED = auto()
    #: The request was not executed.
    FAILED = auto()


class Verdict(Enum):
    """Whether a take may erase its document, or else why not."""

    ERASE = auto()
    NOT_LIVE = auto()
    REPEATED = auto()
    NOT_RESERVED = auto()
    TOO_LATE = auto()


#: Aliases, because looking up an enum member takes over twice as long as reading a global.
_RESERVING: Final = ReplicaState.RESERVING
_RESERVED: Final = ReplicaState.RESERVED
_ERASE: Final = Verdict.ERASE
_ACTIVE: Final = Status.ACTIVE


class TakeTally:
    """The responses to one attempt to take a document, or a batch with the same voters.

    Args:
        contacted: The replicas whose reservations are requested from the start.
    """

    def __init__(self, electorate: Electorate, contacted: Iterable[NodeId] = ()) -> None:
        self.electorate = electorate
        #: The replicas of the first phase, in the order in which they were contacted.
        self.states = dict.fromkeys(contacted, _RESERVING)
        #: Whether a majority has granted reservations.
        self.is_reserved = False
        #: Whether the second phase has begun.
        self.is_erasing = False
        #: The replicas that have yet to respond to the tombstones.
        self.pending_voters: set[NodeId] = set()
        self._granted: list[NodeId] = []
        #: The replicas that have voted, each with the positions for which it has not.
        self._votes: dict[NodeId, Collection[int]] = {}
        #: The positions to which any replica has objected in the current phase.
        self._contested: set[int] = set()
        #: The result of the count: whether the batch has won, and the positions that have not.
        self._has_won = False
        self._losers: Collection[int] = ()

    # The first phase ----------------------------------------------------------------------------

    def set_electorate(self, electorate: Electorate) -> None:
        """Count the same responses for other voters, because a record has shown its home."""
        self.electorate = electorate
        self.is_reserved = electorate.is_majority(self._granted)

    def set_state(self, node: NodeId, state: ReplicaState, objections: Iterable[int] = ()) -> None:
        """Note a replica's progress in the first phase. A granted reservation is final."""
        if self.is_erasing or node in self._granted:
            return
        self.states[node] = state
        if state is _RESERVED:
            self._granted.append(node)
            self._contested.update(objections)
            self.is_reserved = self.is_reserved or self.electorate.is_majority(self._granted)

    def nodes(self, *states: ReplicaState) -> list[NodeId]:
        """Return the replicas whose first phase is in one of these states."""
        return [node for node, state in self.states.items() if state in states]

    def possible_holders(self) -> list[NodeId]:
        """Return the replicas that may hold a reservation or a contender, now or later."""
        return self.nodes(_RESERVING, _RESERVED, ReplicaState.MAYBE_RESERVED, ReplicaState.BUSY)

    def is_reservation_decided(self, found: Record | None) -> bool:
        """Return whether the first phase needs no more responses, given the record so far.

        Without a record, any replica that has yet to respond may have the document.
        """
        return (found is not None and self.is_reserved) or _RESERVING not in self.states.values()

    def verdict(
        self, position: int, found: Record | None, erasure: Record, now_ms: int, remaining_s: float
    ) -> Verdict:
        """Return whether the take whose tombstone is ``erasure`` may erase (rules 1 and 2)."""
        if found is None or found.status(now_ms) is not _ACTIVE:
            return Verdict.NOT_LIVE
        if is_repeated_take(found, erasure):
            return Verdict.REPEATED
        if not self.is_reserved or position in self._contested:
            return Verdict.NOT_RESERVED
        return _ERASE if remaining_s > 0 else Verdict.TOO_LATE

    def probation_notes(self) -> list[str]:
        """Return the part of an error message that names the replicas which have refused."""
        refusing = self.nodes(ReplicaState.REFUSED)
        return [describe_probation(refusing)] if refusing else []

    # The second phase ---------------------------------------------------------------------------

    def open_vote(self, recipients: Iterable[NodeId]) -> None:
        """Begin the second phase. From now on, positions refer to the tombstones that are sent."""
        self.is_erasing = True
        self.pending_voters.update(recipients)
        self._contested.clear()

    def vote(self, node: NodeId, objections: Collection[int] = ()) -> None:
        """Count a replica's vote for every document but those to which it objects."""
        self.pending_voters.discard(node)
        self._votes[node] = objections
        self._contested.update(objections)

    def abstain(self, node: NodeId) -> None:
        """Note that a replica has voted for no document, or has failed to respond."""
        self.pending_voters.discard(node)

    def _votes_for(self, position: int) -> Collection[NodeId]:
        return [node for node, objections in self._votes.items() if position not in objections]

    def is_vote_decided(self) -> bool:
        """Return whether each document has a majority of the votes, or can no longer get one."""
        is_majority = self.electorate.is_majority
        for votes in (self._votes, *map(self._votes_for, self._contested)):
            if not is_majority(votes) and is_majority([*votes, *self.pending_voters]):
                return False
        return True

    def close_vote(self, remaining_s: float) -> None:
        """Count the votes, given the time that is left until the deadline (rule 4)."""
        is_majority = self.electorate.is_majority
        self._has_won = remaining_s >= 0 and is_majority(self._votes)
        if self._contested:
            self._losers = {at for at in self._contested if not is_majority(self._votes_for(at))}

    def has_won(self, position: int) -> bool:
        return self._has_won and position not in self._losers

    def require_win(self, position: int, *, has_lost_home: bool) -> Collection[NodeId]:
        """Return the votes of a take that has succeeded, or raise WriteTimeout (rules 4 and 5).

        Args:
            has_lost_home: Whether the document's home was declared gone during the second phase.
        """
        if self._has_won and not (self._contested or has_lost_home):
            return self._votes
        votes = self._votes_for(position)
        if not self.has_won(position):
            why = (
                "the read-once request erased the document, but passed its deadline and so could "
                "not return it"
                if self.electorate.is_majority(votes)
                else "the document may or may not have been erased"
            )
            raise self.electorate.build_error(WriteTimeout, votes, why, *self.probation_notes())
        if has_lost_home:
            raise WriteTimeout("the document was erased, but its home was declared gone meanwhile")
        return votes


def erasure_of(
    document_id: bytes, found: Record, erasure: Record, *, is_home_lost: bool = False
) -> Record:
    """Return the tombstone that a take stores for ``found``. A key's names its generation."""
    tombstone = erasure.tombstone
    assert tombstone is not None
    if is_home_lost and tombstone.ending is not None:
        # Only the home knew whether the document was taken, and this take delivers nothing.
        tombstone = replace(tombstone, ending=UNKNOWN_ENDING)
    if is_derived_from_key(document_id):
        tombstone = tombstone.deleting(found)
    return erasure if tombstone is erasure.tombstone else Record(tombstone=tombstone)
