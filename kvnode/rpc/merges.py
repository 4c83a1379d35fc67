"""Sends records to their replicas, in one MERGE request for each peer.

The receiver puts all records of a request in one group commit, and responds when all of them are
durable.

A batch is normally sent at the end of the event loop iteration (``kvnode.rpc.peer_batches``). Under
load, however, each iteration is so short that it produces only one record. So if a batch was sent
very recently, the next batch waits briefly for more records. In a benchmark with 32 connections and
without this wait, sending single records took a third of the coordinator's CPU time. Receiving them
cost as much again.

PROTOCOL.md has the fields of MERGE and of its response.
"""

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, Protocol

from kvnode.rpc.connection import RpcFailure
from kvnode.rpc.operations import (
    Op,
    wrap_in_traced_request,
)
from kvnode.rpc.peer_batches import PeerBatch, PeerBatcher, size_in_message
from kvnode.rpc.request_types import Merge
from kvnode.rpc.response_types import MergeDiscrepancy, MergeResponse
from kvnode.rpc.transport import Transport
from kvnode.topology.ring import ReplicaTarget
from kvnode.tracing import OpenSpan

#: How long a batch waits for more records if a sender is waiting for the response. The event loop's
#: timers have a resolution of one millisecond.
BATCH_DELAY_S: Final = 0.001
#: How long a batch waits for more records if no sender is waiting for the response.
NON_URGENT_BATCH_DELAY_S: Final = 0.004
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


class _MergeBatch(PeerBatch):
    """Records with the same recipient, the same ``hint_for`` and the same ``sender_purged``."""

    __slots__ = ("_sender_purged", "_target", "deadline_s", "deferrable", "senders", "spans")

    def __init__(self, target: ReplicaTarget, sender_purged: int | None) -> None:
        super().__init__()
        self._target, self._sender_purged = target, sender_purged
        #: Each sender with its number of records, in the records' order.
        self.senders: list[tuple[MergeResponseHandler, int]] = []
        self.deadline_s = 0.0
        #: Whether the replica may delay its commit, because no sender is waiting for the response.
        self.deferrable = True
        #: The spans that wait for the response.
        self.spans: list[OpenSpan] = []

    def start_child_span(self, span: OpenSpan) -> None:
        """Start a child span of ``span``, which ends when the target replica responds."""
        target = self._target
        child = span.start_child("rpc.merge", "client", peer=target.node)
        if target.hint_for is not None:
            child.set_attributes(hint_for=target.hint_for)
        self.spans.append(child)

    def send(self, transport: Transport) -> None:
        node, done = self._target.node, self._on_response_or_failure
        request = Merge(self._target.hint_for, self.deferrable, self._sender_purged, self.flat)
        if self.spans:
            contexts = b"".join(span.context for span in self.spans)
            traced = wrap_in_traced_request(contexts, Op.MERGE, request)
            transport.request(node, Op.TRACED, self.deadline_s, traced, self.size_bytes, done)
        else:
            transport.request(node, Op.MERGE, self.deadline_s, request, self.size_bytes, done)

    def _on_response_or_failure(self, outcome: MergeResponse | RpcFailure) -> None:
        discrepancies: MergeDiscrepancies
        if isinstance(outcome, MergeResponse):
            discrepancies = _by_position(outcome.discrepancies) if outcome.discrepancies else {}
        else:
            discrepancies = dict.fromkeys(range(len(self.flat) // 2), outcome)
        for span in self.spans:
            span.end(outcome.code if isinstance(outcome, RpcFailure) else "")
        first, own = 0, discrepancies
        for sender, count in self.senders:
            if discrepancies:
                positions = range(first, first + count)
                own = {
                    index - first: discrepancies[index]
                    for index in positions
                    if index in discrepancies
                }
                first += count
            sender.on_replica_response(self._target, own)


class MergeBatcher(PeerBatcher):
    """A ``PeerBatcher`` that also sends merges, which may wait and may have different deadlines."""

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
        count, size_bytes = len(flat) // 2, size_in_message(flat)
        pause_s = BATCH_DELAY_S if awaited > 0 else NON_URGENT_BATCH_DELAY_S
        for target in targets:
            batch = self.add(_MergeBatch, (target, sender_purged), flat, size_bytes)
            batch.senders.append((sender, count))
            if deadline_s > batch.deadline_s:  # noqa: PLR1730 (half the time of a call)
                batch.deadline_s = deadline_s
            if awaited:
                batch.deferrable = False
                awaited -= 1
            if span is not None:
                batch.start_child_span(span)
        self.schedule_flush(pause_s)


def _by_position(rows: Iterable[MergeDiscrepancy]) -> MergeDiscrepancies:
    discrepancies: dict[int, bytes | RpcFailure] = {}
    for row in rows:
        if row.error_code is not None:
            discrepancies[row.position] = RpcFailure.reported(
                row.error_code, row.error_detail or ""
            )
        elif row.held is not None:
            discrepancies[row.position] = row.held
    return discrepancies
