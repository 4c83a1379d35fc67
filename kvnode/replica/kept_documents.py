"""``KeptDocuments`` has what a replica needs to serve the repeat of a take.

A take is *repeatable* if it has a *claim*: the hash of its caller's nonce. Attempts with the same
claim are one take (``kvnode.replica.reservations``, rule 7). A replica keeps the record from
the reservation on, because any message may bring the tombstone that erases the stored record.

Rules
-----
1. Everything here is in memory only. Losing an entry can make a repeat fail, and nothing else.
2. An entry lasts for REPEAT_WINDOW_S from the latest take that found the document live. A repeat
   does not extend that.
3. The entries count toward ``http.memory_bytes_max``, and use at most an eighth of it. Large
   records get half of that, so that they cannot crowd out logins. A take that finds no space still
   succeeds, but cannot be repeated.
4. An erasure drops the entries of its documents after it has erased their records, and before it
   reports anything. So does a search for a subject, after which an erasure may end without an
   order. An entry is therefore never counted as a document, and never delays a receipt.
5. An entry starts only while the replica has no tombstone, and a vote for a take without a claim
   drops it. So an entry shows for which claim the replica has voted, or that it has not voted yet.
6. A key's entry is for one of its documents, so it needs a live record. It ends when a take of
   another document reserves the key or gets the vote.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Callable
from typing import Final

from msgspec import Struct

from kvnode.capacity.capacity import UNCOUNTED_RECORD_BYTES_MAX, Capacity
from kvnode.model.attributes import StoredAttributes, decode_attributes
from kvnode.model.codec import decode_without_verifying
from kvnode.model.record import Record
from kvnode.model.repeats import names_same_document
from kvnode.topology.ids import is_derived_from_key

#: Longer than the clients' default deadline.
REPEAT_WINDOW_S: Final = 15.0
_SHARE_OF_MEMORY: Final = 1 / 8
#: The memory of an entry without its record.
_OVERHEAD_BYTES: Final = 512
_EVICTION_INTERVAL_S: Final = 1.0
#: How many attempts can wait for a vote. A further one displaces the oldest.
_ATTEMPTS_MAX: Final = 128


class KeptDocument(Struct):
    """The repeatable takes of one document on one replica."""

    #: The live record, or None if this replica has missed the create.
    record: bytes | None
    #: The claim of each attempt that has not been released, by its token, oldest first.
    claims: dict[bytes, bytes]
    expires_at_s: float
    size_bytes: int
    #: The claim for which this replica has voted; empty if it has not voted (rule 5).
    voted_claim: bytes = b""
    #: A key's record, decoded (rule 6). None for any other id, which has only one document.
    of_key: Record | None = None

    def is_for(self, encoded: bytes) -> bool:
        """Return whether a record or a tombstone is that of this entry's document."""
        kept = self.of_key
        return kept is None or names_same_document(kept, decode_without_verifying(encoded))

    def add_attempt(self, token: bytes, claim: bytes) -> None:
        self.claims[token] = claim
        if len(self.claims) > _ATTEMPTS_MAX:
            del self.claims[next(iter(self.claims))]


class KeptDocuments:
    """The documents of recent repeatable takes."""

    def __init__(self, now_s: Callable[[], float]) -> None:
        self._now_s = now_s
        #: By document id, oldest first. It may have expired entries, which ``get`` leaves out.
        self.entries: OrderedDict[bytes, KeptDocument] = OrderedDict()
        self.size_bytes = 0
        #: The process's memory. Nothing is kept until this is set.
        self.capacity: Capacity | None = None
        self._is_eviction_scheduled = False

    def get(self, document_id: bytes) -> KeptDocument | None:
        kept = self.entries.get(document_id)
        return kept if kept is not None and self._now_s() < kept.expires_at_s else None

    def keep(self, document_id: bytes, claim: bytes, token: bytes, record: bytes | None) -> None:
        """Start or renew a live document's entry, if there is space (rule 3)."""
        claims, has_key = {token: claim}, is_derived_from_key(document_id)
        if (earlier := self.entries.get(document_id)) is not None:
            if record is None or earlier.is_for(record):
                earlier.add_attempt(token, claim)
                claims = earlier.claims
            self.drop(document_id)
        capacity, size_bytes = self.capacity, _OVERHEAD_BYTES + len(record or b"")
        if capacity is None or not self._has_space(capacity, size_bytes):
            return
        kept = KeptDocument(record, claims, self._now_s() + REPEAT_WINDOW_S, size_bytes)
        if has_key:
            if record is None:
                return
            kept.of_key = decode_without_verifying(record).without_content()
        self.entries[document_id] = kept
        self.size_bytes += size_bytes
        capacity.count_memory(size_bytes)
        if not self._is_eviction_scheduled:
            self._evict_periodically()

    def drop(self, document_id: bytes) -> None:
        if (kept := self.entries.pop(document_id, None)) is not None:
            assert self.capacity is not None
            self.size_bytes -= kept.size_bytes
            self.capacity.release_memory(kept.size_bytes)

    def drop_matching(
        self,
        subject_prefix: bytes,
        concerns: Callable[[StoredAttributes], bool],
        created_until_ms: int | None = None,
    ) -> None:
        """Drop the documents of a subject, or of a tenant if the prefix is empty (rule 4)."""
        # A record contains its subjects' hashes, so most records need not be decoded.
        candidates = [
            (document_id, record)
            for document_id, kept in self.entries.items()
            if (record := kept.record) is not None and subject_prefix in record
        ]
        for document_id, record in candidates:
            create = decode_without_verifying(record).create
            assert create is not None
            is_early = created_until_ms is None or create.created_at_ms <= created_until_ms
            if is_early and concerns(decode_attributes(create.attributes)):
                self.drop(document_id)

    def _has_space(self, capacity: Capacity, size_bytes: int) -> bool:
        limit = capacity.reserved_bytes_max * _SHARE_OF_MEMORY
        if size_bytes <= UNCOUNTED_RECORD_BYTES_MAX:
            return self.size_bytes + size_bytes <= limit and not capacity.is_memory_exhausted
        return self.size_bytes + size_bytes <= limit / 2 and capacity.has_free_memory(size_bytes)

    def _evict_periodically(self) -> None:
        entries = self.entries
        while entries and self.get(oldest := next(iter(entries))) is None:
            self.drop(oldest)
        self._is_eviction_scheduled = bool(entries)
        if entries:
            asyncio.get_running_loop().call_later(_EVICTION_INTERVAL_S, self._evict_periodically)
