"""``Residue`` tracks the key ranges whose deleted content may still be in the database's files.

LevelDB never overwrites: a deleted or replaced value stays in its log or table until that file is
rewritten. ``kvnode.services.removal.erasure`` compacts the marked ranges before the erasure
deadline.

Rules
-----
1. A *slot* is a key range: a sixteenth of a partition's records, or all rows of another kind. Code
   that deletes (*drops*) content, a checksum or a fingerprint marks the slot in the same batch, so
   a crash cannot lose the mark.
2. A mark holds the time of the slot's oldest drop, from which the deadline counts. A drop that this
   node learns of late is backdated by at most half the deadline, which makes it due immediately.
3. Dropping a record also marks the Merkle trees. An old digest may be that of a single record, and
   could confirm a guess of its content.
4. A mark is removed only by a rewrite that started after the slot's last drop.
5. Earlier releases set no marks. Each start therefore stores its incarnation, and marks every slot
   if the previous start did not store one.
"""

from collections.abc import Iterable
from typing import Final

from kvnode.ports import Clock
from kvnode.storage.commit import Engine
from kvnode.storage.identity import decode_identity
from kvnode.storage.keys import (
    CONFLICT_PREFIX,
    HINT_PREFIX,
    IDENTITY_KEY,
    LEAVES,
    LEAVES_PREFIX,
    OUTBOX_PREFIX,
    QUARANTINE_PREFIX,
    RECORD_PREFIX,
    RECORDS_KEY,
    RESIDUE_PREFIX,
    TREE_PREFIX,
    VOTE_PREFIX,
    prefix_stop,
    salvage_prefix,
    tail_key,
)

#: The slots for rows other than records. Like all slots, each is named by its first key.
ROW_SLOTS: Final = (
    CONFLICT_PREFIX,
    HINT_PREFIX,
    LEAVES_PREFIX,
    QUARANTINE_PREFIX,
    TREE_PREFIX,
    VOTE_PREFIX,
    OUTBOX_PREFIX,
)
_SLOTS_PER_PARTITION: Final = 16
_NUMBER_BYTES: Final = 8


class Residue:
    """The durable set of key ranges (slots) that must be rewritten to erase deleted content."""

    def __init__(self, engine: Engine, clock: Clock, partitions: int, deadline_s: float) -> None:
        self._engine = engine
        self._clock = clock
        self._slot_tails = max(1, LEAVES // partitions // _SLOTS_PER_PARTITION)
        self._backdated_max_ms = round(deadline_s * 500)
        #: By slot, the time of its oldest drop that no rewrite in progress covers.
        self._marks: dict[bytes, int] = {}
        #: The marks of the slots that are being rewritten.
        self._claimed: dict[bytes, int] = {}

    def mark(self, slot: bytes, dropped_ms: int | None = None) -> None:
        """Record that content was deleted from the key range ``slot``, which must be rewritten.

        ``dropped_ms`` is the time of the deletion; None means now.
        """
        marked_ms = self._marks.get(slot)
        if marked_ms is not None and (dropped_ms is None or marked_ms <= dropped_ms):
            return
        since_ms = now_ms = self._clock.wall_ms()
        if dropped_ms is not None:
            since_ms = max(now_ms - self._backdated_max_ms, min(dropped_ms, now_ms), 0)
        if marked_ms is None or since_ms < marked_ms:
            self._marks[slot] = since_ms
            self._store(slot)

    def mark_record(self, document_id: bytes, dropped_ms: int | None = None) -> None:
        """Mark for rewriting the key range of a record whose content was deleted.

        The Merkle trees are marked too, because an old digest could reveal the content (rule 3).
        """
        tail = int.from_bytes(document_id[14:], "big")
        self.mark(tail_key(tail - tail % self._slot_tails), dropped_ms)
        self.mark(LEAVES_PREFIX, dropped_ms)
        self.mark(TREE_PREFIX, dropped_ms)

    def is_marked(self, slot: bytes) -> bool:
        return slot in self._marks or slot in self._claimed

    def slots(self) -> list[bytes]:
        """Return the key ranges that must be rewritten, each as its first key, in key order."""
        return sorted(self._marks | self._claimed)

    def oldest_ms(self) -> int | None:
        """Return the time of the oldest deletion whose content may still be in a file."""
        return min((*self._marks.values(), *self._claimed.values()), default=None)

    def stop_of(self, slot: bytes) -> bytes:
        """Return the exclusive end of a slot's key range."""
        if slot.startswith(RECORD_PREFIX):
            return tail_key(int.from_bytes(slot[1:], "big") + self._slot_tails)
        # The leaves, their changes and their total are under neighbouring prefixes.
        return prefix_stop(RECORDS_KEY if slot == LEAVES_PREFIX else slot)

    def claim(self, slots: Iterable[bytes]) -> None:
        """Record that a rewrite of these key ranges is starting, perhaps after a failed one."""
        for slot in slots:
            since_ms = self._since_ms(slot)
            if since_ms is not None:
                self._claimed[slot] = since_ms
                self._marks.pop(slot, None)

    def clear(self, slots: Iterable[bytes]) -> None:
        """Unmark key ranges after their rewrite, unless more was deleted from them meanwhile."""
        for slot in slots:
            if self._claimed.pop(slot, None) is not None:
                self._store(slot)

    def restore(self) -> None:
        """Load the marked key ranges from the database.

        Call this once, at start-up. If the previous run was a release that set no marks, all ranges
        are marked (rule 5).
        """
        gaps: list[tuple[bytes, bytes]] = []
        rows = {
            key.removeprefix(RESIDUE_PREFIX): int.from_bytes(value, "big")
            for key, value in salvage_prefix(self._engine, RESIDUE_PREFIX, gaps)
        }
        previous = rows.pop(b"", None)
        self._marks = rows | self._marks
        identity = self._engine.latest(IDENTITY_KEY)
        if identity is None:
            return
        incarnation = decode_identity(identity).incarnation
        if gaps or (incarnation > 1 and previous != incarnation - 1):
            for slot in (*ROW_SLOTS, *map(tail_key, range(0, LEAVES, self._slot_tails))):
                self.mark(slot)
        self._engine.put(RESIDUE_PREFIX, incarnation.to_bytes(_NUMBER_BYTES, "big"))

    def _since_ms(self, slot: bytes) -> int | None:
        times = [marks[slot] for marks in (self._marks, self._claimed) if slot in marks]
        return min(times, default=None)

    def _store(self, slot: bytes) -> None:
        since_ms = self._since_ms(slot)
        if since_ms is None:
            self._engine.delete(RESIDUE_PREFIX + slot)
        else:
            self._engine.put(RESIDUE_PREFIX + slot, since_ms.to_bytes(_NUMBER_BYTES, "big"))
