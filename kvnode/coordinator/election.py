"""``KeyElection`` lets a key's replicas choose its next document, by Paxos.

``merge`` keeps the earlier of two creates. Without an election, an unacknowledged document on one
replica could therefore displace an acknowledged one. So a document becomes a record only after a
majority has voted for it. There is one election for each generation of a key
(``kvnode.model.generations``), and the voters' side is in ``kvnode.replica.key_voter``.

Rules for one winner
--------------------
1. PREPARE collects the records and votes of a majority. If the records do not cover all votes, the
   vote with the highest ballot may have won, and the coordinator finishes its election first. So an
   interrupted create never blocks its key.
2. Otherwise the merged record decides the request. If the key is free, ACCEPT proposes the
   request's document.
3. A proposal that a majority has accepted is *committed* by an ordinary write. Only that write is
   acknowledged, so reads, takes, repairs and backups need not look at votes.
4. A *global* election needs a majority in every region. A vote from a global election is only ever
   finished by a global one. Elections in different regions can choose different documents of one
   generation; ``merge`` then keeps the earlier.
5. A coordinator whose ballot has lost tries a higher one after a random pause. The voters favour
   the oldest request, so one of many rivals soon wins.

Rules for true outcomes
-----------------------
6. A request is rejected only because of a record that a majority has, so that its client's next
   read finds that record too.
7. Once a voter may have the request's document, any node may finish its election. From then on, a
   failure has an unknown outcome.
8. Such a request is rejected, or proposes again in a later generation, only if it has certainly
   lost: these voters have elected another document of its generation.
9. It must also be certain that its votes will never be finished. A voter that lacks the winner
   still has its vote, and would offer it again once the winner has expired and is gone. So either
   all voters have the winner, or only a purge can remove it, which needs all voters too.

Source: Lamport, "Paxos Made Simple" (2001).
"""

import asyncio
from operator import attrgetter
from typing import Final

from msgspec.structs import replace

from kvnode.coordinator.ballot import Ballot
from kvnode.coordinator.context import CoordinatorContext
from kvnode.coordinator.timestamps import adjust_timestamps_after_clock_jump
from kvnode.coordinator.write_starter import WriteStarter
from kvnode.errors import (
    IdempotencyKeyDeleted,
    IdempotencyKeyReused,
    StoreError,
    Unavailable,
    WriteTimeout,
    with_unknown_outcome,
)
from kvnode.model.codec import encode, header_of, lifetime_of
from kvnode.model.generations import (
    Proposal,
    is_removed_only_by_purge,
    is_reusable,
    propose_successor,
)
from kvnode.model.record import Create, Record, Status, supersedes
from kvnode.replica.votes import BALLOT_LIMIT
from kvnode.runtime.ports import Entropy
from kvnode.store import (
    STRICT_MAJORITY_WRITE,
    EncodedRecords,
    WriteOptions,
    WriteResult,
    check_repeated_idempotency_key,
    fit_quorum,
)

#: The limits of the longest pause after a lost ballot, which doubles each time.
_RETRY_DELAY_MIN_S: Final = 0.002
_RETRY_DELAY_MAX_S: Final = 0.25


class KeyElection:
    """The ballots that one request runs for one key."""

    def __init__(
        self,
        context: CoordinatorContext,
        writes: WriteStarter,
        entropy: Entropy,
        document_id: bytes,
        deadline_s: float,
    ) -> None:
        self._context = context
        self._writes = writes
        self._entropy = entropy
        self._document_id = document_id
        self._deadline_s = deadline_s
        self._pause_s = _RETRY_DELAY_MIN_S
        #: Orders rival requests by their age. Settling a vote comes after all of them.
        self._rank = BALLOT_LIMIT - 1
        #: Whether a voter may ever have had this request's document (rule 7).
        self._was_sent = False
        #: The proposal with that document, unless it has certainly lost (rule 8).
        self._undecided: Proposal | None = None

    async def create(self, wanted: Create, options: WriteOptions, *, was_sent: bool) -> WriteResult:
        """Create a document if its key is free, as ``kvnode.store.DocumentStore.create`` describes.

        Args:
            was_sent: Whether the fast path may have left a vote for the document.
        """
        tie_breaker = int.from_bytes(wanted.fingerprint[:2], "big")
        self._rank = min(wanted.created_at_ms << 16 | tie_breaker, self._rank)
        if was_sent:
            self._was_sent, self._undecided = True, Proposal(wanted)
        try:
            while (result := await self._try_to_create(wanted, options)) is None:
                pass
        except (IdempotencyKeyReused, IdempotencyKeyDeleted, WriteTimeout):
            raise
        except StoreError as error:
            if not self._was_sent:
                raise
            raise with_unknown_outcome(error) from None
        return result

    async def settle(self) -> None:
        """Finish the election for which this node's replica has a vote. Raises StoreError."""
        ballot = await self._finish_open_elections(is_global=False, settles=True)
        if ballot.record is not None and self._document_id in self._context.replica.votes.open:
            # The record covers the vote, so storing it deletes the vote.
            records = [(self._document_id, encode(self._document_id, ballot.record))]
            self._context.replica.merge_all(records, lambda _: None, checked=True)

    async def _try_to_create(self, wanted: Create, options: WriteOptions) -> WriteResult | None:
        """Run one ballot for the request's own document. Returns None if another is needed."""
        context = self._context
        ballot = await self._finish_open_elections(is_global=options.quorum_in_each_region)
        record, now_ms, undecided = ballot.record, context.clock_guard.wall_ms(), self._undecided
        if undecided is not None and undecided.is_covered_by(record):
            assert record is not None
            if record.create == undecided.create:
                return await self._commit_own(record, options)
            if self._has_lost(undecided, ballot):
                self._undecided = undecided = None
        is_free = record is None or (
            options.reuses_key
            and is_reusable(record, now_ms, reuses_deleted_keys=options.reuses_deleted_key)
        )
        if not is_free:
            return await self._replay_or_reject(ballot, wanted, options, now_ms)
        if undecided is not None and undecided.is_covered_by(record):
            raise _unknown_outcome("the key has been set, and has no value any more")
        self._require_certain_expiry(record)
        proposal = undecided or _next_generation(wanted, ballot)
        self._require_commit_possible(proposal, options)
        try:
            is_elected = await self._run_accept_phase(ballot, proposal)
        finally:
            if ballot.may_have_vote:
                self._was_sent, self._undecided = True, proposal
        return await self._commit_own(proposal.record, options) if is_elected else None

    async def _finish_open_elections(self, *, is_global: bool, settles: bool = False) -> Ballot:
        """Run ballots until the records of a majority cover all its votes, and return the last.

        Args:
            settles: Whether this node's vote counts even if its replica is not in that majority.
        """
        needs_global = is_global
        while True:
            ballot = Ballot(
                self._context, self._document_id, self._deadline_s, is_global=needs_global
            )
            await ballot.prepare(self._rank, awaits_all=self._was_sent)
            own = self._context.replica.votes.get(self._document_id) if settles else None
            uncovered = [
                vote
                for vote in (*ballot.votes, own)
                if vote is not None and not vote.proposal.is_covered_by(ballot.record)
            ]
            if not uncovered:
                return ballot
            if not needs_global and any(vote.is_global for vote in uncovered):
                needs_global = True
                continue
            proposal = max(uncovered, key=attrgetter("ballot")).proposal
            if await self._run_accept_phase(ballot, proposal):
                await self._commit_for_another_request(proposal.record, ballot)
                needs_global = is_global

    async def _run_accept_phase(self, ballot: Ballot, proposal: Proposal) -> bool:
        """Return whether a proposal was elected. If not, this has paused for the next ballot."""
        clock = self._context.clock
        if ballot.electorate.is_majority(ballot.promised_by) and await ballot.accept(proposal):
            return True
        # A pause that is shorter than a ballot would not let any of the rivals finish.
        ballot_s = clock.monotonic_with_suspend_s() - ballot.started_s
        self._pause_s = min(max(2 * self._pause_s, ballot_s), _RETRY_DELAY_MAX_S)
        if clock.monotonic_s() + self._pause_s >= self._deadline_s:
            raise ballot.build_error(
                ballot.accepted_by, "the replicas could not agree on the key's document in time"
            )
        await asyncio.sleep(self._entropy.uniform(0, self._pause_s))
        return False

    def _require_certain_expiry(self, record: Record | None) -> None:
        """Raise Unavailable if a document has expired only by a clock jump that may be wrong."""
        if record is None:
            return
        now_ms = self._context.clock_guard.earliest_possible_end_of_period_ms(record.created_at_ms)
        if record.status(now_ms) is Status.ACTIVE:
            raise Unavailable(
                "the clocks have jumped, or all nodes were down, so the key's document may not "
                "have expired: correct the clocks, or run `stele clocks --confirm` if the time is "
                "right"
            )

    def _require_commit_possible(self, proposal: Proposal, options: WriteOptions) -> None:
        """Raise the error that would prevent the commit, while nothing has been changed yet."""
        context, writes = self._context, self._writes
        if context.clock_guard.is_wrong_or_jumped_back:
            adjust_timestamps_after_clock_jump(
                EncodedRecords.from_pairs([(self._document_id, proposal.record)]),
                context.clock_guard,
                context.replica.lifecycle.maybe_purged_before_ms,
            )
        options = writes.options_for_generation(proposal.record, options)
        plan = writes.plan_for_document(self._document_id, sloppy=options.sloppy)
        quorum = fit_quorum(options, context.copies).quorum
        error = writes.admission_error(plan, plan.required_acks(quorum))
        if error is not None:
            raise error

    async def _commit_own(self, record: Record, options: WriteOptions) -> WriteResult:
        assert record.create is not None
        options = self._writes.options_for_generation(record, options)
        stored = await self._writes.put(self._document_id, record, options, self._deadline_s)
        return result_of_commit(record.create, stored)

    async def _commit_for_another_request(self, record: Record, ballot: Ballot) -> None:
        options = replace(STRICT_MAJORITY_WRITE, quorum_in_each_region=ballot.is_global)
        try:
            await self._writes.put(self._document_id, record, options, self._deadline_s)
        except WriteTimeout as error:
            raise Unavailable(
                f"an earlier request for this key could not be finished: {error}",
                acked=error.acked,
                required=error.required,
            ) from None

    def _has_lost(self, proposal: Proposal, ballot: Ballot) -> bool:
        """Return whether a covered proposal was certainly not elected (rule 8).

        A document that no voter has voted for came from another region, or was written without an
        election. The proposal may have been elected as well.
        """
        winner = ballot.record
        assert winner is not None
        if supersedes(winner, proposal.record):
            return False
        if winner.create is not None:
            elected = header_of(encode(self._document_id, Record(winner.create)))
            return elected in ballot.voted_headers
        return winner.created_at_ms != proposal.create.created_at_ms and any(
            lifetime_of(header).created_at_ms == winner.created_at_ms
            for header in ballot.voted_headers
        )

    async def _replay_or_reject(
        self, ballot: Ballot, wanted: Create, options: WriteOptions, now_ms: int
    ) -> WriteResult:
        """Return the key's document if this request repeats it, or else raise the rejection."""
        record = ballot.record
        assert record is not None
        try:
            existing = check_repeated_idempotency_key(record, wanted, options, now_ms)
        except (IdempotencyKeyReused, IdempotencyKeyDeleted):
            await self._ensure_request_has_no_effect(ballot)
            raise
        if self._was_sent and existing.fingerprint != wanted.fingerprint:
            await self._ensure_request_has_no_effect(ballot)
        # The earlier write may have reached fewer than W replicas, so it is stored again.
        options = self._writes.options_for_generation(record, options)
        stored = await self._writes.put(self._document_id, record, options, self._deadline_s)
        return replace(stored, record=record, replayed=True)

    async def _ensure_request_has_no_effect(self, ballot: Ballot) -> None:
        """Establish that the key's record stands, and this request's document never will.

        Raises Unavailable if that fails (rules 6, 8 and 9).
        """
        assert ballot.record is not None
        if self._undecided is not None:
            raise _unknown_outcome("the key has another document by now")
        electorate = ballot.electorate
        if self._was_sent and not is_removed_only_by_purge(ballot.record):
            count = len(electorate.voters_with_epochs)
            if len(await ballot.write_back(lambda nodes: len(nodes) == count)) < count:
                raise _unknown_outcome("it has lost, but an unreachable replica may have it")
        elif not electorate.is_majority(holders := await ballot.write_back(electorate.is_majority)):
            raise ballot.build_error(holders, "too few replicas have stored the key's document")


def result_of_commit(elected: Create, stored: WriteResult) -> WriteResult:
    """Return the result of a request whose document was elected, and then written.

    The document may have been deleted or replaced since, but it was created. Raises WriteTimeout if
    it has met an earlier document from another region, or one that was written without an election.
    """
    held = stored.record
    if held.create is None or held.create == elected or supersedes(held, Record(elected)):
        return replace(stored, record=Record(elected))
    if held.create.fingerprint == elected.fingerprint:
        return replace(stored, record=Record(held.create), replayed=True)
    raise _unknown_outcome("it was stored, but a concurrent create with the same key replaces it")


def _next_generation(wanted: Create, ballot: Ballot) -> Proposal:
    if ballot.record is not None:
        return propose_successor(wanted, ballot.record)
    if ballot.has_format5_vote:
        # If that vote's document turns up, it must lose. A rival that has not seen the vote
        # proposes generation 0, so any record covers this proposal.
        return Proposal(replace(wanted, generation=1), predecessor_ends_at_ms=1)
    return Proposal(wanted)


def _unknown_outcome(why: str) -> WriteTimeout:
    return WriteTimeout(f"this request's document may be, or may have been, the key's value: {why}")
