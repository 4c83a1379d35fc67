"""The outbox: a log of the writes that other regions have yet to receive.

Each node has one log for all regions, and a *cursor* for each region that says how much of the log
the region has. ``kvnode.services.regions`` sends the entries, and makes the comparisons that are
owed in place of lost ones.

Rules
-----
1. The node that coordinates a write appends it, in the same batch as its own copy, and ships it to
   every other region. Writes that come from another region, from a hint, a repair or a comparison
   are not appended. So there are no loops.
2. An entry names a document, and the node ships the copy that it has at that time. A coordinator
   without a copy of its own keeps the whole record in the entry.
3. A cursor moves only over entries that the region has acknowledged, without a gap. Entries that
   all regions have acknowledged are deleted.
4. The time of an entry is the wall clock, but never earlier than the entry before, and never
   earlier than a watermark that a region was told. So a watermark is on disk before it is told.
   Only ``rewind`` moves these times back, after a clock was ahead.
5. The log is bounded. Beyond the bound the oldest entries are dropped. In the same batch, their
   partitions are *owed* a comparison with each region that lacks them. A node that has lost its log
   with its disk owes each region a comparison of all partitions.
6. The *watermark* of a region is the time before which this node has nothing left to do for it:
   that of the oldest entry that the region has not acknowledged, or of the oldest debt, or now.
7. No entries are kept for a region that is gone (``kvnode.replica.cluster_state``). Once it is
   back, it is owed a comparison of all partitions.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import Final

import msgspec

from kvnode.errors import CorruptRecord
from kvnode.ports import PAGE_BYTES, Clock, Salvage
from kvnode.replica.residue import Residue
from kvnode.storage.commit import Engine
from kvnode.storage.keys import (
    CURSOR_PREFIX,
    OUTBOX_PREFIX,
    REGION_REPAIR_PREFIX,
    cursor_key,
    number_of,
    outbox_key,
    parse_pending_repair_key,
    pending_repair_key,
    prefix_stop,
    scan_prefix,
)
from kvnode.storage.rows import Row
from kvnode.topology.ids import DocumentId, NodeId, partition_of

#: An entry: written_bytes, coordinated_ms, document_id. A whole record may follow.
ENTRY: Final = Row(">QQ16s")
#: A cursor: sequence, written_bytes, told_ms.
CURSOR: Final = Row(">QQQ")
#: A debt: since_ms.
_DEBT: Final = Row(">Q")
_KEY_BYTES: Final = 9
#: How many rows are deleted at once, and how many are read at once.
_TRIM_MAX: Final = 4096
_READ_MAX: Final = 1024
_SEARCHED: Final = 256
_SEQUENCE_MAX: Final = 1 << 62


class OutboxEntry(msgspec.Struct, frozen=True):
    sequence: int
    #: The size of all entries ever written, up to and including this one.
    written_bytes: int
    coordinated_ms: int
    document_id: DocumentId
    #: The record to ship; None for the copy that this node has.
    record: bytes | None


class Cursor(msgspec.Struct):
    #: The last entry that the region has acknowledged, and that entry's ``written_bytes``.
    sequence: int = 0
    written_bytes: int = 0
    #: The last watermark that the region was told.
    told_ms: int = 0


class RegionWatermark(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The watermark of a whole region (``kvnode.services.regions.watermark_tree``)."""

    region: str
    #: Of the layout whose members these are.
    epoch: int
    #: When they said it, on the clock of one of them.
    said_ms: int
    #: Everything that they coordinated before this time has arrived.
    until_ms: int
    #: The member that holds it back.
    slowest: NodeId


class PendingRegionRepair(msgspec.Struct, frozen=True):
    """A comparison of a partition that is owed to a region in place of lost entries."""

    region: str
    partition: int
    #: The region may lack writes of this time and later.
    since_ms: int
    #: The number that this process gave to the debt. When more is owed, it gets another number.
    number: int


class Outbox:
    def __init__(
        self,
        engine: Engine,
        residue: Residue,
        clock: Clock,
        regions: Sequence[str],
        partitions: int,
        bytes_max: int,
    ) -> None:
        self._engine = engine
        self._residue = residue
        self._clock = clock
        self._partitions = partitions
        self._bytes_max = bytes_max
        #: The regions that take part.
        self.regions = tuple(regions)
        self.cursors = {region: Cursor() for region in regions}
        self._debts: dict[str, dict[int, PendingRegionRepair]] = {region: {} for region in regions}
        self._debt_count = 0
        #: The numbers of the last entry that was deleted, and of the last one, durable or not.
        self._deleted = self.last = 0
        #: No entry behind this number has a record of its own.
        self._last_with_record = 0
        self._written_bytes = 0
        self._last_ms = 0
        #: The number of the last entry before ``rewind``. The times up to there are unreliable.
        self._rewound = 0
        #: Those who wait for the next entry.
        self._awaiting: list[Callable[[], None]] = []
        #: How many entries were dropped beyond the bound, and how many debts were repaid.
        self.dropped_count = 0
        self.completed_repair_count = 0

    def append(self, document_id: bytes, record: bytes | None) -> None:
        """Append a write that this node coordinates, with its record if there is no copy here."""
        self.last += 1
        size_bytes = _KEY_BYTES + ENTRY.size + (len(record) if record is not None else 0)
        self._written_bytes += size_bytes
        head = ENTRY.pack(self._written_bytes, self._now_ms(), document_id)
        self._engine.put(outbox_key(self.last), head + record if record is not None else head)
        if record is not None:
            self._last_with_record = self.last
        if self._awaiting:
            awaiting, self._awaiting = self._awaiting, []
            for call in awaiting:
                call()

    def at_next_entry(self, call: Callable[[], None]) -> None:
        self._awaiting.append(call)

    def read(self, after: int, size_bytes: int) -> list[OutboxEntry]:
        """Return durable entries behind the number ``after``, of about this size."""
        limit = max(1, min(_READ_MAX, size_bytes // ENTRY.size))
        start, stop = outbox_key(after + 1), prefix_stop(OUTBOX_PREFIX)
        found = self._engine.salvage(start, stop, limit, PAGE_BYTES)
        if found.gaps:
            self.abandon_log()
            return []
        return [_entry(key, value) for key, value in found.pairs]

    def pages_with_records(self) -> Iterator[list[OutboxEntry]]:
        """Yield the durable entries that have a record of their own. A page may be empty."""
        after, last = self._deleted, self._last_with_record
        while after < last and (entries := self.read(after, _SEARCHED * ENTRY.size)):
            after = entries[-1].sequence
            yield [entry for entry in entries if entry.record is not None]

    def replace_record(self, entry: OutboxEntry, record: bytes | None) -> None:
        """Drop the content of an entry. Without a record, its partition is compared instead."""
        if entry.sequence > self._deleted:
            head = ENTRY.pack(entry.written_bytes, entry.coordinated_ms, entry.document_id)
            self._engine.put(outbox_key(entry.sequence), head + (record or b""))
            self._residue.mark(OUTBOX_PREFIX)

    def oldest(self, size_bytes: int) -> list[OutboxEntry]:
        return self.read(self._deleted, size_bytes)

    def acknowledge(self, region: str, upto: OutboxEntry) -> None:
        cursor = self.cursors[region]
        if upto.sequence > cursor.sequence:
            cursor.sequence, cursor.written_bytes = upto.sequence, upto.written_bytes
            self._put_cursor(region)
            self.trim()

    def trim(self) -> None:
        waiting = (self.cursors[region].sequence for region in self.regions)
        last = min(min(waiting, default=self.last), self._deleted + _TRIM_MAX)
        if self._deleted < min(last, self._last_with_record):
            self._residue.mark(OUTBOX_PREFIX)
        while self._deleted < last:
            self._deleted += 1
            self._engine.delete(outbox_key(self._deleted))

    def waiting(self, region: str) -> int:
        return self.last - self.cursors[region].sequence

    def waiting_bytes(self, region: str) -> int:
        return self._written_bytes - self.cursors[region].written_bytes

    def fullness(self, region: str) -> float:
        """Return that size as a share of the bound. Beyond 1, the oldest entries are dropped."""
        return self.waiting_bytes(region) / max(self._bytes_max, 1)

    @property
    def held_bytes(self) -> int:
        """The size of the entries that the slowest region has yet to receive."""
        return max(map(self.waiting_bytes, self.regions), default=0)

    @property
    def overflowing(self) -> bool:
        return self.held_bytes > self._bytes_max

    def drop(self, entries: Sequence[OutboxEntry]) -> None:
        for region in self.regions:
            for entry in entries:
                if entry.sequence > self.cursors[region].sequence:
                    partition = partition_of(entry.document_id, self._partitions)
                    self.schedule_repair(region, partition, entry.coordinated_ms)
            self.acknowledge(region, entries[-1])
        self.dropped_count += len(entries)

    def schedule_repair(self, region: str, partition: int, since_ms: int) -> None:
        """Note that a region may lack writes of a partition, of this time and later."""
        self._debt_count += 1
        before = self._debts[region].get(partition)
        since_ms = min(since_ms, before.since_ms) if before is not None else since_ms
        debt = PendingRegionRepair(region, partition, since_ms, self._debt_count)
        self._debts[region][partition] = debt
        if before is None or since_ms != before.since_ms:
            self._engine.put(
                pending_repair_key(region, partition, REGION_REPAIR_PREFIX), _DEBT.pack(since_ms)
            )

    def schedule_full_repair(self) -> None:
        """Owe all regions all partitions, because this disk has lost its log or a part of it."""
        for region in self.regions:
            self._owe_whole(region, self.cursors[region].told_ms)

    def _owe_whole(self, region: str, since_ms: int) -> None:
        for partition in range(self._partitions):
            self.schedule_repair(region, partition, since_ms)

    def abandon_log(self) -> None:
        """Begin a new log because this one can't be read, and owe all partitions."""
        self.schedule_full_repair()
        for region in self.regions:
            self._skip_log(region)
        self.trim()

    def pending_repairs(self, region: str) -> list[PendingRegionRepair]:
        return list(self._debts[region].values())

    def complete_repair(self, debt: PendingRegionRepair) -> None:
        """Note the end of a comparison that began when ``debt`` was owed."""
        if self._debts[debt.region].get(debt.partition) == debt:
            del self._debts[debt.region][debt.partition]
            self._engine.delete(
                pending_repair_key(debt.region, debt.partition, REGION_REPAIR_PREFIX)
            )
            self.completed_repair_count += 1

    def remove_region(self, region: str) -> None:
        """Keep nothing for a region any more, because it is gone (rule 7)."""
        self.regions = tuple(one for one in self.regions if one != region)
        self.trim()

    def readd_region(self, region: str) -> None:
        """Ship new writes to a region again, because it is back. All partitions are owed to it."""
        self.regions = tuple(one for one in self.cursors if one == region or one in self.regions)
        self._skip_log(region)
        self.trim()
        self._owe_whole(region, self.cursors[region].told_ms)

    def _skip_log(self, region: str) -> None:
        cursor = self.cursors[region]
        cursor.sequence, cursor.written_bytes = self.last, self._written_bytes
        self._put_cursor(region)

    def watermark_ms(self, region: str) -> int:
        oldest_ms = self._oldest_ms(region)
        debts = self._debts[region].values()
        return min([oldest_ms, *(debt.since_ms for debt in debts)])

    def publish_watermark(self, region: str) -> int:
        """Store and return a region's watermark. It may be told once it is durable (rule 4)."""
        cursor = self.cursors[region]
        watermark_ms = self.watermark_ms(region)
        if watermark_ms > cursor.told_ms:
            cursor.told_ms = watermark_ms
            self._put_cursor(region)
        return cursor.told_ms

    def _oldest_ms(self, region: str) -> int:
        sequence = self.cursors[region].sequence + 1
        if sequence <= self.last:
            try:
                value = self._engine.latest(outbox_key(sequence))
            except CorruptRecord:
                value = None
            if value is not None:
                oldest_ms = int(ENTRY.unpack_from(value)[1])
                is_reliable = sequence > self._rewound and oldest_ms <= self._last_ms
                return oldest_ms if is_reliable else 0
            self.abandon_log()
        return self._now_ms()

    def rewind(self, limit_ms: int) -> None:
        """Return to the wall clock if the log is beyond a time that no clock has reached."""
        if self._last_ms <= limit_ms:
            return
        self._last_ms, self._rewound = self._clock.wall_ms(), self.last
        for region, cursor in self.cursors.items():
            if cursor.told_ms > self._last_ms:
                cursor.told_ms = 0
                self._put_cursor(region)

    def _now_ms(self) -> int:
        """Return the wall clock, but never an earlier time than before (rule 4)."""
        self._last_ms = max(self._last_ms, self._clock.wall_ms())
        return self._last_ms

    def restore(self, *, is_new: bool, gone: Sequence[str] = ()) -> None:
        """Read the log's ends, cursors and debts from the database. To be called once, at start.

        Unless the database is new, a region without a cursor is, and is owed all partitions.
        """
        self.regions = tuple(region for region in self.regions if region not in gone)
        rows = dict(scan_prefix(self._engine, CURSOR_PREFIX))
        for region, cursor in self.cursors.items():
            row = rows.get(cursor_key(region))
            if row is not None:
                cursor.sequence, cursor.written_bytes, cursor.told_ms = CURSOR.unpack(row)
                self._last_ms = max(self._last_ms, cursor.told_ms)
        known = [region for region in self.regions if cursor_key(region) in rows]
        self._find_ends([self.cursors[region] for region in known])
        for key, value in scan_prefix(self._engine, REGION_REPAIR_PREFIX):
            region, partition = parse_pending_repair_key(key)
            if region in self._debts:
                self.schedule_repair(region, partition, *_DEBT.unpack(value))
        for region in self.regions:
            if region not in known:
                self._skip_log(region)
                if not is_new:
                    self._owe_whole(region, 0)

    def _find_ends(self, known: Sequence[Cursor]) -> None:
        """Find the first and the last entry; the last by binary search, for there are no gaps."""
        newest = max(known, key=lambda cursor: cursor.sequence, default=Cursor())
        # The last entry is at ``low`` or behind it, and before ``high``.
        low, high = newest.sequence, _SEQUENCE_MAX
        while high - low > 1:
            middle = (low + high) // 2
            found = self._next(middle)
            low, high = (middle, high) if found.pairs or found.gaps else (low, middle)
        self.last, self._written_bytes = low, newest.written_bytes
        self._last_with_record = low
        held = [number_of(key) - 1 for key, _ in self._next(0).pairs]
        self._deleted = min([low, *held, *(cursor.sequence for cursor in known)])
        found = self._next(low)
        if found.pairs:
            entry = _entry(*found.pairs[0])
            self._written_bytes = entry.written_bytes
            self._last_ms = max(self._last_ms, entry.coordinated_ms)
        elif found.gaps:
            self.abandon_log()

    def _next(self, sequence: int) -> Salvage:
        """Return the first durable entry with this number or a later one."""
        return self._engine.salvage(outbox_key(sequence), prefix_stop(OUTBOX_PREFIX), 1)

    def _put_cursor(self, region: str) -> None:
        cursor = self.cursors[region]
        row = CURSOR.pack(cursor.sequence, cursor.written_bytes, cursor.told_ms)
        self._engine.put(cursor_key(region), row)


def _entry(key: bytes, value: bytes) -> OutboxEntry:
    written_bytes, coordinated_ms, document_id = ENTRY.unpack_from(value)
    record = value[ENTRY.size :] or None
    return OutboxEntry(
        number_of(key), written_bytes, coordinated_ms, DocumentId(document_id), record
    )
