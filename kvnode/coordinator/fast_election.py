"""The fast path of an election: a batch of unused keys, and one request to one peer.

With at most three replicas, a coordinator that is itself a replica forms a majority with any peer.
It promises its ballot to itself, and sends the documents in an ACCEPT_FIRST request. A peer that
knows nothing of a key completes the promises, and can therefore vote in the same step.

Rules
-----
1. The coordinator's promise outlasts a restart before the request is sent.
2. After the peer's vote, the coordinator checks that it has promised no higher ballot. Its own vote
   then completes the majority, so it stores the record in place of a vote.
3. The other replicas get the record only once the coordinator's copy is durable. If that copy were
   lost in a crash, no majority would have voted for the record.
4. Each key that meets any objection continues in a full election (``kvnode.coordinator.election``).
"""

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from math import inf
from typing import Any, Final

from kvnode.coordinator.ballot import BALLOT_TIMEOUT_MAX_S
from kvnode.coordinator.context import CoordinatorContext
from kvnode.coordinator.election import KeyElection, result_of_commit
from kvnode.coordinator.placement import WritePlan
from kvnode.coordinator.writes import WriteStarter
from kvnode.errors import StoreError, WriteTimeout, with_unknown_outcome
from kvnode.ports import Entropy
from kvnode.record import Record
from kvnode.rpc.connection import RpcFailure
from kvnode.rpc.operations import Op
from kvnode.store import (
    EncodedRecords,
    UniformWriteResults,
    WriteOptions,
    WriteResult,
    WriteResultOrError,
)
from kvnode.topology.ids import NodeId
from kvnode.tracing import CURRENT_SPAN

#: With more replicas, the coordinator and one peer are not a majority.
_REPLICAS_MAX: Final = 3
#: How long the fast path avoids a peer that has failed to vote.
_FAILED_PEER_COOLDOWN_S: Final = 10.0


def allows_fast_election(plan: WritePlan) -> bool:
    """Return whether all replicas are up, and this node forms a majority with any one of them."""
    return (
        plan.all_replicas_healthy
        and plan.local_target is not None
        and 1 < len(plan.targets) <= _REPLICAS_MAX
    )


class _Wait:
    """A wait for one callback, which ends with the result None at a deadline."""

    def __init__(self, context: CoordinatorContext, deadline_s: float) -> None:
        self.deadline_s = deadline_s
        self.result: asyncio.Future[Any] = context.loop.create_future()
        self._timers = context.write_timers
        self._timer_handle = self._timers.add(self)

    def expire(self) -> None:
        self.finish(None)

    def finish(self, result: object = True) -> None:
        self._timers.pop(self._timer_handle)
        if not self.result.done():
            self.result.set_result(result)


class KeyElections:
    """Runs this node's elections: on the fast path if possible, or else in full."""

    def __init__(self, context: CoordinatorContext, writes: WriteStarter, entropy: Entropy) -> None:
        self._context = context
        self._writes = writes
        #: Starts a full election, given the document id and the deadline.
        self.new_election: Callable[[bytes, float], KeyElection] = partial(
            KeyElection, context, writes, entropy
        )
        self._avoid_peer_until_s: dict[NodeId, float] = {}

    async def create(
        self,
        document_id: bytes,
        record: Record,
        options: WriteOptions,
        deadline_s: float,
        *,
        was_sent: bool = False,
    ) -> WriteResultOrError:
        """Create one document by a full election."""
        assert record.create is not None
        election = self.new_election(document_id, deadline_s)
        try:
            return await election.create(record.create, options, was_sent=was_sent)
        except StoreError as error:
            # The traceback would keep the key's documents in memory, however small the request.
            return error.with_traceback(None)

    async def create_if_unused(
        self, records: EncodedRecords, options: WriteOptions, deadline_s: float
    ) -> Sequence[WriteResultOrError | None]:
        """Create documents that have the same replicas, starting on the fast path.

        The result is None for each document to which the fast path does not apply. A traced create
        never takes it, so that its trace shows each vote.
        """
        context, flat = self._context, records.flat
        plan = self._writes.plan_for_document(flat[0], sloppy=options.sloppy)
        if CURRENT_SPAN.get() is not None or (peer := self._choose_peer(plan, options)) is None:
            return [None] * len(records)
        epoch, ballot = context.placement.ring.epoch, context.replica.promises.new_ballot()
        pairs = list(zip(flat[::2], flat[1::2], strict=True))
        try:
            used = context.key_voter.promise_for_unused_keys(epoch, ballot, pairs)
        except StoreError:
            return [None] * len(records)
        if not used:
            return await self._elect(peer, epoch, ballot, records, options, deadline_s)
        unused = [position for position in range(len(pairs)) if position not in used]
        results: dict[int, WriteResultOrError] = {}
        if unused:
            subset = records.select(unused)
            found = await self._elect(peer, epoch, ballot, subset, options, deadline_s)
            results = dict(zip(unused, found, strict=True))
        return [results.get(position) for position in range(len(pairs))]

    def _choose_peer(self, plan: WritePlan, options: WriteOptions) -> NodeId | None:
        """Return the peer that is to vote, or None if the fast path is not possible now."""
        context = self._context
        if (
            options.quorum_in_each_region
            or not allows_fast_election(plan)
            or context.clock_guard.is_wrong_or_jumped_back
            or self._writes.admission_error(plan, options.quorum) is not None
        ):
            return None
        now_s = context.clock.monotonic_s()
        for target in plan.peer_targets:
            if now_s >= self._avoid_peer_until_s.get(target.node, -inf):
                return target.node
        return None

    async def _elect(
        self,
        peer: NodeId,
        epoch: int,
        ballot: int,
        records: EncodedRecords,
        options: WriteOptions,
        deadline_s: float,
    ) -> Sequence[WriteResultOrError]:
        """Elect and commit the documents of keys for which this node has promised ``ballot``."""
        everything = range(len(records))
        started_s = self._context.clock.monotonic_with_suspend_s()
        rejected, was_sent = await self._request_votes(peer, epoch, ballot, records, deadline_s)
        voted = [position for position in everything if position not in rejected]
        if self._context.clock.monotonic_with_suspend_s() - started_s > BALLOT_TIMEOUT_MAX_S:
            voted, was_sent = [], True
        elected = await self._store_as_own_vote(epoch, ballot, records, voted, deadline_s)
        if len(elected) == len(records):
            return await self._commit(records, options, deadline_s)
        others = [position for position in everything if position not in elected]
        retries = (
            self.create(*records[at], options, deadline_s, was_sent=was_sent or at in voted)
            for at in others
        )
        committed, retried = await asyncio.gather(
            self._commit(records.select(elected), options, deadline_s), asyncio.gather(*retries)
        )
        results = dict(zip([*elected, *others], [*committed, *retried], strict=True))
        return [results[position] for position in everything]

    async def _request_votes(
        self, peer: NodeId, epoch: int, ballot: int, records: EncodedRecords, deadline_s: float
    ) -> tuple[Sequence[int], bool]:
        """Return the positions without the peer's vote, and whether it may have voted for those."""
        context, everything = self._context, range(len(records))
        # The full election can succeed even if this node's disk or this peer is stalled.
        until_s = context.straggler_deadline_s(deadline_s)
        if ballot > context.replica.promises.durable_ceiling:
            wait = _Wait(context, until_s)
            context.replica.when_durable(wait.finish, deferrable=False)
            if await wait.result is None:
                return everything, False
        wait, size_bytes = _Wait(context, until_s), sum(map(len, records.flat))
        fields = [epoch, ballot, records.flat]
        context.peers.request(peer, Op.ACCEPT_FIRST, deadline_s, fields, size_bytes, wait.finish)
        outcome = await wait.result
        if outcome is None or isinstance(outcome, RpcFailure):
            self._avoid_peer_until_s[peer] = context.clock.monotonic_s() + _FAILED_PEER_COOLDOWN_S
            return everything, outcome is None or outcome.may_have_executed
        return outcome[0], False

    async def _store_as_own_vote(
        self,
        epoch: int,
        ballot: int,
        records: EncodedRecords,
        positions: Sequence[int],
        deadline_s: float,
    ) -> Sequence[int]:
        """Store the records at ``positions`` that may have this node's vote (rules 2 and 3).

        Returns the positions of those that are durable.
        """
        if not positions:
            return []
        context, flat = self._context, records.flat
        pairs = [(flat[2 * position], flat[2 * position + 1]) for position in positions]
        try:
            outvoted = context.key_voter.accept_own_proposals(epoch, ballot, pairs)
        except StoreError:
            return []
        if outvoted:
            kept = [index for index in range(len(pairs)) if index not in outvoted]
            positions, pairs = [positions[at] for at in kept], [pairs[at] for at in kept]
        wait = _Wait(context, context.straggler_deadline_s(deadline_s))
        context.replica.merge_all(pairs, wait.finish, checked=True)
        discrepancies = await wait.result
        if discrepancies is None:
            return []
        return [at for index, at in enumerate(positions) if index not in discrepancies]

    async def _commit(
        self, records: EncodedRecords, options: WriteOptions, deadline_s: float
    ) -> Sequence[WriteResultOrError]:
        if not records.flat:
            return []
        writes = self._writes
        # The replicas may have changed during the election.
        results = await writes.write_per_replica_set(writes.start, records, options, deadline_s)
        if isinstance(results, UniformWriteResults):
            return results
        return [_result_of(*pair) for pair in zip(records, results, strict=True)]


def _result_of(committed: tuple[bytes, Record], stored: WriteResultOrError) -> WriteResultOrError:
    """Return a request's result, given that of the write of its elected document."""
    _, record = committed
    assert record.create is not None
    if not isinstance(stored, WriteResult):
        return with_unknown_outcome(stored)
    try:
        return result_of_commit(record.create, stored)
    except WriteTimeout as error:
        return error.with_traceback(None)
