"""Sends records to peers, combining all records for one peer into one request.

A MERGE request asks a replica to store records. Under load, most of its cost is per-message
overhead: the pending request, its deadline, a header and a response. A batch pays for each of these
only once. The receiver puts all records of a batch in one group commit, and responds when all of
them are durable.

A batch is normally sent at the end of the event loop iteration. Under load, however, each iteration
is so short that it produces only one record. So if a batch was sent very recently, the next batch
waits briefly for more records. In a benchmark with 32 connections and without this wait, sending
single records took a third of the coordinator's CPU time. Receiving them cost as much again.

PROTOCOL.md has the fields of MERGE and VOTE_MERGE, and of their responses.
"""

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from math import inf
from typing import Final, Protocol

from kvnode.rpc.connection import ResponseOrFailure, RpcFailure
from kvnode.rpc.operations import (
    MALFORMED_RESPONSE_CODE,
    MERGE_RECORDS_MAX,
    Op,
    wrap_in_traced_request,
)
from kvnode.rpc.request_types import Merge
from kvnode.rpc.schema import Fields
from kvnode.rpc.transport import Transport
from kvnode.topology.ids import NodeId
from kvnode.topology.ring import ReplicaTarget
from kvnode.tracing import OpenSpan

#: How long a batch waits for more records if a sender is waiting for the response. The event loop's
#: timers have a resolution of one millisecond.
BATCH_DELAY_S: Final = 0.001
#: How long a batch waits for more records if no sender is waiting for the response.
NON_URGENT_BATCH_DELAY_S: Final = 0.004
#: The size limit of a batch. A full batch is sent without waiting for the scheduled flush.
BATCH_BYTES_MAX: Final = 192 * 1024
_RECORD_OVERHEAD_BYTES: Final = 32


#: Records share a batch if these values are equal: the recipient, the replica for which the
#: recipient stores hints, the argument ``sender_purged`` of ``MergeBatcher.send``, and the
#: operation.
_BatchKey = tuple[NodeId, NodeId | None, int | None]

#: Lists the records of a batch that were not stored as sent. It maps the index of each one to the
#: different record that the replica now has, or to the error.
MergeDiscrepancies = Mapping[int, bytes | RpcFailure]


class MergeResponseHandler(Protocol):
    """The callback interface for code that sends records through ``MergeBatcher``."""

    def on_replica_response(self, target: ReplicaTarget, discrepancies: MergeDiscrepancies) -> None:
        """Called once for each target replica, when its response arrives or the request fails.

        ``discrepancies`` has an entry, by index, for each record that the replica did not simply
        store. The entry is an ``RpcFailure`` if the record is not known to be durable there.
        Otherwise it is the different record that the replica holds after the merge.
        """


class MergeResponseFuture:
    """A response handler for a single record, which puts the result in ``result_future``."""

    def __init__(self) -> None:
        self.result_future: asyncio.Future[bytes | RpcFailure | None] = (
            asyncio.get_running_loop().create_future()
        )

    def on_replica_response(self, target: ReplicaTarget, discrepancies: MergeDiscrepancies) -> None:  # noqa: ARG002
        """Set the result, unless the future was cancelled."""
        if not self.result_future.done():
            self.result_future.set_result(discrepancies.get(0))


class _Batch:
    __slots__ = ("deadline_s", "deferrable", "fields", "senders", "size_bytes", "spans")

    def __init__(self) -> None:
        self.fields: Fields = []
        #: Each sender with its target and its number of records, in the records' order.
        self.senders: list[tuple[MergeResponseHandler, ReplicaTarget, int]] = []
        self.size_bytes = 0
        self.deadline_s = 0.0
        #: Whether the replica may delay its commit, because no sender is waiting for the response.
        self.deferrable = True
        #: The spans that wait for the response.
        self.spans: list[OpenSpan] = []

    def start_child_span(self, span: OpenSpan, target: ReplicaTarget) -> None:
        """Start a child span of ``span``, which ends when the target replica responds."""
        child = span.start_child("rpc.merge", "client", peer=target.node)
        if target.hint_for is not None:
            child.set_attributes(hint_for=target.hint_for)
        self.spans.append(child)

    def can_hold(self, size_bytes: int, count: int) -> bool:
        return (
            self.size_bytes + size_bytes <= BATCH_BYTES_MAX
            and len(self.fields) // 2 + count <= MERGE_RECORDS_MAX
        )

    def on_response_or_failure(self, outcome: ResponseOrFailure) -> None:
        discrepancies: MergeDiscrepancies = {}
        if not isinstance(outcome, RpcFailure):
            try:
                discrepancies = _parse_merge_response(outcome)
            except (TypeError, ValueError):
                outcome = RpcFailure(
                    MALFORMED_RESPONSE_CODE,
                    "the response to a merge is malformed",
                    may_have_executed=True,
                )
        if isinstance(outcome, RpcFailure):
            discrepancies = dict.fromkeys(range(len(self.fields) // 2), outcome)
        for span in self.spans:
            span.end(outcome.code if isinstance(outcome, RpcFailure) else "")
        first, own = 0, discrepancies
        for sender, target, count in self.senders:
            if discrepancies:
                positions = range(first, first + count)
                own = {
                    index - first: discrepancies[index]
                    for index in positions
                    if index in discrepancies
                }
                first += count
            sender.on_replica_response(target, own)


class MergeBatcher:
    """Collects records in one batch per peer, and sends the batches."""

    def __init__(self, loop: asyncio.AbstractEventLoop, transport: Transport) -> None:
        self._loop = loop
        self._transport = transport
        self._batches: dict[_BatchKey, _Batch] = {}
        self._last_flush_s = -inf
        #: The next flush, or None if none is scheduled.
        self._flush_handle: asyncio.Handle | None = None
        #: Whether a sender is waiting for the response to a batch of the next flush.
        self._is_response_awaited = False

    def send(
        self,
        targets: Iterable[ReplicaTarget],
        flat: Sequence[bytes],
        deadline_s: float,
        sender: MergeResponseHandler,
        *,
        awaited: int = 0,
        sender_purged: int | None = None,
        span: OpenSpan | None = None,
    ) -> None:
        """Queue records for several replicas.

        ``sender.on_replica_response`` is called later, once for each replica.

        A batch times out at the latest deadline of its records. The replica may delay committing a
        batch only if no sender is waiting for it.

        Args:
            flat: Alternating ids and encoded records, at most MERGE_RECORDS_MAX of each.
            awaited: The sender waits for the responses of the first ``awaited`` targets. The other
                targets may delay their commit.
            sender_purged: How far this node has purged the partition's tombstones. Passing it
                asserts that this node has just compared the partition with the target, as in an
                anti-entropy repair (see PROTOCOL.md).
            span: The span of a traced request.
        """
        batches, count = self._batches, len(flat) // 2
        size_bytes = sum(map(len, flat[1::2])) + count * _RECORD_OVERHEAD_BYTES
        is_urgent = awaited > 0
        for target in targets:
            key = (target.node, target.hint_for, sender_purged)
            batch = batches.get(key)
            if batch is not None and not batch.can_hold(size_bytes, count):
                self._send_batch(key, batch)
                batch = None
            if batch is None:
                batch = batches[key] = _Batch()
            batch.fields += flat
            batch.senders.append((sender, target, count))
            batch.size_bytes += size_bytes
            if deadline_s > batch.deadline_s:  # noqa: PLR1730 (half the time of a call)
                batch.deadline_s = deadline_s
            if awaited:
                batch.deferrable = False
                awaited -= 1
            if span is not None:
                batch.start_child_span(span, target)
        if self._flush_handle is None or (is_urgent and not self._is_response_awaited):
            self._is_response_awaited = is_urgent
            self._schedule_flush()

    def flush(self) -> None:
        """Send all batches now.

        Call this before acknowledging a write. Every acknowledged record has then been sent to all
        its replicas, even if this process is killed immediately afterwards.
        """
        if self._flush_handle is not None:
            self._flush_handle.cancel()
            self._send_all_batches()

    def _schedule_flush(self) -> None:
        """Schedule the next flush, with a shorter delay if a sender is waiting for the response."""
        if self._flush_handle is not None:
            self._flush_handle.cancel()
        pause_s = BATCH_DELAY_S if self._is_response_awaited else NON_URGENT_BATCH_DELAY_S
        if self._loop.time() - self._last_flush_s <= pause_s:
            self._flush_handle = self._loop.call_later(pause_s, self._send_all_batches)
        else:
            self._flush_handle = self._loop.call_soon(self._send_all_batches)

    def _send_all_batches(self) -> None:
        self._flush_handle = None
        self._is_response_awaited = False
        self._last_flush_s = self._loop.time()
        batches, self._batches = self._batches, {}
        for key, batch in batches.items():
            self._send_batch(key, batch)

    def _send_batch(self, key: _BatchKey, batch: _Batch) -> None:
        node, hint_for, sender_purged = key
        request = Merge(hint_for, batch.deferrable, sender_purged, batch.fields)
        send, done = self._transport.request, batch.on_response_or_failure
        if batch.spans:
            contexts = b"".join(span.context for span in batch.spans)
            traced = wrap_in_traced_request(contexts, Op.MERGE, request)
            send(node, Op.TRACED, batch.deadline_s, traced, batch.size_bytes, done)
        else:
            send(node, Op.MERGE, batch.deadline_s, request, batch.size_bytes, done)


def _parse_merge_response(response: Fields) -> MergeDiscrepancies:
    """Parse a MERGE response, which lists the records that were not stored as sent.

    Returns a mapping by record index. Each value is an error, or the different record that the
    replica now has. Raises TypeError or ValueError.
    """
    (rows,) = response
    discrepancies: dict[int, bytes | RpcFailure] = {}
    for index, held, code, detail in rows or ():
        if code is not None:
            discrepancies[index] = RpcFailure(str(code), str(detail), may_have_executed=False)
        elif isinstance(held, bytes):
            discrepancies[index] = held
        elif held is not None:
            raise TypeError("a record in the response to MERGE is not bytes")
    return discrepancies
