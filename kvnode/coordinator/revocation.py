"""Ends the read leases of the replicas that a delete or a take has missed.

``kvnode.replica.read_leases`` has the protocol.

Rules
-----
1. The requests go to the *witnesses*, the replicas that have stored the tombstone, and only after a
   majority has. So a witness that confirms a revocation proves that the majority had it before.
2. As many witnesses must confirm as the write needed. Otherwise the outcome is unknown.
3. A witness of release 0.9 grants no leases, so it has nothing to confirm.
"""

import asyncio
from collections.abc import Collection, Iterable, Sequence
from functools import partial
from typing import Final, NamedTuple

from kvnode.coordinator.context import CoordinatorContext
from kvnode.coordinator.placement import WritePlan
from kvnode.coordinator.waiter import Waiter
from kvnode.errors import WriteTimeout
from kvnode.replica.pauses import PAUSE_MIN_S
from kvnode.rpc.connection import RpcFailure
from kvnode.rpc.operations import Op
from kvnode.rpc.request_types import RevokeLeases
from kvnode.rpc.schema import Empty
from kvnode.runtime.work import run_concurrently
from kvnode.store import WriteResult, WriteResultOrError
from kvnode.topology.ids import NodeId
from kvnode.views.formatting import format_list

_REQUEST_BYTES: Final = 64


class Revocation(NamedTuple):
    """The replicas that lack a tombstone, those that have it, and how many must confirm."""

    holders: tuple[NodeId, ...]
    witnesses: tuple[NodeId, ...]
    required: int


def find_revocation(
    plan: WritePlan, copies: int, stored_by: Collection[NodeId], aside: Collection[NodeId] = ()
) -> Revocation | None:
    """Return the revocation that a tombstone needs, or None if it has missed no replica.

    Args:
        aside: The replicas that have received it, and answer no read alone until it is durable.
    """
    replicas = [
        *(each.hint_for or each.node for each in plan.targets),
        *plan.down_replicas_without_fallback,
    ]
    counted = [node for node in replicas if node not in plan.bootstrapping_nodes]
    holders = tuple(node for node in counted if node not in stored_by and node not in aside)
    if not holders:
        return None
    witnesses = tuple(node for node in counted if node in stored_by)
    return Revocation(holders, witnesses, plan.required_acks(copies // 2 + 1))


async def revoke_leases(
    context: CoordinatorContext, revocations: Collection[Revocation], deadline_s: float
) -> WriteTimeout | None:
    """Wait until the leases have ended. Returns the request's error if that is not certain."""
    errors = await run_concurrently(_revoke(context, each, deadline_s) for each in revocations)
    return next(filter(None, errors), None)


async def _revoke(
    context: CoordinatorContext, revocation: Revocation, deadline_s: float
) -> WriteTimeout | None:
    holders, witnesses, required = revocation
    waiter, confirmed, failed = Waiter(context), set[NodeId](), set[NodeId]()

    def on_outcome(node: NodeId, outcome: Empty | RpcFailure | None = None) -> None:
        (failed if isinstance(outcome, RpcFailure) else confirmed).add(node)
        waiter.wake()

    for node in witnesses:
        done = partial(on_outcome, node)
        if node == context.node:
            context.lease_grants.revoke(holders, done)
        elif context.peers.predates_safe_level(node):
            done()
        else:
            request = RevokeLeases(holders)
            context.peers.request(node, Op.REVOKE_LEASES, deadline_s, request, _REQUEST_BYTES, done)
    await waiter.until(
        lambda: len(confirmed) >= required or len(witnesses) - len(failed) < required, deadline_s
    )
    if len(confirmed) >= required:
        return None
    return WriteTimeout(
        f"a majority has stored the tombstone, but {format_list(holders)} may still serve the "
        "document, because a read lease did not end in time",
        acked=len(confirmed),
        required=required,
    )


async def end_leases_of_take(
    context: CoordinatorContext,
    plan: WritePlan,
    written: asyncio.Future[Sequence[WriteResultOrError]],
    votes: Iterable[Collection[NodeId]],
    deadline_s: float,
) -> WriteTimeout | None:
    """Like ``revoke_leases``, for takes that have won. Each entry of ``votes`` is one take's.

    Their ordinary delete, ``written``, has usually done this. But a take does not depend on that
    write, which also needs this node's disk. A region that has not voted is not waited for.
    """
    was_paused = context.replica.states.pauses.time_since_pause_s() < PAUSE_MIN_S
    if was_paused:
        # The tombstones may not have left this process (``kvnode.coordinator.stragglers``, rule 5).
        await asyncio.wait([written], timeout=deadline_s - context.clock.monotonic_s())
    if written.done() and all(isinstance(result, WriteResult) for result in written.result()):
        return None
    if was_paused and context.clock.monotonic_s() >= deadline_s:
        return WriteTimeout("the document was erased, but this node was paused until the deadline")
    found = dict.fromkeys(find_revocation(plan, context.copies, voters) for voters in votes)
    voted = [each for each in found if each and len(each.witnesses) >= each.required]
    return await revoke_leases(context, voted, deadline_s)
