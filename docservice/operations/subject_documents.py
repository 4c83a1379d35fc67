"""Returns a subject's live documents in pages, so that an application can give a person their data.

Rules
-----
1. The store only names candidates (``kvnode.model.subject_lookup``). Each is read like any other
   document, from as many replicas as were searched, so that a delete on any of them counts.
2. The document that the read returns must itself have the subject and the tenant. A key may have
   been set again for someone else.
3. A result is *complete* only on its last page, and only if every page has searched and read every
   replica. The cursor carries what the earlier pages have missed.
4. If a read fails, a lower level is tried, and the result reports that level. A document is left
   out only if its partition is reported as unsearched. Otherwise the request fails.
5. A secret is listed without its content or its id, which stays out of the session and the cursor.
"""

import struct
from collections.abc import Container
from hashlib import blake2b
from itertools import batched
from typing import Final

import msgspec

from docservice.operations.documents import DocumentService
from docservice.outcomes import DocumentDeleted, DocumentNotFound, FoundDocument
from docservice.sessions.session import Session
from kvnode.errors import StoreError, Unavailable
from kvnode.model.attributes import decode_attributes
from kvnode.model.record import Create
from kvnode.model.subject_lookup import Coverage, SubjectCandidates, SubjectQuery
from kvnode.rpc.requests import attempt_deadline_s
from kvnode.runtime.ports import Clock
from kvnode.runtime.work import run_concurrently
from kvnode.store import DocumentStore, ReadOptions
from kvnode.topology.ids import (
    DocumentId,
    derive_tenant_id_xor_mask,
    is_secret_id,
    partition_of,
    xor_id_with_tenant_mask,
)

DOCUMENTS_PER_PAGE_DEFAULT: Final = 100
_CONCURRENT_READS_MAX: Final = 100
#: The id after which the next page starts, and the ``_Misses`` so far.
_CURSOR_FIELDS: Final = struct.Struct(">16s?I")
_CURSOR_CHECK_BYTES: Final = 8


class InvalidCursor(StoreError):
    """A cursor is not from an earlier page of the same subject."""

    code = "invalid-document"

    def __init__(self) -> None:
        super().__init__(
            "The cursor is not from a page of this subject; send it unchanged, or omit it to start "
            "at the first page"
        )


class SubjectPage(msgspec.Struct, frozen=True):
    """One page of a subject's live documents."""

    documents: list[tuple[DocumentId, FoundDocument]]
    #: None on the last page.
    cursor: str | None
    is_complete: bool
    #: The most partitions in which a page so far has missed a majority in some region.
    unsearched_partition_count: int
    #: How many candidates were read.
    read_count: int
    #: The waiting secrets, whose content is ciphertext.
    secrets: list[Create]
    #: The id of each recoverable document, and when it was deleted.
    recoverable: list[tuple[DocumentId, int]]


class _Misses(msgspec.Struct):
    """What the pages so far have not searched."""

    any_replica: bool = False
    partition_count: int = 0


class SubjectReader:
    """Reads the documents of any tenant's subjects."""

    def __init__(self, store: DocumentStore, clock: Clock) -> None:
        self._store = store
        self._now_s = clock.monotonic_s

    async def read_page(
        self,
        documents: DocumentService,
        subject_hash: bytes,
        cursor: str | None,
        limit: int,
        deadline_s: float,
        session: Session,
    ) -> SubjectPage:
        """Return at most ``limit`` documents. Raises InvalidCursor or another StoreError."""
        after, misses = (None, _Misses()) if cursor is None else _parse_cursor(cursor, subject_hash)
        stored_after = after and documents.switch_id_mask(after)
        query = SubjectQuery(
            documents.tenant, subject_hash, stored_after, limit, with_recoverable=True
        )
        candidates = await self._store.find_subject(query, deadline_s)
        coverage, stored_ids = bytearray(candidates.coverage), candidates.stored_ids
        found: list[tuple[DocumentId, FoundDocument]] = []
        secrets: list[Create] = []
        for batch in batched(stored_ids, _CONCURRENT_READS_MAX, strict=False):
            results = await run_concurrently(
                self._read(documents, stored_id, coverage, deadline_s, session)
                for stored_id in batch
            )
            for stored_id, result in zip(batch, results, strict=True):
                if isinstance(result, StoreError):
                    raise result
                if result is None or not _belongs_to(result, query):
                    continue
                if is_secret_id(stored_id):
                    secrets.append(result.stored_document)
                else:
                    found.append((DocumentId(documents.switch_id_mask(stored_id)), result))
        misses.any_replica |= candidates.may_be_hinted or min(coverage) < Coverage.ALL
        misses.partition_count = max(misses.partition_count, coverage.count(Coverage.PARTIAL))
        cursor = None
        if candidates.resume_after is not None:
            last_id = documents.switch_id_mask(candidates.resume_after)
            cursor = _format_cursor(last_id, misses, subject_hash)
        is_complete = cursor is None and not misses.any_replica
        recoverable = _list_recoverable(candidates, documents, dict(found))
        return SubjectPage(
            found,
            cursor,
            is_complete,
            misses.partition_count,
            len(stored_ids),
            secrets,
            recoverable,
        )

    async def _read(
        self,
        documents: DocumentService,
        stored_id: bytes,
        coverage: bytearray,
        deadline_s: float,
        session: Session,
    ) -> FoundDocument | StoreError | None:
        """Read a candidate, and lower its partition's ``coverage`` to the level that succeeded."""
        document_id = DocumentId(documents.switch_id_mask(stored_id))
        partition = partition_of(stored_id, len(coverage))
        searched = level = coverage[partition]
        session = Session() if is_secret_id(stored_id) else session
        while True:
            is_last = level == Coverage.PARTIAL
            until_s = deadline_s if is_last else attempt_deadline_s(self._now_s(), deadline_s)
            options = _read_options(level, documents.copies)
            try:
                return await documents.read(document_id, options, until_s, session)
            except DocumentNotFound, DocumentDeleted:
                return None
            except Unavailable as error:
                if is_last:
                    return None if searched == Coverage.PARTIAL else error.with_traceback(None)
            except StoreError as error:
                return error.with_traceback(None)
            level -= 1
            coverage[partition] = min(coverage[partition], level)


def _list_recoverable(
    candidates: SubjectCandidates, documents: DocumentService, live_ids: Container[bytes]
) -> list[tuple[DocumentId, int]]:
    """A stale replica may still have the deleted document of a key that has been set again."""
    return [
        (document_id, found.deleted_at_ms)
        for found in candidates.recoverable
        if (document_id := DocumentId(documents.switch_id_mask(found.stored_id))) not in live_ids
    ]


def _read_options(level: int, copies: int) -> ReadOptions:
    if level == Coverage.ALL:
        return ReadOptions(copies, sloppy=False, quorum_in_each_region=True, level="all")
    in_each_region = level == Coverage.MAJORITY
    return ReadOptions(copies // 2 + 1, False, in_each_region, level="quorum")


def _belongs_to(found: FoundDocument, query: SubjectQuery) -> bool:
    attributes = decode_attributes(found.stored_document.attributes)
    return attributes.belongs_to(query.tenant, query.subject_hash)


def _switch_secret_mask(document_id: bytes, subject_hash: bytes) -> bytes:
    """Hide the random bits of a secret's id for a cursor, or restore them (rule 5)."""
    if not is_secret_id(document_id):
        return document_id
    return xor_id_with_tenant_mask(document_id, derive_tenant_id_xor_mask(subject_hash, "cursor"))


def _format_cursor(last_id: bytes, misses: _Misses, subject_hash: bytes) -> str:
    fields = _CURSOR_FIELDS.pack(
        _switch_secret_mask(last_id, subject_hash), misses.any_replica, misses.partition_count
    )
    # Another subject's cursor would skip documents, and the result would still count as complete.
    check = blake2b(fields, key=subject_hash, digest_size=_CURSOR_CHECK_BYTES)
    return fields.hex() + check.hexdigest()


def _parse_cursor(cursor: str, subject_hash: bytes) -> tuple[bytes, _Misses]:
    try:
        last_id, *missed = _CURSOR_FIELDS.unpack(bytes.fromhex(cursor)[:-_CURSOR_CHECK_BYTES])
    except ValueError, struct.error:
        raise InvalidCursor from None
    last_id, misses = _switch_secret_mask(last_id, subject_hash), _Misses(*missed)
    if _format_cursor(last_id, misses, subject_hash) != cursor:
        raise InvalidCursor
    return last_id, misses
