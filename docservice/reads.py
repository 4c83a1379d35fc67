"""``Reads`` reads a tenant's documents by the cheapest path that meets the read's quorum.

| quorum | this node's replica has the document, small and live | otherwise |
|---|---|---|
| 1 | the native core's lookup | a full read |
| 2 | that lookup, and one peer confirms the record | a full read |
| more, or in each region | a full read | a full read |

Without the confirmation, the read continues as a full read with its original deadline
(``kvnode.coordinator.confirmation``). A traced request always gets a full read, which records
spans.

Rules
-----
1. Whether a document has expired is computed each time its record is read. A document therefore
   expires everywhere at the same instant, even if its record has not been removed yet.
2. A client with a session never gets an older state than it has already received. If the session
   lists the document as deleted, the service reads replicas only to learn the cause, and also
   responds without them. If the session lists the document as live and the first replicas lack it,
   more replicas are read. Neither a session nor a single replica proves that a key has no value,
   because it may have been reused. The exception is a state that the cluster has lost
   (``docservice.session_loss``).
3. A document that names another tenant counts as absent (``docservice.tenants``).
"""

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final

import msgspec

from docservice.consistency import at_least_majority
from docservice.outcomes import DocumentDeleted, DocumentNotFound, FoundDocument, SessionUnreachable
from docservice.session import (
    Session,
    SessionEntry,
)
from docservice.session_loss import LossCheck
from docservice.session_rules import SessionRules
from docservice.tenants import TenantStore
from kvnode import native
from kvnode.admin.metrics.requests import CoordinatorMetrics
from kvnode.errors import ReadTimeout, StoreError, Unavailable
from kvnode.model.codec import HEADER_BYTES, encode
from kvnode.model.record import (
    Create,
    Record,
    Status,
)
from kvnode.rpc.requests import attempt_deadline_s
from kvnode.runtime.ports import Clock
from kvnode.runtime.work import await_callback_result
from kvnode.store import (
    LocalReplica,
    ReadOptions,
    ReadResult,
)
from kvnode.topology.ids import (
    DocumentId,
    PartitionId,
    is_derived_from_key,
)
from kvnode.topology.settings import ClusterSettings
from kvnode.tracing import CURRENT_SPAN

#: This node and one peer.
QUORUM_OF_TWO: Final = 2


class PendingRead(msgspec.Struct, eq=False):
    """A read that needs other nodes. It sends nothing until ``finish`` or ``confirm`` is called."""

    reads: "Reads"
    document_id: DocumentId
    options: ReadOptions
    deadline_s: float
    session: Session
    #: This node's document, if it only needs a peer's confirmation, and its partition.
    unconfirmed: Create | None = None
    partition: PartitionId = PartitionId(0)

    async def finish(self) -> FoundDocument:
        """Return the document. Raises as ``Reads.read_from_replicas`` does."""
        reads, create = self.reads, self.unconfirmed
        if create is not None and await await_callback_result(self.confirm):
            return reads.accept_confirmed(self.document_id, create, self.session)
        return await reads.read_from_replicas(
            self.document_id, self.options, self.deadline_s, self.session
        )

    def confirm(self, done: Callable[[bool], None]) -> None:
        """Report to ``done`` whether a peer has confirmed the document. If not, call ``finish``."""
        self.reads.request_confirmation(self, done)


class Reads:
    """Reads the documents of one tenant."""

    def __init__(
        self,
        store: TenantStore,
        settings: ClusterSettings,
        sessions: SessionRules,
        clock: Clock,
        counts: CoordinatorMetrics | None,
        local_replica: LocalReplica | None,
    ) -> None:
        self._store, self._sessions, self._local_replica = store, sessions, local_replica
        self._clock, self._now_s, self._now_ms = clock, clock.monotonic_s, clock.now_ms
        self._copies = settings.replication.copies
        self._loss_check = LossCheck(store, settings, clock)
        #: The latency histograms by quorum. The store counts only full reads.
        self._histograms = None if counts is None else counts.local_quorum_histograms["read"]
        self._read_live: Any = None
        if native.core is not None and local_replica is not None:
            terms = sessions.region_tag, sessions.purge_delay_min_ms
            self._read_live = partial(
                native.core.read_live, Create, *terms, settings.replication.partitions
            )

    async def read(
        self, document_id: DocumentId, options: ReadOptions, deadline_s: float, session: Session
    ) -> FoundDocument:
        """Read a live document. Raises as ``read_from_replicas`` does."""
        begun = self.begin_read(document_id, options, deadline_s, session)
        return begun if isinstance(begun, FoundDocument) else await begun.finish()

    def begin_read(
        self, document_id: DocumentId, options: ReadOptions, deadline_s: float, session: Session
    ) -> FoundDocument | PendingRead:
        """Choose the path of a read, and return the document if this node alone can serve it."""
        local_replica = self._local_replica
        if (
            options.quorum <= QUORUM_OF_TWO
            and self._read_live is not None
            and local_replica is not None
            and not options.quorum_in_each_region
            and CURRENT_SPAN.get() is None
            and (database := local_replica.storage.native_database) is not None
        ):
            started_s = self._now_s()
            wanted = document_id, session.encoded_new_entries, session.encoded_client_entries
            live = self._read_live(database, self._store.native_tenant, self._now_ms(), wanted)
            if live is not None and local_replica.can_read_locally(live[0]):
                partition, create, entries = live
                if options.quorum == QUORUM_OF_TWO:
                    return PendingRead(
                        self, document_id, options, deadline_s, session, create, partition
                    )
                session.encoded_new_entries = entries
                if self._histograms is not None:
                    self._histograms[1].add(self._now_s() - started_s)
                return FoundDocument(create, ReadResult(Record(create), 1, 1, self._copies), True)
        return PendingRead(self, document_id, options, deadline_s, session)

    def request_confirmation(self, read: PendingRead, done: Callable[[bool], None]) -> None:
        assert self._local_replica is not None
        stored_id = self._store.to_stored_document_id(read.document_id)
        header = encode(stored_id, Record(read.unconfirmed))[:HEADER_BYTES]
        on_outcome = partial(self._on_confirmation, read, self._now_s(), done)
        self._local_replica.confirm_with_peer(
            read.partition, stored_id, header, read.options, read.deadline_s, on_outcome
        )

    def _on_confirmation(
        self,
        read: PendingRead,
        started_s: float,
        done: Callable[[bool], None],
        retry: ReadOptions | None,
    ) -> None:
        if retry is not None:
            read.options, read.unconfirmed = retry, None
        elif self._histograms is not None:
            self._histograms[QUORUM_OF_TWO].add(self._now_s() - started_s)
        done(retry is None)

    def accept_confirmed(
        self, document_id: DocumentId, create: Create, session: Session
    ) -> FoundDocument:
        self._sessions.record_live(session, document_id, create, self._now_ms())
        result = ReadResult(Record(create), QUORUM_OF_TWO, QUORUM_OF_TWO, self._copies)
        return FoundDocument(create, result, True)

    async def read_from_replicas(
        self, document_id: DocumentId, options: ReadOptions, deadline_s: float, session: Session
    ) -> FoundDocument:
        """Read a live document by a full read.

        Raises DocumentNotFound, DocumentDeleted, SessionUnreachable, or an error of the store.
        """
        entry = session.get_document_entry(document_id)
        if entry is not None:
            await self.raise_if_finally_deleted(document_id, entry, options, deadline_s)
            options = msgspec.structs.replace(options, version_seen_by_client=entry.seen_version)
        try:
            fetched = await self._store.read(document_id, options, deadline_s)
            is_minority = fetched.required <= fetched.copies // 2
            if is_minority and self._may_be_stale(document_id, fetched.record, entry):
                majority = at_least_majority(options, self._copies)
                # The client has asked for one replica, so it does not fail for want of more. A
                # delete that follows this read needs some of the time too.
                until_s = attempt_deadline_s(self._clock.monotonic_s(), deadline_s)
                with suppress(Unavailable):
                    confirmed = await self._store.read(document_id, majority, until_s)
                    fetched = confirmed if confirmed.record is not None else fetched
        except Unavailable as error:
            if entry is None or entry.deleted or isinstance(error, ReadTimeout):
                raise
            counts = {"acked": error.acked, "required": error.required}
            raise SessionUnreachable(error.detail, **counts) from error
        if entry is not None and self._may_be_lost(document_id, entry, fetched):
            left = await self._loss_check.drop_if_lost(session, document_id, entry, deadline_s)
            entry, fetched = (entry, fetched) if left is None else (None, left)
        record, acked, required = fetched.record, fetched.response_count, fetched.required
        if record is not None and self._store.names_other_tenant(record.create):
            raise DocumentNotFound(acked=acked, required=required)
        if (
            entry is not None
            and entry.is_newer_than(record)
            and not self._sessions.may_have_been_purged(entry)
        ):
            # No replica has the document, and it cannot have been purged yet, so it must still be
            # in transit to them.
            raise SessionUnreachable(
                "the session token shows that the document was created, but no replica that "
                "responded has received it yet",
                acked=acked,
                required=acked,
            )
        if record is None:
            if (
                entry is not None
                and entry.deleted
                and not self._sessions.may_have_been_purged(entry)
            ):
                reason = self._sessions.deleted_message(document_id, entry)
                raise DocumentDeleted(reason, acked=acked, required=required)
            raise DocumentNotFound(acked=acked, required=required)
        create = record.create
        # An id without a key has no later document, whatever date a wrong clock has given this one.
        forbidden = (
            entry is not None
            and create is not None
            and (
                entry.saw_deletion_of(create) if is_derived_from_key(document_id) else entry.deleted
            )
        )
        if create is None or forbidden or record.status(self._clock.now_ms()) is not Status.ACTIVE:
            seen = self._sessions.entry_for_deletion(record)
            session.add_entry(document_id, seen)
            raise self._sessions.deleted_error(document_id, seen, record, acked, required)
        self._sessions.record_live(session, document_id, create, self._now_ms())
        return FoundDocument(create, fetched)

    async def raise_if_finally_deleted(
        self, document_id: DocumentId, entry: SessionEntry, options: ReadOptions, deadline_s: float
    ) -> None:
        """Raise DocumentDeleted if a session proves a delete. The replicas supply the cause."""
        try:
            self._sessions.raise_if_finally_deleted(document_id, entry)
        except DocumentDeleted:
            if not self._store.has_endings:
                raise
            until_s = attempt_deadline_s(self._now_s(), deadline_s)
            try:
                record = (await self._store.read(document_id, options, until_s)).record
            except StoreError:
                # The session alone decides the response, so only the cause stays unknown.
                record = None
            if record is None or self._store.names_other_tenant(record.create):
                raise
            raise DocumentDeleted(ending=record.ending(self._now_ms())) from None

    def _may_be_lost(
        self, document_id: DocumentId, entry: SessionEntry, fetched: ReadResult
    ) -> bool:
        """Return whether the replicas lack a session's state, and its client would be stuck.

        An id without a key is never used again, so it can stay deleted for the session.
        """
        if not entry.contradicts(fetched.record):
            return False
        if entry.deleted:
            return is_derived_from_key(document_id)
        return not self._sessions.may_have_been_purged(entry)

    def _may_be_stale(
        self, document_id: DocumentId, record: Record | None, entry: SessionEntry | None
    ) -> bool:
        """Return whether a read has found a dead document whose key may have a later one.

        A document also counts as dead if only the session has seen its end.
        """
        if record is None:
            return False
        now_ms, create = self._now_ms(), record.create
        has_seen_end = entry is not None and create is not None and entry.saw_deletion_of(create)
        is_dead = has_seen_end or record.status(now_ms) is not Status.ACTIVE
        return is_dead and is_derived_from_key(document_id)
