"""``Deletes`` deletes and takes a tenant's documents.

A *take* reads a document and erases it in one step.

Rules
-----
1. A delete writes a tombstone even for an unknown id, because the create may still be in flight.
   The exception is an id whose timestamp is in the future: it gets a tombstone only if a replica
   has a record for it. The delete of a key reads first, to name the generation that it deletes.
   That takes a majority only if the key may have been reused.
2. A conditional delete first reads from a majority of the replicas, at any consistency level,
   because a delete is irreversible. One replica is not enough: it may lack the document, or hold a
   version that loses to a concurrent create with the same key. Repeating a successful conditional
   delete succeeds too, so a client can retry after a lost response.
3. A take returns a document to at most one caller, and erases it. It has no choice of consistency
   level: if several callers race, a majority of the replicas must agree on the winner.
4. With the cluster secret, a client can compute an id that reaches another tenant's record. So a
   delete or a take by id checks one replica first. A key's id needs no such check, because it
   hashes the tenant's name.
5. Every acknowledged delete is logged (``docservice.events``).
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Final

import msgspec

from docservice.consistency import Quorums, at_least_majority
from docservice.events import DocumentEventLogger, GetLogFields
from docservice.generations import (
    UNKNOWN_GENERATION,
    WantedGeneration,
    require_generation,
    require_latest_deleted,
)
from docservice.outcomes import (
    ConditionFailed,
    DocumentDeleted,
    DocumentNotFound,
    EraseResult,
    FoundDocument,
    SessionUnreachable,
)
from docservice.reads import Reads
from docservice.session import (
    Session,
)
from docservice.session_rules import SessionRules
from docservice.tenants import TenantStore
from kvnode.errors import ReadTimeout, Unavailable
from kvnode.model.erasure_receipt import DocumentClaim, ReceiptSigner
from kvnode.model.generations import may_have_successor
from kvnode.model.record import (
    Create,
    Record,
    Tombstone,
    supersedes,
)
from kvnode.rpc.requests import attempt_deadline_s
from kvnode.runtime.ports import Clock
from kvnode.store import (
    LocalReplica,
    ReadOptions,
    ReadResult,
    WriteResult,
)
from kvnode.topology.ids import (
    DocumentId,
    creation_time_ms,
    is_derived_from_key,
)
from kvnode.topology.settings import ClusterSettings

#: How long a delete or a take waits for a replica that could name the document's tenant.
_TENANT_CHECK_TIMEOUT_S: Final = 0.5


class Deletes:
    """Deletes and takes the documents of one tenant."""

    def __init__(
        self,
        store: TenantStore,
        settings: ClusterSettings,
        sessions: SessionRules,
        clock: Clock,
        reads: Reads,
        receipt_signer: ReceiptSigner,
        local_replica: LocalReplica | None,
        events: DocumentEventLogger | None,
    ) -> None:
        self._store, self._sessions, self._reads = store, sessions, reads
        self._clock, self._wall_ms = clock, clock.wall_ms
        self._receipt_signer = receipt_signer
        self._local_replica, self._events = local_replica, events
        self._copies = settings.replication.copies
        self._reuses_deleted_keys = settings.documents.reuse_deleted_keys
        self._tombstone_retention_ms = int(settings.lifecycle.tombstone_retention_s * 1000)
        self._clock_skew_ms = int(settings.lifecycle.clock_skew_max_s * 1000)

    async def delete(
        self,
        document_id: DocumentId,
        quorums: Quorums,
        deadline_s: float,
        session: Session,
        condition: Callable[[Create | None], bool] | None = None,
        get_log_fields: GetLogFields = dict,
        *,
        erase: bool = False,
        generation: WantedGeneration = None,
        by_key: bool = False,
    ) -> WriteResult:
        """Delete a document by writing a tombstone, even if the document does not exist.

        Raises ConditionFailed or another StoreError. After WriteTimeout, the outcome is unknown.

        Args:
            condition: If given, the document is read first, and is deleted only if this predicate
                returns True. The predicate receives None if there is no document.
            erase: Drop the content immediately, so that it cannot be recovered. This also works if
                the document is already deleted. The result is then an ``EraseResult``, unless the
                id cannot be one of this tenant's.
            generation: Limits the delete to one generation (``docservice.generations``).
            by_key: Whether the id comes from ``id_of_key``, and not from the client.
        """
        is_foreign = (
            not by_key
            and self._store.recorded_tenant is not None
            and await self._belongs_to_other_tenant(document_id, deadline_s)
        )
        has_generations, found, is_confirmed = is_derived_from_key(document_id), None, True
        is_live = False
        if condition is not None:
            strict = self._strict_majority(quorums.read)
            found, is_live = await self._read_before_delete(
                document_id, strict, deadline_s, session
            )
        elif has_generations and (found := self._find_locally(document_id, generation, session)):
            # Keys may have been reused under an earlier setting, which the write would reveal.
            is_confirmed = False
        elif has_generations:
            found, is_confirmed = await self._find_generation_to_delete(
                document_id, quorums, deadline_s, session
            )
        latest = found.generation if found is not None else 0
        frees_key = has_generations and self._reuses_deleted_keys
        require_generation(generation, latest, frees_key=frees_key, is_confirmed=is_confirmed)
        if condition is not None:
            _check_delete_condition(condition, found, is_live=is_live)
        if found is not None and isinstance(generation, int) and generation < latest:
            stored = WriteResult(found, 0, quorums.write.quorum, self._copies, 0)
            # The response to the first attempt may have been lost, along with its receipt.
            has_receipt = erase and not is_foreign
            return self._with_receipt(stored, document_id, generation) if has_receipt else stored
        now_ms = self._clock.wall_ms()
        tombstone = Tombstone(now_ms, now_ms + self._tombstone_retention_ms, erase)
        record = Record(tombstone=tombstone.deleting(found) if has_generations else tombstone)
        if is_foreign or (
            not has_generations
            and await self._is_unused_future_dated_id(document_id, now_ms, deadline_s)
        ):
            stored = WriteResult(record, 0, quorums.write.quorum, self._copies, 0)
        else:
            stored = await self._store.delete(document_id, record, quorums.write, deadline_s)
            if not is_confirmed and not isinstance(generation, int):
                require_latest_deleted(record, stored, is_final=self._has_no_successor(found))
            if supersedes(stored.record, record):
                stored = msgspec.structs.replace(stored, record=record)
            session.add_entry(document_id, self._sessions.entry_for_deletion(stored.record))
            if erase:
                stored = self._with_receipt(stored, document_id, latest)
        if self._events is not None:
            self._events.log_delete(
                self._store.tenant, document_id, stored, get_log_fields, erased=erase
            )
        return stored

    def _has_no_successor(self, found: Record | None) -> bool:
        # A tombstone alone proves nothing: a delete that had found no document may have left it.
        return (
            found is not None
            and found.create is not None
            and not may_have_successor(
                Record(found.create),
                self._wall_ms() + self._clock_skew_ms,
                reuses_deleted_keys=self._reuses_deleted_keys,
            )
        )

    def _with_receipt(
        self, stored: WriteResult, document_id: DocumentId, generation: int
    ) -> EraseResult:
        # A fast clock may have dated the document after this moment.
        until_ms = max(self._clock.wall_ms(), stored.record.created_at_ms)
        named = generation if is_derived_from_key(document_id) else None
        receipt = self._receipt_signer.sign(
            DocumentClaim(self._store.tenant, until_ms, document_id, named)
        )
        return EraseResult(**msgspec.structs.asdict(stored), receipt=receipt)

    async def take(
        self,
        document_id: DocumentId,
        deadline_s: float,
        session: Session,
        get_log_fields: GetLogFields = dict,
        *,
        by_key: bool = False,
    ) -> FoundDocument:
        """Read a document and erase it in one step, so that at most one caller gets it.

        Nothing is written if the document does not exist. ``by_key`` is as in ``delete``.

        Raises DocumentNotFound, DocumentDeleted, SessionUnreachable, or an error of the store.
        After WriteTimeout the document may be erased although nobody got it.
        """
        checks_tenant = not by_key and self._store.recorded_tenant is not None
        if checks_tenant and await self._belongs_to_other_tenant(document_id, deadline_s):
            raise DocumentNotFound(acked=1, required=1)
        entry = session.get_document_entry(document_id)
        if entry is not None and self._sessions.may_have_been_purged(entry):
            entry = None
        if entry is not None:
            self._sessions.raise_if_finally_deleted(document_id, entry)
            if entry.may_hide_unexpired_document(self._wall_ms() - self._clock_skew_ms):
                # The take would erase that document without returning it. The read raises instead.
                everywhere = self._strict_majority(
                    ReadOptions(1, False, quorum_in_each_region=True)
                )
                await self._reads.read(document_id, everywhere, deadline_s, session)
        now_ms = self._wall_ms()
        erasure = Record(
            tombstone=Tombstone(now_ms, now_ms + self._tombstone_retention_ms, erased=True)
        )
        taken = await self._store.take(document_id, erasure, deadline_s)
        record, acked, required = taken.record, taken.acked, taken.required
        if record is None:
            if entry is not None and not entry.deleted:
                raise SessionUnreachable(
                    "the session token shows that the document was created, but no replica that "
                    "responded has received it yet",
                    acked=acked,
                    required=required,
                )
            raise DocumentNotFound(acked=acked, required=required)
        seen = self._sessions.entry_for_deletion(record)
        session.add_entry(document_id, seen)
        document = taken.taken_document
        if checks_tenant and self._store.names_other_tenant(document):
            document = None
        if document is None or (entry is not None and entry.saw_deletion_of(document)):
            reason = self._sessions.deleted_message(document_id, seen)
            raise DocumentDeleted(reason, acked=acked, required=required, record=record)
        if self._events is not None:
            stored = WriteResult(record, acked, required, taken.copies, 0)
            self._events.log_delete(
                self._store.tenant, document_id, stored, get_log_fields, erased=True, taken=True
            )
        return FoundDocument(
            document, ReadResult(record, acked, required, taken.copies, taken.memory)
        )

    async def _belongs_to_other_tenant(self, document_id: DocumentId, deadline_s: float) -> bool:
        """Return whether the nearest replica has another tenant's document under this id.

        The result is False if no replica responds, because a sloppy delete must work without one.
        """
        # An id never changes its tenant, so even a stale copy will do.
        if self._reads.is_stored_here(document_id):
            return False
        until_s = min(deadline_s, self._clock.monotonic_s() + _TENANT_CHECK_TIMEOUT_S)
        try:
            fetched = await self._store.read_uncounted(
                document_id, ReadOptions(1, sloppy=True), until_s
            )
        except Unavailable as error:
            # A client must not be able to skip the check by choosing a short timeout.
            if isinstance(error, ReadTimeout) and until_s == deadline_s:
                raise
            return False
        return fetched.record is not None and self._store.names_other_tenant(fetched.record.create)

    async def _is_unused_future_dated_id(
        self, document_id: DocumentId, now_ms: int, deadline_s: float
    ) -> bool:
        """Return whether an id has a future timestamp and no replica has a record for it.

        A delete of such an id writes no tombstone, because the tombstone would slow down creates.
        Normally a replica stores a new document without first looking for its id on disk, but only
        if the id is later than every id that the replica had at start-up. A tombstone with a future
        id would disable this shortcut for a while after each restart
        (``kvnode.replica.id_filter``).

        The timestamp alone is not enough to skip the tombstone, because a node with a wrong clock
        may have given a future id to a real document. So this method also reads from the replicas.
        Raises StoreError if no record is found and a replica is unreachable.
        """
        if creation_time_ms(document_id) <= now_ms + self._clock_skew_ms:
            return False
        from_all = ReadOptions(self._copies, sloppy=False, level="all")
        for options in (ReadOptions(1, sloppy=True), from_all):
            if (await self._store.read(document_id, options, deadline_s)).record is not None:
                return False
        return True

    def _find_locally(
        self, document_id: DocumentId, wanted: WantedGeneration, session: Session
    ) -> Record | None:
        """Return a key's record, if this node alone can tell which generation to delete."""
        if self._local_replica is None:
            return None
        stored_id = self._store.to_stored_document_id(document_id)
        if (found := self._local_replica.find_current_generation(stored_id)) is None:
            return None
        generation, entry = found.generation, session.get_document_entry(document_id)
        is_wanted = wanted in (None, generation) or (
            wanted == UNKNOWN_GENERATION and not generation
        )
        return found if is_wanted and (entry is None or entry.generation <= generation) else None

    async def _find_generation_to_delete(
        self, document_id: DocumentId, quorums: Quorums, deadline_s: float, session: Session
    ) -> tuple[Record | None, bool]:
        """Return a key's record, and whether a majority has confirmed that it is the latest.

        A delete at a low or sloppy quorum must work without a majority, so this does too.
        """
        now_s = self._clock.monotonic_s
        strict = self._strict_majority(ReadOptions(1, False, quorums.write.quorum_in_each_region))
        for options in (strict, ReadOptions(1, sloppy=True)):
            until_s = now_s() + (attempt_deadline_s(now_s(), deadline_s) - now_s()) / 2
            with suppress(Unavailable):
                found, _ = await self._read_before_delete(document_id, options, until_s, session)
                return found, options is strict
        entry = session.get_document_entry(document_id)
        if entry is not None and entry.generation and not entry.deleted:
            raise SessionUnreachable("no replica that has the key's document can be reached")
        return None, False

    async def _read_before_delete(
        self, document_id: DocumentId, options: ReadOptions, deadline_s: float, session: Session
    ) -> tuple[Record | None, bool]:
        """Return a document's record or None, and whether the document is live."""
        entry = session.get_document_entry(document_id)
        if entry is not None and entry.deleted:
            # The session has seen the delete, but only the replicas have the document.
            session = Session()
        try:
            found = await self._reads.read(document_id, options, deadline_s, session)
        except DocumentNotFound:
            return None, False
        except DocumentDeleted as gone:
            return gone.record, False
        return Record(found.stored_document), True

    def _strict_majority(self, options: ReadOptions) -> ReadOptions:
        return msgspec.structs.replace(at_least_majority(options, self._copies), sloppy=False)


def _check_delete_condition(
    condition: Callable[[Create | None], bool], record: Record | None, *, is_live: bool
) -> None:
    """Check a delete's condition against the record that a majority has. Raises ConditionFailed."""
    if record is None:
        if not condition(None):
            raise ConditionFailed("the condition failed because the document does not exist")
    elif is_live:
        if not condition(record.create):
            raise ConditionFailed("the document does not match the condition")
    # Nothing is left of an erased document to compare, and nothing to protect.
    elif not (record.tombstone and record.tombstone.erased) and not (
        condition(None) or condition(record.create)
    ):
        raise ConditionFailed(
            "the document is already deleted, and the condition does not match the deleted content"
        )
