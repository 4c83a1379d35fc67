"""Stores this replica's promises and votes in the elections of keys.

The replica is an acceptor in the sense of Paxos; ``kvnode.coordinator.election`` has the protocol.

Rules for votes
---------------
1. A vote is durable, and contains the proposed document, so that any node can finish its election.
   A key has at most one vote: that with the highest ballot.
2. A vote is deleted in the batch that stores a record which covers it
   (``kvnode.model.generations``). From then on the record speaks for the vote, so a key without an
   election in flight has no vote.
3. A replica whose vote is corrupt has lost data, and goes on probation
   (``kvnode.replica.probation``). After a read error the vote stays, and the request fails.

Rules for promises
------------------
4. Promises are kept in memory. The *floor* is a promise for all keys, which is at least as high as
   every promise that was evicted or lost in a restart. Promising too much is always safe.
5. After a restart, the floor is the *ceiling*: a durable number that is raised ahead of the
   promises, so that most of them need not wait for the disk.
6. Ballots follow the wall clock, so that the ballots of an idle node are still above its peers'
   floors. Safety does not depend on the clock.
"""

import struct
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import repeat
from math import inf
from operator import itemgetter
from typing import Final

import msgspec

from kvnode.errors import CorruptRecord, Overloaded, ReadFailed
from kvnode.model.codec import (
    creation_and_expiry_in,
    decode,
    decode_without_verifying,
    encode,
    generation_of,
    header_of,
)
from kvnode.model.generations import Proposal
from kvnode.model.record import Create
from kvnode.runtime.ports import Clock
from kvnode.storage.commit import Engine
from kvnode.storage.keys import (
    BALLOT_CEILING_KEY,
    KEY_VOTE_PREFIX,
    document_id_of,
    key_vote_key,
    scan_prefix_skipping_corruption,
)
from kvnode.storage.rows import FixedSizeRowStruct

OPEN_VOTES_MAX: Final = 65_536
#: Ballots and the ceiling are stored in eight bytes.
BALLOT_LIMIT: Final = 1 << 63
_BALLOTS_PER_MS: Final = 1 << 16
#: The ceiling is raised whenever a promise comes this close to it, by twice this much.
_CEILING_MARGIN: Final = 2000 * _BALLOTS_PER_MS
#: Promises are evicted in groups of this size, once as many newer ones exist.
_PROMISES_PER_GROUP: Final = 16_384
#: ballot, is_global, the predecessor's end (0 for none). The record follows.
_VOTE_ROW_HEADER: Final = FixedSizeRowStruct(">Q?Q")
_CEILING_ROW: Final = FixedSizeRowStruct(">Q")


class Vote(msgspec.Struct, frozen=True, gc=False):
    """A proposal with its ballot."""

    ballot: int
    #: Whether the election needs a majority in every region, and not only in the voter's.
    is_global: bool
    proposal: Proposal

    def encode(self, document_id: bytes) -> bytes:
        """Encode this vote as it is stored and sent."""
        ends_at_ms = self.proposal.predecessor_ends_at_ms
        header = _VOTE_ROW_HEADER.pack(
            self.ballot, self.is_global, 0 if ends_at_ms == inf else ends_at_ms
        )
        return header + encode(document_id, self.proposal.record)


def decode_vote(document_id: bytes, encoded: bytes) -> Vote:
    """Verify and decode a vote. Raises CorruptRecord or UnsupportedFormat."""
    ballot, is_global, ends_at_ms = _VOTE_ROW_HEADER.unpack_from(encoded)
    record = decode(document_id, encoded[_VOTE_ROW_HEADER.size :])
    if record.create is None or record.tombstone is not None or ballot >= BALLOT_LIMIT:
        raise CorruptRecord("a vote must have a valid ballot and a live document")
    return Vote(ballot, is_global, Proposal(record.create, ends_at_ms or inf))


def encode_first_vote(ballot: int, encoded_record: bytes) -> bytes:
    """Encode a regional vote for a key's first document, without decoding that document."""
    return _VOTE_ROW_HEADER.pack(ballot, False, 0) + encoded_record


class _OpenVote(msgspec.Struct, frozen=True, gc=False):
    #: The header of the proposed record.
    header: bytes
    #: Since when the key has had some vote, as a reading of ``Clock.monotonic_s``.
    since_s: float
    generation: int = 0
    predecessor_ends_at_ms: int = 0

    @classmethod
    def of_row(cls, row: bytes, since_s: float) -> _OpenVote:
        record = row[_VOTE_ROW_HEADER.size :]
        ends_at_ms = _VOTE_ROW_HEADER.unpack_from(row)[2]
        return cls(header_of(record), since_s, generation_of(record), ends_at_ms)

    def proposal_without_content(self) -> Proposal:
        """Return enough of the proposal to decide whether a record covers it."""
        create = Create(b"", *creation_and_expiry_in(self.header), b"", generation=self.generation)
        return Proposal(create, self.predecessor_ends_at_ms or inf)


class Promises:
    """The highest ballot that this replica has promised for each key, and its next own ballot."""

    def __init__(self, engine: Engine, clock: Clock) -> None:
        self._engine = engine
        self._now_ms = clock.now_ms
        #: By id, the ballot and the header of the record for which this replica last voted.
        self._newer: dict[bytes, tuple[int, bytes | None]] = {}
        self._older: dict[bytes, tuple[int, bytes | None]] = {}
        self._floor = self._highest_seen = self._ceiling = 0
        #: A promise up to this ballot outlasts a restart.
        self.durable_ceiling = 0

    def load_from_disk(self) -> None:
        stored = self._engine.get(BALLOT_CEILING_KEY)
        if stored is not None:
            (ceiling,) = _CEILING_ROW.unpack(stored)
            self._floor = self._highest_seen = self._ceiling = self.durable_ceiling = ceiling

    def new_ballot(self) -> int:
        """Return a ballot above all that this node has seen. Another node may choose it too."""
        self._highest_seen = max(self._highest_seen + 1, self._now_ms() * _BALLOTS_PER_MS)
        return self._highest_seen

    def observe(self, ballot: int) -> None:
        self._highest_seen = max(self._highest_seen, ballot)

    def get(self, document_id: bytes) -> tuple[int, bytes | None]:
        """Return the promised ballot, and the header of the last vote's record if it is known."""
        return self._newer.get(document_id) or self._older.get(document_id) or (self._floor, None)

    def put(
        self, ballot: int, document_ids: Iterable[bytes], voted_headers: Iterable[bytes | None]
    ) -> None:
        """Promise a ballot for some keys, each with the header of its last vote's record.

        The promises may be reported once the pending writes are durable.
        """
        if len(self._newer) >= _PROMISES_PER_GROUP:
            self._floor = max([self._floor, *map(itemgetter(0), self._older.values())])
            self._newer, self._older = {}, self._newer
        self._newer.update(zip(document_ids, zip(repeat(ballot), voted_headers), strict=True))
        if ballot > self._highest_seen:  # noqa: PLR1730 (half the time of a call)
            self._highest_seen = ballot
        if ballot + _CEILING_MARGIN > self._ceiling:
            self._ceiling = ceiling = ballot + 2 * _CEILING_MARGIN
            self._engine.put(BALLOT_CEILING_KEY, _CEILING_ROW.pack(ceiling))
            self._engine.call_when_durable(partial(setattr, self, "durable_ceiling", ceiling))


class KeyVotes:
    """This replica's open votes.

    Args:
        on_lost: Called with the id of a vote that cannot be read, or with None if that is unknown.
    """

    def __init__(
        self,
        engine: Engine,
        clock: Clock,
        on_lost: Callable[[bytes | None], None],
    ) -> None:
        self._engine = engine
        self._now_s = clock.monotonic_s
        self._on_lost = on_lost
        #: By id, oldest first.
        self.open: dict[bytes, _OpenVote] = {}

    def load_from_disk(self) -> None:
        gaps: list[tuple[bytes, bytes]] = []
        for key, row in scan_prefix_skipping_corruption(self._engine, KEY_VOTE_PREFIX, gaps):
            try:
                vote = _OpenVote.of_row(row, self._now_s())
            except CorruptRecord, IndexError, struct.error:
                # ``get`` drops the truncated row.
                vote = _OpenVote(b"", self._now_s())
            self.open[document_id_of(key)] = vote
        if gaps:
            self._on_lost(None)

    def require_space(self, count: int) -> None:
        """Raise Overloaded unless ``count`` more votes can be stored."""
        if len(self.open) + count > OPEN_VOTES_MAX:
            raise Overloaded(
                f"the limit of {OPEN_VOTES_MAX} concurrent creates with a key was reached: retry "
                "shortly"
            )

    def put(self, document_id: bytes, encoded_vote: bytes) -> bytes:
        """Store a verified vote in the current batch, and return the header of its record."""
        replaced = self.open.get(document_id)
        since_s = self._now_s() if replaced is None else replaced.since_s
        self.open[document_id] = vote = _OpenVote.of_row(encoded_vote, since_s)
        self._engine.put(key_vote_key(document_id), encoded_vote)
        return vote.header

    def put_first(self, ballot: int, pairs: Sequence[tuple[bytes, bytes]]) -> list[bytes]:
        """Store votes for the verified first documents of keys that have no vote.

        Returns the headers of the records.
        """
        now_s, headers, rows = self._now_s(), [], {}
        for document_id, encoded in pairs:
            headers.append(header := header_of(encoded))
            self.open[document_id] = _OpenVote(header, now_s)
            rows[key_vote_key(document_id)] = encode_first_vote(ballot, encoded)
        self._engine.put_all(rows)
        return headers

    def get(self, document_id: bytes) -> Vote | None:
        """Return a key's vote, durable or not. Drops a corrupt vote, and raises ReadFailed."""
        if document_id not in self.open:
            return None
        try:
            row = self._engine.get_including_uncommitted(key_vote_key(document_id))
            return decode_vote(document_id, row or b"")
        except CorruptRecord:
            self.drop_lost_row(key_vote_key(document_id))
            return None

    def drop_lost_row(self, key: bytes) -> None:
        """Delete a corrupt vote (rule 3)."""
        self.open.pop(document_id := document_id_of(key), None)
        self._engine.delete(key)
        self._on_lost(document_id)

    def drop_if_covered(self, document_id: bytes, encoded: bytes) -> None:
        """Delete a key's vote if it is covered by a verified record that this replica received."""
        vote = self.open.get(document_id)
        if vote is None:
            return
        if vote.header == header_of(encoded) or (
            (proposal := self._proposal_of(document_id, vote)) is not None
            and proposal.is_covered_by(decode_without_verifying(encoded))
        ):
            self.drop(document_id)

    def _proposal_of(self, document_id: bytes, vote: _OpenVote) -> Proposal | None:
        try:
            stored = self.get(document_id)
        except ReadFailed:
            # The record is already in the batch, and rule 2 must hold.
            return vote.proposal_without_content() if vote.header else None
        return None if stored is None else stored.proposal

    def drop(self, document_id: bytes) -> None:
        del self.open[document_id]
        self._engine.delete(key_vote_key(document_id))

    def ids_open_for(self, duration_s: float) -> list[bytes]:
        """Return the ids of the keys that have had a vote for at least this long."""
        until_s = self._now_s() - duration_s
        return [document_id for document_id, vote in self.open.items() if vote.since_s <= until_s]
