"""Hinted handoff storage: the writes that this node keeps for nodes that could not accept them.

Such a write is a *hint*, and the node that missed it is its *target*.
``kvnode.services.repair.handoff`` delivers the hints. If a hint is lost, an anti-entropy repair
brings the target up to date instead.

Rules for storing hints
-----------------------
1. There is at most one hint per document and target. A later write is merged into it, and the hint
   keeps its age.
2. A hint is stored only if it fits within the per-target and total size limits. The limits do not
   apply to a write that erases the content of an existing hint.
3. A hint older than ``hints.window_s`` is dropped, provided that a replica has the document. After
   so long an outage, anti-entropy is cheaper than delivering the backlog.

Rules for lost hints
--------------------
4. A hint is *lost* if it exceeds a size limit, expires or is corrupt. If this node is a replica of
   the hint's partition, it then schedules a repair of that partition with the target. Any other
   node has nothing to compare, and the replicas repair each other anyway.
5. A pending repair is cleared only by an anti-entropy session that started after the last loss.
6. A pending repair is stored in the same batch as the loss, so a crash cannot lose both the hint
   and the knowledge that it was lost.
7. Hints that may have been in an unreadable disk block count as lost, like corrupt hints. So does
   a hint whose key is lost, and it is deleted.

Rules for removing hints
------------------------
8. A hint is deleted only if it has not changed since it was delivered or abandoned.
9. Every hint is accounted for: created = delivered + superseded + dropped + stored.
10. The hint of a key's later generation may have replaced the hint of a delete. So if it is removed
    because its own document has ended, a repair is scheduled as for a lost hint.
"""

from collections.abc import Callable
from functools import partial
from typing import Final, Literal

import msgspec

from kvnode.capacity.capacity import SMALL_BYTES_MAX
from kvnode.errors import CorruptRecord, LostKey, Unreadable, UnsupportedFormat
from kvnode.model.codec import decode, encode
from kvnode.model.record import merge, merge_oldest_first
from kvnode.replica.copy_index import CopyIndex
from kvnode.runtime.ports import SCAN_PAGE_BYTES, Clock, is_last_page
from kvnode.storage.keys import (
    HINT_PREFIX,
    PENDING_REPAIR_PREFIX,
    RECORD_PREFIX,
    document_id_of,
    hint_key,
    hint_prefix,
    hint_target_of,
    id_tails_in_hint_key_range,
    parse_pending_repair_key,
    partition_key_range,
    pending_repair_key,
    prefix_end_key,
    scan_prefix_skipping_corruption,
)
from kvnode.storage.sealing.engine import SealingEngine
from kvnode.topology.ids import DocumentId, NodeId, partition_of
from kvnode.topology.settings import HintSettings

HINT_TIMESTAMP_BYTES: Final = 8
#: How many times per ``hints.window_s`` (the maximum age of a hint) the hints may be scanned for
#: expired ones. A hint may outlive that age by the time between two scans.
_EXPIRY_SCANS_PER_HINT_LIFETIME: Final = 16

#: Why a hint was lost.
HintLossReason = Literal["overflow", "expired", "corrupt"]
#: Why a hint was removed. It is superseded if its document has expired.
HintRemovalReason = Literal["delivered", "superseded"] | HintLossReason


class TargetHintStats(msgspec.Struct):
    """The statistics of the hints for one target node."""

    count: int = 0
    size_bytes: int = 0
    #: A lower bound on the creation time of this target's hints.
    oldest_hint_time_ms: int | None = None


class PendingRepair(msgspec.Struct, frozen=True):
    """A scheduled anti-entropy repair of one partition, needed because hints were lost.

    If another hint is lost, a new instance replaces this one. ``complete_repair`` can therefore
    tell from the object's identity whether a hint was lost during the repair.
    """

    target_node: NodeId
    partition: int
    #: The target may lack writes from this time on.
    since_ms: int = 0


def encode_hint(stored_at_ms: int, encoded_record: bytes) -> bytes:
    return stored_at_ms.to_bytes(HINT_TIMESTAMP_BYTES, "big") + encoded_record


def decode_hint(value: bytes) -> tuple[int, bytes]:
    """Split a hint into the time when it was stored (Unix ms) and its encoded record."""
    return int.from_bytes(value[:HINT_TIMESTAMP_BYTES], "big"), value[HINT_TIMESTAMP_BYTES:]


class Hints:
    """Stores writes for unavailable nodes (hints), and schedules a repair if any are lost."""

    def __init__(
        self,
        engine: SealingEngine,
        clock: Clock,
        settings: HintSettings,
        partitions: int,
        owned: Callable[[int], bool],
    ) -> None:
        self._engine = engine
        self._clock = clock
        self.settings = settings
        self._partitions = partitions
        self._owns_partition = owned
        #: Returns what to store in place of a record, or None for nothing. The replica sets this
        #: (``kvnode.replica.erasure_filter``).
        self.filter_erased: Callable[[bytes, bytes], bytes | None] = lambda _, encoded: encoded
        #: These wake the services that deliver hints, and that run the repairs for lost hints.
        self.on_first_hint: Callable[[], None] = lambda: None
        self.on_repair_scheduled: Callable[[], None] = lambda: None
        #: Whether all hints are rejected, because this node is erasing its files to leave.
        self.is_closed = False
        self._stats_by_target: dict[NodeId, TargetHintStats] = {}
        self.subjects = CopyIndex()
        #: The pending repairs, by (target, partition).
        self._pending_repairs: dict[tuple[NodeId, int], PendingRepair] = {}
        #: The (target, partition) pairs whose hints may be in an unreadable block.
        self._unreadable_partitions: dict[tuple[NodeId, int], None] = {}
        self.created_count = 0
        self.delivered_count = 0
        self.superseded_count = 0
        self.dropped_counts: dict[HintLossReason, int] = {"overflow": 0, "expired": 0, "corrupt": 0}
        #: The total size of the stored hints.
        self.held_bytes = 0

    @property
    def _window_ms(self) -> int:
        return int(self.settings.window_s * 1000)

    @property
    def stored_count(self) -> int:
        return sum(target.count for target in self._stats_by_target.values())

    def target_nodes_with_stats(self) -> list[tuple[NodeId, TargetHintStats]]:
        """Return the nodes for which hints are stored, each with its statistics.

        The nodes are ordered by when this process first stored or loaded a hint for them.
        """
        return [(node, hints) for node, hints in self._stats_by_target.items() if hints.count]

    def load_from_disk(self) -> None:
        """Load the pending repairs and the hint statistics from the database."""
        for key, row in scan_prefix_skipping_corruption(self._engine, PENDING_REPAIR_PREFIX):
            self._pending_repairs[parse_pending_repair_key(key)] = PendingRepair(
                *parse_pending_repair_key(key), int.from_bytes(row, "big")
            )
        gaps: list[tuple[bytes, bytes]] = []
        for key, value in scan_prefix_skipping_corruption(self._engine, HINT_PREFIX, gaps):
            self._count_stored_hint(hint_target_of(key), document_id_of(key), None, value)
        for start, stop in gaps:
            if start in self._engine.lost_rows:
                # It counts as stored until ``drop_lost_row`` is called.
                self.created_count += 1
                size_bytes = self._engine.size_of_lost_row(start)
                self._adjust_target_stats(hint_target_of(start), 1, size_bytes)
            for target, _ in self.target_nodes_with_stats():
                self._record_unreadable_hints(target, start, stop)

    def store_hint(  # noqa: PLR0911 (one for each outcome)
        self,
        target: NodeId,
        document_id: bytes,
        encoded: bytes,
        done: Callable[[bool], None],
        *,
        capped: bool = True,
    ) -> bool:
        """Store a hint for ``target``, and return whether it was accepted.

        Args:
            done: Called with True once the hint is durable, or with False if it was rejected.
            capped: Whether to reject the hint if it exceeds the size limits for hints (see rule 2
                in the module docstring). Pass False if the hint must be stored, for example because
                this node is about to remove its own copy of the record.
        """
        if self.is_closed:
            done(False)
            return False
        filtered = self.filter_erased(document_id, encoded)
        if filtered is None:
            self._engine.call_when_durable(partial(done, True))
            return True
        encoded = filtered
        key, partition = hint_key(target, document_id), partition_of(document_id, self._partitions)
        try:
            held = self._engine.get_including_uncommitted(key)
        except LostKey:
            self.drop_lost_row(key)
            held = None
        except Unreadable:
            self._record_lost_hint(target, partition, "corrupt")
            done(False)
            return False
        stored_at_ms, record = self._clock.now_ms(), encoded
        if held is not None:
            earlier_at_ms, earlier = decode_hint(held)
            try:
                ours = decode(document_id, earlier)
            except CorruptRecord:
                self.remove_hint(target, document_id, held, "corrupt")
                held = None
            except UnsupportedFormat:
                # This release cannot merge into a hint that a later release wrote, and must keep
                # it.
                self._record_lost_hint(target, partition, "overflow")
                done(False)
                return False
            else:
                merged = merge(ours, decode(document_id, encoded))
                if merged is ours:
                    self._engine.call_when_durable(partial(done, True))
                    return True
                stored_at_ms, record = earlier_at_ms, encode(document_id, merged)
                if ours.create is not None and merged.create is not ours.create:
                    capped = capped and merged.create is not None
        value = encode_hint(stored_at_ms, record)
        target_bytes = self._stats_by_target.get(target, TargetHintStats()).size_bytes
        exceeds_limit = (
            target_bytes + len(value) > self.settings.target_bytes_max
            or self.held_bytes + len(value) > self.settings.total_bytes_max
        )
        is_overloaded = self._engine.is_overloaded() or (
            len(value) > SMALL_BYTES_MAX and self._engine.is_overloaded_for_large_values()
        )
        if capped and (exceeds_limit or is_overloaded):
            self._record_lost_hint(target, partition, "overflow")
            done(False)
            return False
        self._count_stored_hint(target, document_id, held, value)
        self._engine.put(key, value)
        self._engine.call_when_durable(partial(done, True))
        return True

    def remove_hint(
        self, target: NodeId, document_id: bytes, value: bytes, reason: HintRemovalReason
    ) -> bool:
        """Delete a delivered or abandoned hint. Returns False if it no longer equals ``value``."""
        key = hint_key(target, document_id)
        try:
            if self._engine.get_including_uncommitted(key) != value:
                return False
        except Unreadable:
            # ``page_for_target`` will return the hint again, or count it as lost.
            return False
        self._engine.delete(key)
        self._adjust_target_stats(target, -1, -len(value))
        self.subjects.remove(document_id, value[HINT_TIMESTAMP_BYTES:])
        if reason == "delivered":
            self.delivered_count += 1
        elif reason == "superseded":
            self.superseded_count += 1
        else:
            self.dropped_counts[reason] += 1
            # The time in a corrupt hint is unreliable.
            since_ms = decode_hint(value)[0] if reason == "expired" else None
            self.schedule_repair(target, partition_of(document_id, self._partitions), since_ms)
        return True

    def remove_obsolete_hint(self, target: NodeId, document_id: bytes, value: bytes) -> None:
        """Delete a hint whose document has expired, or was replaced or erased (rule 10)."""
        if not self.remove_hint(target, document_id, value, "superseded"):
            return
        stored_at_ms, encoded = decode_hint(value)
        partition = partition_of(document_id, self._partitions)
        try:
            if decode(document_id, encoded).generation:
                self.schedule_repair(target, partition, stored_at_ms)
        except CorruptRecord, UnsupportedFormat:
            self.schedule_repair(target, partition)

    def drop_lost_row(self, key: bytes) -> None:
        """Delete a durable hint whose key is lost, and schedule a repair in its place."""
        target = hint_target_of(key)
        self._adjust_target_stats(target, -1, -self._engine.size_of_lost_row(key))
        self._engine.delete(key)
        self.dropped_counts["corrupt"] += 1
        self.schedule_repair(target, partition_of(document_id_of(key), self._partitions))

    def _record_lost_hint(self, target: NodeId, partition: int, loss: HintLossReason) -> None:
        self.created_count += 1
        self.dropped_counts[loss] += 1
        self.schedule_repair(target, partition)

    def _count_stored_hint(
        self, target: NodeId, document_id: bytes, replaced: bytes | None, value: bytes
    ) -> None:
        if replaced is not None:
            self.subjects.remove(document_id, replaced[HINT_TIMESTAMP_BYTES:])
        self.subjects.add(document_id, value[HINT_TIMESTAMP_BYTES:])
        self.created_count += 1
        self.superseded_count += replaced is not None
        self._adjust_target_stats(target, int(replaced is None), len(value) - len(replaced or b""))
        self.update_oldest_hint_time(target, decode_hint(value)[0])

    def _adjust_target_stats(self, target: NodeId, count: int, size_bytes: int) -> None:
        held = self._stats_by_target.setdefault(target, TargetHintStats())
        if held.count == 0:
            self.on_first_hint()
        held.count += count
        held.size_bytes += size_bytes
        self.held_bytes += size_bytes
        if held.count == 0:
            held.oldest_hint_time_ms = None
        assert held.count >= 0, "more hints were removed than stored"

    def page_for_target(
        self, target: NodeId, after: bytes, limit: int
    ) -> list[tuple[DocumentId, bytes]]:
        """Return a page of the hints that this node has on disk for the node ``target``.

        Each entry is (document id, encoded hint). The page starts after the id ``after``.
        """
        prefix = hint_prefix(target)
        start = hint_key(target, after) + b"\x00" if after else prefix
        found = self._engine.scan_skipping_corruption(
            start, prefix_end_key(prefix), limit, SCAN_PAGE_BYTES
        )
        for gap in found.lost_key_ranges:
            self._record_unreadable_hints(target, *gap)
        return [(document_id_of(key), value) for key, value in found.key_value_pairs]

    def hints_of_document(self, document_id: bytes) -> list[tuple[NodeId, bytes]]:
        """Return each target with its encoded hint for a document, even one that is not durable.

        A corrupt hint is left out. ``page_for_target`` counts it as lost. Raises ReadFailed.
        """
        hints = []
        for target, _ in self.target_nodes_with_stats():
            try:
                if value := self._engine.get_including_uncommitted(hint_key(target, document_id)):
                    hints.append((target, value))
            except CorruptRecord:
                continue
        return hints

    def merge_hints_for_document(self, document_id: bytes, held_after_ms: int) -> bytes | None:
        """Merge all hints for a document into one encoded record. Returns None if there are none.

        Hints that were stored before ``held_after_ms`` are ignored. Raises Unreadable.
        """
        found = [
            self._engine.get(hint_key(target, document_id))
            for target, _ in self.target_nodes_with_stats()
        ]
        hints = [decode_hint(value) for value in found if value is not None]
        records = [
            decode(document_id, encoded) for at_ms, encoded in hints if at_ms >= held_after_ms
        ]
        return encode(document_id, merge_oldest_first(records)) if records else None

    def targets_with_hint(self, document_id: bytes) -> list[NodeId]:
        """Return the nodes for which a hint of this document is stored, even an unreadable hint."""

        def has_hint(target: NodeId) -> bool:
            try:
                return self._engine.get(hint_key(target, document_id)) is not None
            except Unreadable:
                return True

        return [target for target, _ in self.target_nodes_with_stats() if has_hint(target)]

    def has_hints_in_partition(self, partition: int) -> bool:
        """Return whether this node's disk holds a hint for any document in ``partition``."""
        found = (
            self._engine.scan_skipping_corruption(*self._hint_key_range(target, partition), 1)
            for target, _ in self.target_nodes_with_stats()
        )
        return any(page.key_value_pairs or page.lost_key_ranges for page in found)

    def ids_in_partition(
        self, target: NodeId, partition: int, after: bytes, limit: int
    ) -> list[DocumentId]:
        """Return the ids of a partition's documents for which a hint for ``target`` is on disk.

        The result has at most ``limit`` ids, and starts after the id ``after``.
        """
        start, stop = self._hint_key_range(target, partition)
        if after:
            start = hint_key(target, after) + b"\x00"
        ids: list[DocumentId] = []
        while left := limit - len(ids):
            page = self._engine.scan_skipping_corruption(
                start, stop, left, SCAN_PAGE_BYTES
            ).key_value_pairs
            ids += [document_id_of(key) for key, _ in page]
            if is_last_page(page, left):
                break
            start = page[-1][0] + b"\x00"
        return ids

    def _hint_key_range(self, target: NodeId, partition: int) -> tuple[bytes, bytes]:
        start, stop = partition_key_range(partition, self._partitions)
        prefix = hint_prefix(target)
        last = stop == prefix_end_key(RECORD_PREFIX)
        return prefix + start[1:], prefix_end_key(prefix) if last else prefix + stop[1:]

    def _record_unreadable_hints(self, target: NodeId, start: bytes, stop: bytes) -> None:
        """Count one lost hint for each partition that overlaps an unreadable key range."""
        if start in self._engine.lost_rows:
            # ``drop_lost_row`` will count it.
            return
        tails = id_tails_in_hint_key_range(target, start, stop)
        for partition in dict.fromkeys(tail * self._partitions >> 16 for tail in tails):
            if (target, partition) not in self._unreadable_partitions:
                self._unreadable_partitions[target, partition] = None
                self._record_lost_hint(target, partition, "corrupt")

    def is_expired(self, stored_at_ms: int, now_ms: int) -> bool:
        return now_ms - stored_at_ms > self._window_ms

    def is_expiry_scan_due(self, target: NodeId, now_ms: int) -> bool:
        """Return whether a target node's hints should now be scanned for expired ones."""
        oldest_hint_time_ms = self._stats_by_target[target].oldest_hint_time_ms
        slack_ms = self._window_ms // _EXPIRY_SCANS_PER_HINT_LIFETIME
        return oldest_hint_time_ms is not None and self.is_expired(
            oldest_hint_time_ms, now_ms - slack_ms
        )

    def start_expiry_scan(self, target: NodeId, now_ms: int) -> None:
        """Prepare to scan a target node's hints for expired ones.

        This resets the stored time of the target's oldest hint. The scan must recompute that time,
        by calling ``update_oldest_hint_time`` for each hint that it keeps.
        """
        self._stats_by_target[target].oldest_hint_time_ms = now_ms

    def update_oldest_hint_time(self, target: NodeId, stored_at_ms: int) -> None:
        held = self._stats_by_target[target]
        held.oldest_hint_time_ms = min(
            stored_at_ms,
            stored_at_ms if held.oldest_hint_time_ms is None else held.oldest_hint_time_ms,
        )

    def schedule_expiry_scan(self, target: NodeId, now_ms: int) -> None:
        """Schedule another expiry check for ``target``, because an expired hint had to be kept."""
        self.update_oldest_hint_time(target, now_ms - self._window_ms)

    def pending_repairs(self) -> list[PendingRepair]:
        return list(self._pending_repairs.values())

    def schedule_repair(self, target: NodeId, partition: int, since_ms: int | None = None) -> None:
        """Schedule an anti-entropy repair of a partition with ``target``, whose hints were lost.

        ``since_ms`` is the time of the lost write, by default now.
        """
        if self._owns_partition(partition):
            since_ms = self._clock.now_ms() if since_ms is None else since_ms
            before = self._pending_repairs.get((target, partition))
            if before is None or since_ms < before.since_ms:
                self._engine.put(pending_repair_key(target, partition), since_ms.to_bytes(8, "big"))
            else:
                since_ms = before.since_ms
            self._pending_repairs[target, partition] = PendingRepair(target, partition, since_ms)
            self.on_repair_scheduled()

    def complete_repair(self, repair: PendingRepair) -> bool:
        """Clear a pending repair. Returns False if hints were lost again since it started."""
        entry = repair.target_node, repair.partition
        if self._pending_repairs.get(entry) is not repair:
            return False
        del self._pending_repairs[entry]
        self._engine.delete(pending_repair_key(*entry))
        return True
