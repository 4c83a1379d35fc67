"""Brings this node's writes to other regions, and comparisons in the place of those it can't send.

``Shipping`` sends them to one region, in order and in batches. ``RegionRepair`` makes up for what
was not shipped.

Rules
-----
1. A unit of work sends what is in the outbox to one node of the region, with some batches ahead of
   the answers. That node coordinates each record in its own region, and answers when every record
   is on a majority of its owners. Only then the region's cursor in the outbox moves.
2. A batch that is refused or lost ends the unit of work. The next one begins behind the cursor,
   with the next node that can be reached, after a pause that doubles each time. Records that arrive
   twice do no harm.
3. A record that is no longer on the disk of an owner has expired; it can't have been purged,
   because a purge waits for the outbox. For a record that can't be read, or that other owners may
   have got in the meantime, the region is owed a comparison.
4. While there is nothing to send, the service sleeps until the node coordinates a write.
5. When the outbox exceeds its bound, its oldest entries are dropped, and comparisons are owed in
   their place (``kvnode.replica.outbox``, rule 5). A record of which this node has no copy is first
   sent to an owner, for the comparisons must find it there.
6. An owed comparison is done when every owner of its partition in this region has compared it with
   every owner in the other region, since it was owed. This node asks the owners again and again,
   and they compare what is missing (``kvnode.services.repair.ledger``, rule 4).
"""

import asyncio
from collections import deque
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import islice
from typing import Final

import msgspec

from kvnode.codec import RECORD_BYTES_MAX, verify
from kvnode.errors import CorruptRecord, UnsupportedFormat
from kvnode.log import Sampler
from kvnode.replica.outbox import OutboxEntry
from kvnode.rpc.batches import RECORDS_MAX, Packer
from kvnode.rpc.connection import Lost, Outcome
from kvnode.rpc.operations import Op, traced
from kvnode.services.backoff import Backoff
from kvnode.services.context import Component, ServiceContext
from kvnode.services.service import Work, wake
from kvnode.topology.ids import DocumentId, NodeId, format_document_id, partition_of
from kvnode.tracing import CONTEXTS_MAX, TRACE_ID_BYTES, OpenSpan

#: Batches that are under way at once.
_IN_FLIGHT_MAX: Final = 4
#: Batches that one unit of work sends.
_UNIT_BATCHES: Final = 32
#: Ids of traces in one line of the log.
_LOGGED_TRACES_MAX: Final = 10


class _Batch(msgspec.Struct):
    #: Ids and records, without those that have expired.
    records: dict[tuple[DocumentId, bytes], None] = {}
    size_bytes: int = 0
    contexts: list[bytes] = []
    last: OutboxEntry | None = None


class OutboxReader(Component):
    def _keep_unsupported(self, document_id: DocumentId, record: bytes) -> None:
        """Keep a record of a later release that only the outbox has, so that its entry can go."""
        if not self._store_as_hint(document_id, record):
            self._replica.quarantine.hold(document_id, record)
        self._log.warning("record.unsupported", document=format_document_id(document_id))


class Shipping(OutboxReader):
    def __init__(self, context: ServiceContext, region: str) -> None:
        super().__init__(context)
        self.name = f"shipping to {region}"
        self.interval_s = context.settings.regions.ship_interval_s
        self._outbox = context.replica.outbox
        self._target_region = region
        self._failures = 0
        self._packer = Packer()
        self._backoff = Backoff(max_s=10.0)
        self._log_sampler = Sampler(per_s=1)
        #: The number and the traces of the records that the next line of the log will report.
        self._unlogged_count = 0
        self._unlogged_traces: dict[str, None] = {}
        self.shipped_count = 0
        self.shipped_bytes = 0

    async def run_once(self) -> "Work | asyncio.Future[None]":
        work = await self._ship()
        self._log_progress()
        is_logged = self._target_region in self._outbox.regions
        if self._unlogged_count or (is_logged and self._outbox.waiting(self._target_region)):
            return work
        written: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._outbox.at_next_entry(partial(wake, written))
        return written

    async def _ship(self) -> Work:
        target = self._target()
        if target is None or self._clock.monotonic_s() < self._backoff.until_s:
            return Work.IDLE
        batches = islice(self._batches(), _UNIT_BATCHES)
        under_way: deque[tuple[_Batch, asyncio.Future[Outcome] | None]] = deque()
        count = 0
        while True:
            while len(under_way) < _IN_FLIGHT_MAX and (batch := next(batches, None)) is not None:
                under_way.append((batch, self._send(target, batch)))
                count += 1
            if not under_way:
                return Work.BUSY if count == _UNIT_BATCHES else Work.IDLE
            batch, asked = under_way.popleft()
            answer = await asked if asked is not None else []
            if isinstance(answer, Lost):
                self._back_off(target, answer)
                return Work.IDLE
            self._backoff.reset()
            assert batch.last is not None
            self._outbox.acknowledge(self._target_region, batch.last)
            self.shipped_count += len(batch.records)
            self._unlogged_count += len(batch.records)
            for context in batch.contexts:
                self._unlogged_traces[context[:TRACE_ID_BYTES].hex()] = None

    def _target(self) -> NodeId | None:
        """Each node of this region begins with another one there, and goes on after a failure."""
        here = self._rings.nodes_of(self._region)
        nodes = self._rings.nodes_of(self._target_region)
        place = here.index(self._node) if self._node in here else 0
        first = (place + self._failures) % len(nodes)
        return next(filter(self._transport.connected, nodes[first:] + nodes[:first]), None)

    def _batches(self) -> Iterator[_Batch]:
        after, upto = self._outbox.cursors[self._target_region].sequence, self._outbox.last
        batch = _Batch()
        while after < upto and (
            entries := self._outbox.read(after, self._settings.regions.batch_bytes_max)
        ):
            for entry in entries:
                record = self._record_of(entry)
                if record is not None and batch.size_bytes + len(record) > RECORD_BYTES_MAX:
                    yield batch
                    batch = _Batch()
                batch.last = entry
                if record is not None:
                    batch.records[entry.document_id, record] = None
                    batch.size_bytes += len(record)
                    if context := self._context.tracer.hops.get(entry.sequence):
                        batch.contexts.append(context)
                is_full = batch.size_bytes >= self._settings.regions.batch_bytes_max
                if is_full or len(batch.records) == RECORDS_MAX:
                    yield batch
                    batch = _Batch()
            after = entries[-1].sequence
        if batch.last is not None:
            yield batch

    def _record_of(self, entry: OutboxEntry) -> bytes | None:
        """The record of an entry; None if it has expired or can't be shipped; see rule 3."""
        partition = partition_of(entry.document_id, self._rings.partitions)
        try:
            record = entry.record or self._replica.records.durable(entry.document_id)
            if record is not None:
                verify(entry.document_id, record)
                return record
            has_expired = self._replica.serves(partition)
        except CorruptRecord:
            has_expired = False
        except UnsupportedFormat:
            has_expired = False
            if entry.record is not None:
                self._keep_unsupported(entry.document_id, entry.record)
        if not has_expired:
            self._outbox.schedule_repair(self._target_region, partition, entry.coordinated_ms)
        return None

    def _send(self, target: NodeId, batch: _Batch) -> "asyncio.Future[Outcome] | None":
        if not batch.records:
            return None
        codec, packed = self._packer.pack(batch.records)
        self.shipped_bytes += len(packed)
        if not batch.contexts:
            return self._asker.send(target, Op.SHIP, [codec, packed], len(packed))
        spans = [
            self._context.tracer.begin("rpc.ship", "client", parent=context)
            for context in batch.contexts[:CONTEXTS_MAX]
        ]
        for span in spans:
            span.note(peer=target, region=self._target_region, records=len(batch.records))
        contexts = b"".join(span.context for span in spans)
        op, fields = traced(contexts, Op.SHIP, [codec, packed])
        answer = self._asker.send(target, op, fields, len(packed))
        answer.add_done_callback(partial(_end_spans, spans))
        return answer

    def _log_progress(self) -> None:
        """Log how many records have arrived since the last line, at most once a second."""
        if not self._unlogged_count or self._log_sampler.admit(self._clock.monotonic_s()) is None:
            return
        traces = list(self._unlogged_traces)[:_LOGGED_TRACES_MAX]
        said = {"trace_ids": traces} if traces else {}
        self._log.info(
            "document.replicated",
            region=self._target_region,
            documents=self._unlogged_count,
            **said,
        )
        self._unlogged_count, self._unlogged_traces = 0, {}

    def _back_off(self, target: NodeId, lost: Lost) -> None:
        self._backoff.fail(self._clock.monotonic_s())
        self._failures += 1
        self._log.info(
            "shipping.postponed",
            region=self._target_region,
            peer=target,
            reason=lost.code,
            wait_s=self._backoff.wait_s,
        )


def _end_spans(spans: Sequence[OpenSpan], answered: "asyncio.Future[Outcome]") -> None:
    if answered.cancelled():
        return
    answer = answered.result()
    for span in spans:
        span.end(answer.code if isinstance(answer, Lost) else "")
