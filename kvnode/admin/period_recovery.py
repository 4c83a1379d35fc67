"""``POST /admin/recoveries`` recovers a page of the documents that were deleted in a period.

Rules
-----
1. Each candidate is read again from the replicas of all regions. Nothing is recovered without a
   majority in each, because the others may have its erasure, or a copy from an earlier run.
2. A repeat creates no second document. A copy has a derived id (``kvnode.admin.recovery``), and
   under its key a document replaces the deleted record.
3. One document's failure is its result, and does not affect the others.
4. Once a document is back under its key, the copies of earlier runs are erased. The application's
   erasure of the key would miss them, and after an ordinary delete a later run would recover them.
   A repeat finishes this step.
"""

import asyncio
from functools import partial
from itertools import batched
from typing import Final

from msgspec.structs import replace

from kvnode.admin.document_erasure import new_erasing_tombstone
from kvnode.admin.newest_record import fetch_newest_record
from kvnode.admin.recovery import (
    RECOVERY_TIMEOUT_S,
    choose_copy,
    describe_obstacle,
    find_recovered_copies,
    log_recovery,
    store_copy,
)
from kvnode.admin.recovery_search import Selector
from kvnode.errors import (
    AdminRequestRefused,
    IdempotencyKeyDeleted,
    IdempotencyKeyReused,
    StoreError,
    Unavailable,
)
from kvnode.model.attributes import decode_attributes
from kvnode.model.record import Create, Record
from kvnode.model.recovery import deletion_time_ms, is_copy_of, successor_under_key
from kvnode.node import Node
from kvnode.runtime.work import await_callback_result
from kvnode.services.removal.document_plan import RecoveredCopy
from kvnode.store import STRICT_MAJORITY_WRITE, single_result_or_raise
from kvnode.topology.ids import DocumentId, format_document_id, is_derived_from_key, is_secret_id
from kvnode.views.formatting import format_list
from kvnode.views.recovery import DocumentRecovery, Recoveries, RecoveriesRequest

#: Each replica's response may have a whole document.
_CONCURRENT_DOCUMENTS: Final = 25
#: As for a put to ``/objects``, the key's next generation needs a majority in every region.
_PUT: Final = replace(
    STRICT_MAJORITY_WRITE,
    has_idempotency_key=True,
    reuses_key=True,
    reuses_deleted_key=True,
    reuses_key_in_each_region=True,
)
_NO_TENANT: Final = "it does not name its tenant; recover it by the id that its clients see"
_KEY_REUSED: Final = "its key has a newer document, which was left alone"


async def recover_page(node: Node, request: RecoveriesRequest, operator: str) -> Recoveries:
    """Recover or preview some candidates. Raises MalformedAdminRequest or AdminRequestRefused."""
    guard = node.state.clock_guard
    if guard.is_wrong:
        raise AdminRequestRefused(f"{guard.wrong_clock_message}; correct the clock")
    page = _Page(node, request, operator or request.requested_by)
    documents: list[DocumentRecovery] = []
    for stored_ids in batched(
        map(DocumentId, request.stored_ids), _CONCURRENT_DOCUMENTS, strict=False
    ):
        reports = await asyncio.gather(*map(page.recover, stored_ids))
        # This waits for the batch, which may also be recovering a deleted copy.
        documents += await asyncio.gather(*map(page.erase_copies, stored_ids, reports, strict=True))
    return Recoveries(documents)


class _Page:
    """One request."""

    def __init__(self, node: Node, request: RecoveriesRequest, by: str) -> None:
        self._node, self._selector = node, Selector(node, request.selection)
        self._selection, self._is_dry_run, self._by = request.selection, request.dry_run, by
        #: By stored id, the documents with a key that were read and await ``erase_copies``.
        self._keyed: dict[DocumentId, Create] = {}

    async def recover(self, stored_id: DocumentId) -> DocumentRecovery:
        node = self._node
        report = DocumentRecovery(format_document_id(stored_id), "", "gone")
        if is_secret_id(stored_id):
            return replace(report, detail="it is a secret")
        try:
            record, unread = await fetch_newest_record(node, stored_id, owners_only=True)
            attributes = decode_attributes(record.create.attributes if record.create else b"")
            tenant = (attributes.tenant or "") if node.settings.secure else ""
            document_id = node.tenant_scoped_document_id(stored_id, tenant)
            report = DocumentRecovery(
                format_document_id(document_id),
                tenant,
                "gone",
                attributes.key,
                deletion_time_ms(record),
            )
            if unread:
                raise Unavailable(f"its replicas on {format_list(sorted(unread))} did not respond")
            keeps_key = self._selection.with_keys and is_derived_from_key(stored_id)
            if keeps_key and record.create is not None:
                self._keyed[stored_id] = record.create
            if settled := self._judge(record, report):
                return settled
            if keeps_key:
                return await self._put_under_key(stored_id, record, report)
            if node.settings.secure and attributes.tenant is None:
                return replace(report, result="failed", detail=_NO_TENANT)
            return await self._copy(document_id, record, report)
        except (StoreError, AdminRequestRefused) as error:
            return replace(report, result="failed", detail=str(error))

    async def erase_copies(
        self, stored_id: DocumentId, report: DocumentRecovery
    ) -> DocumentRecovery:
        """Apply rule 4 to a result of ``recover``, and return the final report."""
        original = self._keyed.pop(stored_id, None)
        if original is None or not (report.is_under_key or report.result == "recoverable"):
            return report
        node, erased = self._node, list[str]()
        document_id = node.tenant_scoped_document_id(stored_id, report.tenant)
        try:
            copies, unread = await find_recovered_copies(
                node, report.tenant, document_id, original.created_at_ms
            )
            for copy in copies:
                if is_copy_of(original, copy.record.create, copy.recovered_ms):
                    if not self._is_dry_run:
                        await self._erase(copy, report.tenant)
                    erased.append(format_document_id(copy.id))
            if unread:
                raise Unavailable(f"{format_list(sorted(unread))} did not respond")
        except (StoreError, AdminRequestRefused) as error:
            if self._is_dry_run:
                return report
            detail = f"it is back under its key, but an earlier copy may remain: {error}"
            report = replace(report, result="failed", detail=detail)
        return replace(report, erased_copies=erased)

    async def _erase(self, copy: RecoveredCopy, tenant: str) -> None:
        node = self._node
        tombstone = new_erasing_tombstone(node, node.clock.now_ms()).naming(copy.record)
        deadline_s = node.clock.monotonic_s() + RECOVERY_TIMEOUT_S
        arguments = copy.stored_id, Record(None, tombstone), STRICT_MAJORITY_WRITE, deadline_s
        await await_callback_result(partial(node.coordinator.delete, *arguments))
        fields = {"tenant": tenant} if tenant else {}
        document = format_document_id(copy.id)
        node.log.info(
            "erasure.requested", document=document, by=self._by, result="erased", **fields
        )

    def _judge(self, record: Record, report: DocumentRecovery) -> DocumentRecovery | None:
        """Return the report of a record that must stay as it is, or None to recover it."""
        selector, create = self._selector, record.create
        if create is not None and not selector.may_own(create):
            return replace(report, key=None, detail="it is not among the selected documents")
        if self._selection.has_time(report.deleted_at_ms):
            obstacle = describe_obstacle(self._node, record)
            return replace(report, detail=f"it {obstacle}") if obstacle else None
        if create is None or not selector.is_reuse(record):
            return replace(report, detail="it was not deleted in that period")
        recovery = decode_attributes(create.attributes).recovered
        if (
            recovery
            and record.tombstone is None
            and self._selection.has_time(recovery.deleted_at_ms)
        ):
            at_ms = recovery.deleted_at_ms
            return replace(
                report, result="already_recovered", deleted_at_ms=at_ms, new_id=report.id
            )
        return replace(report, result="key_reused", deleted_at_ms=None, detail=_KEY_REUSED)

    async def _copy(
        self, document_id: DocumentId, record: Record, report: DocumentRecovery
    ) -> DocumentRecovery:
        node, tenant = self._node, report.tenant
        copy_id, (copy, unread) = await choose_copy(node, tenant, document_id, record)
        new_id = format_document_id(copy_id)
        if unread:
            raise Unavailable(f"{format_list(sorted(unread))} may have a copy, but did not respond")
        if copy.tombstone is not None:
            return replace(report, detail=f"it was recovered as {new_id}, which was deleted too")
        result = "recovered" if copy.create is None else "already_recovered"
        if self._is_dry_run and copy.create is None:
            return replace(report, result="recoverable")
        if not self._is_dry_run:
            # An interrupted run may have left the copy on too few replicas, so it is stored again.
            await store_copy(node, tenant, document_id, copy_id, record)
            log_recovery(node, tenant, report.id, new_id, self._by)
        return replace(report, result=result, new_id=new_id)

    async def _put_under_key(
        self, stored_id: DocumentId, record: Record, report: DocumentRecovery
    ) -> DocumentRecovery:
        if self._is_dry_run:
            return replace(report, result="recoverable")
        node = self._node
        deadline_s = node.clock.monotonic_s() + RECOVERY_TIMEOUT_S
        # A majority without the tombstone would take the key for unused, or the put for a repeat.
        tombstone = Record(None, record.tombstone)
        await node.coordinator.writes.put(stored_id, tombstone, STRICT_MAJORITY_WRITE, deadline_s)
        wanted = successor_under_key(record, node.clock.now_ms())
        try:
            stored = single_result_or_raise(
                await node.coordinator.create([(stored_id, Record(wanted))], _PUT, deadline_s)
            )
        except IdempotencyKeyReused:
            return replace(report, result="key_reused", detail=_KEY_REUSED)
        except IdempotencyKeyDeleted:
            return replace(report, detail="it was erased, or its key was used, during the recovery")
        assert stored.record.create is not None
        recovered = decode_attributes(stored.record.create.attributes).recovered
        if recovered != decode_attributes(wanted.attributes).recovered:
            # The application has put the same value again.
            return replace(report, result="key_reused", detail=_KEY_REUSED)
        log_recovery(node, report.tenant, report.id, report.id, self._by)
        return replace(report, result="recovered", new_id=report.id)
