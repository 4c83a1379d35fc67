"""``SpareVotes`` lists the documents that a take's tombstone has ended before its reservation came.

A take erases once a majority has granted its reservations. Its request to another replica may be
slower than a copy of its tombstone, which a rival or a repair sends. If a disk of that majority
hangs, the take needs this replica's vote (``kvnode.replica.reservations``, rule 12).

Rules
-----
1. An entry proves that the replica has not voted for a take of the document. It starts with the
   document's first tombstone here, which precedes any vote, and a vote removes it. No entry starts
   while the replica may not vote, because it may then have lost the tombstone of an earlier vote.
2. Only a take's tombstone leaves a vote. After any other, a secret may have been reported as
   withdrawn or expired, which rules out a winner (``kvnode.model.secrets``, rule 3).
3. Everything here is in memory only. Losing an entry costs a take at most this replica's vote.
"""

from collections import OrderedDict
from collections.abc import Callable
from typing import Final

from kvnode.model.codec import decode_without_verifying
from kvnode.model.endings import Cause
from kvnode.model.record import Record, supersedes

#: A further entry displaces the oldest.
SPARE_VOTES_MAX: Final = 8192


class SpareVotes:
    """The latest erased documents for whose takes this replica has not voted.

    Args:
        may_vote: Returns whether the replica may vote on the document with an id.
    """

    def __init__(self, may_vote: Callable[[bytes], bool]) -> None:
        self._may_vote = may_vote
        #: The encoded tombstones by document id, oldest first.
        self._tombstones: OrderedDict[bytes, bytes] = OrderedDict()

    def add(self, document_id: bytes, erased: bytes) -> None:
        """Note a document's first tombstone on this replica, which has erased its content."""
        tombstones = self._tombstones
        tombstones.pop(document_id, None)
        if self._may_vote(document_id):
            tombstones[document_id] = erased
            if len(tombstones) > SPARE_VOTES_MAX:
                tombstones.popitem(last=False)

    def remove(self, document_id: bytes) -> None:
        self._tombstones.pop(document_id, None)

    def has_vote_for(self, document_id: bytes, taken: Record) -> bool:
        """Return whether a vote is left for the document that the tombstone ``taken`` names."""
        if (encoded := self._tombstones.get(document_id)) is None:
            return False
        first = decode_without_verifying(encoded)
        ending = first.tombstone.ending if first.tombstone else None
        # The replica may have voted for a key's earlier document.
        return ending is not None and ending.cause is Cause.TAKEN and not supersedes(first, taken)
