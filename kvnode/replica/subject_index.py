"""``SubjectIndex`` finds this node's records of a subject, at a cost that follows their number.

Rules
-----
1. A record with content has one entry for each of its subjects. The entries change in the same
   batch as the record.
2. A row's key has only a short prefix of the subject's hash, because LevelDB copies keys into its
   manifest and its log. So an entry is only a candidate, and the record decides.
3. The ids are in sealed values (``kvnode.replica.id_trie``), so the link from a subject to a
   document is erased with a key, like the document.
4. An entry may outlast a corrupt record, whose subjects are unknown, until its subject is erased.
5. If a row is lost, its prefix is *incomplete*, and searches report a gap until all records have
   been indexed again.
6. Cluster format 6 has a row for each entry, with the id in its key. Such *plain rows* are moved
   in the background (``kvnode.services.repair.sealing``). Searches read both kinds.
"""

from collections.abc import Iterator
from typing import Final

from kvnode.errors import ReadFailed
from kvnode.model.attributes import subjects_in
from kvnode.model.codec import attributes_of
from kvnode.model.subjects import SUBJECT_PREFIX_BYTES
from kvnode.replica.erasure_marks import ErasureMarks
from kvnode.replica.id_trie import IdTrie
from kvnode.storage.keys import (
    INCOMPLETE_SUBJECT_PREFIX,
    SUBJECT_INDEX_PREFIX,
    SUBJECT_TRIE_PREFIX,
    document_id_of,
    prefix_end_key,
    record_key,
    scan_prefix,
    scan_prefix_skipping_corruption,
    subject_index_key,
)
from kvnode.storage.sealing.engine import SealingEngine
from kvnode.topology.ids import DocumentId

_PLAIN_ROWS_PER_PAGE: Final = 1000
_PREFIX_IN_KEY: Final = slice(1, 1 + SUBJECT_PREFIX_BYTES)


class SubjectIndex:
    """The rows that map a prefix of a subject's hash to document ids."""

    def __init__(self, engine: SealingEngine, erasure_marks: ErasureMarks) -> None:
        self._engine = engine
        self._erasure_marks = erasure_marks
        self.has_plain_rows = True
        #: The incomplete prefixes, and those of them that a running rebuild will complete.
        self.incomplete: set[bytes] = set()
        self._rebuilding: set[bytes] = set()

    def load_from_disk(self) -> None:
        self.incomplete |= {
            key[_PREFIX_IN_KEY] for key, _ in scan_prefix(self._engine, INCOMPLETE_SUBJECT_PREFIX)
        }
        self.check_for_plain_rows()

    def update(self, document_id: bytes, before: bytes | None, after: bytes | None) -> None:
        """Follow the change of a verified record. None stands for no record.

        Raises ReadFailed, in which case the record must stay as it is.
        """
        old = () if before is None else subjects_in(attributes_of(before))
        new = () if after is None else subjects_in(attributes_of(after))
        if old == new:
            return
        removed = []
        try:
            for subject_hash in old:
                self.remove(prefix := subject_hash[:SUBJECT_PREFIX_BYTES], document_id)
                removed.append(prefix)
            for subject_hash in new:
                self._add(subject_hash[:SUBJECT_PREFIX_BYTES], document_id)
        except ReadFailed:
            for prefix in removed:
                self._mark_incomplete(prefix)
            raise

    def _add(self, prefix: bytes, document_id: bytes) -> None:
        self._trie(prefix).add(_entry_of(document_id))

    def remove(self, prefix: bytes, document_id: bytes) -> None:
        self._trie(prefix).remove(_entry_of(document_id))
        if self.has_plain_rows:
            key = subject_index_key(prefix, document_id)
            # The engine checks only values, and even this deletion writes the link into a key.
            self._engine.delete(key)
            self._erasure_marks.mark_row(key)

    def candidates(
        self, prefix: bytes, gaps: list[tuple[bytes, bytes]], after: bytes | None = None
    ) -> Iterator[DocumentId]:
        """Yield the ids in a prefix's durable rows. Unreadable ranges are added to ``gaps``.

        The ids are in the order of their records' keys, and follow the id ``after`` if it is given.
        """
        last = b"" if after is None else _entry_of(after)
        while True:
            if prefix in self.incomplete:
                gaps.append((SUBJECT_TRIE_PREFIX + prefix, SUBJECT_TRIE_PREFIX + prefix + b"\xff"))
            # An entry may move at any moment, even between these two reads. In this order, that
            # shows it twice rather than never.
            pages = [self._plain_page_after(prefix, last, gaps)] if self.has_plain_rows else []
            pages.append(self._trie(prefix).page_after(last, gaps))
            ends = [entries[-1] for entries, is_last in pages if not is_last]
            for entry in sorted({entry for entries, _ in pages for entry in entries}):
                if not ends or entry <= min(ends):
                    yield document_id_of(entry)
            if not ends:
                return
            last = min(ends)

    def _trie(self, prefix: bytes) -> IdTrie:
        return IdTrie(self._engine, SUBJECT_TRIE_PREFIX + prefix, self.drop_lost_row)

    # Lost rows (rule 5) ---------------------------------------------------------------------

    def drop_lost_row(self, key: bytes) -> None:
        # Nothing could reach the rows below it, or erase their entries.
        below = [row for row, _ in scan_prefix_skipping_corruption(self._engine, key)]
        for row in (key, *below):
            self._engine.delete(row)
        self._mark_incomplete(key[_PREFIX_IN_KEY])

    def _mark_incomplete(self, prefix: bytes) -> None:
        self._engine.put(INCOMPLETE_SUBJECT_PREFIX + prefix, b"")
        self.incomplete.add(prefix)
        self._rebuilding.discard(prefix)
        self._engine.on_check_needed()

    def start_rebuild(self) -> None:
        """Start completing the incomplete prefixes. Pass every record to ``reindex`` next."""
        self._rebuilding = set(self.incomplete)

    def reindex(self, document_id: bytes, encoded: bytes) -> None:
        """Restore the entries of a document's current record, which must be verified."""
        for subject_hash in subjects_in(attributes_of(encoded)):
            if (prefix := subject_hash[:SUBJECT_PREFIX_BYTES]) in self._rebuilding:
                self._add(prefix, document_id)

    def finish_rebuild(self) -> None:
        """Declare the prefixes complete. Their entries must be durable."""
        for prefix in self._rebuilding:
            self._engine.delete(INCOMPLETE_SUBJECT_PREFIX + prefix)
        self.incomplete -= self._rebuilding

    # Plain rows (rule 6) --------------------------------------------------------------------

    def _plain_page_after(
        self, prefix: bytes, after: bytes, gaps: list[tuple[bytes, bytes]]
    ) -> tuple[list[bytes], bool]:
        first = SUBJECT_INDEX_PREFIX + prefix
        rows, lost = self._engine.scan_skipping_corruption(
            first + after + b"\x00", prefix_end_key(first), _PLAIN_ROWS_PER_PAGE
        )
        gaps += lost
        return [key.removeprefix(first) for key, _ in rows], len(rows) < _PLAIN_ROWS_PER_PAGE

    def move_plain_rows(self, start: bytes, limit: int) -> bytes | None:
        """Move some rows from the key ``start`` on. Returns the next start, or None at the end."""
        stop = prefix_end_key(SUBJECT_INDEX_PREFIX)
        rows, _ = self._engine.scan_skipping_corruption(start, stop, limit)
        for key, _ in rows:
            if self._engine.get_including_uncommitted(key) is not None:
                self._add(key[_PREFIX_IN_KEY], document_id_of(key))
                self._engine.delete(key)
                self._erasure_marks.mark_row(key)
        return rows[-1][0] + b"\x00" if len(rows) == limit else None

    def check_for_plain_rows(self) -> None:
        """Stop looking for plain rows if none is durable. None may be pending."""
        stop = prefix_end_key(SUBJECT_INDEX_PREFIX)
        self.has_plain_rows = any(
            self._engine.scan_skipping_corruption(SUBJECT_INDEX_PREFIX, stop, 1)
        )


def _entry_of(document_id: bytes) -> bytes:
    return record_key(document_id)[1:]
