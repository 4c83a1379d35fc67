"""Scans the input of ``stele load``, stores its documents, and reads each one back.

Rules
-----
1. All files are scanned before anything is stored, so invalid input is found first.
2. Every document is created with an idempotency key. Each batch is read back and compared right
   away. There is no need to wait for replication, because a node that lacks a document queries the
   other replicas.
3. A load keeps no state. After an interruption the user repeats the command, and the keys identify
   the documents that are already stored.
4. Creates use a strict quorum: only the document's own replicas count, not other nodes that store
   hints for them. Two strict quorums always share a replica, so a repeated create is recognised
   even if a node was down during the first create.
5. A document counts as stored if its key already has the same content, attributes and expiry time,
   however that document was created. A guessed media type may differ, for example if curl uploaded
   the file. Reads do not return subjects, so a document with subjects counts as stored only if the
   cluster recognises its create as a repeat.
6. A record is not stored if an earlier load has stored it under another key, because that load
   dropped some of its fields. The user must first delete the incomplete document.
7. The nodes apply a document's expiry time, so neither a retry nor this machine's clock can extend
   it.
8. A key whose document has expired is free, but a deleted key is not. A create requests that only
   after it has been rejected, because a create that may reuse a key needs an election.
9. An exported document is not stored if the cluster has its original, or the original's tombstone
   (``cluster.loading.originals``).
"""

import asyncio
import secrets
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from itertools import chain, cycle, groupby
from typing import Final

import msgspec

import docservice.client as stele
from cluster.concurrency import for_each_concurrently
from cluster.errors import EXIT_UNREACHABLE, CommandError, UsageError
from cluster.loading.documents import (
    SIZE_LIMIT_SETTING,
    UNKNOWN_TENANT,
    Document,
    DuplicateDocument,
    RejectedInput,
    RejectedInputs,
    SkippedInput,
    UnreadableFile,
)
from cluster.loading.files import InputFile, key_digest, read_deduplicated_documents
from cluster.loading.formats import InputOptions
from cluster.loading.keys import fetch_key_hashes, is_plain_key, protect_key
from cluster.loading.losses import ExportLosses
from cluster.loading.originals import original_id_of
from cluster.terminal import escape_control_characters
from docservice.client import Options
from kvnode.model.record import DEFAULT_CONTENT_BYTES_MAX
from kvnode.topology.ids import format_document_id, xor_id_with_tenant_mask

#: The number of concurrent requests. More would only queue in the nodes.
_CONCURRENT_REQUESTS: Final = 4
#: The number of documents per request.
_DOCUMENTS_PER_BATCH: Final = 200
#: A batch also ends once its content reaches this size.
_BATCH_TARGET_BYTES: Final = 1024 * 1024
#: Limits a batch's documents times the cluster's size limit. The higher that limit is, the fewer
#: operations a node runs at once, and a full batch could then outlast every attempt's timeout.
_BATCH_WORST_CASE_BYTES: Final = 32 * 1024 * 1024
#: The limits on the documents that are held in memory to sort them by tenant.
_SORTED_DOCUMENTS_MAX: Final = 50_000
_SORTED_TARGET_BYTES: Final = 32 * 1024 * 1024
_RETRY_DELAY_S: Final = 0.5
_ID_CHARS: Final = 36
#: Takes the place of a protected key for an original, which lacks the key of the input.
_NO_KEY: Final = "-"
#: How far this machine's clock may be behind those of the nodes.
_CLOCK_SKEW_TOLERANCE_S: Final = 60.0

#: Problem codes that reject a single document, with their messages. Other errors abort the load.
_REJECTION_MESSAGES: Final = {
    "deleted": (
        "this document was deleted and stays deleted; to store its content again, load it as "
        "JSON or CSV with a new idempotency_key"
    ),
    "key-reused": "the cluster has a different document with this key; use another key",
    "invalid-document": "the cluster rejects the document as invalid ({detail}); correct it",
    "content-too-large": f"the cluster rejects the document as too large ({SIZE_LIMIT_SETTING})",
}
#: The messages that replace those above for a document whose key is its file's name.
_NAMED_FILE_REJECTION_MESSAGES: Final = {
    "deleted": (
        "the document with this name was deleted and stays deleted; rename the file, or pass a new "
        "--prefix such as v2/"
    ),
    "key-reused": (
        "the cluster has a different document with this name, and documents never change; rename "
        "the file, or pass a new --prefix such as v2/"
    ),
}
_OTHER_SUBJECTS_MESSAGE: Final = (
    "the cluster has this content under the same key, but perhaps without these subjects; use "
    "another key, or pass --ignore subjects to accept that document"
)
_CHANGED_ORIGINAL_MESSAGE: Final = (
    "the cluster has the exported document as {id}, but {difference}; to store this one too, load "
    "it as JSON or CSV with a new idempotency_key"
)
#: The messages, by problem code, for a document that was stored but cannot be read back.
_READ_BACK_ERROR_MESSAGES: Final = {
    "not-found": "not found",
    "deleted": "deleted in the meantime",
}

Clients = Sequence[stele.AsyncClient]
_FoundByKey = Mapping[str, stele.Document | stele.SteleError]


class LoadError(CommandError):
    """The load cannot continue. The message gives the reason, with no final period."""


def _new_unsampled_traceparent() -> str:
    return f"00-{secrets.token_hex(16)}-{secrets.token_hex(8)}-00"


def create_clients(urls: Sequence[str], options: Options) -> Clients:
    """Return one client for each URL. Raises UsageError.

    Each client prefers a different node, and fails over to the others. A single client would send
    all requests to the fastest node, where they would queue. The requests are never traced, because
    a trace would have the ids of plain keys (``cluster.loading.keys``).
    """
    options = options | {"traceparent": _new_unsampled_traceparent}
    try:
        return [
            stele.AsyncClient({url: [url] for url in (*urls[first:], *urls[:first])}, **options)
            for first in range(len(urls))
        ]
    except (TypeError, ValueError) as error:
        raise UsageError(f"--url: {error}.") from error


@dataclass
class InputFileScanner:
    """Scans the input files, and counts their documents, duplicates and rejections."""

    input_files: Sequence[InputFile]
    options: InputOptions
    on_skipped_input: Callable[[str], None]
    _first_occurrence_by_key: dict[bytes, bytes] = field(default_factory=dict)
    document_count: int = 0
    #: The number of documents that equal an earlier one.
    duplicate_count: int = 0
    rejections: RejectedInputs = field(default_factory=RejectedInputs)
    #: The number of rejections that concern a whole file, or the rest of one.
    unreadable_file_count: int = 0
    #: The key of the first document, to show as an example.
    first_key: str = ""
    #: The number of documents by the tenant that they name, which is "" if they name none.
    count_by_tenant: Counter[str] = field(default_factory=Counter)
    #: The number of documents with subjects, by their tenant and the key id of their hashes.
    count_with_subjects: Counter[tuple[str, str]] = field(default_factory=Counter)
    #: The tenants that are named by documents with the id of an original.
    tenants_with_originals: set[str] = field(default_factory=set)
    losses: ExportLosses = field(default_factory=ExportLosses)

    def read_and_count_documents(self) -> Iterator[Document]:
        """Yield each document, count duplicates and rejections, and report skipped input."""
        for item in read_deduplicated_documents(
            self.input_files, self.options, self._first_occurrence_by_key
        ):
            match item:
                case Document():
                    self.document_count += 1
                    self.first_key = self.first_key or item.idempotency_key
                    self.count_by_tenant[_tenant_of(item)] += 1
                    if item.all_subjects:
                        self.count_with_subjects[_tenant_of(item), item.subject_key_id] += 1
                    if original_id_of(item):
                        self.tenants_with_originals.add(_tenant_of(item))
                    self.losses.count(item)
                    yield item
                case DuplicateDocument():
                    self.duplicate_count += 1
                case RejectedInput():
                    self.rejections.add(item)
                    self.unreadable_file_count += isinstance(item, UnreadableFile)
                case SkippedInput():
                    description = escape_control_characters(item.description)
                    self.on_skipped_input(f"skipped {item.position}: {description}")

    def reread_documents(self) -> Iterator[Document]:
        """Read the files again, and yield the same documents as the first pass.

        Raises LoadError at the end if the files have changed, so that documents are missing.
        """
        count = 0
        for item in self.reread_with_duplicates():
            if not isinstance(item, Document):
                continue
            count += 1
            old_key = item.key_of_incomplete_copy
            if old_key and key_digest(old_key, item.tenant) in self._first_occurrence_by_key:
                # Another record of this load has that key, so the key is no sign of an old load.
                yield msgspec.structs.replace(item, key_of_incomplete_copy="")
            else:
                yield item
        if count != self.document_count:
            raise LoadError("the input changed while it was being loaded")

    def reread_with_duplicates(self) -> Iterator[Document | DuplicateDocument]:
        """Read the files again, and yield their documents and duplicates."""
        items = read_deduplicated_documents(
            self.input_files, self.options, self._first_occurrence_by_key
        )
        return (item for item in items if isinstance(item, Document | DuplicateDocument))


@dataclass
class Loader:
    """Creates documents, reads them back, and counts the results."""

    #: The consistency level for creates.
    consistency: stele.How
    #: How long a read is retried while a document is missing.
    retry_timeout_s: float
    #: The cluster's size limit for a document.
    content_bytes_max: int = DEFAULT_CONTENT_BYTES_MAX
    #: Whether an expired key is reused at the default level, which needs every region.
    reuses_keys_in_each_region: bool = False
    created_count: int = 0
    already_stored_count: int = 0
    verified_count: int = 0
    #: Documents whose TTL has passed, before or during this load.
    expired_count: int = 0
    #: Documents that the cluster rejects permanently.
    rejections: RejectedInputs = field(default_factory=RejectedInputs)
    #: Documents that were stored, but could not be read back with the same content.
    read_back_failures: RejectedInputs = field(default_factory=RejectedInputs)
    #: Documents that were stored without their hashed subjects, which no erasure would match.
    subjects_lost_count: int = 0
    #: By tenant, the id of the key with which the cluster hashes subjects.
    subject_key_ids: dict[str, str] = field(default_factory=dict)
    #: By the tenant that documents name, the mask of the ids of the tenant that gets them.
    id_masks: dict[str, int] = field(default_factory=dict)
    #: By the digest of its key in the input, a stored document's id followed by any protected key.
    _id_by_key_digest: dict[bytes, str] = field(default_factory=dict)

    async def fetch_subject_key_id(self, clients: Clients, tenant: str) -> str:
        """Fetch and keep the id of the key with which a tenant's subjects are hashed."""
        async with clients[0] as client:
            try:
                response = await fetch_key_hashes(client, [])
            except stele.SteleError as error:
                raise self._to_load_error(error) from error
        self.subject_key_ids[tenant] = response.subject_key_id
        return response.subject_key_id

    async def store(
        self, clients: Clients, documents: Iterable[Document], advance: Callable[[int], None]
    ) -> None:
        """Store one tenant's documents in batches, using its clients in turn, then close them.

        Raises LoadError.
        """
        rotation = cycle(clients)
        count_max = min(_DOCUMENTS_PER_BATCH, _BATCH_WORST_CASE_BYTES // self.content_bytes_max)

        async def store(batch: Sequence[Document]) -> None:
            await self._store_batch(next(rotation), batch)
            advance(len(batch))

        async with AsyncExitStack() as opened:
            for client in clients:
                await opened.enter_async_context(client)
            batches = _batches(documents, count_max, _BATCH_TARGET_BYTES)
            await for_each_concurrently(store, batches, _CONCURRENT_REQUESTS)

    def reject_tenant(self, tenant: str, documents: Iterable[Document]) -> None:
        """Reject documents whose tenant is unknown, or does not exist in this cluster."""
        reason = (
            f"the document belongs to the tenant {tenant}, but only a secure cluster has tenants; "
            "to let every client read it, pass --ignore tenant"
        )
        if tenant == UNKNOWN_TENANT:
            reason = (
                "the document's tenant is unknown; replace the ? with the tenant's name, or pass "
                "--tenant '' to give such documents to the default tenant"
            )
        for document in documents:
            self.rejections.add(RejectedInput(document.position, reason))

    async def _create(
        self, client: stele.AsyncClient, batch: Sequence[Document]
    ) -> list[stele.CreatedDocument | stele.SteleError]:
        """Create documents, also under keys that have expired. Returns a result for each."""
        new_documents = [
            stele.NewDocument(
                document.content,
                document.full_ttl_seconds,
                document.stored_key,
                attributes=document.attributes,
                expires_at_ms=document.expires_at_ms,
                subjects=document.subjects or None,
                subject_hashes=None if self._loses_subjects(document) else document.subject_hashes,
                subject_key_id=document.subject_key_id or None,
            )
            for document in batch
        ]
        results = await client.create_many(new_documents, concurrency=1, how=self.consistency)
        retries = {
            at: msgspec.structs.replace(new_documents[at], reuse_expired_key=True)
            for at, result in enumerate(results)
            if _api_error_code(result) in ("key-reused", "deleted")
        }
        how = stele.How(sloppy=False) if self.reuses_keys_in_each_region else self.consistency
        retried = await client.create_many(retries.values(), concurrency=1, how=how)
        for at, result in zip(retries, retried, strict=True):
            results[at] = result
        return results

    def _loses_subjects(self, document: Document) -> bool:
        return document.subject_key_id not in ("", self.subject_key_ids.get(_tenant_of(document)))

    async def _store_batch(self, client: stele.AsyncClient, batch: Sequence[Document]) -> None:
        batch = await self._choose_keys(client, await self._without_originals(client, batch))
        results = await self._create(client, batch)
        stored: dict[str, tuple[Document, stele.CreatedDocument]] = {}
        conflicts: list[tuple[Document, stele.SteleError]] = []
        for document, result in zip(batch, results, strict=True):
            if isinstance(result, stele.SteleError):
                if _api_error_code(result) == "key-reused":
                    conflicts.append((document, result))
                else:
                    self._count_rejection(document, result)
                continue
            stored[result.id] = document, result
            self._id_by_key_digest[_key_digest_of(document)] = result.id + document.protected_key
            self.subjects_lost_count += self._loses_subjects(document)
            self.already_stored_count += result.replayed
            self.created_count += not result.replayed
        for document_id, found in (await self._read_back(client, [*stored])).items():
            self._verify_read_back(*stored[document_id], found)
        await self._resolve_conflicts(client, conflicts)

    async def _without_originals(
        self, client: stele.AsyncClient, batch: Sequence[Document]
    ) -> Sequence[Document]:
        """Count the documents whose originals the cluster knows, and return the others (rule 9)."""
        ids = [*map(self._id_to_read_original, batch)]
        wanted = [*filter(None, ids)]
        if not wanted:
            return batch
        results = await client.get_many(wanted, concurrency=1, how=self.consistency)
        found, remaining = self._live_or_deleted(wanted, results), []
        # An earlier load may have stored a copy, which stays valid after the original's delete.
        deleted = [
            document
            for document, original_id in zip(batch, ids, strict=True)
            if isinstance(found.get(original_id), stele.SteleError)
        ]
        copies = await self._find_by_key(client, [item.idempotency_key for item in deleted])
        for document, original_id in zip(batch, ids, strict=True):
            original = found.get(original_id)
            if original is None or _first_live(copies, [document.idempotency_key]):
                remaining.append(document)
            elif isinstance(original, stele.SteleError):
                self._count_rejection(document, original)
            elif document.is_named_file:
                # The user wants the file under its name, which the original does not have.
                remaining.append(document)
            elif difference := _difference_from_original(document, original):
                reason = _CHANGED_ORIGINAL_MESSAGE.format(id=original.id, difference=difference)
                self.rejections.add(RejectedInput(document.position, reason))
            else:
                self._count_as_already_stored(document, original.id + _NO_KEY)
        return remaining

    def _id_to_read_original(self, document: Document) -> str:
        """Return the id under which the document's tenant would find the original, or ""."""
        if (stored_id := original_id_of(document)) is None:
            return ""
        mask = self.id_masks.get(_tenant_of(document), 0)
        return format_document_id(xor_id_with_tenant_mask(stored_id, mask))

    def _count_as_already_stored(self, document: Document, id_and_key: str) -> None:
        self._id_by_key_digest[_key_digest_of(document)] = id_and_key
        self.already_stored_count += 1
        self.verified_count += 1

    async def _find_by_key(self, client: stele.AsyncClient, keys: Sequence[str]) -> _FoundByKey:
        """Return each key's live document, or its error if it was deleted. Raises LoadError."""
        results = (
            await client.get_many(keys=keys, concurrency=1, how=self.consistency) if keys else []
        )
        return self._live_or_deleted(keys, results)

    def _live_or_deleted(
        self, names: Sequence[str], results: Sequence[stele.Document | stele.SteleError]
    ) -> _FoundByKey:
        """Return the results of reads by their key or id, except "not found". Raises LoadError."""
        found = {}
        for name, result in zip(names, results, strict=True):
            if isinstance(result, stele.Document) or _api_error_code(result) == "deleted":
                found[name] = result
            elif _api_error_code(result) != "not-found":
                raise self._to_load_error(result)
        return found

    async def _protect_keys(
        self, client: stele.AsyncClient, batch: Sequence[Document]
    ) -> dict[str, str]:
        """Return the protected form of each plain key. Raises LoadError."""
        keys = [
            key
            for document in batch
            for key in (document.idempotency_key, document.key_of_incomplete_copy)
            if is_plain_key(key, document.content_as_bytes)
        ]
        if not keys:
            return {}
        try:
            response = await fetch_key_hashes(client, keys)
        except stele.SteleError as error:
            raise self._to_load_error(error) from error
        hashed = zip(keys, response.hashes, strict=True)
        return {key: protect_key(key, keyed_hash) for key, keyed_hash in hashed}

    async def _choose_keys(
        self, client: stele.AsyncClient, batch: Sequence[Document]
    ) -> list[Document]:
        """Return the documents to create, each with the key that an earlier load may have used.

        Documents are rejected if an earlier load has stored an incomplete copy, or has stored them
        under a plain key that was deleted since.
        """
        protected = await self._protect_keys(client, batch)

        def forms(*keys: str) -> list[str]:
            return [form for key in keys for form in (key, protected.get(key)) if form]

        wanted = {*protected}
        for document in batch:
            if document.key_of_incomplete_copy:
                wanted.update(forms(document.key_of_incomplete_copy, document.idempotency_key))
        found, remaining = await self._find_by_key(client, sorted(wanted)), []
        for document in batch:
            key = document.idempotency_key
            incomplete = _first_live(found, forms(document.key_of_incomplete_copy))
            if incomplete and not _first_live(found, forms(key)):
                reason = (
                    "an earlier load stored this content without its key, TTL, attributes or "
                    f"subjects; delete that document with `stele rm {incomplete.id}`. To keep "
                    "both, load the output of --dry-run"
                )
                self.rejections.add(RejectedInput(document.position, reason))
            elif key not in protected or isinstance(earlier := found.get(key), stele.Document):
                remaining.append(document)
            elif earlier is None:
                remaining.append(msgspec.structs.replace(document, protected_key=protected[key]))
            else:
                self._count_rejection(document, earlier)
        return remaining

    async def _resolve_conflicts(
        self, client: stele.AsyncClient, conflicts: Sequence[tuple[Document, stele.SteleError]]
    ) -> None:
        """Count the documents whose keys are taken: as stored if the key has an equal document."""
        found = await self._find_by_key(client, [item.stored_key for item, _ in conflicts])
        for document, error in conflicts:
            stored = found.get(document.stored_key)
            if not isinstance(stored, stele.Document) or not _is_stored_as(document, stored):
                self._count_rejection(document, error)
            elif document.all_subjects:
                self.rejections.add(RejectedInput(document.position, _OTHER_SUBJECTS_MESSAGE))
            else:
                self._count_as_already_stored(document, stored.id + document.protected_key)

    async def _read_back(
        self, client: stele.AsyncClient, ids: list[str]
    ) -> dict[str, stele.Document | stele.SteleError]:
        """Read back documents that were just stored.

        A missing document is requested again, because its replicas may be restarting.
        """
        deadline_s = time.monotonic() + self.retry_timeout_s
        results: dict[str, stele.Document | stele.SteleError] = {}
        while ids:
            results |= zip(ids, await client.get_many(ids, concurrency=1), strict=True)
            ids = [
                document_id
                for document_id in ids
                if _api_error_code(results[document_id]) == "not-found"
            ]
            if time.monotonic() > deadline_s:
                break
            if ids:
                await asyncio.sleep(_RETRY_DELAY_S)
        return results

    def _count_rejection(self, document: Document, error: stele.SteleError) -> None:
        if isinstance(error, stele.Deleted) and _may_have_expired(document, error):
            self.expired_count += 1
        elif reason := _REJECTION_MESSAGES.get(_api_error_code(error)):
            if document.is_named_file:
                reason = _NAMED_FILE_REJECTION_MESSAGES.get(_api_error_code(error), reason)
            if isinstance(error, stele.InvalidDocument):
                reason = reason.format(detail=error.problem.detail)
            self.rejections.add(RejectedInput(document.position, reason))
        else:
            raise self._to_load_error(error)

    def _verify_read_back(
        self,
        document: Document,
        created: stele.CreatedDocument,
        result: stele.Document | stele.SteleError,
    ) -> None:
        if isinstance(result, stele.Document):
            if result.data != document.content_as_bytes:
                problem = "the content differs"
            elif differing := document.differing_attributes(result.attributes):
                problem = f"the {differing[0].replace('_', ' ')} differs"
            else:
                self.verified_count += 1
                return
        elif _api_error_code(result) not in _READ_BACK_ERROR_MESSAGES:
            raise self._to_load_error(result)
        else:
            expires_at = created.delete_at
            if (
                expires_at is not None
                and expires_at.timestamp() <= time.time() + _CLOCK_SKEW_TOLERANCE_S
            ):
                self.expired_count += 1
                return
            problem = _READ_BACK_ERROR_MESSAGES[_api_error_code(result)]
        self.read_back_failures.add(
            RejectedInput(document.position, f"{created.id} read back: {problem}")
        )

    def id_for_key(self, idempotency_key: str, tenant: str | None = None) -> str | None:
        """Return the id of the document that was stored with this key and tenant, if any."""
        stored = self._id_by_key_digest.get(key_digest(idempotency_key, tenant))
        return stored and stored[:_ID_CHARS]

    def stored_key_for(self, idempotency_key: str, tenant: str | None) -> str | None:
        """Return the key that the cluster has for a key of the input, or None for an original."""
        stored = self._id_by_key_digest.get(key_digest(idempotency_key, tenant), "")
        key = stored[_ID_CHARS:]
        return None if key == _NO_KEY else key or idempotency_key

    def _to_load_error(self, error: stele.SteleError) -> LoadError:
        if isinstance(error, stele.NoAnswer):
            message = f"no node has responded for {self.retry_timeout_s:g} s ({error})"
            return LoadError(message, EXIT_UNREACHABLE)
        if isinstance(error, stele.ProblemError):
            return LoadError(error.problem.detail or error.problem.title)
        return LoadError(str(error))


def group_by_tenant(documents: Iterable[Document]) -> Iterator[tuple[str, Iterator[Document]]]:
    """Group documents by the tenant that they name. In a large input, a tenant has many groups."""
    chunks = _batches(documents, _SORTED_DOCUMENTS_MAX, _SORTED_TARGET_BYTES)
    return groupby(
        chain.from_iterable(sorted(chunk, key=_tenant_of) for chunk in chunks), _tenant_of
    )


def _tenant_of(document: Document) -> str:
    return document.tenant or ""


def _key_digest_of(document: Document) -> bytes:
    return key_digest(document.idempotency_key, document.tenant)


def _first_live(found: _FoundByKey, keys: Iterable[str]) -> stele.Document | None:
    return next((item for key in keys if isinstance(item := found.get(key), stele.Document)), None)


def _may_have_expired(document: Document, error: stele.Deleted) -> bool:
    """Return whether a document's expiry time has passed, or an earlier load's TTL may have."""
    if document.expires_at_ms is None:
        return document.ttl_seconds is not None and error.cause in ("expired", "unknown")
    return document.expires_at_ms / 1000 <= time.time() + _CLOCK_SKEW_TOLERANCE_S


def _is_stored_as(document: Document, stored: stele.Document) -> bool:
    """Return whether a live document has the same content, attributes and expiry time."""
    if stored.delete_at is None:
        has_same_expiry = document.expires_at_ms is None and document.ttl_seconds is None
    else:
        has_same_expiry = document.expires_at_ms == round(1000 * stored.delete_at.timestamp())
    differing = document.differing_attributes(stored.attributes)
    has_same_attributes = not differing or (
        document.has_guessed_media_type and differing == ["media_type"]
    )
    return has_same_expiry and has_same_attributes and stored.data == document.content_as_bytes


def _difference_from_original(document: Document, original: stele.Document) -> str:
    """Return how the input has been changed since the export of a live document, or ""."""
    if original.data != document.content_as_bytes:
        return "with other content"
    if document.subjects:
        # Only the hashes are from the export, and a read returns no subjects to compare.
        return "perhaps without these subjects"
    # Text files and the exports of release 0.2 have no tenant, and no exact expiry time either.
    if document.tenant is not None and not _is_stored_as(document, original):
        return "with other attributes or another expiry time"
    return ""


def _batches(
    documents: Iterable[Document], count_max: int, target_bytes: int
) -> Iterator[list[Document]]:
    batch: list[Document] = []
    size = 0
    for document in documents:
        batch.append(document)
        size += len(document.content_as_bytes)
        if len(batch) == count_max or size >= target_bytes:
            yield batch
            batch, size = [], 0
    if batch:
        yield batch


def _api_error_code(result: object) -> str:
    return result.problem.code if isinstance(result, stele.ProblemError) else ""
