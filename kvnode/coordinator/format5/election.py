"""Lets the replicas elect one request body when different bodies use the same idempotency key.

A document's id is derived from its key (``kvnode.topology.ids``), so a retry on any node finds the
same record. A retry with the same body gets that record, and a different body is rejected.

If the write quorum W is more than half of the N replicas, a body is stored only after it has won an
election. Without the election, an unacknowledged body on a single replica could later displace an
acknowledged body, because ``merge`` keeps the earlier of two creates.

Rules
-----
1. A replica votes for the first body that is proposed to it. It stores its vote durably, and keeps
   it until the key's document is removed (``kvnode.replica.format5_votes``).
2. Only the partition's N replicas vote; fallback nodes do not. A body wins with a majority of N.
3. If all N have voted and no body has a majority, the body with the most votes wins. A tie goes to
   the body with the smaller hash (its *fingerprint*). The votes are final, so every coordinator
   that sees all of them finds the same winner. This tie-break is disabled while the partition is
   moving between nodes, because a new replica has missed the earlier voting.
4. In any other case the election is undecided. The response is "unavailable", nothing is stored,
   and the client may retry.
5. The tie-break of rule 3 needs the votes of all replicas. So while a replica is unavailable,
   concurrent coordinators must avoid a split vote. They all query the same replica first, and the
   others only afterwards. If that replica has voted for another body, the coordinator waits for
   that body to be stored. The wait is short, because the other coordinator may have failed.

So at most one body is elected and stored for a key until its document is removed.

Source: the acceptor's promise in Lamport, "Paxos Made Simple" (2001), with a single ballot, because
a key's body is chosen only once.
"""

import asyncio
from collections import Counter
from typing import Final

from kvnode.coordinator.context import CoordinatorContext
from kvnode.coordinator.format5.voter import Format5Voter
from kvnode.coordinator.quorum import QuorumState
from kvnode.errors import (
    CorruptRecord,
    IdempotencyKeyReused,
    StoreError,
    Unavailable,
    UnsupportedFormat,
)
from kvnode.model.codec import decode
from kvnode.model.record import Record
from kvnode.rpc.connection import (
    ResponseCallback,
    ResponseOrFailure,
    RpcFailure,
    callback_that_resolves_future,
)
from kvnode.rpc.operations import Op
from kvnode.rpc.requests import attempt_deadline_s, request_with_tracing
from kvnode.topology.ids import NodeId, partition_of
from kvnode.topology.ring import Ring
from kvnode.tracing import CURRENT_SPAN
from kvnode.views.formatting import format_count

#: How long a replica that has failed to vote is assumed to be down.
_FAILED_VOTER_COOLDOWN_S: Final = 10.0
#: If a replica has voted for another request's body, the coordinator polls it until that body is
#: stored. This is the first delay between polls. It doubles with each poll.
_INITIAL_WINNER_POLL_DELAY_S: Final = 0.005
#: How long the coordinator waits for another request's body to be stored under the same key.
_WAIT_FOR_WINNER_TIMEOUT_S: Final = 1.5


def election_verdict(
    fingerprint: bytes, votes: list[bytes], voters: int, *, moving: bool = False
) -> QuorumState:
    """Count the replicas' votes on which request body to store for an idempotency key.

    Returns REACHED if the caller's body has won, LOST if another body has won, or else PENDING.

    Args:
        fingerprint: The hash of the caller's request body.
        votes: The hash that each replica has voted for so far.
        voters: The number of replicas that may vote.
        moving: Whether the partition is moving to another node. If so, only a majority can win, and
            a split vote stays PENDING (see rule 3 in the module docstring).
    """
    counts = Counter(votes)
    majority = voters // 2 + 1
    for candidate, count in counts.items():
        if count >= majority:
            return QuorumState.REACHED if candidate == fingerprint else QuorumState.LOST
    if len(votes) < voters or moving:
        return QuorumState.PENDING
    elected = min(counts, key=lambda candidate: (-counts[candidate], candidate))
    return QuorumState.REACHED if elected == fingerprint else QuorumState.LOST


async def hold_election(
    context: CoordinatorContext,
    ring: Ring,
    document_id: bytes,
    fingerprint: bytes,
    deadline_s: float,
) -> Record | None:
    """Have one region's replicas vote on which request body to store for an idempotency key.

    Returns:
        The key's existing record if a replica has one. Otherwise None, which means that the body
        with the hash ``fingerprint`` has won.

    Raises:
        IdempotencyKeyReused: Another body has won.
        Unavailable: The election is undecided.
    """
    partition = partition_of(document_id, ring.partitions)
    voters, is_moving = (
        ring.replicas_counted_in_quorum(partition),
        partition in ring.moving_partitions,
    )
    if is_moving or not _are_all_voters_available(context, voters):
        await _request_first_vote(context, voters, document_id, fingerprint, deadline_s)
    votes: list[bytes] = []
    pending_count = len(voters)
    result: asyncio.Future[Record | None] = context.loop.create_future()

    def on_vote_response(outcome: ResponseOrFailure) -> None:
        nonlocal pending_count
        pending_count -= 1
        if isinstance(outcome, RpcFailure):
            context.assume_voter_down_until_s = (
                context.clock.monotonic_s() + _FAILED_VOTER_COOLDOWN_S
            )
        if result.done():
            return
        vote = _parse_vote(outcome, document_id)
        if vote is not None:
            voted, held = vote
            votes.append(voted)
            verdict = election_verdict(fingerprint, votes, len(voters), moving=is_moving)
            if held is not None or verdict is QuorumState.REACHED:
                result.set_result(held)
            elif verdict is QuorumState.LOST:
                result.set_exception(IdempotencyKeyReused("this key was used with another body"))
        if pending_count == 0:
            fail_as_undecided("too few replicas could vote")

    def fail_as_undecided(why: str) -> None:
        if not result.done():
            replicas = format_count(len(voters), "replica")
            detail = f"{len(votes)} of {replicas} voted on this key's body: {why}"
            required = len(voters) // 2 + 1
            result.set_exception(Unavailable(detail, acked=len(votes), required=required))

    for node in voters:
        _request_vote(context, node, document_id, fingerprint, deadline_s, on_vote_response)
    left_s = deadline_s - context.clock.monotonic_s()
    timer = context.loop.call_later(left_s, fail_as_undecided, "no response in time")
    try:
        return await result
    finally:
        timer.cancel()


async def hold_election_in_each_region(
    context: CoordinatorContext, document_id: bytes, fingerprint: bytes, deadline_s: float
) -> Record | None:
    """Like ``hold_election``, but the body must win in every active region.

    The regions vote one after the other, in the order of the cluster file. A body that loses in the
    first region therefore gets no votes in the others.
    """
    for region, ring in context.rings.by_region.items():
        if not context.node_state.region_states.is_gone(region):
            held = await hold_election(context, ring, document_id, fingerprint, deadline_s)
            if held is not None:
                return held
    return None


def _are_all_voters_available(context: CoordinatorContext, voters: tuple[NodeId, ...]) -> bool:
    are_connected = all(node == context.node or context.peers.connected(node) for node in voters)
    return are_connected and context.clock.monotonic_s() >= context.assume_voter_down_until_s


async def _request_first_vote(
    context: CoordinatorContext,
    voters: tuple[NodeId, ...],
    document_id: bytes,
    fingerprint: bytes,
    deadline_s: float,
) -> None:
    """Request one replica's vote first, so that concurrent elections don't split the votes.

    If that replica has voted for another request body, wait briefly for that body to be stored (see
    rule 5 in the module docstring).
    """
    now_s, pause_s = context.clock.monotonic_s, _INITIAL_WINNER_POLL_DELAY_S
    until_s, remaining = attempt_deadline_s(now_s(), deadline_s), list(voters)
    winner_due_s = None
    while remaining and now_s() < until_s:
        outcome: asyncio.Future[ResponseOrFailure] = context.loop.create_future()
        _request_vote(
            context,
            remaining[0],
            document_id,
            fingerprint,
            deadline_s,
            callback_that_resolves_future(outcome),
        )
        await asyncio.wait([outcome], timeout=context.straggler_deadline_s(deadline_s) - now_s())
        vote = _parse_vote(outcome.result(), document_id) if outcome.done() else None
        if vote is None:
            del remaining[0]
            continue
        voted, held = vote
        winner_due_s = winner_due_s or min(until_s, now_s() + _WAIT_FOR_WINNER_TIMEOUT_S)
        if voted == fingerprint or held is not None or now_s() + pause_s >= winner_due_s:
            return
        await asyncio.sleep(pause_s)
        pause_s *= 2


def _request_vote(
    context: CoordinatorContext,
    node: NodeId,
    document_id: bytes,
    fingerprint: bytes,
    deadline_s: float,
    on_outcome: ResponseCallback,
) -> None:
    if node != context.node:
        span, fields = CURRENT_SPAN.get(), [document_id, fingerprint]
        request_with_tracing(span, context.peers, node, Op.VOTE, deadline_s, fields, 0, on_outcome)
        return
    try:
        Format5Voter(context.replica, context.node_state.format).vote_on_idempotency_key(
            document_id, fingerprint, lambda *vote: on_outcome([*vote])
        )
    except StoreError as error:
        context.loop.call_soon(
            on_outcome, RpcFailure(error.code, str(error), may_have_executed=False)
        )


def _parse_vote(
    outcome: ResponseOrFailure, document_id: bytes
) -> tuple[bytes, Record | None] | None:
    """Return the body hash that a replica voted for, and its stored record if it has one.

    Returns None if the request failed or the record can't be decoded.
    """
    if isinstance(outcome, RpcFailure):
        return None
    voted, held = outcome
    try:
        return voted, decode(document_id, held) if held is not None else None
    except (CorruptRecord, UnsupportedFormat):
        return None
