"""Finds a small, live document on one replica, before a delete or a take of it.

The delete then knows the document's tenant and generation, and the take has the content to return.
A node that is a replica reads its own disk. Any other node queries one replica, for a whole batch.
The same query confirms this node's records for a bulk read.

Rules
-----
1. A replica returns a record only if it could serve a read at quorum 1 on its own.
2. Finding nothing proves nothing: the replica may be slow or behind. The caller then
   reads from all replicas, which also reports any error.
3. Two equal records complete a read at quorum 2, and a safe read if every majority includes one of
   their replicas. They complete neither while the partition moves.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Final

from kvnode.coordinator.batching import WriteBatcher
from kvnode.coordinator.context import CoordinatorContext
from kvnode.coordinator.placement import PeerLatencyEstimator
from kvnode.coordinator.waiter import CallbackWait
from kvnode.errors import CorruptRecord, UnsupportedFormat
from kvnode.model.codec import has_tombstone, verify
from kvnode.replica.read_leases import covering_count_of
from kvnode.rpc.connection import RpcFailure
from kvnode.rpc.operations import Op
from kvnode.rpc.request_types import FetchLive
from kvnode.rpc.response_types import LiveRecords
from kvnode.runtime.work import run_concurrently
from kvnode.store import ReadOptions, ResultCallback, WriteOptions
from kvnode.topology.ids import DOCUMENT_ID_BYTES, NodeId, partition_of
from kvnode.tracing import CURRENT_SPAN

#: The batcher needs options, which a lookup does not have.
_NO_OPTIONS: Final = WriteOptions(1, sloppy=False)
#: Giving up costs a full read for each document of the batch, and is most likely under overload.
#: So a lookup waits this many times as long for a slow peer as a read would.
_HEDGE_DELAY_FACTOR: Final = 4


class LiveLookups:
    """Runs this node's lookups of live documents."""

    def __init__(self, context: CoordinatorContext, batcher: WriteBatcher) -> None:
        self._context, self._batcher = context, batcher
        self._partitions = context.placement.ring.partitions
        self._latencies = PeerLatencyEstimator()

    def find(
        self, document_id: bytes, deadline_s: float, done: ResultCallback[bytes | None]
    ) -> None:
        """Call ``done`` with a verified record or None, perhaps before this method returns."""
        context, partition = self._context, partition_of(document_id, self._partitions)
        if context.replica.states.may_answer_alone(partition):
            done(context.replica.get_small_live(document_id))
            return
        peer = context.placement.write_plan(partition, sloppy=False).nearest_replica
        if (
            peer is None
            or context.replica.states.regions_to_consult()
            or CURRENT_SPAN.get() is not None
        ):
            done(None)
            return
        item = peer, document_id
        self._batcher.add(self._fetch, item, document_id, 0, _NO_OPTIONS, deadline_s, done, peer)

    async def confirm_all(
        self, records: Mapping[bytes, bytes], options: ReadOptions, deadline_s: float
    ) -> set[bytes]:
        """Return the ids of the records that a peer has too (``kvnode.store.LocalReplica``)."""
        context, by_peer = self._context, defaultdict[NodeId, list[tuple[NodeId, bytes]]](list)
        ring = context.placement.ring
        for document_id in records:
            partition = partition_of(document_id, self._partitions)
            targets = context.placement.read_plan(partition, sloppy=False)
            if (
                len(targets) > 1
                and targets[1].node != context.node
                and partition not in ring.moving_partitions
                and (not options.is_safe or covering_count_of(ring, partition) <= 2)
            ):
                by_peer[targets[1].node].append((targets[1].node, document_id))
        fetched = await run_concurrently(
            self._fetch(items, _NO_OPTIONS, deadline_s) for items in by_peer.values()
        )
        if context.placement.ring is not ring:
            return set()
        return {
            document_id
            for items, theirs in zip(by_peer.values(), fetched, strict=True)
            for (_, document_id), record in zip(items, theirs, strict=True)
            if record == records[document_id]
        }

    async def _fetch(
        self, items: list[tuple[NodeId, bytes]], _: WriteOptions, deadline_s: float
    ) -> Sequence[bytes | None]:
        context, peer, ids = self._context, items[0][0], [item[1] for item in items]
        sent_s = context.clock.monotonic_s()
        hedge_s = sent_s + _HEDGE_DELAY_FACTOR * self._latencies.hedge_delay_s(peer)
        wait = CallbackWait(context, min(hedge_s, context.straggler_deadline_s(deadline_s)))

        def on_outcome(outcome: LiveRecords | RpcFailure) -> None:
            if isinstance(outcome, RpcFailure):
                wait.finish(None)
            else:
                self._latencies.add(peer, context.clock.monotonic_s() - sent_s)
                wait.finish(outcome.records)

        size_bytes = DOCUMENT_ID_BYTES * len(ids)
        context.peers.request(
            peer, Op.FETCH_LIVE, deadline_s, FetchLive(ids), size_bytes, on_outcome
        )
        records = await wait.result
        if records is None or len(records) != len(ids):
            return [None] * len(ids)
        return list(map(_if_intact_and_live, ids, records, strict=True))


def _if_intact_and_live(document_id: bytes, encoded: bytes | None) -> bytes | None:
    if encoded is None:
        return None
    try:
        verify(document_id, encoded)
    except CorruptRecord, UnsupportedFormat:
        return None
    return None if has_tombstone(encoded) else encoded
