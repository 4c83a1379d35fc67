"""``ErasureMarks`` tracks the key ranges whose deleted content may still be on disk.

LevelDB never overwrites: a deleted or replaced value stays in its log or table until that file is
rewritten. So each deletion *marks* its key range, and ``kvnode.services.removal.disk_erasure``
rewrites the marked ranges before the erasure deadline.

A key range is called a *slot*. Each partition's records form 16 slots. Each other kind of row, such
as hints, forms one slot.

Rules
-----
1. Code that deletes content or a hash of content marks the slot in the same batch, so a crash
   cannot lose the mark.
2. A mark holds the time of the slot's oldest deletion, and the erasure deadline counts from that
   time. If this node learns of a deletion late, the mark is backdated, but by at most half the
   deadline. A mark of that age already makes the rewrite due.
3. Deleting a record also marks the slots that store the Merkle trees. An old digest there may cover
   just that record, so someone could check guesses of the content against the digest.
4. A mark is removed only by a rewrite that started after the slot's last deletion.
5. Earlier releases set no marks, so every slot is marked if the node last ran such a release. To
   detect that, this module stores the node's start count at each start, and checks that the
   previous run did so too.
6. A *ticket* stands for all deletions so far. They have left the disk once no mark from before the
   ticket remains. Tickets are counted in memory, because a mark's time is backdated, and clocks
   can jump.
"""

from collections.abc import Iterable
from itertools import chain
from math import inf
from typing import Final

from kvnode.runtime.ports import Clock
from kvnode.storage.commit import Engine
from kvnode.storage.identity import decode_identity
from kvnode.storage.keys import (
    BUCKET_DIGEST_PREFIX,
    HINT_PREFIX,
    IDEMPOTENCY_CONFLICT_PREFIX,
    IDEMPOTENCY_VOTE_PREFIX,
    IDENTITY_KEY,
    KEY_VOTE_PREFIX,
    MERKLE_LEAF_COUNT,
    MERKLE_LEAF_SNAPSHOT_PREFIX,
    OUTBOX_PREFIX,
    PENDING_ERASURE_PREFIX,
    QUARANTINE_PREFIX,
    RECORD_PREFIX,
    RECORD_TOTALS_KEY,
    SUBJECT_INDEX_PREFIX,
    first_key_of_merkle_leaf,
    prefix_end_key,
    scan_prefix_skipping_corruption,
)

#: The key ranges (slots) other than records that can hold content or a hash of it. Each is
#: identified by its first key.
NON_RECORD_KEY_RANGES: Final = (
    SUBJECT_INDEX_PREFIX,
    KEY_VOTE_PREFIX,
    IDEMPOTENCY_CONFLICT_PREFIX,
    HINT_PREFIX,
    MERKLE_LEAF_SNAPSHOT_PREFIX,
    QUARANTINE_PREFIX,
    BUCKET_DIGEST_PREFIX,
    IDEMPOTENCY_VOTE_PREFIX,
    OUTBOX_PREFIX,
)
_KEY_RANGES_PER_PARTITION: Final = 16
_UINT64_BYTES: Final = 8


class ErasureMarks:
    """The durable set of key ranges (slots) that must be rewritten to erase deleted content."""

    def __init__(self, engine: Engine, clock: Clock, partitions: int, deadline_s: float) -> None:
        self._engine = engine
        self._clock = clock
        self._leaves_per_slot = max(1, MERKLE_LEAF_COUNT // partitions // _KEY_RANGES_PER_PARTITION)
        self.deadline_s = deadline_s
        #: For each key range (slot), the time of its oldest deletion that no running rewrite
        #: covers.
        self._dirty_since_ms: dict[bytes, int] = {}
        #: The marks of the slots that are being rewritten.
        self._rewriting_since_ms: dict[bytes, int] = {}
        self._last_ticket = 0
        #: For the marks in those two tables, the last ticket before the mark. A mark that was
        #: loaded from disk has no entry.
        self._dirty_after_ticket: dict[bytes, int] = {}
        self._rewriting_after_ticket: dict[bytes, int] = {}

    def mark_range_for_rewrite(self, slot: bytes, dropped_ms: int | None = None) -> None:
        """Record that content was deleted from the key range ``slot``, which must be rewritten.

        ``dropped_ms`` is the time of the deletion; None means now.
        """
        marked_ms = self._dirty_since_ms.get(slot)
        if marked_ms is not None and (dropped_ms is None or marked_ms <= dropped_ms):
            return
        since_ms = now_ms = self._clock.now_ms()
        if dropped_ms is not None:
            since_ms = max(now_ms - round(self.deadline_s * 500), min(dropped_ms, now_ms), 0)
        if marked_ms is None:
            self._dirty_after_ticket[slot] = self._last_ticket
        if marked_ms is None or since_ms < marked_ms:
            self._dirty_since_ms[slot] = since_ms
            self._persist_rewrite_mark(slot)

    def mark_record_for_rewrite(self, document_id: bytes, dropped_ms: int | None = None) -> None:
        """Record that a document's content was deleted, so that its key range gets rewritten.

        The key ranges of the Merkle trees are marked too, because an old digest could reveal the
        content (module rule 3).
        """
        self.mark_range_for_rewrite(self.slot_of(document_id), dropped_ms)
        self.mark_range_for_rewrite(MERKLE_LEAF_SNAPSHOT_PREFIX, dropped_ms)
        self.mark_range_for_rewrite(BUCKET_DIGEST_PREFIX, dropped_ms)

    def is_record_marked_since(self, document_id: bytes, since_ms: int) -> bool:
        """Return whether a record's deletion at that time or later needs no further mark."""
        marked_ms = self._dirty_since_ms.get
        return (
            marked_ms(self.slot_of(document_id), inf) <= since_ms
            and marked_ms(MERKLE_LEAF_SNAPSHOT_PREFIX, inf) <= since_ms
            and marked_ms(BUCKET_DIGEST_PREFIX, inf) <= since_ms
        )

    def slot_of(self, document_id: bytes) -> bytes:
        """Return the key range (slot) of a document's record."""
        tail = document_id[14] << 8 | document_id[15]
        return first_key_of_merkle_leaf(tail - tail % self._leaves_per_slot)

    def new_ticket(self) -> int:
        """Return a ticket for all deletions so far (module rule 6)."""
        self._last_ticket += 1
        return self._last_ticket

    def is_marked_before(self, slot: bytes, ticket: int) -> bool:
        """Return whether a slot's files may have content that was deleted before a ticket."""
        if slot in self._rewriting_since_ms:
            return self._rewriting_after_ticket[slot] < ticket
        return slot in self._dirty_since_ms and self._dirty_after_ticket.get(slot, 0) < ticket

    def slots_marked_before(self, ticket: int, slots: Iterable[bytes] | None = None) -> list[bytes]:
        """Return those of ``slots``, or of all slots, for which ``is_marked_before`` is true."""
        slots = self._dirty_since_ms | self._rewriting_since_ms if slots is None else slots
        return [slot for slot in slots if self.is_marked_before(slot, ticket)]

    def is_any_marked_before(self, ticket: int) -> bool:
        """Return whether ``slots_marked_before`` has any slot. This usually checks only one."""
        slots = chain(self._rewriting_since_ms, self._dirty_since_ms)
        return any(self.is_marked_before(slot, ticket) for slot in slots)

    def ranges_to_rewrite(self) -> list[bytes]:
        """Return the key ranges that must be rewritten, each as its first key, in key order."""
        return sorted(self._dirty_since_ms | self._rewriting_since_ms)

    def oldest_unerased_deletion_ms(self) -> int | None:
        """Return the time of the oldest deletion whose content may still be in a file."""
        return min(
            (*self._dirty_since_ms.values(), *self._rewriting_since_ms.values()), default=None
        )

    def range_end_key(self, slot: bytes) -> bytes:
        """Return the exclusive end of the key range whose first key is ``slot``."""
        if slot.startswith(RECORD_PREFIX):
            return first_key_of_merkle_leaf(int.from_bytes(slot[1:], "big") + self._leaves_per_slot)
        # The leaves, their changes and their total are under neighbouring prefixes.
        return prefix_end_key(RECORD_TOTALS_KEY if slot == MERKLE_LEAF_SNAPSHOT_PREFIX else slot)

    def mark_ranges_being_rewritten(self, slots: Iterable[bytes]) -> None:
        """Record that a rewrite of these key ranges is starting. It may be a retry."""
        for slot in slots:
            since_ms = self._oldest_deletion_ms(slot)
            if since_ms is not None:
                ticket = self._dirty_after_ticket.pop(slot, 0)
                self._rewriting_after_ticket.setdefault(slot, ticket)
                self._rewriting_since_ms[slot] = since_ms
                self._dirty_since_ms.pop(slot, None)

    def mark_ranges_rewritten(self, slots: Iterable[bytes]) -> None:
        """Unmark key ranges after their rewrite, unless more was deleted from them meanwhile."""
        for slot in slots:
            if self._rewriting_since_ms.pop(slot, None) is not None:
                del self._rewriting_after_ticket[slot]
                self._persist_rewrite_mark(slot)

    def load_from_disk(self) -> None:
        """Load the key ranges that must be rewritten. Call this once, at start-up.

        If the node last ran an older release that did not track them, all key ranges are marked for
        rewriting (module rule 5).
        """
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
            for slot in (
                *NON_RECORD_KEY_RANGES,
                *map(first_key_of_merkle_leaf, range(0, MERKLE_LEAF_COUNT, self._leaves_per_slot)),
            ):
                self.mark_range_for_rewrite(slot)
        self._engine.put(PENDING_ERASURE_PREFIX, incarnation.to_bytes(_UINT64_BYTES, "big"))

    def _oldest_deletion_ms(self, slot: bytes) -> int | None:
        times = [
            marks[slot]
            for marks in (self._dirty_since_ms, self._rewriting_since_ms)
            if slot in marks
        ]
        return min(times, default=None)

    def _persist_rewrite_mark(self, slot: bytes) -> None:
        since_ms = self._oldest_deletion_ms(slot)
        if since_ms is None:
            self._engine.delete(PENDING_ERASURE_PREFIX + slot)
        else:
            self._engine.put(PENDING_ERASURE_PREFIX + slot, since_ms.to_bytes(_UINT64_BYTES, "big"))
