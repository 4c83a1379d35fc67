"""``Creates`` stores a tenant's new documents, in batches.

A *keyed* create has an idempotency key, and a *replay* is a keyed create that repeats an earlier
one.

Rules
-----
1. The service generates each document's id. Without an idempotency key, the id consists of the time
   and random bits. The service picks an id in a partition that this process stores, which saves a
   network hop. With a key, the id is derived from the key, so that a retry on any node in any
   region finds the same record.
2. A keyed create returns the stored record, which may come from an earlier request.
3. Every acknowledged create is logged (``docservice.events``), except a replay.
4. A keyed create is not acknowledged if the client's session supersedes its document. The replicas
   that accepted it were stale, so a tombstone or a later generation will replace the document. The
   exception is a state that the cluster has lost (``docservice.sessions.loss``).
"""

from collections.abc import Sequence
from functools import lru_cache, partial
from itertools import chain
from operator import itemgetter
from typing import Final

import msgspec

from docservice.creation import (
    NewDocument,
    PreparedDocument,
    prepare_document,
    select_record_builder,
)
from docservice.events import DocumentEventLogger, GetLogFields
from docservice.operations.late_creates import create_unless_late
from docservice.outcomes import ContentTooLarge, CreateSuccess, DocumentDeleted, UnknownHome
from docservice.sessions.judge import CHECK_LOSS, DELETED, QUORUM, WRITE
from docservice.sessions.loss import LossCheck
from docservice.sessions.rules import SessionRules
from docservice.sessions.session import (
    Session,
    SessionEntry,
)
from docservice.tenants import TenantStore
from kvnode.errors import IdempotencyKeyDeleted, StoreError, Unavailable, WriteTimeout
from kvnode.key_rules import ended_record_of
from kvnode.model.endings import Cause, Ending
from kvnode.model.record import (
    Create,
)
from kvnode.runtime.ports import Clock, Entropy
from kvnode.runtime.waits import ClientWait
from kvnode.runtime.work import run_concurrently
from kvnode.store import (
    BATCH_BYTES_MAX,
    EncodedRecords,
    ResultCallback,
    UniformWriteResults,
    WriteOptions,
    WriteResult,
    WriteResultOrError,
)
from kvnode.topology.ids import (
    UUID7_RANDOM_BYTES,
    DocumentId,
    partition_of_id_tail,
)
from kvnode.topology.settings import ClusterSettings

#: A document to create, with its request's session and log fields.
_CreateBatchItem = tuple[PreparedDocument, Session, GetLogFields]
_document_of_batch_item: Final = itemgetter(0)
#: Requests use only a few different write options.
_CACHED_WRITE_OPTIONS_MAX: Final = 256


class Creates:
    """Creates the documents of one tenant."""

    def __init__(
        self,
        store: TenantStore,
        settings: ClusterSettings,
        sessions: SessionRules,
        clock: Clock,
        entropy: Entropy,
        events: DocumentEventLogger | None,
    ) -> None:
        self._store, self._sessions, self._events = store, sessions, events
        self._now_ms, self._entropy = clock.now_ms, entropy
        self._partitions = settings.replication.partitions
        self._content_bytes_max = settings.documents.content_bytes_max
        #: May be empty in the in-memory server for tests, which then accepts any home.
        self._regions = settings.current_regions
        self._build_records = select_record_builder()
        self._loss_check = LossCheck(store, settings, sessions, clock)
        self._create_unless_late = partial(create_unless_late, self._create_batch, clock.now_ms)

    def create(
        self,
        new: NewDocument,
        options: WriteOptions,
        deadline_s: float,
        session: Session,
        get_log_fields: GetLogFields,
        done: ResultCallback[CreateSuccess | StoreError],
        wait: ClientWait | None = None,
    ) -> None:
        """Create a document, and pass the result or the error to the callback ``done``.

        The store may batch the write with others. After ContentTooLarge, IdempotencyKeyReused or
        IdempotencyKeyDeleted, nothing was written. After WriteTimeout, the document may or may not
        be stored.

        Args:
            session: The client's session, in which the new document is recorded.
            wait: For a document with subjects (``docservice.operations.late_creates``).
        """
        stored_id = None
        if new.attributes.home is not None and (unknown := self._check_home(new)):
            done(unknown)
            return
        try:
            prepared = prepare_document(new, self._entropy, self._store.recorded_tenant)
        except Unavailable as error:
            done(error)
            return
        size = len(prepared.content) + len(prepared.attributes)
        # Most creates cannot fail the check, and are spared the call.
        if new.key is not None or size > self._content_bytes_max:
            if rejection := self._precheck_create(prepared, options, session):
                done(rejection)
                return
            if new.key is not None:
                options = _idempotent_write_options(options)
                stored_id = self._store.to_stored_document_id(self._store.id_of_key(new.key))
        batch, creation = self._store.batch, (prepared, session, get_log_fields)
        if wait is None:
            batch(self._create_batch, creation, stored_id, size, options, deadline_s, done)
        else:
            queued = creation, wait
            batch(self._create_unless_late, queued, stored_id, size, options, deadline_s, done)

    async def create_all(
        self,
        wanted: Sequence[NewDocument],
        options: WriteOptions,
        deadline_s: float,
        sessions: Sequence[Session],
        get_log_fields: GetLogFields = dict,
        wait: ClientWait | None = None,
    ) -> Sequence[CreateSuccess | StoreError]:
        """Create several documents of one request, and return a result or an error for each.

        Args:
            wanted: At most BATCH_RECORDS_MAX documents. Either each has a different idempotency
                key, or none has a key.
            sessions: The session of each.
            wait: If any of them has subjects.
        """
        if wanted and wanted[0].key is not None:
            options = _idempotent_write_options(options)
        tenant = self._store.recorded_tenant
        documents = (prepare_document(new, self._entropy, tenant) for new in wanted)
        try:
            prepared = [
                self._check_home(new) or self._precheck_create(ready, options, session) or ready
                for new, ready, session in zip(wanted, documents, sessions, strict=True)
            ]
        except Unavailable as error:
            return [error] * len(wanted)
        batches: list[list[_CreateBatchItem]] = []
        batch_bytes = 0
        for document, session in zip(prepared, sessions, strict=True):
            if not isinstance(document, StoreError):
                size = len(document.content) + len(document.attributes)
                if not batches or batch_bytes + size > BATCH_BYTES_MAX:
                    batches.append([])
                    batch_bytes = 0
                batches[-1].append((document, session, get_log_fields))
                batch_bytes += size
        writes = (
            self._create_batch(batch, options, deadline_s)
            if wait is None
            else self._create_unless_late([(item, wait) for item in batch], options, deadline_s)
            for batch in batches
        )
        by_batch = [await next(writes)] if len(batches) == 1 else await run_concurrently(writes)
        results = chain.from_iterable(by_batch)
        return [item if isinstance(item, StoreError) else next(results) for item in prepared]

    def _check_home(self, new: NewDocument) -> UnknownHome | None:
        home, regions = new.attributes.home, self._regions
        if not (home and regions.names) or home in regions.names or home in regions.retired_names:
            return None
        return UnknownHome(home, regions.names)

    def _precheck_create(
        self, new: PreparedDocument, options: WriteOptions, session: Session
    ) -> StoreError | None:
        """Return an error if a create can be rejected without contacting the store, or else None.

        The content may be too large, the expiry time may have passed, or the client's session may
        show that the document with this idempotency key was deleted.
        """
        if len(new.content) > self._content_bytes_max:
            return ContentTooLarge(len(new.content), self._content_bytes_max)
        if new.expires_at_ms and new.expires_at_ms <= self._now_ms():
            ending = Ending(Cause.EXPIRED, new.expires_at_ms)
            return DocumentDeleted(
                "its expiry time has passed, so it was not stored", ending=ending
            )
        if new.key is not None and (session.encoded_client_entries or session.encoded_new_entries):
            entry = session.get_document_entry(document_id := self._store.id_of_key(new.key))
            if (
                entry is not None
                and entry.deleted
                and not options.reuses_key
                and self._sessions.judge(document_id, entry, None, QUORUM) is DELETED
            ):
                return IdempotencyKeyDeleted(self._sessions.deleted_message(document_id, entry))
        return None

    async def _create_batch(
        self,
        creations: list[_CreateBatchItem],
        options: WriteOptions,
        deadline_s: float,
        dated_ms: int = 0,
    ) -> Sequence[CreateSuccess | StoreError]:
        """Store a batch of documents, and return a result or an error for each."""
        partition: int | None = 0
        random = b""
        if not options.has_idempotency_key:
            random = self._entropy.random_bytes(UUID7_RANDOM_BYTES * len(creations))
            partition = self._store.partition_for_new_id()
            if partition is None:
                tail = int.from_bytes(random[-2:], "big")
                partition = partition_of_id_tail(tail, self._partitions)
        flat, built = self._build_records(
            [*map(_document_of_batch_item, creations)],
            dated_ms or self._now_ms(),
            random,
            partition,
            self._partitions,
            self._store.cluster_id,
            self._store.tenant,
            self._store.id_mask,
        )
        stored = await self._store.create(EncodedRecords(flat), options, deadline_s)
        if options.has_idempotency_key:
            stored = list(stored)
            entries = list(map(self._superseding_entry, creations, built, stored, strict=True))
            if any(entries):
                stored = await run_concurrently(
                    self._fail_unless_lost(session, document_id, entry, result, deadline_s)
                    for (_, session, _), (document_id, _), entry, result in zip(
                        creations, built, entries, stored, strict=True
                    )
                )
        return self._build_and_log_create_results(creations, built, stored)

    def _superseding_entry(
        self,
        creation: _CreateBatchItem,
        built: tuple[DocumentId, Create],
        result: WriteResultOrError,
    ) -> SessionEntry | None:
        """Return the session's entry if it has a later state than a successful write (rule 4)."""
        (_, session, _), (document_id, _) = creation, built
        entry = session.get_document_entry(document_id)
        if entry is None or not isinstance(result, WriteResult):
            return None
        verdict = self._sessions.judge(document_id, entry, result.record, WRITE)
        return entry if verdict is CHECK_LOSS else None

    async def _fail_unless_lost(
        self,
        session: Session,
        document_id: DocumentId,
        superseding: SessionEntry | None,
        result: WriteResultOrError,
        deadline_s: float,
    ) -> WriteResultOrError:
        """Replace a successful write with an error if a later state will replace it (rule 4)."""
        if superseding is None or await self._loss_check.drop_if_lost(
            session, document_id, superseding, deadline_s
        ):
            return result
        return WriteTimeout(
            "the session token shows a later state of the key than the replicas that stored this "
            "document have: retry once all nodes are up and have caught up"
        )

    def _build_and_log_create_results(
        self,
        creations: list[_CreateBatchItem],
        built: list[tuple[DocumentId, Create]],
        stored: Sequence[WriteResultOrError],
    ) -> list[CreateSuccess | StoreError]:
        """Build the result of each create in a stored batch, add it to its session, and log it."""
        events, now_ms = self._events, self._now_ms()
        results: list[CreateSuccess | StoreError]
        if isinstance(stored, UniformWriteResults):
            results = [
                CreateSuccess(document_id, create, stored, False) for document_id, create in built
            ]
            if events is None or events.throttle_create_logs(len(built)):
                for (_, session, _), (document_id, create) in zip(creations, built, strict=True):
                    self._sessions.record_live(session, document_id, create, now_ms)
                return results
        else:
            results = list(map(_to_create_result, built, stored, strict=True))
        for (_, session, get_log_fields), (document_id, _), result in zip(
            creations, built, results, strict=True
        ):
            if isinstance(result, CreateSuccess):
                self._sessions.record_live(session, document_id, result.stored_document, now_ms)
                if events is not None and not result.replayed:
                    events.log_create(
                        self._store.tenant,
                        document_id,
                        result.stored_document,
                        result.acks,
                        get_log_fields,
                    )
            elif isinstance(result, IdempotencyKeyDeleted):
                ended = ended_record_of(result)
                session.add_entry(document_id, self._sessions.entry_for_deletion(ended))
        return results


def _to_create_result(
    built: tuple[DocumentId, Create], result: WriteResultOrError
) -> CreateSuccess | StoreError:
    """Convert a successful write of a new document to ``CreateSuccess``.

    An error is returned unchanged.
    """
    if not isinstance(result, WriteResult):
        return result
    # If the key was used before, the stored create is the original document.
    (document_id, submitted), create = built, result.record.create
    if create is None:
        # Only some replicas had the erasure order, so others may serve the document for a moment.
        return WriteTimeout(
            "the document's subject or tenant has just been erased, and that erasure also covers "
            "this document: create it again in a moment"
        )
    # A later generation may get a later time, but its store always reports a replay.
    is_earlier = create.created_at_ms != submitted.created_at_ms and not create.generation
    replayed = result.replayed or is_earlier
    return CreateSuccess(document_id, create, result, replayed)


@lru_cache(_CACHED_WRITE_OPTIONS_MAX)
def _idempotent_write_options(options: WriteOptions) -> WriteOptions:
    return msgspec.structs.replace(options, has_idempotency_key=True)
