"""Makes a request wait for replicas that only seem to be down, because this node was away.

Such a replica is running, and has no reason to think that it misses writes. If a delete skipped it,
it would serve the document until the hint arrives. If a read skipped them all, it could return a
fallback node's hint of a deleted document. The wait ends in time for the request to succeed without
a replica that is really down.
"""

import asyncio
from collections.abc import Iterable, Sequence, Set
from typing import Final

from kvnode.coordinator.context import CoordinatorContext
from kvnode.rpc.requests import attempt_deadline_s
from kvnode.topology.ids import NodeId, PartitionId, partition_of

#: How often a request tries again while this node reconnects to its peers after a pause.
RECONNECT_POLL_S: Final = 0.1
#: A peer that is asked to dial connects within a few round trips.
_FIRST_LINK_POLL_S: Final = 0.01


def may_miss_replicas(context: CoordinatorContext) -> bool:
    """Return whether a running peer may have no link to this node, after a start or a pause."""
    return bool(context.peers.untried_peers()) or context.replica.states.pauses.is_reconnecting()


async def wait_for_replicas(
    context: CoordinatorContext, document_ids: Iterable[bytes], deadline_s: float
) -> None:
    """Give the documents' replicas time to connect, before a delete counts them as down."""
    owners = context.placement.ring.owners
    partitions = [partition_of(document_id, len(owners)) for document_id in document_ids]
    until_s = attempt_deadline_s(context.clock.monotonic_s(), deadline_s)
    await _wait_after_pause(context, partitions, context.straggler_deadline_s(deadline_s))
    replicas = {node for partition in partitions for node in owners[partition]}
    await _wait_after_start(context, replicas, until_s, is_one_enough=False)


async def _wait_after_pause(
    context: CoordinatorContext, partitions: Sequence[PartitionId], until_s: float
) -> None:
    """Wait at least once, as this node may not have noticed that its links were closed."""
    pauses, plan_for = context.replica.states.pauses, context.placement.write_plan
    while context.clock.monotonic_s() < until_s - RECONNECT_POLL_S and pauses.is_reconnecting():
        await asyncio.sleep(RECONNECT_POLL_S)
        if all(plan_for(each, sloppy=False).all_replicas_healthy for each in partitions):
            return


async def wait_for_any_replica(
    context: CoordinatorContext, partition: PartitionId, deadline_s: float
) -> None:
    """After a start, give one other replica time to connect, before a read counts them as down."""
    others = {*context.placement.ring.replicas_serving_reads(partition)} - {context.node}
    until_s = attempt_deadline_s(context.clock.monotonic_s(), deadline_s)
    await _wait_after_start(context, others, until_s, is_one_enough=True)


async def _wait_after_start(
    context: CoordinatorContext, replicas: Set[NodeId], until_s: float, *, is_one_enough: bool
) -> None:
    """Dial the replicas that this node has not met yet, and wait for the outcome."""
    peers = context.peers
    for node in sorted(replicas & peers.untried_peers()):
        peers.dialer.dial(node, at_once=True)
    while replicas & peers.untried_peers() and context.clock.monotonic_s() < until_s:
        if is_one_enough and any(map(peers.connected, replicas)):
            return
        await asyncio.sleep(_FIRST_LINK_POLL_S)
