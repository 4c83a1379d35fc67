"""``ErasureMarks`` tracks the dropped content that destroying a key does not erase.

That is the content of rows that were not sealed, or could not be read. LevelDB never overwrites, so
such a value stays in its log or table until that file is rewritten. The engine reports each one,
which *marks* its key range, and ``kvnode.services.removal.disk_erasure`` rewrites the marked ranges
before the erasure deadline.

A key range is called a *slot*. Each partition's records form 16 slots. Each other kind of row, such
as hints, forms one slot.

Rules
-----
1. A slot is marked in the batch that drops the content, so a crash cannot lose the mark.
2. A mark holds the time of the slot's oldest deletion, and the erasure deadline counts from that
   time. If this node learns of a deletion late, the mark is backdated, but by at most half the
   deadline. A mark of that age already makes a pass due, and a pass clears all marks.
3. The stored Merkle trees keep old digests in live rows. One may cover just a dropped record, so
   someone could check guesses of the content against it. Dropping a record's content therefore
   marks OLD_DIGESTS. Those rows are dropped about a second later, and again by each start until a
   pass has cleared the mark.
4. A mark is removed only by work that started after the slot's last deletion.
5. Earlier releases set no marks, so every slot is marked if the node last ran such a release. To
   detect that, this module stores the node's start count at each start, and checks that the
   previous run did so too.
"""

from collections.abc import Iterable
from math import inf
from typing import Final

from kvnode.runtime.ports import Clock
from kvnode.storage.identity import decode_identity
from kvnode.storage.keys import (
    BUCKET_DIGEST_PREFIX,
    IDENTITY_KEY,
    MERKLE_LEAF_CHANGES_PREFIX,
    MERKLE_LEAF_COUNT,
    MERKLE_LEAF_SNAPSHOT_PREFIX,
    PENDING_ERASURE_PREFIX,
    RECORD_PREFIX,
    RECORD_TOTALS_KEY,
    SUBJECT_INDEX_PREFIX,
    first_key_of_merkle_leaf,
    prefix_end_key,
    scan_prefix_skipping_corruption,
)
from kvnode.storage.sealing.engine import SealingEngine
from kvnode.storage.sealing.values import SEALED_PREFIXES

#: The mark of rule 3. It is no slot, because the slot of the Merkle leaves covers this prefix.
OLD_DIGESTS: Final = MERKLE_LEAF_CHANGES_PREFIX
_KEY_RANGES_PER_PARTITION: Final = 16
_UINT64_BYTES: Final = 8


class ErasureMarks:
    """The durable set of key ranges (slots) that must be rewritten to erase deleted content."""

    def __init__(
        self, engine: SealingEngine, clock: Clock, partitions: int, deadline_s: float
    ) -> None:
        self._engine = engine
        self._clock = clock
        self._leaves_per_slot = max(1, MERKLE_LEAF_COUNT // partitions // _KEY_RANGES_PER_PARTITION)
        self.deadline_s = deadline_s
        #: For each slot, the time of its oldest deletion that no running work covers.
        self._dirty_since_ms: dict[bytes, int] = {}
        #: The marks of the slots that are being rewritten.
        self._rewriting_since_ms: dict[bytes, int] = {}
        engine.on_unprotected_drop = self.mark_row

    def mark_row(self, key: bytes) -> None:
        """Record that a row was dropped whose bytes must leave the files."""
        self._mark(self.slot_of(key))

    def note_dropped_content(self, dropped_ms: int | None = None) -> None:
        """Record that a document's content was dropped, which was due at ``dropped_ms`` or now."""
        self._mark(OLD_DIGESTS, dropped_ms)

    def has_noted_drop_since(self, since_ms: int) -> bool:
        """Return whether ``note_dropped_content`` has no effect for that time or a later one."""
        return self._dirty_since_ms.get(OLD_DIGESTS, inf) <= since_ms

    def _mark(self, slot: bytes, dropped_ms: int | None = None) -> None:
        marked_ms = self._dirty_since_ms.get(slot)
        if marked_ms is not None and (dropped_ms is None or marked_ms <= dropped_ms):
            return
        since_ms = now_ms = self._clock.now_ms()
        if dropped_ms is not None:
            since_ms = max(now_ms - round(self.deadline_s * 500), min(dropped_ms, now_ms), 0)
        if marked_ms is None or since_ms < marked_ms:
            self._dirty_since_ms[slot] = since_ms
            self._persist_mark(slot)

    def slot_of(self, key: bytes) -> bytes:
        """Return the first key of a row's slot."""
        prefix = key[:1]
        if prefix == RECORD_PREFIX:
            tail = int.from_bytes(key[1:3])
            return first_key_of_merkle_leaf(tail - tail % self._leaves_per_slot)
        # The leaves, their changes and their total are under neighbouring prefixes.
        is_digest = prefix in (MERKLE_LEAF_CHANGES_PREFIX, RECORD_TOTALS_KEY)
        return MERKLE_LEAF_SNAPSHOT_PREFIX if is_digest else prefix

    def range_end_key(self, slot: bytes) -> bytes:
        """Return the exclusive end of the key range whose first key is ``slot``."""
        if slot.startswith(RECORD_PREFIX):
            return first_key_of_merkle_leaf(int.from_bytes(slot[1:], "big") + self._leaves_per_slot)
        return prefix_end_key(RECORD_TOTALS_KEY if slot == MERKLE_LEAF_SNAPSHOT_PREFIX else slot)

    def is_marked(self, slot: bytes) -> bool:
        return slot in self._dirty_since_ms or slot in self._rewriting_since_ms

    def ranges_to_rewrite(self) -> list[bytes]:
        """Return the marked slots, each as its first key, in key order."""
        return sorted({*self._dirty_since_ms, *self._rewriting_since_ms} - {OLD_DIGESTS})

    def oldest_unerased_deletion_ms(self) -> int | None:
        """Return the time of the oldest mark."""
        return min(
            (*self._dirty_since_ms.values(), *self._rewriting_since_ms.values()), default=None
        )

    def start_clearing(self, slots: Iterable[bytes]) -> None:
        """Record that the work which clears these marks is starting. It may be a retry."""
        for slot in slots:
            since_ms = self._oldest_deletion_ms(slot)
            if since_ms is not None:
                self._rewriting_since_ms[slot] = since_ms
                self._dirty_since_ms.pop(slot, None)

    def finish_clearing(self, slots: Iterable[bytes]) -> None:
        """Remove marks after their work, unless more was deleted from their slots meanwhile."""
        for slot in slots:
            if self._rewriting_since_ms.pop(slot, None) is not None:
                self._persist_mark(slot)

    def load_from_disk(self) -> None:
        """Load the marks, and add those that an earlier release has not set (rule 5)."""
        gaps: list[tuple[bytes, bytes]] = []
        rows = {
            key.removeprefix(PENDING_ERASURE_PREFIX): int.from_bytes(value, "big")
            for key, value in scan_prefix_skipping_corruption(
                self._engine, PENDING_ERASURE_PREFIX, gaps
            )
        }
        previous = rows.pop(b"", None)
        self._dirty_since_ms = rows | self._dirty_since_ms
        identity = self._engine.get_including_uncommitted(IDENTITY_KEY)
        if identity is None:
            return
        incarnation = decode_identity(identity).incarnation
        if gaps or (incarnation > 1 and previous != incarnation - 1):
            self.note_dropped_content()
            for key in (
                *(bytes((prefix,)) for prefix in SUBJECT_INDEX_PREFIX + SEALED_PREFIXES),
                *map(first_key_of_merkle_leaf, range(0, MERKLE_LEAF_COUNT, self._leaves_per_slot)),
            ):
                self.mark_row(key)
        elif incarnation > 1 and not self._engine.had_keys_at_start:
            # Release 0.4 marks the digests that it has replaced only once their document is erased.
            # These marks are committed no later than the first keys, so no crash can lose them.
            self.mark_row(MERKLE_LEAF_SNAPSHOT_PREFIX)
            self.mark_row(BUCKET_DIGEST_PREFIX)
        self._engine.put(PENDING_ERASURE_PREFIX, incarnation.to_bytes(_UINT64_BYTES, "big"))

    def _oldest_deletion_ms(self, slot: bytes) -> int | None:
        times = [
            marks[slot]
            for marks in (self._dirty_since_ms, self._rewriting_since_ms)
            if slot in marks
        ]
        return min(times, default=None)

    def _persist_mark(self, slot: bytes) -> None:
        since_ms = self._oldest_deletion_ms(slot)
        if since_ms is None:
            self._engine.delete(PENDING_ERASURE_PREFIX + slot)
        else:
            self._engine.put(PENDING_ERASURE_PREFIX + slot, since_ms.to_bytes(_UINT64_BYTES, "big"))
