"""The outbox: a log of the writes that other regions have yet to receive.

Each node has one log for all regions. A *cursor* per region marks how far that region has
acknowledged the log. ``kvnode.services.regions.shipping`` sends the entries. If entries are lost,
``kvnode.services.regions.repair`` runs an anti-entropy repair instead.

Rules for entries
-----------------
1. The coordinator of a write appends an entry, in the same batch as its own copy of the document.
   Writes that come from another region, a hint, read repair or anti-entropy are not appended, so
   there are no replication loops.
2. An entry normally holds only a document id, and the node reads its current copy when it sends the
   entry. A coordinator that has no copy stores the whole record in the entry.
3. A cursor advances only over contiguous entries that the region has acknowledged. Entries that all
   regions have acknowledged are deleted.
4. An entry's timestamp comes from the wall clock, but never goes backwards. It is also never
   earlier than a watermark (rule 6) that has been sent, so a watermark is stored before it is sent.
   Only ``reset_future_timestamps`` moves these times back, after a clock was ahead.

Rules for regions that fall behind
----------------------------------
5. The log has a size limit, beyond which the oldest entries are dropped. In the same batch, the
   node schedules a repair of their partitions with each region that lacks them. A node that has
   lost its disk, and thus its log, schedules a repair of all partitions with every region.
6. A region's *watermark* is the time up to which that region has received all of this node's
   writes. It is the time of the oldest write that is unacknowledged or awaits a repair. If there is
   none, it is the current time.
7. No entries are kept for a region that is declared gone (``kvnode.state.region_states``). When
   the region returns, all partitions are repaired, because it has missed writes and may have lost
   data. The same holds for a region that is added.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import Final

import msgspec

from kvnode.errors import CorruptRecord, ReadFailed
from kvnode.replica.copy_index import ANY_SUBJECT, subject_prefixes
from kvnode.runtime.ports import SCAN_PAGE_BYTES, Clock, CorruptionTolerantScanResult
from kvnode.storage.commit import Engine
from kvnode.storage.keys import (
    OUTBOX_CURSOR_PREFIX,
    OUTBOX_PREFIX,
    PENDING_REGION_REPAIR_PREFIX,
    number_after_key_prefix,
    outbox_cursor_key,
    outbox_key,
    parse_pending_repair_key,
    pending_repair_key,
    prefix_end_key,
    scan_prefix,
)
from kvnode.storage.rows import FixedSizeRowStruct
from kvnode.topology.ids import DocumentId, partition_of

#: An entry: cumulative_bytes, appended_at_ms, document_id. A whole record may follow.
ENTRY_ROW: Final = FixedSizeRowStruct(">QQ16s")
#: A cursor: sequence, cumulative_bytes, sent_watermark_ms.
CURSOR_ROW: Final = FixedSizeRowStruct(">QQQ")
#: A pending repair: since_ms.
_PENDING_REPAIR_ROW: Final = FixedSizeRowStruct(">Q")
_ENTRY_KEY_BYTES: Final = 9
#: The limit on entries that one call of ``Outbox.delete_acknowledged_entries`` deletes.
_DELETES_PER_TRIM_MAX: Final = 4096
#: The limit on entries that one call of ``Outbox.read`` returns.
_ENTRIES_PER_READ_MAX: Final = 1024
_ENTRIES_PER_SCAN_PAGE: Final = 256
_SEQUENCE_MAX: Final = 1 << 62


class OutboxEntry(msgspec.Struct, frozen=True):
    """One write that is queued for replication to other regions."""

    sequence: int
    #: The cumulative size of all entries, up to and including this one.
    cumulative_bytes: int
    appended_at_ms: int
    document_id: DocumentId
    #: The record to ship; None means this node's current copy.
    record: bytes | None


class RegionCursor(msgspec.Struct):
    """How far one region has acknowledged the outbox."""

    #: The last entry that the region has acknowledged, and that entry's ``cumulative_bytes``.
    sequence: int = 0
    cumulative_bytes: int = 0
    #: The last watermark that was sent to the region.
    sent_watermark_ms: int = 0


class PendingRegionRepair(msgspec.Struct, frozen=True):
    """A scheduled anti-entropy repair of one partition with a region that missed some writes."""

    region: str
    partition: int
    #: The region may lack writes from this time on.
    writes_missing_since_ms: int
    #: A per-process serial number. It changes if more entries are lost before the repair completes.
    serial_number: int


class Outbox:
    """A durable queue of writes for other regions.

    It also stores each region's position in the queue, and the repairs that are pending for it.
    """

    def __init__(
        self,
        engine: Engine,
        clock: Clock,
        regions: Sequence[str],
        partitions: int,
        bytes_max: int,
    ) -> None:
        self._engine = engine
        self._clock = clock
        self._partitions = partitions
        self._bytes_max = bytes_max
        #: The active regions.
        self.regions = tuple(regions)
        self.cursors = {region: RegionCursor() for region in regions}
        self._pending_repairs: dict[str, dict[int, PendingRegionRepair]] = {
            region: {} for region in regions
        }
        self._last_repair_number = 0
        #: The sequence numbers of the last deleted entry, and of the last appended one, durable or
        #: not.
        self._last_deleted_sequence = self.last_sequence = 0
        #: No entry after this sequence number contains a record.
        self._last_sequence_with_record = 0
        #: For each block of _ENTRIES_PER_SCAN_PAGE entries, the prefixes of its records' subjects.
        self._subjects_by_block: dict[int, bytearray] = {}
        #: The blocks from before this start, which are indexed when a search first reads them.
        self._unindexed_blocks: set[int] = set()
        self._cumulative_bytes = 0
        self._last_timestamp_ms = 0
        #: The sequence number of the last entry before ``reset_future_timestamps``. Timestamps up
        #: to it are unreliable.
        self._last_sequence_before_time_reset = 0
        #: The callbacks that are waiting for the next entry.
        self._append_callbacks: list[Callable[[], None]] = []
        #: The number of entries dropped at the size limit, and the number of completed repairs.
        self.dropped_count = 0
        self.completed_repair_count = 0

    def append(self, document_id: bytes, record: bytes | None) -> None:
        """Queue a write that this node coordinates.

        Pass ``record`` only if this node stores no copy of the document.
        """
        self.last_sequence += 1
        size_bytes = _ENTRY_KEY_BYTES + ENTRY_ROW.size + (len(record) if record is not None else 0)
        self._cumulative_bytes += size_bytes
        head = ENTRY_ROW.pack(self._cumulative_bytes, self._now_ms(), document_id)
        self._engine.put(
            outbox_key(self.last_sequence), head + record if record is not None else head
        )
        if record is not None:
            self._last_sequence_with_record = self.last_sequence
            self._index_subjects(self.last_sequence, document_id, record)
        if self._append_callbacks:
            waiters, self._append_callbacks = self._append_callbacks, []
            for call in waiters:
                call()

    def call_on_next_append(self, call: Callable[[], None]) -> None:
        self._append_callbacks.append(call)

    def read(self, after: int, size_bytes: int) -> list[OutboxEntry]:
        """Return roughly ``size_bytes`` of durable entries after the sequence number ``after``."""
        limit = max(1, min(_ENTRIES_PER_READ_MAX, size_bytes // ENTRY_ROW.size))
        start, stop = outbox_key(after + 1), prefix_end_key(OUTBOX_PREFIX)
        found = self._engine.scan_skipping_corruption(start, stop, limit, SCAN_PAGE_BYTES)
        if found.lost_key_ranges:
            self.skip_all_entries_and_repair()
            return []
        return [_decode_entry(key, value) for key, value in found.key_value_pairs]

    def pages_of_entries_with_records(self) -> Iterator[list[OutboxEntry]]:
        """Yield pages of the entries that contain a record, not just an id. A page may be empty."""
        after, last = self._last_deleted_sequence, self._last_sequence_with_record
        while after < last and (
            entries := self.read(after, _ENTRIES_PER_SCAN_PAGE * ENTRY_ROW.size)
        ):
            after = entries[-1].sequence
            yield [entry for entry in entries if entry.record is not None]

    def pages_of_subject(self, prefix: bytes) -> Iterator[list[OutboxEntry]]:
        """Yield pages of the entries whose record may name a subject. A page may be empty."""
        indexed = self._subjects_by_block
        for block in sorted(self._unindexed_blocks | indexed.keys()):
            prefixes, is_new = indexed.get(block, b""), block in self._unindexed_blocks
            if not (is_new or prefix in prefixes or ANY_SUBJECT in prefixes):
                continue
            after, last = (
                block * _ENTRIES_PER_SCAN_PAGE - 1,
                (block + 1) * _ENTRIES_PER_SCAN_PAGE - 1,
            )
            while after < last and (entries := self.read(after, (last - after) * ENTRY_ROW.size)):
                after = entries[-1].sequence
                page = [entry for entry in entries if entry.record and entry.sequence <= last]
                for entry in page if block in self._unindexed_blocks else ():
                    self._index_subjects(entry.sequence, entry.document_id, entry.record or b"")
                yield page
            self._unindexed_blocks.discard(block)

    def _index_subjects(self, sequence: int, document_id: bytes, record: bytes) -> None:
        for prefix in subject_prefixes(document_id, record):
            block = sequence // _ENTRIES_PER_SCAN_PAGE
            self._subjects_by_block.setdefault(block, bytearray()).extend(prefix)

    def replace_record(self, entry: OutboxEntry, record: bytes | None) -> None:
        """Replace the record in an outbox entry, or drop the record if ``record`` is None.

        If there is no record to send when the entry is shipped, its partition is repaired instead.
        """
        if entry.sequence > self._last_deleted_sequence:
            head = ENTRY_ROW.pack(entry.cumulative_bytes, entry.appended_at_ms, entry.document_id)
            self._engine.put(outbox_key(entry.sequence), head + (record or b""))

    def oldest_entries(self, size_bytes: int) -> list[OutboxEntry]:
        return self.read(self._last_deleted_sequence, size_bytes)

    def acknowledge(self, region: str, upto: OutboxEntry) -> None:
        """Record that a region has received all entries up to and including ``upto``."""
        cursor = self.cursors[region]
        if upto.sequence > cursor.sequence:
            cursor.sequence, cursor.cumulative_bytes = upto.sequence, upto.cumulative_bytes
            self._put_cursor(region)
            self.delete_acknowledged_entries()

    def _last_acknowledged(self) -> int:
        waiting = (self.cursors[region].sequence for region in self.regions)
        return min(waiting, default=self.last_sequence)

    @property
    def has_entries_to_delete(self) -> bool:
        return self._last_deleted_sequence < min(self._last_acknowledged(), self.last_sequence)

    def delete_acknowledged_entries(self) -> None:
        """Delete a batch of the entries that all active regions have acknowledged."""
        last = min(self._last_acknowledged(), self._last_deleted_sequence + _DELETES_PER_TRIM_MAX)
        first_kept_block = (last + 1) // _ENTRIES_PER_SCAN_PAGE
        for block in range(self._last_deleted_sequence // _ENTRIES_PER_SCAN_PAGE, first_kept_block):
            self._subjects_by_block.pop(block, None)
            self._unindexed_blocks.discard(block)
        while self._last_deleted_sequence < last:
            self._last_deleted_sequence += 1
            self._engine.delete(outbox_key(self._last_deleted_sequence))

    def backlog_count(self, region: str) -> int:
        return self.last_sequence - self.cursors[region].sequence

    def backlog_bytes(self, region: str) -> int:
        return self._cumulative_bytes - self.cursors[region].cumulative_bytes

    def backlog_fraction(self, region: str) -> float:
        """Return a region's backlog as a fraction of the outbox's size limit."""
        return self.backlog_bytes(region) / max(self._bytes_max, 1)

    @property
    def largest_backlog_bytes(self) -> int:
        """The size of the entries that the slowest region has yet to receive."""
        return max(map(self.backlog_bytes, self.regions), default=0)

    @property
    def exceeds_size_limit(self) -> bool:
        return self.largest_backlog_bytes > self._bytes_max

    def drop_entries_and_schedule_repair(self, entries: Sequence[OutboxEntry]) -> None:
        """Discard the oldest entries, and schedule repairs for the regions that lack them."""
        for region in self.regions:
            for entry in entries:
                if entry.sequence > self.cursors[region].sequence:
                    partition = partition_of(entry.document_id, self._partitions)
                    self.schedule_repair(region, partition, entry.appended_at_ms)
            self.acknowledge(region, entries[-1])
        self.dropped_count += len(entries)

    def schedule_repair(self, region: str, partition: int, since_ms: int) -> None:
        """Schedule an anti-entropy repair of a partition with another region.

        The region may lack the writes made since ``since_ms``.
        """
        self._last_repair_number += 1
        before = self._pending_repairs[region].get(partition)
        since_ms = min(since_ms, before.writes_missing_since_ms) if before is not None else since_ms
        repair = PendingRegionRepair(region, partition, since_ms, self._last_repair_number)
        self._pending_repairs[region][partition] = repair
        if before is None or since_ms != before.writes_missing_since_ms:
            self._engine.put(
                pending_repair_key(region, partition, PENDING_REGION_REPAIR_PREFIX),
                _PENDING_REPAIR_ROW.pack(since_ms),
            )

    def schedule_full_repair(self) -> None:
        """Schedule a repair of all partitions with all regions, after losing outbox entries."""
        for region in self.regions:
            self._schedule_repair_of_all_partitions(region, self.cursors[region].sent_watermark_ms)

    def _schedule_repair_of_all_partitions(self, region: str, since_ms: int) -> None:
        for partition in range(self._partitions):
            self.schedule_repair(region, partition, since_ms)

    def skip_all_entries_and_repair(self) -> None:
        """Skip all entries of an unreadable outbox, and schedule a repair of all partitions."""
        self.schedule_full_repair()
        for region in self.regions:
            self._move_cursor_to_end(region)
        self.delete_acknowledged_entries()

    def drop_lost_row(self, key: bytes) -> None:
        """Delete an entry whose key is lost. Its document is unknown, so all are repaired."""
        sequence = number_after_key_prefix(key)
        if any(self.cursors[region].sequence < sequence for region in self.regions):
            self.skip_all_entries_and_repair()
        self._engine.delete(key)

    def pending_repairs(self, region: str) -> list[PendingRegionRepair]:
        return list(self._pending_repairs[region].values())

    def complete_repair(self, repair: PendingRegionRepair) -> None:
        """Mark a repair as done, unless more outbox entries were lost since it started."""
        if self._pending_repairs[repair.region].get(repair.partition) == repair:
            del self._pending_repairs[repair.region][repair.partition]
            self._engine.delete(
                pending_repair_key(repair.region, repair.partition, PENDING_REGION_REPAIR_PREFIX)
            )
            self.completed_repair_count += 1

    def remove_region(self, region: str) -> None:
        """Stop keeping entries for a region that is declared gone, or has left (rule 7)."""
        self.regions = tuple(name for name in self.regions if name != region)
        self.delete_acknowledged_entries()

    def resume_region(self, region: str) -> None:
        """Ship to a region that is new or has returned, and schedule a full repair with it."""
        self.cursors.setdefault(region, RegionCursor())
        self._pending_repairs.setdefault(region, {})
        self.regions = tuple(
            name for name in self.cursors if name == region or name in self.regions
        )
        self._move_cursor_to_end(region)
        self.delete_acknowledged_entries()
        self._schedule_repair_of_all_partitions(region, self.cursors[region].sent_watermark_ms)

    def _move_cursor_to_end(self, region: str) -> None:
        cursor = self.cursors[region]
        cursor.sequence, cursor.cumulative_bytes = self.last_sequence, self._cumulative_bytes
        self._put_cursor(region)

    def watermark_ms(self, region: str) -> int:
        """Return the time up to which a region has received all of this node's writes."""
        oldest_ms = self._oldest_unsent_ms(region)
        repairs = self._pending_repairs[region].values()
        return min([oldest_ms, *(repair.writes_missing_since_ms for repair in repairs)])

    def advance_sent_watermark(self, region: str) -> int:
        """Store and return the time up to which a region has received all of this node's writes.

        The caller may send this watermark to the region only once it is durable. That ensures that
        no later entry gets an earlier timestamp, even after a restart (module rule 4).
        """
        cursor = self.cursors[region]
        watermark_ms = self.watermark_ms(region)
        if watermark_ms > cursor.sent_watermark_ms:
            cursor.sent_watermark_ms = watermark_ms
            self._put_cursor(region)
        return cursor.sent_watermark_ms

    def _oldest_unsent_ms(self, region: str) -> int:
        """Return the time of the oldest entry that a region has not acknowledged.

        Returns the current time if there is no such entry, and 0 if its timestamp is unknown.
        """
        sequence = self.cursors[region].sequence + 1
        if sequence <= self.last_sequence:
            try:
                value = self._engine.get_including_uncommitted(outbox_key(sequence))
            except ReadFailed:
                return 0
            except CorruptRecord:
                value = None
            if value is not None:
                oldest_ms = int(ENTRY_ROW.unpack_from(value)[1])
                is_reliable = (
                    sequence > self._last_sequence_before_time_reset
                    and oldest_ms <= self._last_timestamp_ms
                )
                return oldest_ms if is_reliable else 0
            self.skip_all_entries_and_repair()
        return self._now_ms()

    def reset_future_timestamps(self, limit_ms: int) -> None:
        """Reset the outbox's timestamps to the wall clock if they are later than ``limit_ms``.

        This undoes the effect of a clock that was ahead. ``limit_ms`` must be in the future, so
        that no correct timestamp exceeds it.
        """
        if self._last_timestamp_ms <= limit_ms:
            return
        self._last_timestamp_ms, self._last_sequence_before_time_reset = (
            self._clock.now_ms(),
            self.last_sequence,
        )
        for region, cursor in self.cursors.items():
            if cursor.sent_watermark_ms > self._last_timestamp_ms:
                cursor.sent_watermark_ms = 0
                self._put_cursor(region)

    def _now_ms(self) -> int:
        """Return the wall-clock time, clamped so that it never decreases (module rule 4)."""
        self._last_timestamp_ms = max(self._last_timestamp_ms, self._clock.now_ms())
        return self._last_timestamp_ms

    def load_from_disk(self, *, is_new: bool, gone: Sequence[str] = ()) -> None:
        """Load the outbox's state from the database. Call this once, at start-up.

        A region with no stored position (cursor) has received nothing from this node. A repair of
        all partitions is scheduled with it, unless the database is new (``is_new``). ``gone`` lists
        the regions that have been declared gone, for which no entries are kept.
        """
        self.regions = tuple(region for region in self.regions if region not in gone)
        rows = dict(scan_prefix(self._engine, OUTBOX_CURSOR_PREFIX))
        for region, cursor in self.cursors.items():
            row = rows.get(outbox_cursor_key(region))
            if row is not None:
                cursor.sequence, cursor.cumulative_bytes, cursor.sent_watermark_ms = (
                    CURSOR_ROW.unpack(row)
                )
                self._last_timestamp_ms = max(self._last_timestamp_ms, cursor.sent_watermark_ms)
        known = [region for region in self.regions if outbox_cursor_key(region) in rows]
        self._find_sequence_bounds([self.cursors[region] for region in known])
        for key, value in scan_prefix(self._engine, PENDING_REGION_REPAIR_PREFIX):
            region, partition = parse_pending_repair_key(key)
            if region in self._pending_repairs:
                self.schedule_repair(region, partition, *_PENDING_REPAIR_ROW.unpack(value))
        for region in self.regions:
            if region not in known:
                self._move_cursor_to_end(region)
                if not is_new:
                    self._schedule_repair_of_all_partitions(region, 0)

    def _find_sequence_bounds(self, known: Sequence[RegionCursor]) -> None:
        """Find the sequence numbers of the first and last stored entries.

        The log has no gaps, so a binary search finds the last one. ``known`` holds each region's
        stored position (cursor) in the log.
        """
        newest = max(known, key=lambda cursor: cursor.sequence, default=RegionCursor())
        low = self._last_sequence_from(newest.sequence)
        self.last_sequence, self._cumulative_bytes = low, newest.cumulative_bytes
        self._last_sequence_with_record = low
        held = [
            number_after_key_prefix(key) - 1
            for key, _ in self._first_entry_at_or_after(0).key_value_pairs
        ]
        self._last_deleted_sequence = min([low, *held, *(cursor.sequence for cursor in known)])
        if held:
            # A corrupt cursor may be far beyond the last entry.
            bounds = held[0] + 1, self._last_sequence_from(held[0])
            first, last = (number // _ENTRIES_PER_SCAN_PAGE for number in bounds)
            self._unindexed_blocks = set(range(first, last + 1))
        found = self._first_entry_at_or_after(low)
        if found.key_value_pairs:
            entry = _decode_entry(*found.key_value_pairs[0])
            self._cumulative_bytes = entry.cumulative_bytes
            self._last_timestamp_ms = max(self._last_timestamp_ms, entry.appended_at_ms)
        elif found.lost_key_ranges:
            self.skip_all_entries_and_repair()

    def _last_sequence_from(self, low: int) -> int:
        """Return the sequence number of the last stored entry, or ``low`` if that is higher."""
        # Invariant: low <= the result < high.
        high = _SEQUENCE_MAX
        while high - low > 1:
            middle = (low + high) // 2
            found = self._first_entry_at_or_after(middle)
            low, high = (
                (middle, high) if found.key_value_pairs or found.lost_key_ranges else (low, middle)
            )
        return low

    def _first_entry_at_or_after(self, sequence: int) -> CorruptionTolerantScanResult:
        """Scan the disk for the first entry at or after a sequence number.

        The result has at most one row, and lists any unreadable key ranges that were skipped.
        """
        return self._engine.scan_skipping_corruption(
            outbox_key(sequence), prefix_end_key(OUTBOX_PREFIX), 1
        )

    def _put_cursor(self, region: str) -> None:
        cursor = self.cursors[region]
        row = CURSOR_ROW.pack(cursor.sequence, cursor.cumulative_bytes, cursor.sent_watermark_ms)
        self._engine.put(outbox_cursor_key(region), row)


def _decode_entry(key: bytes, value: bytes) -> OutboxEntry:
    cumulative_bytes, appended_at_ms, document_id = ENTRY_ROW.unpack_from(value)
    record = value[ENTRY_ROW.size :] or None
    return OutboxEntry(
        number_after_key_prefix(key),
        cumulative_bytes,
        appended_at_ms,
        DocumentId(document_id),
        record,
    )
