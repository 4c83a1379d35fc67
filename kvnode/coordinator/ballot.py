"""``Ballot`` is one round of a key's election: its messages to the voters, and their responses.

``kvnode.coordinator.election`` decides what to propose, and what the responses mean.
"""

from collections.abc import Callable, Collection
from contextlib import suppress
from functools import partial
from typing import Final, Literal

import msgspec

from kvnode.capacity.capacity import MemoryReservation
from kvnode.coordinator.context import CoordinatorContext
from kvnode.coordinator.voters import electorate_of
from kvnode.coordinator.waiter import Waiter
from kvnode.errors import (
    CorruptRecord,
    ShortOfMemory,
    StoreError,
    Unavailable,
    Unreadable,
    UnsupportedFormat,
)
from kvnode.model.codec import decode, encode, header_of
from kvnode.model.generations import Proposal
from kvnode.model.record import Record, merge, merge_responses
from kvnode.replica.reservations import TAKE_TIMEOUT_MAX_S
from kvnode.replica.votes import BALLOT_LIMIT, Vote, decode_vote
from kvnode.rpc.connection import RpcFailure
from kvnode.rpc.merges import MergeResponseFuture
from kvnode.rpc.operations import Op
from kvnode.rpc.request_types import Accept, Prepare
from kvnode.rpc.requests import request_with_tracing
from kvnode.rpc.response_types import PrepareResponse, VoteResponse
from kvnode.rpc.schema import Operation
from kvnode.topology.ids import NodeId
from kvnode.topology.ring import ReplicaTarget
from kvnode.tracing import CURRENT_SPAN

#: The time limit of a ballot. Probation and layout changes wait this long for earlier ones to end.
BALLOT_TIMEOUT_MAX_S: Final = TAKE_TIMEOUT_MAX_S
#: A ballot passes through each phase at most once. A response counts only in its request's phase.
_Phase = Literal["preparing", "prepared", "accepting"]


class Ballot:
    """One ballot for one key.

    Args:
        is_global: Whether it needs a majority in every region, and not only in this one.
    """

    def __init__(
        self, context: CoordinatorContext, document_id: bytes, deadline_s: float, *, is_global: bool
    ) -> None:
        self._context = context
        self._document_id = document_id
        self._span = CURRENT_SPAN.get()
        self.started_s = context.clock.monotonic_with_suspend_s()
        self.deadline_s = min(deadline_s, context.clock.monotonic_s() + BALLOT_TIMEOUT_MAX_S)
        self.is_global = is_global
        self.electorate = electorate_of(context, document_id, is_global=is_global)
        self._number = context.replica.promises.new_ballot()
        #: The record of each voter that has responded to PREPARE, whether it has promised or not.
        self.records: dict[NodeId, Record | None] = {}
        #: The merge of those records.
        self.record: Record | None = None
        self.votes: list[Vote] = []
        #: The header of the record for which each of those voters last voted, where it is known.
        self.voted_headers: list[bytes] = []
        self.has_format5_vote = False
        self.promised_by: list[NodeId] = []
        self.accepted_by: list[NodeId] = []
        #: Whether a voter has, or may have, voted for the proposal.
        self.may_have_vote = False
        #: Why voters could not take part.
        self._failures: list[str] = []
        self._local: tuple[Record, bytes] | None = None
        self._memory: list[MemoryReservation | None] = []
        self._is_short_of_memory = False
        self._phase: _Phase = "preparing"
        #: The voters that have yet to respond in this phase.
        self._pending: list[NodeId] = []
        self._waiter = Waiter(context)

    async def prepare(self, rank: int, *, awaits_all: bool) -> None:
        """Request promises, and wait until a majority has responded.

        Args:
            rank: Orders rival requests (``kvnode.replica.key_voter``, rule 6).
            awaits_all: Whether to wait briefly for the other voters too.

        Raises:
            Unavailable: No majority has responded.
            ShortOfMemory: The key's documents do not fit in memory.
        """
        context, is_majority = self._context, self.electorate.is_majority
        if context.clock.monotonic_s() >= self.deadline_s:
            raise self.build_error((), "the replicas could not agree on the key's document in time")
        with suppress(Unreadable, UnsupportedFormat):
            self._local = context.replica.get(self._document_id)
        header = None
        if self._local is not None:
            self._memory.append(context.capacity.reserve_for_record(len(self._local[1])))
            header = header_of(self._local[1])

        def build(epoch: int) -> Prepare:
            return Prepare(self._document_id, epoch, self._number, rank, header)

        self._send(
            Op.PREPARE, context.key_voter.prepare, build, len(header or b""), self._on_promise
        )
        await self._wait_until(partial(self._is_decided, self.records), self.deadline_s)
        if is_majority(self.records):
            await self._wait_until(
                lambda: not awaits_all and self._is_decided(self.promised_by),
                context.straggler_deadline_s(self.deadline_s),
            )
        # Later responses would change the state on which the caller has based its decision.
        self._phase = "prepared"
        if self._is_short_of_memory:
            raise ShortOfMemory
        if not is_majority(self.records):
            raise self.build_error(self.records, "too few replicas could vote on the key")

    async def accept(self, proposal: Proposal) -> bool:
        """Request votes for a proposal, and return whether a majority has voted for it in time."""
        context = self._context
        vote = Vote(self._number, self.is_global, proposal).encode(self._document_id)
        self._memory.append(context.capacity.count_record(2 * len(vote)))
        build = partial(Accept, self._document_id, vote=vote)
        self._phase = "accepting"
        self._send(Op.ACCEPT, context.key_voter.accept, build, len(vote), self._on_vote)
        await self._wait_until(partial(self._is_decided, self.accepted_by), self.deadline_s)
        if not (self.may_have_vote or self.electorate.is_majority(self.accepted_by)):
            # If all voters reject the proposal, its request has certainly changed nothing.
            await self._wait_until(lambda: False, context.straggler_deadline_s(self.deadline_s))
        self.may_have_vote |= bool(self._pending)
        # Time during which this machine was suspended counts too.
        age_s = context.clock.monotonic_with_suspend_s() - self.started_s
        return self.electorate.is_majority(self.accepted_by) and age_s <= BALLOT_TIMEOUT_MAX_S

    async def write_back(self, is_enough: Callable[[Collection[NodeId]], bool]) -> list[NodeId]:
        """Send the merged record to the voters that lack it, unless enough have it.

        Returns the voters that are then known to have it. Only those that responded are considered.
        """
        context, record = self._context, self.record
        assert record is not None
        holders = [
            node
            for node, held in self.records.items()
            if held is not None and merge(held, record) is held
        ]
        if is_enough(holders):
            return holders
        flat, writes = [self._document_id, encode(self._document_id, record)], {}
        for node in self.records:
            if node not in holders:
                target, response = ReplicaTarget(node), MergeResponseFuture()
                writes[node] = response.result_future
                if node == context.node:
                    context.merge_locally(flat, target, response, self._span)
                else:
                    context.peer_batches.send(
                        [target], flat, self.deadline_s, response, awaited=1, span=self._span
                    )

        def known_holders() -> list[NodeId]:
            return holders + [
                node
                for node, write in writes.items()
                if write.done() and not isinstance(write.result(), RpcFailure)
            ]

        for write in writes.values():
            write.add_done_callback(lambda _: self._waiter.wake())
        await self._waiter.until(
            lambda: is_enough(known_holders()) or all(write.done() for write in writes.values()),
            self.deadline_s,
        )
        return known_holders()

    def build_error(self, counted: Collection[NodeId], why: str) -> Unavailable:
        return self.electorate.build_error(Unavailable, counted, why, *self._failures)

    def _is_decided(self, counted: Collection[NodeId]) -> bool:
        """Return whether ``counted`` is a majority, or can no longer become one."""
        is_majority = self.electorate.is_majority
        return is_majority(counted) or not is_majority([*counted, *self._pending])

    def _send[Request: msgspec.Struct, Response: msgspec.Struct | None](
        self,
        op: Operation[Request, Response],
        call_locally: Callable[..., None],
        build_for_epoch: Callable[[int], Request],
        size_bytes: int,
        on_response: Callable[[NodeId, Response | RpcFailure], None],
    ) -> None:
        context, voters = self._context, self.electorate.voters_with_epochs
        phase, self._pending = self._phase, [node for node, _ in voters]

        def on_outcome(node: NodeId, outcome: Response | RpcFailure) -> None:
            if phase == self._phase:
                self._pending.remove(node)
                if isinstance(outcome, RpcFailure):
                    self._failures.append(f"{node}: {outcome.detail}")
                on_response(node, outcome)
                self._waiter.wake()

        for node, epoch in voters:
            done, request = partial(on_outcome, node), build_for_epoch(epoch)
            if node != context.node:
                request_with_tracing(
                    self._span, context.peers, node, op, self.deadline_s, request, size_bytes, done
                )
                continue
            try:
                call_locally(*op.flatten(request), done)
            except StoreError as error:
                done(RpcFailure.of(error))

    def _on_promise(self, node: NodeId, response: PrepareResponse | RpcFailure) -> None:
        if isinstance(response, RpcFailure):
            return
        context, document_id = self._context, self._document_id
        record = self._local[0] if response.has_known_record and self._local else None
        try:
            self._memory.append(context.capacity.reserve_for_record(response.size_bytes))
            record = record if response.record is None else decode(document_id, response.record)
            self.votes += [] if response.vote is None else [decode_vote(document_id, response.vote)]
        except ShortOfMemory:
            self._is_short_of_memory = True
            return
        except (CorruptRecord, UnsupportedFormat) as error:
            self._failures.append(f"{node}: {error}")
            return
        self.records[node] = record
        if record is not None:
            records = [*filter(None, self.records.values())]
            self.record = merge_responses(records, context.clock_guard.now_ms())
        if response.voted_header is not None:
            self.voted_headers.append(response.voted_header)
        self.has_format5_vote |= response.has_format5_vote
        if response.promised_before < self._number:
            self.promised_by.append(node)
        elif response.promised_before < BALLOT_LIMIT:
            context.replica.promises.observe(response.promised_before)

    def _on_vote(self, node: NodeId, outcome: VoteResponse | RpcFailure) -> None:
        if isinstance(outcome, RpcFailure):
            self.may_have_vote |= outcome.may_have_executed
        elif outcome.has_voted:
            self.may_have_vote = True
            self.accepted_by.append(node)

    async def _wait_until(self, is_met: Callable[[], bool], until_s: float) -> None:
        """Wait until a condition holds, all voters have responded, or the time is ``until_s``."""
        await self._waiter.until(lambda: not self._pending or is_met(), until_s)
