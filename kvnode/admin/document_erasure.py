"""Erases one document for an operator: as part of a set, or by ``POST /admin/erase``.

The node looks for the document (``kvnode.admin.lookup``), and writes an ordinary delete with the
erase flag. Hinted handoff and cross-region replication deliver that delete later to the nodes that
are down. The tombstone also goes to all nodes (``kvnode.services.removal.receipts``).

Rules
-----
1. If no node has the document, nothing is written. The delete is still written if some node could
   not be checked, or if the caller insists. Its tombstone is then marked as blind, so that a later
   request does not take it for proof that the document was erased.
2. A key's tombstone names the newest generation that any node has, unless the caller specifies one.
3. The copies that ``stele recover`` has created are erased too.
4. The caller of ``POST /admin/erase`` repeats the request to
   poll. A poll includes the erasure's timestamp and generation, from which any node can rebuild the
   tombstone, even if the key has its next document by then.
5. Replicas that could not be read (``kvnode.admin.newest_record``) may have a later generation or a
   recovered copy, so they must not confirm the erasure. A generation that was found without them is
   erased but not reported, because callers limit their later requests to the reported generation.
6. A cutoff spares a key's later document, but not a document that is dated in the future or after
   its own deletion. That date is from a wrong clock, so the document may be the one to erase.
   The report counts a spared document as remaining, because its date proves nothing.
7. A replay stores no blind tombstone for a key. The key may be free again, or have a new document
   on a node that could not be checked. Such a node must not confirm the erasure.
"""

import asyncio
from functools import partial
from typing import Final

import msgspec

from kvnode.admin.lookup import look_up, selected_document_id
from kvnode.admin.newest_record import fetch_newest_record
from kvnode.admin.recovery import find_recovered_copies
from kvnode.errors import AdminRequestRefused, MalformedAdminRequest, StoreError
from kvnode.model.codec import encode
from kvnode.model.record import Record, Tombstone
from kvnode.node import Node
from kvnode.rpc.connection import RpcFailure
from kvnode.rpc.operations import Op
from kvnode.rpc.request_types import RecordRequest
from kvnode.rpc.requests import Requester, decode_response
from kvnode.runtime.work import await_callback_result
from kvnode.services.removal.progress import NodeProgress
from kvnode.store import WriteOptions
from kvnode.topology.ids import DocumentId, NodeId, format_document_id, is_derived_from_key
from kvnode.views.erasure import (
    ERASURE_RESULTS,
    DocumentToErase,
    ErasedDocument,
    EraseRequest,
    ErasureReceipt,
    NodeErasureReceipt,
)
from kvnode.views.formatting import format_iso_time, format_tenant
from kvnode.views.verdict import combine_node_reports

_REQUEST_TIMEOUT_S: Final = 4.0
#: How long after its start an erasure can be polled.
_PROGRESS_QUERY_WINDOW_MS: Final = 86_400_000


class DocumentErasure(msgspec.Struct):
    """The erasure of one document and its recovered copies, as ``plan_erasure`` prepares it."""

    selector: DocumentToErase
    report: ErasedDocument
    #: By stored id, the tombstones for all nodes. The document's own is missing if it is spared.
    tombstones: dict[DocumentId, Tombstone]
    stored_id: DocumentId
    #: Whether the key has a later document than the one to erase.
    is_replaced: bool = False
    has_copy_with_content: bool = False
    spared_copy_count: int = 0
    #: The nodes that must not confirm this erasure (rule 5).
    unread_nodes: set[NodeId] = set()


def erasure_time_ms(node: Node) -> int:
    """Return the time for a new erasure. Raises AdminRequestRefused if the clock is wrong."""
    guard = node.state.clock_guard
    now_ms = guard.latest_possible_now_ms()
    if guard.is_wrong:
        raise AdminRequestRefused(
            f"{node.own_settings.id} cannot timestamp the erasure, because "
            f"{guard.wrong_clock_message}; correct the clock"
        )
    return now_ms


async def plan_erasure(
    node: Node, selector: DocumentToErase, erased_ms: int, *, is_poll: bool = False
) -> DocumentErasure:
    """Build the tombstones for a document. Raises MalformedAdminRequest or AdminRequestRefused."""
    document_id, tenant = selected_document_id(node, selector), selector.tenant
    stored_id = node.tenant_scoped_document_id(document_id, tenant)
    unnamed = Tombstone(erased_ms, erased_ms + node.replica.lifecycle.retention_ms, erased=True)
    report = ErasedDocument(format_document_id(document_id), tenant, None)
    plan, newest = DocumentErasure(selector, report, {stored_id: unnamed}, stored_id), Record()
    if is_derived_from_key(stored_id):
        newest, plan.unread_nodes = await fetch_newest_record(node, stored_id)
        generation = selector.generation
        if (until_ms := selector.created_until_ms) is not None:
            guard = node.state.clock_guard
            existed_by_ms = _existed_by_ms(newest, guard.latest_possible_now_ms())
            plan.is_replaced = until_ms < newest.created_at_ms - guard.tolerance_ms <= existed_by_ms
            last = newest.generation - plan.is_replaced
            generation = last if generation is None else min(generation, last)
        if generation == -1:
            plan.tombstones.clear()
        else:
            tombstone = _name_generation(unnamed, newest, generation, is_poll=is_poll)
            plan.tombstones[stored_id] = tombstone
            report.generation = selector.generation if plan.unread_nodes else tombstone.generation
            plan.is_replaced = tombstone.generation < newest.generation
    elif selector.generation:
        raise _unknown_generation_error(selector.generation, 0)
    copies, unread_nodes = await find_recovered_copies(
        node, tenant, document_id, newest.created_at_ms
    )
    plan.unread_nodes |= unread_nodes
    for copy_id, copy, recovered_ms in copies:
        if plan.is_replaced and not _predates_later_documents(node, plan, newest, recovered_ms):
            plan.spared_copy_count += copy.create is not None
            continue
        stored_copy_id = node.tenant_scoped_document_id(copy_id, tenant)
        is_named = is_derived_from_key(stored_copy_id)
        plan.tombstones[stored_copy_id] = unnamed.naming(copy) if is_named else unnamed
        plan.has_copy_with_content |= copy.create is not None
        report.recovered_copies.append(format_document_id(copy_id))
    return plan


async def look_up_and_delete(
    node: Node,
    plan: DocumentErasure,
    by: str,
    *,
    missing_ok: bool,
    dry_run: bool,
    set_size: int,
    is_replay: bool = False,
) -> None:
    """Complete a plan's report, and write its deletes. Raises StoreError.

    The plan's tombstones are removed if there is nothing to erase (rule 1).
    """
    report, lookup = plan.report, await look_up(node, plan.selector, set_size)
    if is_replay and lookup.state == "not_found" and is_derived_from_key(plan.stored_id):
        # A hint may have moved during the first search, and no tombstone will catch it (rule 7).
        lookup = await look_up(node, plan.selector, set_size)
        if lookup.state == "not_found":
            plan.tombstones.pop(plan.stored_id, None)
            plan.unread_nodes.update(map(NodeId, lookup.unchecked_nodes))
    report.is_skipped = plan.stored_id not in plan.tombstones
    remaining = plan.spared_copy_count + (plan.is_replaced and lookup.state == "stored")
    # A tombstone for the newest document reaches every node. Anything else relies on the lookup.
    is_unchecked = plan.unread_nodes or (
        lookup.unchecked_nodes and (plan.is_replaced or report.is_skipped)
    )
    report.remaining = None if is_unchecked or dry_run else remaining
    result = "already_erased" if plan.is_replaced else ERASURE_RESULTS[lookup.state]
    result = "erased" if plan.has_copy_with_content else result
    report.unchecked_nodes, report.other_tenants = lookup.unchecked_nodes, lookup.other_tenants
    if dry_run or (lookup.is_certainly_missing and not (missing_ok or report.recovered_copies)):
        plan.tombstones.clear()
    for stored_id, tombstone in plan.tombstones.items():
        # All nodes get the unmarked tombstone, which a poll can rebuild. The mark wins.
        is_blind = stored_id == plan.stored_id and lookup.state == "not_found"
        record = Record(tombstone=tombstone.as_blind() if is_blind else tombstone)
        deadline_s = node.clock.monotonic_s() + _REQUEST_TIMEOUT_S
        await await_callback_result(
            partial(node.coordinator.delete, stored_id, record, WriteOptions(1, True), deadline_s)
        )
    report.result = result
    if plan.tombstones:
        optional = {"tenant": report.tenant, "generation": report.generation}
        fields = {name: value for name, value in optional.items() if value}
        node.log.info("erasure.requested", document=report.id, by=by, result=result, **fields)


async def erase(node: Node, request: EraseRequest, operator: str) -> ErasureReceipt:
    """Start erasing a document, or report the progress of an erasure that has already started.

    Raises MalformedAdminRequest or AdminRequestRefused.
    """
    selector = DocumentToErase(request.id, request.key, request.tenant, request.generation)
    id_text = format_document_id(selected_document_id(node, selector))
    now_ms, by = erasure_time_ms(node), operator or request.requested_by
    erased_ms = now_ms if request.erased_at_ms is None else request.erased_at_ms
    latest_ms = now_ms + node.state.clock_guard.tolerance_ms
    if not now_ms - _PROGRESS_QUERY_WINDOW_MS <= erased_ms <= latest_ms:
        raise MalformedAdminRequest(
            f"cannot report the progress of this erasure, because erased_at_ms ({erased_ms}) is "
            "not within the last day; omit erased_at_ms to start a new erasure"
        )
    plan = await plan_erasure(node, selector, erased_ms, is_poll=request.erased_at_ms is not None)
    try:
        if request.erased_at_ms is None:
            await look_up_and_delete(
                node, plan, by, missing_ok=request.missing_ok, dry_run=False, set_size=1
            )
    except StoreError as error:
        raise AdminRequestRefused(f"{id_text} could not be erased: {error}") from error
    if not plan.tombstones:
        tenant = f" in {format_tenant(request.tenant)}" if node.settings.secure else ""
        raise AdminRequestRefused(
            f"{id_text} was not found{tenant}, so nothing was erased; check the request, or set "
            "missing_ok if the document has expired or was purged"
        )
    outcomes = await asyncio.gather(
        *(_send_erase_to_all_nodes(node, *pair) for pair in plan.tombstones.items())
    )
    nodes = combine_node_reports(receipt for receipts in outcomes for receipt in receipts)
    for receipt in nodes:
        if receipt.node in plan.unread_nodes and receipt.completed_at:
            receipt.state, receipt.completed_at = "running", None
            receipt.reason = "its records could not be read, so it may have another copy"
    return ErasureReceipt(
        cluster_id=node.settings.cluster_id,
        id=id_text,
        tenant=request.tenant,
        requested_by=by,
        erased_at=format_iso_time(erased_ms),
        erased_at_ms=erased_ms,
        nodes=nodes,
        last_backup_at=last_backup_time(node),
        result=plan.report.result,
        generation=plan.report.generation,
        recovered_copies=plan.report.recovered_copies,
        unwiped_nodes=node.unwiped_nodes(),
    )


def last_backup_time(node: Node) -> str | None:
    backed_up_s = node.access.backup_complete_until_s
    return format_iso_time(backed_up_s * 1000) if backed_up_s else None


def _predates_later_documents(
    node: Node, plan: DocumentErasure, newest: Record, recovered_ms: int
) -> bool:
    """Return whether a copy was recovered before any of the key's documents that are spared."""
    until_ms, tombstone = plan.selector.created_until_ms, plan.tombstones.get(plan.stored_id)
    if recovered_ms >= newest.created_at_ms:
        return False
    if until_ms is not None:
        return recovered_ms <= until_ms + node.state.clock_guard.tolerance_ms
    return tombstone is not None and tombstone.generation + 1 == newest.generation


def _existed_by_ms(record: Record, now_ms: int) -> int:
    """Return a time at which a record's document had already been created (rule 6)."""
    return min(now_ms, record.tombstone.deleted_at_ms) if record.tombstone else now_ms


def _name_generation(
    tombstone: Tombstone, newest: Record, generation: int | None, *, is_poll: bool
) -> Tombstone:
    """Return a key's tombstone, named for the generation to erase. Raises AdminRequestRefused."""
    # The erasure has reached the replicas before any poll, so other content is a later document.
    may_be_later = is_poll and not (newest.tombstone and newest.tombstone.erased)
    if generation is None:
        generation = max(0, newest.generation - may_be_later)
        if generation < newest.generation and newest.created_at_ms < tombstone.deleted_at_ms:
            raise AdminRequestRefused(
                f"this erasure may have missed generation {newest.generation} of the key, which is "
                "dated before it; poll with the receipt's generation, or if the receipt has none, "
                "omit erased_at_ms to erase that document"
            )
    if generation > newest.generation and not is_poll:
        raise _unknown_generation_error(generation, newest.generation)
    if generation != newest.generation:
        return msgspec.structs.replace(tombstone.naming(None), generation=generation)
    if may_be_later and newest.created_at_ms > tombstone.deleted_at_ms:
        raise AdminRequestRefused(
            "cannot report the progress of this erasure, because the key has a newer document with "
            f"the same generation ({generation}); to erase that document, omit erased_at_ms"
        )
    return tombstone.naming(newest)


def _unknown_generation_error(generation: int, newest: int) -> AdminRequestRefused:
    return AdminRequestRefused(
        f"nothing was erased, because no responding node has generation {generation}; the newest "
        f"is {newest}, so check the number on the earlier receipt"
    )


async def _send_erase_to_all_nodes(
    node: Node, stored_id: bytes, tombstone: Tombstone
) -> list[NodeErasureReceipt]:
    request = RecordRequest(stored_id, encode(stored_id, Record(tombstone=tombstone)))
    requester = Requester(node.transport, node.clock, _REQUEST_TIMEOUT_S)
    outcomes = {
        name: decode_response(outcome, NodeProgress)
        for name, outcome in await requester.send_all(node.all_peers(), Op.ERASE, request)
    }
    own = node.own_settings.node_id
    try:
        outcomes[own] = node.background.local_erasure.start_or_poll_one(stored_id, tombstone)
    except StoreError as error:
        outcomes[own] = RpcFailure(error.code, str(error), may_have_executed=False)
    names = dict.fromkeys(name for name in (*node.rings.nodes, *outcomes) if name in outcomes)
    return [node.erasures.build_node_receipt(name, outcomes[name]) for name in names]
