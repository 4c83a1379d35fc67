"""The votes that decide between two bodies for one idempotency key.

The document's id follows from the key (``kvnode.topology.ids``), so a retry on any node meets the
same record. The record that is stored under the id either answers the retry or refuses another
body.

In the strong mode, with W above half of N, no body is stored before it has won a vote. Otherwise a
body that reached one replica, and was never acknowledged, could displace an acknowledged one later,
because ``merge`` chooses the earlier of two creates.

Rules
-----
1. A replica votes for the first body that it is asked about. It stores its vote durably, and keeps
   it until the key's document has ended (``kvnode.replica.votes``).
2. Only primaries vote, and a majority of the N primaries elects a body.
3. When all N have voted and no body has a majority, a fixed rule decides: the most votes win, and
   among equals the smaller fingerprint. The votes can't change any more, so every coordinator that
   sees all of them finds the same winner. The rule does not apply while the partition moves to
   another owner, because an owner that votes then was not asked before.
4. Otherwise the election is open. The answer is "unavailable", nothing is stored, and the client
   may repeat the request.
5. While a primary can't vote, rule 3 can't decide, so racers must not split the votes. They all ask
   the first primary that responds before they ask the others. A body that loses there waits until
   the winner is stored, but only for a while, because the winner's coordinator may have failed.

So at most one body is elected and stored for a key until its document has ended.

Source: the acceptor's promise in Lamport, "Paxos Made Simple" (2001), with a single ballot: the
body of a key, unlike a register, is chosen once.
"""

import asyncio
from collections import Counter
from typing import Final

from kvnode.codec import decode
from kvnode.coordinator.context import RequestContext
from kvnode.coordinator.quorum import Verdict
from kvnode.errors import CorruptRecord, KeyReused, StoreError, Unavailable, UnsupportedFormat
from kvnode.record import Record
from kvnode.rpc.connection import Lost, OnOutcome, Outcome, settle
from kvnode.rpc.operations import Op
from kvnode.rpc.requests import attempt_deadline_s, request_in_span
from kvnode.topology.ids import NodeId, partition_of
from kvnode.topology.ring import Ring
from kvnode.tracing import CURRENT

#: How long after a primary has failed to vote it is expected to fail again.
_ABSTENTION_S: Final = 10.0
#: The first pause of a body that waits for the winner. Each further pause is twice as long.
_PAUSE_S: Final = 0.005
#: How long it waits in all.
_WINNER_TIMEOUT_S: Final = 1.5


def judge(fingerprint: bytes, votes: list[bytes], voters: int, *, moving: bool = False) -> Verdict:
    """Decide whether the body with this fingerprint has won, from the votes known so far.

    Args:
        voters: How many replicas vote.
        moving: Whether the partition is moving to another owner; see rule 3.
    """
    counts = Counter(votes)
    majority = voters // 2 + 1
    for candidate, count in counts.items():
        if count >= majority:
            return Verdict.REACHED if candidate == fingerprint else Verdict.LOST
    if len(votes) < voters or moving:
        return Verdict.PENDING
    elected = min(counts, key=lambda candidate: (-counts[candidate], candidate))
    return Verdict.REACHED if elected == fingerprint else Verdict.LOST


async def hold_election(
    context: RequestContext, ring: Ring, document_id: bytes, fingerprint: bytes, deadline_s: float
) -> Record | None:
    """Have the owners of one region vote on the body of a document.

    Returns:
        None when this body has won, or the record that a replica holds already.

    Raises:
        KeyReused: another body has won.
        Unavailable: the votes don't decide.
    """
    partition = partition_of(document_id, ring.partitions)
    voters, is_moving = ring.voters(partition), partition in ring.moves
    if is_moving or not _can_all_vote(context, voters):
        await _wait_for_turn(context, voters, document_id, fingerprint, deadline_s)
    votes: list[bytes] = []
    open_count = len(voters)
    answer: asyncio.Future[Record | None] = context.loop.create_future()

    def on_outcome(outcome: Outcome) -> None:
        nonlocal open_count
        open_count -= 1
        if isinstance(outcome, Lost):
            context.abstention_until_s = context.clock.monotonic_s() + _ABSTENTION_S
        if answer.done():
            return
        vote = _parse_vote(outcome, document_id)
        if vote is not None:
            voted, held = vote
            votes.append(voted)
            verdict = judge(fingerprint, votes, len(voters), moving=is_moving)
            if held is not None or verdict is Verdict.REACHED:
                answer.set_result(held)
            elif verdict is Verdict.LOST:
                context.counts.key_conflicts += 1
                answer.set_exception(KeyReused("this key was used with another body"))
        if open_count == 0:
            leave_open("too few replicas could vote")

    def leave_open(why: str) -> None:
        if not answer.done():
            detail = f"{len(votes)} of {len(voters)} replicas voted on this key's body: {why}"
            required = len(voters) // 2 + 1
            answer.set_exception(Unavailable(detail, acked=len(votes), required=required))

    for node in voters:
        _request_vote(context, node, document_id, fingerprint, deadline_s, on_outcome)
    left_s = deadline_s - context.clock.monotonic_s()
    timer = context.loop.call_later(left_s, leave_open, "no answer in time")
    try:
        return await answer
    finally:
        timer.cancel()


def _can_all_vote(context: RequestContext, voters: tuple[NodeId, ...]) -> bool:
    are_connected = all(node == context.node or context.peers.connected(node) for node in voters)
    return are_connected and context.clock.monotonic_s() >= context.abstention_until_s


async def _wait_for_turn(
    context: RequestContext,
    voters: tuple[NodeId, ...],
    document_id: bytes,
    fingerprint: bytes,
    deadline_s: float,
) -> None:
    """Return when asking all voters no longer risks splitting their votes; see rule 5."""
    now_s, pause_s = context.clock.monotonic_s, _PAUSE_S
    until_s, left = attempt_deadline_s(now_s(), deadline_s), list(voters)
    winner_due_s = None
    while left and now_s() < until_s:
        outcome: asyncio.Future[Outcome] = context.loop.create_future()
        _request_vote(context, left[0], document_id, fingerprint, deadline_s, settle(outcome))
        await asyncio.wait([outcome], timeout=context.straggler_deadline_s(deadline_s) - now_s())
        vote = _parse_vote(outcome.result(), document_id) if outcome.done() else None
        if vote is None:
            del left[0]
            continue
        voted, held = vote
        winner_due_s = winner_due_s or min(until_s, now_s() + _WINNER_TIMEOUT_S)
        if voted == fingerprint or held is not None or now_s() + pause_s >= winner_due_s:
            return
        await asyncio.sleep(pause_s)
        pause_s *= 2


def _request_vote(
    context: RequestContext,
    node: NodeId,
    document_id: bytes,
    fingerprint: bytes,
    deadline_s: float,
    on_outcome: OnOutcome,
) -> None:
    if node != context.node:
        span, fields = CURRENT.get(), [document_id, fingerprint]
        request_in_span(span, context.peers, node, Op.VOTE, deadline_s, fields, 0, on_outcome)
        return
    try:
        context.replica.vote(document_id, fingerprint, lambda *vote: on_outcome([*vote]))
    except StoreError as error:
        context.loop.call_soon(on_outcome, Lost(error.code, str(error), sent=False))


def _parse_vote(outcome: Outcome, document_id: bytes) -> tuple[bytes, Record | None] | None:
    """The fingerprint that a replica voted for, and what it holds; None if it has no vote."""
    if isinstance(outcome, Lost):
        return None
    voted, held = outcome
    try:
        return voted, decode(document_id, held) if held is not None else None
    except (CorruptRecord, UnsupportedFormat):
        return None
