"""``CopyIndex`` finds a subject's hints or quarantined copies without reading all the others.

The index is kept in memory, and is built by the scan that counts these rows at each start. It
therefore needs no rows of its own, which an earlier release would leave outdated.

Rules
-----
1. An entry is only a candidate, because it has just a prefix of the subject's hash.
2. An unreadable record may name any subject, so it is a candidate for all of them.
3. A node may have millions of hints, so entries are packed into shards, at 19 bytes each. A shard
   depends on the id too, so that removal stays cheap if one subject has all the entries.
"""

from collections import defaultdict
from collections.abc import Iterator
from typing import Final

from kvnode.errors import StoreError
from kvnode.model.attributes import subjects_in
from kvnode.model.codec import attributes_of, verify
from kvnode.model.subjects import SUBJECT_PREFIX_BYTES
from kvnode.topology.ids import DOCUMENT_ID_BYTES, DocumentId

#: The prefix of an unreadable record (rule 2).
ANY_SUBJECT: Final = bytes(SUBJECT_PREFIX_BYTES)
_ENTRY_BYTES: Final = SUBJECT_PREFIX_BYTES + DOCUMENT_ID_BYTES
_SHARDS_PER_PREFIX: Final = 64


def subject_prefixes(document_id: bytes, encoded: bytes) -> list[bytes]:
    """Return the prefixes under which a record is indexed. It need not have been verified."""
    try:
        verify(document_id, encoded)
    except StoreError:
        return [ANY_SUBJECT]
    return [hashed[:SUBJECT_PREFIX_BYTES] for hashed in subjects_in(attributes_of(encoded))]


class CopyIndex:
    """A multiset of pairs of a subject's prefix and a document id."""

    def __init__(self) -> None:
        #: By the first byte of the prefix, and then by a part of the id.
        self._shards: defaultdict[int, dict[int, bytearray]] = defaultdict(dict)

    def add(self, document_id: bytes, encoded: bytes) -> None:
        number = document_id[-1] % _SHARDS_PER_PREFIX
        for prefix in subject_prefixes(document_id, encoded):
            self._shards[prefix[0]].setdefault(number, bytearray()).extend(prefix + document_id)

    def remove(self, document_id: bytes, encoded: bytes) -> None:
        """Undo one ``add``. If the record has become corrupt since, its entries stay (rule 1)."""
        number = document_id[-1] % _SHARDS_PER_PREFIX
        for prefix in subject_prefixes(document_id, encoded):
            shard = self._shards[prefix[0]].get(number, bytearray())
            if (start := next(_entries(shard, prefix + document_id), None)) is not None:
                del shard[start : start + _ENTRY_BYTES]
                if not shard:
                    del self._shards[prefix[0]][number]

    def candidates(self, prefix: bytes) -> Iterator[DocumentId]:
        """Yield the ids that may name a subject. The index may change between two ids."""
        for wanted in dict.fromkeys((prefix, ANY_SUBJECT)):
            entries = b"".join(self._shards[wanted[0]].values())
            for start in _entries(entries, wanted):
                yield DocumentId(entries[start + SUBJECT_PREFIX_BYTES : start + _ENTRY_BYTES])


def _entries(shard: bytes | bytearray, beginning: bytes) -> Iterator[int]:
    """Yield the offsets of the entries that start with some bytes."""
    offset = -1
    while (offset := shard.find(beginning, offset + 1)) >= 0:
        if offset % _ENTRY_BYTES == 0:
            yield offset
