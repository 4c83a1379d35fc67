"""Logs conflicts: two bodies were sent with one idempotency key, and only one was kept.

Rules
-----
1. When a replica sees two different creates for one id, ``kvnode.model.record.merge`` picks the
   winner. In the same batch, the replica stores a row about the loser, without its content or key.
2. Hints, read repair and anti-entropy deliver the same two bodies repeatedly. They count as one
   conflict for as long as its row exists. Only the newest STORED_CONFLICTS_MAX rows are kept.
3. A short body could be guessed from its fingerprint (hash). Fingerprints are therefore never
   logged, and are erased from the rows after a while, or by a take. The rest of the row stays.
"""

from collections.abc import Callable
from typing import Final

import msgspec

from kvnode.model.record import Create
from kvnode.replica.erasure_marks import ErasureMarks
from kvnode.runtime.ports import Clock
from kvnode.storage.commit import Engine
from kvnode.storage.keys import (
    IDEMPOTENCY_CONFLICT_PREFIX,
    idempotency_conflict_key,
    number_after_key_prefix,
    scan_prefix_skipping_corruption,
)
from kvnode.storage.rows import FixedSizeRowStruct
from kvnode.topology.ids import DocumentId, format_document_id

STORED_CONFLICTS_MAX: Final = 1000
_FINGERPRINT_PREFIX_BYTES: Final = 8
_CONFLICT_ROW: Final = FixedSizeRowStruct(">16sQQ8sQ8s")


class IdempotencyConflict(msgspec.Struct, frozen=True):
    """Two different bodies that were sent with the same idempotency key.

    The fingerprints of the bodies are truncated, and are empty once they have been erased.
    """

    document_id: DocumentId
    #: When this replica detected the conflict.
    met_at_ms: int
    kept_created_at_ms: int
    kept_fingerprint: bytes
    lost_created_at_ms: int
    lost_fingerprint: bytes

    @property
    def deduplication_key(self) -> tuple[bytes, int, int]:
        return self.document_id, self.kept_created_at_ms, self.lost_created_at_ms


def conflict_to_dict(conflict: IdempotencyConflict) -> dict[str, str | int]:
    """Return a conflict as a dict for JSON and the log, with the id and the hashes as text."""
    fields = msgspec.structs.asdict(conflict)
    document = format_document_id(fields.pop("document_id"))
    formatted = {
        name: value.hex() if isinstance(value, bytes) else value for name, value in fields.items()
    }
    return {"document": document} | formatted


def without_fingerprints(conflict: IdempotencyConflict) -> IdempotencyConflict:
    return msgspec.structs.replace(conflict, kept_fingerprint=b"", lost_fingerprint=b"")


class IdempotencyConflictLog:
    """The durable log of recent cases in which one idempotency key was used with two bodies."""

    def __init__(
        self,
        engine: Engine,
        erasure_marks: ErasureMarks,
        clock: Clock,
        rows_max: int = STORED_CONFLICTS_MAX,
    ) -> None:
        self._engine = engine
        self._erasure_marks = erasure_marks
        self._clock = clock
        self._rows_max = rows_max
        #: The conflicts by row number, oldest first.
        self._conflicts_by_row_number: dict[int, IdempotencyConflict] = {}
        self._deduplication_keys: dict[tuple[bytes, int, int], None] = {}
        #: The documents whose conflicts may have fingerprints.
        self.fingerprinted_ids: set[bytes] = set()
        self._next_row_number = 0
        self.detected_count = 0

    def load_from_disk(self) -> None:
        """Load the recorded conflicts from the database, skipping corrupt blocks."""
        for key, value in scan_prefix_skipping_corruption(
            self._engine, IDEMPOTENCY_CONFLICT_PREFIX
        ):
            number, conflict = number_after_key_prefix(key), decode_conflict_row(value)
            is_erased = value == _encode_conflict_row(number, without_fingerprints(conflict))
            self._add(number, without_fingerprints(conflict) if is_erased else conflict)
            self._next_row_number = number + 1
        self._index_fingerprints()

    def record(self, document_id: bytes, kept: Create, lost: Create) -> IdempotencyConflict | None:
        """Record a conflict between two creates of one document, of which ``kept`` has won.

        Returns the new conflict, or None if it was already recorded.
        """
        conflict = IdempotencyConflict(
            DocumentId(document_id),
            self._clock.now_ms(),
            kept.created_at_ms,
            kept.fingerprint[:_FINGERPRINT_PREFIX_BYTES],
            lost.created_at_ms,
            lost.fingerprint[:_FINGERPRINT_PREFIX_BYTES],
        )
        if conflict.deduplication_key in self._deduplication_keys:
            return None
        self._add(self._next_row_number, conflict)
        self._engine.put(
            idempotency_conflict_key(self._next_row_number),
            _encode_conflict_row(self._next_row_number, conflict),
        )
        self._next_row_number += 1
        self.detected_count += 1
        while len(self._conflicts_by_row_number) > self._rows_max:
            oldest = next(iter(self._conflicts_by_row_number))
            self._deduplication_keys.pop(
                self._conflicts_by_row_number.pop(oldest).deduplication_key, None
            )
            self._engine.delete(idempotency_conflict_key(oldest))
        self._index_fingerprints()
        return conflict

    def erase_fingerprints(self, is_due: Callable[[IdempotencyConflict], bool]) -> int:
        """Erase the body hashes of the conflicts that ``is_due`` selects, and return the count."""
        due = {
            number: without_fingerprints(conflict)
            for number, conflict in self._conflicts_by_row_number.items()
            if conflict.kept_fingerprint and is_due(conflict)
        }
        for number, conflict in due.items():
            self._conflicts_by_row_number[number] = conflict
            self._engine.put(
                idempotency_conflict_key(number), _encode_conflict_row(number, conflict)
            )
            self._erasure_marks.note_dropped_content(conflict.met_at_ms)
        if due:
            self._index_fingerprints()
        return len(due)

    def _index_fingerprints(self) -> None:
        conflicts = self._conflicts_by_row_number.values()
        self.fingerprinted_ids = {each.document_id for each in conflicts if each.kept_fingerprint}

    def replace_lost_row(self, key: bytes) -> None:
        """Write a row whose key is lost again from memory, or delete it if it was never loaded."""
        number = number_after_key_prefix(key)
        if conflict := self._conflicts_by_row_number.get(number):
            self._engine.put(key, _encode_conflict_row(number, conflict))
        else:
            self._engine.delete(key)

    def newest_conflicts(self, limit: int) -> list[IdempotencyConflict]:
        return list(self._conflicts_by_row_number.values())[: -limit - 1 : -1]

    def __len__(self) -> int:
        return len(self._conflicts_by_row_number)

    def _add(self, number: int, conflict: IdempotencyConflict) -> None:
        self._conflicts_by_row_number[number] = conflict
        self._deduplication_keys[conflict.deduplication_key] = None


def decode_conflict_row(row: bytes) -> IdempotencyConflict:
    return IdempotencyConflict(*_CONFLICT_ROW.unpack(row))


def _encode_conflict_row(number: int, conflict: IdempotencyConflict) -> bytes:
    # Earlier releases need the rows of one document to differ in their fingerprints.
    lost = conflict.lost_fingerprint or number.to_bytes(_FINGERPRINT_PREFIX_BYTES, "big")
    stored = msgspec.structs.replace(conflict, lost_fingerprint=lost)
    return _CONFLICT_ROW.pack(*msgspec.structs.astuple(stored))
