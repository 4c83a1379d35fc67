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
4. If the peer fails, or is much slower than usual, the other peer gets the same request.
5. Each key that meets any objection continues in a full election (``kvnode.coordinator.election``).
"""

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from math import inf
from typing import Final

from kvnode.coordinator.ballot import BALLOT_TIMEOUT_MAX_S
from kvnode.coordinator.context import CoordinatorContext
from kvnode.coordinator.election import KeyElection, result_of_commit
from kvnode.coordinator.placement import PeerLatencyEstimator, WritePlan
from kvnode.coordinator.waiter import CallbackWait
from kvnode.coordinator.write_starter import WriteStarter
from kvnode.errors import StoreError, WriteTimeout, with_unknown_outcome
from kvnode.model.record import Record
from kvnode.rpc.connection import RpcFailure
from kvnode.rpc.operations import Op
from kvnode.rpc.request_types import AcceptFirst
from kvnode.rpc.response_types import Objections
from kvnode.runtime.ports import Entropy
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
#: A second request costs another vote and fsync, and is most likely under overload. So an election
#: waits this many times as long for a slow peer as a read would.
_HEDGE_DELAY_FACTOR: Final = 2
#: A node with slower commits holds full elections, which need not wait for its own disk.
_COMMIT_S_MAX: Final = 0.05
#: But each key then costs the nodes about this much more time, so a batch accepts slower commits.
#: Otherwise an overload that slows the commits would triple the work.
_FULL_ELECTION_S: Final = 0.004


def allows_fast_election(plan: WritePlan) -> bool:
    """Return whether all replicas are up, and this node forms a majority with any one of them."""
    return (
        plan.all_replicas_healthy
        and plan.local_target is not None
        and 1 < len(plan.targets) <= _REPLICAS_MAX
    )


class KeyElections:
    """Runs this node's elections: on the fast path if possible, or else in full."""

    def __init__(self, context: CoordinatorContext, writes: WriteStarter, entropy: Entropy) -> None:
        self._context = context
        self._writes = writes
        #: Starts a full election, given the document id and the deadline.
        self.new_election: Callable[[bytes, float], KeyElection] = partial(
            KeyElection, context, writes, entropy
        )
        #: The peers' response times. They include an fsync, unlike those of reads.
        self._latencies = PeerLatencyEstimator()
        #: The peer that has last failed to respond in time, and is therefore tried last.
        self._slow_peer: NodeId | None = None
        #: The ballot of the fast elections that start in this iteration of the event loop, or 0.
        self._ballot = 0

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
        context, flat, disk = self._context, records.flat, self._context.replica.disk
        plan = self._writes.plan_for_document(flat[0], sloppy=options.sloppy)
        if (
            options.quorum_in_each_region
            or CURRENT_SPAN.get() is not None
            or not allows_fast_election(plan)
            or context.clock_guard.is_wrong
            or disk.expected_commit_s() > _COMMIT_S_MAX + _FULL_ELECTION_S * (len(records) - 1)
            or self._writes.admission_error(plan, options.quorum) is not None
        ):
            return [None] * len(records)
        epoch, ballot = context.placement.ring.epoch, self._shared_ballot()
        pairs = list(zip(flat[::2], flat[1::2], strict=True))
        try:
            used = context.key_voter.promise_for_unused_keys(epoch, ballot, pairs)
        except StoreError:
            return [None] * len(records)
        if not used:
            return await self._elect(plan, epoch, ballot, records, options, deadline_s)
        unused = [position for position in range(len(pairs)) if position not in used]
        results: dict[int, WriteResultOrError] = {}
        if unused:
            subset = records.select(unused)
            found = await self._elect(plan, epoch, ballot, subset, options, deadline_s)
            results = dict(zip(unused, found, strict=True))
        return [results.get(position) for position in range(len(pairs))]

    def _shared_ballot(self) -> int:
        """Return one ballot for all replica sets of a batch, so that they can share requests.

        A key gets it only once, because this node promises only a higher ballot than before.
        """
        if not self._ballot:
            self._ballot = self._context.replica.promises.new_ballot()
            self._context.loop.call_soon(setattr, self, "_ballot", 0)
        return self._ballot

    async def _elect(
        self,
        plan: WritePlan,
        epoch: int,
        ballot: int,
        records: EncodedRecords,
        options: WriteOptions,
        deadline_s: float,
    ) -> Sequence[WriteResultOrError]:
        """Elect and commit the documents of keys for which this node has promised ``ballot``."""
        everything = range(len(records))
        started_s = self._context.clock.monotonic_with_suspend_s()
        rejected, was_sent = await self._request_votes(plan, epoch, ballot, records, deadline_s)
        voted = [at for at in everything if at not in rejected] if rejected else everything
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
        self, plan: WritePlan, epoch: int, ballot: int, records: EncodedRecords, deadline_s: float
    ) -> tuple[Sequence[int], bool]:
        """Return the positions without a peer's vote, and whether one may have voted for those."""
        context, now_s = self._context, self._context.clock.monotonic_s
        # The full election can succeed even if this node's disk is stalled.
        until_s = context.straggler_deadline_s(deadline_s)
        if ballot > context.replica.promises.durable_ceiling:
            wait = CallbackWait(context, until_s)
            context.replica.disk.call_when_durable(wait.finish, deferrable=False)
            if await wait.result is None:
                return range(len(records)), False
        peers = [target.node for target in plan.peer_targets]
        if peers[0] == self._slow_peer:
            peers.reverse()
        request = AcceptFirst(epoch, ballot, records.flat)
        pending, may_have_voted = set(), set()

        def on_outcome(peer: NodeId, sent_s: float, outcome: Objections | RpcFailure) -> None:
            pending.discard(peer)
            if not isinstance(outcome, RpcFailure):
                self._latencies.add(peer, now_s() - sent_s)
                wait.finish(outcome.positions)
                return
            if not outcome.may_have_executed:
                may_have_voted.discard(peer)
            if not pending:
                wait.finish(None)

        for peer in peers:
            delay_s = _HEDGE_DELAY_FACTOR * self._latencies.hedge_delay_s(peer)
            hedge_s = inf if peer == peers[-1] else now_s() + delay_s
            wait = CallbackWait(context, min(hedge_s, until_s))
            pending.add(peer)
            may_have_voted.add(peer)
            done = partial(on_outcome, peer, now_s())
            context.peer_batches.request(peer, Op.ACCEPT_FIRST, deadline_s, request, done)
            if (rejected := await wait.result) is not None:
                return rejected, len(may_have_voted) > 1
            self._slow_peer = peer
        return range(len(records)), bool(may_have_voted)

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
        pairs = list(zip(flat[::2], flat[1::2], strict=True))
        if len(positions) < len(pairs):
            pairs = [pairs[at] for at in positions]
        try:
            outvoted = context.key_voter.accept_own_proposals(epoch, ballot, pairs)
        except StoreError:
            return []
        if outvoted:
            kept = [index for index in range(len(pairs)) if index not in outvoted]
            positions, pairs = [positions[at] for at in kept], [pairs[at] for at in kept]
        wait = CallbackWait(context, context.straggler_deadline_s(deadline_s))
        context.replica.merge_all(pairs, wait.finish, checked=True)
        discrepancies = await wait.result
        if discrepancies is None:
            return []
        if not discrepancies:
            return positions
        return [at for index, at in enumerate(positions) if index not in discrepancies]

    async def _commit(
        self, records: EncodedRecords, options: WriteOptions, deadline_s: float
    ) -> Sequence[WriteResultOrError]:
        """Send elected records, which are durable on this node, to the other replicas."""
        if not records.flat:
            return []
        write = partial(self._writes.start, already_stored=True)
        # The replicas may have changed during the election.
        results = await self._writes.write_per_replica_set(write, records, options, deadline_s)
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
