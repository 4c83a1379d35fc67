"""``CrossRegionShipper`` replicates this node's writes to another region, in order and in batches.

The writes wait in the *outbox*, a durable queue. Each region has a *cursor* in it, which marks the
last entry that the region has acknowledged.

Rules
-----
1. Each round sends the entries that were queued at its start to one node of the remote region.
   Several batches are in flight at once. The remote node writes each record to the replicas in its
   own region, and responds once every record is on a majority of its replicas. Only then does the
   region's outbox cursor advance, batch by batch and without gaps.
2. A rejected or lost batch ends the round. The next round resumes at the cursor with the next
   reachable node, after an exponential backoff. Duplicates are harmless, because merging is
   idempotent.
3. Most entries hold only a document id, and the record is read when the entry is sent. If the
   record is missing from a partition that this node serves, it has expired and is skipped. The
   record can't have been deleted and purged instead, because tombstones are not purged while the
   outbox has older writes. If the record is unreadable or its partition may have moved, a repair
   with the remote region is scheduled instead (``kvnode.services.regions.repair``).
4. Once it has caught up, the service runs at every interval without throttling, to keep the
   replication lag low. While it is behind, it is throttled like other services.
5. While there is nothing to send, the service sleeps until the node coordinates a write.
6. The remote node rejects a batch if it can't store one record, for example because that record's
   partition has no majority. It still stores the others. So during the backoff, rounds continue
   *ahead* of the cursor, and other partitions keep receiving their writes. These rounds never move
   the cursor, which keeps the watermark true. They return to the cursor at intervals of a quarter
   of the erasure deadline, because a partition that they passed may have recovered.
"""

import asyncio
from collections import deque
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import islice
from math import inf
from typing import Final

import msgspec

from kvnode.errors import (
    CorruptRecord,
    DiskLow,
    Unavailable,
    UnsupportedFormat,
    UpgradeNotFinalized,
)
from kvnode.model.codec import RECORD_BYTES_MAX, verify
from kvnode.replica.outbox import OutboxEntry
from kvnode.rpc.batches import RECORDS_MAX, BatchPacker
from kvnode.rpc.connection import RpcFailure
from kvnode.rpc.operations import Op, wrap_in_traced_request
from kvnode.rpc.request_types import Ship
from kvnode.rpc.response_types import DONE
from kvnode.rpc.schema import Empty
from kvnode.runtime.log import LogRateLimiter
from kvnode.services.backoff import Backoff
from kvnode.services.context import ServiceBase, ServiceContext
from kvnode.services.service import RunOutcome, wake
from kvnode.topology.ids import DocumentId, NodeId, format_document_id, partition_of
from kvnode.tracing import SPAN_CONTEXTS_PER_MESSAGE_MAX, TRACE_ID_BYTES, OpenSpan

#: The most batches in flight at once.
_BATCHES_IN_FLIGHT_MAX: Final = 4
#: Batches sent in one round.
_BATCHES_PER_ROUND: Final = 32
#: The most trace ids in one log line.
_TRACE_IDS_PER_LOG_LINE_MAX: Final = 10
#: The errors that concern single records of a batch (rule 6).
_RECORD_ERROR_CODES: Final = frozenset(
    error.code
    for error in (Unavailable, DiskLow, CorruptRecord, UnsupportedFormat, UpgradeNotFinalized)
)


class _Batch(msgspec.Struct):
    """The records of one SHIP request, and the last outbox entry that the request covers."""

    #: The ids and encoded records, excluding expired records.
    records: dict[tuple[DocumentId, bytes], None] = {}
    size_bytes: int = 0
    trace_contexts: list[bytes] = []
    last_outbox_entry: OutboxEntry | None = None


class OutboxReader(ServiceBase):
    """Base class of the services that remove entries from the outbox."""

    def _save_unsupported_record(self, document_id: DocumentId, record: bytes) -> None:
        """Save a record written by a newer release before its outbox entry is removed.

        The outbox may have the only copy, so the record is stored as a hint or in quarantine.
        """
        if not self._store_as_hint(document_id, record):
            self._replica.quarantine.add(document_id, record)
        self._log.warning("record.unsupported", document=format_document_id(document_id))


class CrossRegionShipper(OutboxReader):
    """Sends this node's queued writes (its outbox) to one other region."""

    def __init__(self, context: ServiceContext, region: str) -> None:
        super().__init__(context)
        self.name = f"shipping to {region}"
        self.interval_s = context.settings.regions.ship_interval_s
        self._outbox = context.replica.outbox
        self._target_region = region
        #: The number of failures so far. Each failure moves shipping to the next target node.
        self._failure_count = 0
        self._batch_packer = BatchPacker()
        self._backoff = Backoff(max_s=10.0)
        #: Whether the last failure concerned single records, so that later batches may succeed.
        self._may_send_ahead = False
        #: The last entry that was sent ahead of the cursor, and when such rounds return to it.
        self._sent_ahead_sequence, self._returned_to_cursor_at_s = 0, -inf
        #: The outbox's last entry when they last returned to the cursor.
        self._last_sequence_of_pass = 0
        self._log_sampler = LogRateLimiter(per_s=1)
        #: The record count and the trace ids that the next log line will report.
        self._shipped_since_last_log = 0
        self._trace_ids_since_last_log: dict[str, None] = {}
        self.shipped_count = 0
        self.shipped_bytes = 0

    async def run_once(self) -> RunOutcome | asyncio.Future[None]:
        if self._target_region not in self._rings.by_region:
            return RunOutcome.FINISHED
        work = await self._send_queued_batches()
        self._log_progress()
        has_outbox = self._target_region in self._outbox.regions
        if self._shipped_since_last_log or (
            has_outbox and self._outbox.backlog_count(self._target_region)
        ):
            return work
        written: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._outbox.call_on_next_append(partial(wake, written))
        return written

    async def _send_queued_batches(self) -> RunOutcome:
        target = self._choose_target_node()
        is_ahead = self._clock.monotonic_s() < self._backoff.retry_at_s
        if target is None or (is_ahead and not self._may_send_ahead):
            return RunOutcome.IDLE
        after = self._start_of_round_ahead() if is_ahead else 0
        batches = islice(self._build_batches(after), _BATCHES_PER_ROUND)
        in_flight: deque[tuple[_Batch, asyncio.Future[Empty | RpcFailure] | None]] = deque()
        count = 0
        while True:
            while (
                len(in_flight) < _BATCHES_IN_FLIGHT_MAX
                and (batch := next(batches, None)) is not None
            ):
                in_flight.append((batch, self._send_batch(target, batch)))
                count += 1
            if not in_flight:
                return RunOutcome.BUSY if count == _BATCHES_PER_ROUND else RunOutcome.IDLE
            batch, pending = in_flight.popleft()
            response = await pending if pending is not None else DONE
            assert batch.last_outbox_entry is not None
            if isinstance(response, RpcFailure):
                self._may_send_ahead = response.code in _RECORD_ERROR_CODES
                if not is_ahead:
                    self._back_off(target, response)
                if not (is_ahead and self._may_send_ahead):
                    return RunOutcome.IDLE
            if is_ahead:
                self._sent_ahead_sequence = batch.last_outbox_entry.sequence
                continue
            self._backoff.reset()
            self._outbox.acknowledge(self._target_region, batch.last_outbox_entry)
            self.shipped_count += len(batch.records)
            self._shipped_since_last_log += len(batch.records)
            for context in batch.trace_contexts:
                self._trace_ids_since_last_log[context[:TRACE_ID_BYTES].hex()] = None

    def _start_of_round_ahead(self) -> int:
        """Return the sequence number after which a round ahead of the cursor starts (rule 6)."""
        now_s = self._clock.monotonic_s()
        if now_s >= self._returned_to_cursor_at_s + self._settings.lifecycle.erasure_deadline_s / 4:
            self._returned_to_cursor_at_s = now_s
            # A pass that takes longer than the interval must still reach the newest entries.
            if self._sent_ahead_sequence >= self._last_sequence_of_pass:
                self._sent_ahead_sequence = 0
                self._last_sequence_of_pass = self._outbox.last_sequence
        return self._sent_ahead_sequence

    def _choose_target_node(self) -> NodeId | None:
        """Return the connected node to ship to, or None if the region is unreachable.

        To spread the load, the nodes of this region start with different target nodes. After a
        failure, a node switches to the next target.
        """
        local_nodes = self._rings.nodes_of(self._region)
        nodes = self._rings.nodes_of(self._target_region)
        position = local_nodes.index(self._node) if self._node in local_nodes else 0
        first = (position + self._failure_count) % len(nodes)
        return next(filter(self._transport.connected, nodes[first:] + nodes[:first]), None)

    def _build_batches(self, after: int = 0) -> Iterator[_Batch]:
        """Yield batches of the entries after both the cursor and the sequence number ``after``."""
        after = max(after, self._outbox.cursors[self._target_region].sequence)
        upto, batch = self._outbox.last_sequence, _Batch()
        while after < upto and (
            entries := self._outbox.read(after, self._settings.regions.batch_bytes_max)
        ):
            for entry in entries:
                record = self._read_record_of_outbox_entry(entry)
                if record is not None and batch.size_bytes + len(record) > RECORD_BYTES_MAX:
                    yield batch
                    batch = _Batch()
                batch.last_outbox_entry = entry
                if record is not None:
                    batch.records[entry.document_id, record] = None
                    batch.size_bytes += len(record)
                    if context := self._context.tracer.outbox_span_contexts.get(entry.sequence):
                        batch.trace_contexts.append(context)
                is_full = batch.size_bytes >= self._settings.regions.batch_bytes_max
                if is_full or len(batch.records) == RECORDS_MAX:
                    yield batch
                    batch = _Batch()
            after = entries[-1].sequence
        if batch.last_outbox_entry is not None:
            yield batch

    def _read_record_of_outbox_entry(self, entry: OutboxEntry) -> bytes | None:
        """Return an outbox entry's record, or None if it has expired or is corrupt.

        If the record may still exist, a repair with the target region is scheduled to deliver it.
        """
        partition = partition_of(entry.document_id, self._rings.partitions)
        try:
            record = entry.record or self._replica.records.get_durable(entry.document_id)
            if record is not None:
                verify(entry.document_id, record)
                return record
            has_expired = self._states.may_read(partition)
        except CorruptRecord:
            has_expired = False
        except UnsupportedFormat:
            has_expired = False
            if entry.record is not None:
                self._save_unsupported_record(entry.document_id, entry.record)
        if not has_expired:
            self._outbox.schedule_repair(self._target_region, partition, entry.appended_at_ms)
        return None

    def _send_batch(
        self, target: NodeId, batch: _Batch
    ) -> asyncio.Future[Empty | RpcFailure] | None:
        if not batch.records:
            return None
        codec, packed = self._batch_packer.pack(batch.records)
        self.shipped_bytes += len(packed)
        if not batch.trace_contexts:
            return self._requester.send(target, Op.SHIP, Ship(codec, packed), len(packed))
        spans = [
            self._context.tracer.begin_span("rpc.ship", "client", parent=context)
            for context in batch.trace_contexts[:SPAN_CONTEXTS_PER_MESSAGE_MAX]
        ]
        for span in spans:
            span.set_attributes(peer=target, region=self._target_region, records=len(batch.records))
        contexts = b"".join(span.context for span in spans)
        traced = wrap_in_traced_request(contexts, Op.SHIP, Ship(codec, packed))
        response = self._requester.send(target, Op.TRACED, traced, len(packed))
        response.add_done_callback(partial(_end_trace_spans, spans))
        return response

    def _log_progress(self) -> None:
        """Log how many records were sent since the last log message, at most once a second."""
        if (
            not self._shipped_since_last_log
            or self._log_sampler.try_admit_event(self._clock.monotonic_s()) is None
        ):
            return
        traces = list(self._trace_ids_since_last_log)[:_TRACE_IDS_PER_LOG_LINE_MAX]
        trace_field = {"trace_ids": traces} if traces else {}
        self._log.info(
            "document.replicated",
            region=self._target_region,
            documents=self._shipped_since_last_log,
            **trace_field,
        )
        self._shipped_since_last_log, self._trace_ids_since_last_log = 0, {}

    def _back_off(self, target: NodeId, lost: RpcFailure) -> None:
        self._backoff.record_failure(self._clock.monotonic_s())
        self._failure_count += 1
        self._log.info(
            "shipping.postponed",
            region=self._target_region,
            peer=target,
            reason=lost.code,
            wait_s=self._backoff.wait_s,
        )


def _end_trace_spans(
    spans: Sequence[OpenSpan], completed: asyncio.Future[Empty | RpcFailure]
) -> None:
    if completed.cancelled():
        return
    response = completed.result()
    for span in spans:
        span.end(response.code if isinstance(response, RpcFailure) else "")
