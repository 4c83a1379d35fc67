"""The quarantine: separate storage for copies of documents that may have been deleted.

Once a document's tombstone is purged, merging a stale copy would resurrect the document
(``kvnode.replica.lifecycle``, rule 2). Such a copy is quarantined instead, and is never served.
``kvnode.services.removal.stale_copies`` then queries the document's replicas. If any of them has a
record of the document, the copy is merged after all. Otherwise the copy becomes an *orphan*, which
is evidence of a restored disk or of a bug. An orphan is kept, counted and listed until an operator
decides what to do with it. A document that a rebuilt replica has set aside for its peers' is an
orphan too (``kvnode.replica.replica``, rule 10). So is a corrupt record that no other replica has
(``kvnode.services.repair.scrub``, rule 2).
"""

from contextlib import suppress
from enum import IntEnum
from typing import Final, Literal

import msgspec

from kvnode.errors import CorruptBlock, CorruptRecord, LostKey, UnsupportedFormat
from kvnode.model.codec import verify
from kvnode.replica.copy_index import CopyIndex
from kvnode.runtime.ports import SCAN_PAGE_BYTES, Clock
from kvnode.storage.keys import QUARANTINE_PREFIX, document_id_of, prefix_end_key, quarantine_key
from kvnode.storage.rows import FixedSizeRowStruct
from kvnode.storage.sealing.engine import SealingEngine
from kvnode.topology.ids import DocumentId

_QUARANTINE_ROW_HEADER: Final = FixedSizeRowStruct(">QB")
_COPIES_PER_RESTORE_PAGE: Final = 1000


class QuarantineState(IntEnum):
    """The state of a quarantined copy. The numbers are stored on disk."""

    AWAITING_CHECK = 0
    #: No replica has a record of the document, so an operator must decide what to do with the copy.
    ORPHAN = 1

    @property
    def label(self) -> Literal["asked", "orphan"]:
        """The state's name in the admin API and in the response to INSPECT."""
        return "orphan" if self is QuarantineState.ORPHAN else "asked"


class QuarantinedCopy(msgspec.Struct, frozen=True):
    """A record in quarantine."""

    document_id: DocumentId
    quarantined_at_ms: int
    state: QuarantineState
    encoded_record: bytes


class Quarantine:
    """The durable store of quarantined copies."""

    def __init__(self, engine: SealingEngine, clock: Clock) -> None:
        self._engine = engine
        self._clock = clock
        #: The number of copies in each state.
        self.counts = dict.fromkeys(QuarantineState, 0)
        #: The orphans that fail their checksum. Each may have been a live document's only copy.
        self.corrupt_orphan_ids: set[DocumentId] = set()
        #: All orphans. A row whose key is lost no longer shows its state.
        self._orphan_ids: set[bytes] = set()
        self.subjects = CopyIndex()

    def load_from_disk(self) -> None:
        """Count the quarantined copies in the database, by state."""
        after = b""
        while copies := self.copies(after, _COPIES_PER_RESTORE_PAGE):
            for copy in copies:
                self.counts[copy.state] += 1
                self._index(copy.document_id, copy.state, copy.encoded_record)
            after = copies[-1].document_id
        # These count until ``drop_lost_row`` is called.
        lost_count = sum(key.startswith(QUARANTINE_PREFIX) for key in self._engine.lost_rows)
        self.counts[QuarantineState.AWAITING_CHECK] += lost_count

    def add(self, document_id: bytes, encoded: bytes) -> None:
        """Quarantine a copy of a document, unless one is already in quarantine.

        The write joins the current batch.
        """
        if self._get_before_write(quarantine_key(document_id)) is None:
            self._put(document_id, self._clock.now_ms(), QuarantineState.AWAITING_CHECK, encoded)
            self.counts[QuarantineState.AWAITING_CHECK] += 1

    def add_orphan(self, document_id: bytes, encoded: bytes) -> None:
        """Quarantine a copy that must never be merged, in place of any earlier copy."""
        orphan = QuarantinedCopy(
            DocumentId(document_id), self._clock.now_ms(), QuarantineState.ORPHAN, encoded
        )
        self.remove(orphan)
        self._put(document_id, orphan.quarantined_at_ms, orphan.state, encoded)
        self.counts[orphan.state] += 1

    def copies(self, after: bytes, limit: int) -> list[QuarantinedCopy]:
        """Return a page of quarantined copies after the id ``after``; empty at the end."""
        start = quarantine_key(after) + b"\x00" if after else QUARANTINE_PREFIX
        found, _ = self._engine.scan_skipping_corruption(
            start, prefix_end_key(QUARANTINE_PREFIX), limit, SCAN_PAGE_BYTES
        )
        return [
            QuarantinedCopy(document_id_of(key), *decode_quarantine_row(value))
            for key, value in found
        ]

    def state_of(self, document_id: bytes) -> Literal["asked", "orphan"] | None:
        """Return the state of a document's quarantined copy, or None if none can be read."""
        copy = self.copy_of(document_id)
        return None if copy is None else copy.state.label

    def copy_of(self, document_id: bytes) -> QuarantinedCopy | None:
        """Return a document's quarantined copy, or None if none can be read."""
        key = quarantine_key(document_id)
        found, _ = self._engine.scan_skipping_corruption(key, key + b"\x00", 1)
        if not found:
            return None
        return QuarantinedCopy(DocumentId(document_id), *decode_quarantine_row(found[0][1]))

    def mark_orphan(self, copy: QuarantinedCopy) -> None:
        if self.remove(copy):
            self._put(
                copy.document_id,
                copy.quarantined_at_ms,
                QuarantineState.ORPHAN,
                copy.encoded_record,
            )
            self.counts[QuarantineState.ORPHAN] += 1

    def remove(self, copy: QuarantinedCopy) -> bool:
        """Delete a copy from the quarantine. Returns False if it was already gone."""
        key = quarantine_key(copy.document_id)
        value = self._get_before_write(key)
        if value is None:
            return False
        _, state, encoded = decode_quarantine_row(value)
        self.subjects.remove(copy.document_id, encoded)
        self._delete(copy.document_id, state)
        return True

    def drop_lost_row(self, key: bytes) -> None:
        """Delete a durable copy whose key is lost, since nobody can recover anything from it."""
        document_id = document_id_of(key)
        is_orphan = document_id in self._orphan_ids
        state = QuarantineState.ORPHAN if is_orphan else QuarantineState.AWAITING_CHECK
        self._delete(document_id, state)

    def _get_before_write(self, key: bytes) -> bytes | None:
        try:
            return self._engine.get_including_uncommitted(key)
        except LostKey:
            self.drop_lost_row(key)
            return None

    def _delete(self, document_id: DocumentId, state: QuarantineState) -> None:
        self.corrupt_orphan_ids.discard(document_id)
        self._orphan_ids.discard(document_id)
        self._engine.delete(quarantine_key(document_id))
        self.counts[state] -= 1

    def _put(
        self, document_id: bytes, quarantined_at_ms: int, state: QuarantineState, encoded: bytes
    ) -> None:
        self._index(document_id, state, encoded)
        self._engine.put(
            quarantine_key(document_id),
            _QUARANTINE_ROW_HEADER.pack(quarantined_at_ms, state) + encoded,
        )

    def _index(self, document_id: bytes, state: QuarantineState, encoded: bytes) -> None:
        self.subjects.add(document_id, encoded)
        if state is QuarantineState.ORPHAN:
            self._orphan_ids.add(document_id)
            try:
                with suppress(UnsupportedFormat):
                    verify(document_id, encoded)
            except CorruptRecord:
                self.corrupt_orphan_ids.add(DocumentId(document_id))


def decode_quarantine_row(value: bytes) -> tuple[int, QuarantineState, bytes]:
    """Split a stored row into the time of quarantine, the state and the encoded record.

    Raises CorruptBlock.
    """
    quarantined_at_ms, state = _QUARANTINE_ROW_HEADER.unpack_from(value)
    if state not in (QuarantineState.AWAITING_CHECK, QuarantineState.ORPHAN):
        raise CorruptBlock(
            f"the database row of a quarantined document is corrupt: unknown state code {state}"
        )
    return quarantined_at_ms, QuarantineState(state), value[_QUARANTINE_ROW_HEADER.size :]
