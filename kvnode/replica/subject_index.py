"""``SubjectIndex`` finds this node's records of a subject, at a cost that follows their number.

Rules
-----
1. A record with content has one row for each of its subjects. The rows change in the same batch as
   the record.
2. A row's key has only a short prefix of the subject's hash, because LevelDB copies keys into its
   manifest and its log. So a row is only a candidate, and the record decides.
3. A row may outlast a corrupt record, whose subjects are unknown, until its subject is erased.
"""

from collections.abc import Iterator

from kvnode.model.attributes import subjects_in
from kvnode.model.codec import attributes_of
from kvnode.model.subjects import SUBJECT_PREFIX_BYTES
from kvnode.replica.erasure_marks import ErasureMarks
from kvnode.storage.commit import Engine
from kvnode.storage.keys import (
    SUBJECT_INDEX_PREFIX,
    document_id_of,
    scan_prefix_skipping_corruption,
    subject_index_key,
)
from kvnode.topology.ids import DocumentId


class SubjectIndex:
    """The rows that map a prefix of a subject's hash to document ids."""

    def __init__(self, engine: Engine, erasure_marks: ErasureMarks) -> None:
        self._engine = engine
        self._erasure_marks = erasure_marks

    def update(self, document_id: bytes, before: bytes | None, after: bytes | None) -> None:
        """Follow the change of a verified record. None stands for no record."""
        old = () if before is None else subjects_in(attributes_of(before))
        new = () if after is None else subjects_in(attributes_of(after))
        if old != new:
            for subject_hash in old:
                self.remove(subject_hash[:SUBJECT_PREFIX_BYTES], document_id)
            for subject_hash in new:
                key = subject_index_key(subject_hash[:SUBJECT_PREFIX_BYTES], document_id)
                self._engine.put(key, b"")

    def remove(self, prefix: bytes, document_id: bytes) -> None:
        self._engine.delete(subject_index_key(prefix, document_id))
        self._erasure_marks.mark_range_for_rewrite(SUBJECT_INDEX_PREFIX)

    def candidates(
        self, prefix: bytes, gaps: list[tuple[bytes, bytes]], after: bytes | None = None
    ) -> Iterator[DocumentId]:
        """Yield the ids in a prefix's durable rows. Unreadable ranges are added to ``gaps``.

        With the id ``after``, the scan starts behind that id's row.
        """
        start = None if after is None else subject_index_key(prefix, after) + b"\x00"
        for key, _ in scan_prefix_skipping_corruption(
            self._engine, SUBJECT_INDEX_PREFIX + prefix, gaps, start
        ):
            yield document_id_of(key)
