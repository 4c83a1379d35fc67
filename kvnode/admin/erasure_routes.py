"""``POST /admin/erasures/...`` erases a set of documents, a subject or a tenant on every node.

The routes keep no state between requests, so any node can serve the next page or poll. Each
document of a set is looked up and deleted as ``kvnode.admin.document_erasure`` describes. A subject
or a tenant is erased by an order (``kvnode.services.removal.erasure_coordinator``).
"""

import asyncio
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from itertools import batched
from typing import Final

from kvnode.admin.document_erasure import (
    complete_plan,
    erasure_time_ms,
    last_backup_time,
    new_plan,
    plan_erasure,
    write_deletes,
)
from kvnode.admin.lookup import check_tenant, selected_document_id
from kvnode.errors import AdminRequestRefused, MalformedAdminRequest, StoreError
from kvnode.model.codec import encode
from kvnode.model.erasure_order import ErasureOrder
from kvnode.model.erasure_receipt import Claim, InvalidReceipt, SubjectClaim
from kvnode.model.record import Record
from kvnode.model.subjects import SUBJECT_BYTES_MAX
from kvnode.node import Node
from kvnode.rpc.connection import RpcFailure
from kvnode.rpc.erasure_messages import (
    NodeProgress,
    ProgressQuery,
    SearchRequest,
    SearchResult,
    SetPage,
)
from kvnode.rpc.operations import Op
from kvnode.services.removal.cutoff import Search
from kvnode.services.removal.document_plan import DocumentPlan
from kvnode.services.removal.progress import result_of_order
from kvnode.topology.ids import DocumentId, NodeId, format_document_id
from kvnode.views.erasure import (
    DocumentToErase,
    ErasedDocuments,
    EraseDocumentsRequest,
    EraseSubjectRequest,
    EraseTenantRequest,
    ErasureStatus,
    ErasureStatusRequest,
    NodeErasureReceipt,
    ReplayRequest,
    VerifiedReceipts,
    VerifyReceiptsRequest,
)

_REQUEST_TIMEOUT_S: Final = 4.0
#: How many documents of a page are looked up at once. Each response may have a whole document.
_CONCURRENT_DOCUMENTS: Final = 25


async def erase_documents(
    node: Node, request: EraseDocumentsRequest, operator: str
) -> ErasedDocuments:
    """Erase one page of a set. Raises MalformedAdminRequest or AdminRequestRefused."""
    for document in request.documents:
        selected_document_id(node, document)
    response = ErasedDocuments(operator or request.requested_by, erasure_time_ms(node), [])
    response.clock_tolerance_ms = node.state.clock_guard.tolerance_ms
    # What looks like downtime counts too, because the clocks may have been set meanwhile.
    response.clock_lead_ms = max(0, node.state.clock_guard.jump_ms)
    page = SetPage(bytes.fromhex(request.erasure), request.page, [])
    unread_nodes: set[NodeId] = set()
    with _rejecting_store_errors():
        for batch in batched(request.documents, _CONCURRENT_DOCUMENTS, strict=False):
            for plan in await asyncio.gather(
                *(_erase_document(node, document, request, response) for document in batch)
            ):
                response.documents.append(plan.report)
                unread_nodes |= plan.unread_nodes
                page.tombstones += [
                    (stored_id, encode(stored_id, Record(tombstone=tombstone)))
                    for stored_id, tombstone in plan.tombstones.items()
                ]
        if not request.dry_run:
            # A node that misses the page reports that in its progress, and the caller then repeats
            # the page. The unread nodes need a repeat too, so they do not get this one.
            await node.erasures.query_all(Op.ERASE_PAGE, page, _REQUEST_TIMEOUT_S, unread_nodes)
    return response


async def erase_subject(node: Node, request: EraseSubjectRequest, operator: str) -> ErasureStatus:
    """Start erasing a subject. Raises MalformedAdminRequest or AdminRequestRefused."""
    check_tenant(node, request.tenant)
    if not 0 < len(request.subject.encode()) <= SUBJECT_BYTES_MAX:
        raise MalformedAdminRequest(f"the subject must be 1 to {SUBJECT_BYTES_MAX} bytes long")
    subject_hash = node.subject_hasher(request.tenant).hash(request.subject)
    with _rejecting_store_errors():
        search = await node.erasures.search(
            SearchRequest(request.tenant, subject_hash, request.created_until_ms),
            _REQUEST_TIMEOUT_S,
            is_dry_run=request.dry_run,
        )
        # A search with a cutoff has not looked for all documents.
        is_unknown = search.has_certainly_no_documents and request.created_until_ms is None
        is_unknown &= not search.earlier_order_ids
        if request.dry_run or (is_unknown and not request.missing_ok):
            status = _report_search(node, search, operator or request.requested_by)
            status.remaining = None if request.dry_run else 0
            if node.followed_backup.has_follower and not request.dry_run:
                status.backed_up = False
            return status
        order = node.erasures.new_order(search, is_urgent=True)
        return await _issue_order(node, order, search, operator or request.requested_by, request)


async def erase_tenant(node: Node, request: EraseTenantRequest, operator: str) -> ErasureStatus:
    """Start erasing a tenant, or a dry run. Raises MalformedAdminRequest or AdminRequestRefused."""
    check_tenant(node, request.tenant)
    if not request.tenant:
        raise MalformedAdminRequest("the default tenant cannot be erased; specify a tenant's name")
    with _rejecting_store_errors():
        search = await node.erasures.search(
            SearchRequest(request.tenant, None, request.created_until_ms), _REQUEST_TIMEOUT_S
        )
        by = operator or request.requested_by
        order = node.erasures.new_order(search, is_urgent=True)
        return await _issue_order(node, order, search, by, request)


async def verify_receipts(node: Node, request: VerifyReceiptsRequest) -> VerifiedReceipts:
    """Report which of some applications' receipts this cluster rejects."""

    def find_error(receipt: str) -> str:
        try:
            _verify(node, receipt)
        except MalformedAdminRequest as error:
            return str(error)
        return ""

    return VerifiedReceipts([*map(find_error, request.receipts)])


async def replay_erasure(node: Node, request: ReplayRequest, operator: str) -> ErasureStatus:
    """Repeat the erasure of a subject. Raises MalformedAdminRequest or AdminRequestRefused."""
    claim = _verify(node, request.receipt)
    if not isinstance(claim, SubjectClaim):
        raise MalformedAdminRequest(
            "this is the receipt of a document, not of a subject; use `stele erase --receipt`"
        )
    order, by = claim.to_order(), operator or request.requested_by
    with _rejecting_store_errors():
        search = await node.erasures.search_order(order, _REQUEST_TIMEOUT_S)
        if request.dry_run:
            return _report_search(node, search, by)
        return await _issue_order(
            node, node.erasures.renew_order(order, search), search, by, request
        )


async def erasure_status(node: Node, request: ErasureStatusRequest) -> ErasureStatus:
    """Report an erasure's state. Raises AdminRequestRefused."""
    query = ProgressQuery(bytes.fromhex(request.erasure), request.pages)
    with _rejecting_store_errors():
        return await _report_progress(
            node, query, await node.erasures.poll(query, _REQUEST_TIMEOUT_S)
        )


def _verify(node: Node, receipt: str) -> Claim:
    try:
        claim = node.receipt_signer().verify(receipt, is_secure=node.settings.secure)
    except InvalidReceipt as error:
        raise MalformedAdminRequest(str(error)) from None
    check_tenant(node, claim.tenant)
    return claim


@contextmanager
def _rejecting_store_errors() -> Iterator[None]:
    try:
        yield
    except StoreError as error:
        raise AdminRequestRefused(str(error)) from error


async def _erase_document(
    node: Node, document: DocumentToErase, request: EraseDocumentsRequest, page: ErasedDocuments
) -> DocumentPlan:
    """Erase one document of a page. A failure goes into the document's report."""
    plan = new_plan(node, document)
    try:
        plan = await plan_erasure(node, plan, page.erased_at_ms)
    except AdminRequestRefused as error:
        return plan.failed(str(error))
    try:
        plan = await complete_plan(
            node,
            plan,
            page.erased_at_ms,
            missing_ok=request.missing_ok,
            dry_run=request.dry_run,
            is_replay=request.is_replay,
            set_size=len(request.documents),
        )
        await write_deletes(node, plan, page.requested_by)
    except AdminRequestRefused as error:
        return new_plan(node, document).failed(str(error))
    except StoreError as error:
        return plan.failed(str(error))
    return plan


async def _issue_order(
    node: Node,
    order: ErasureOrder,
    search: Search,
    by: str,
    request: EraseSubjectRequest | EraseTenantRequest | ReplayRequest,
) -> ErasureStatus:
    erasures, is_dry_run = node.erasures, request.dry_run
    if not is_dry_run:
        node.replica.erasure_orders.require_space(order.tenant, is_operator=True)
    passed_s = await erasures.send_order(order, search, _REQUEST_TIMEOUT_S, is_dry_run=is_dry_run)
    if not is_dry_run:
        erasures.log_order(order, by)
        if not request.no_wait:
            await erasures.wait_for_cutoff(passed_s)
    query = ProgressQuery(order.id, None)
    outcomes = await erasures.poll(query, _REQUEST_TIMEOUT_S, search.unresponsive_nodes)
    status = await _report_progress(node, query, outcomes)
    status.requested_by = by
    status.wait_s = 0.0 if is_dry_run else max(0.0, passed_s - node.clock.monotonic_s())
    return status


def _report_search(node: Node, search: Search, by: str) -> ErasureStatus:
    def receipt(name: NodeId, result: SearchResult | RpcFailure) -> NodeErasureReceipt:
        if isinstance(result, RpcFailure):
            return node.erasures.build_node_receipt(name, result)
        searched = NodeProgress(result.now_ms, result.unchecked_reason)
        return node.erasures.build_node_receipt(name, searched)

    ids, tenant = search.ids, search.request.tenant
    nodes = [receipt(*pair) for pair in search.results.items()]
    status = ErasureStatus(
        node.settings.cluster_id, None, nodes, node.unwiped_nodes(), last_backup_time(node)
    )
    status.result = result_of_order(len(ids), has_predecessor=bool(search.earlier_order_ids))
    status.document_count, status.requested_by = len(ids), by
    status.ids = sorted(
        format_document_id(node.tenant_scoped_document_id(DocumentId(stored_id), tenant))
        for stored_id in ids
    )
    return status


async def _report_progress(
    node: Node, query: ProgressQuery, outcomes: Mapping[NodeId, NodeProgress | RpcFailure]
) -> ErasureStatus:
    status = await node.erasures.report(query.erasure_id, outcomes, _REQUEST_TIMEOUT_S)
    status.last_backup_at = last_backup_time(node)
    return status
