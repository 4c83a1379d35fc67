"""``POST /admin/erase`` erases a document on every node, and returns a receipt from each.

The first request looks for the document (``kvnode.admin.lookup``), and writes an ordinary delete
with the erase flag. Hinted handoff and cross-region replication deliver that delete later to the
nodes that are down. The caller then repeats the request to poll for progress.

If no node has the document, the request is rejected and writes nothing. The delete is still written
if some node could not be checked, or if the caller insists. Its tombstone is then marked as blind,
so that a later request does not take it for proof that the document was erased.

For each request, this node sends the ERASE RPC to all nodes. A node responds by starting the
erasure, or by reporting its progress (``kvnode.services.removal.receipts``).

This node keeps no state between requests, so any node can serve the next poll. Instead, each poll
includes the erasure's timestamp, from which the node rebuilds the tombstone for the RPC.

A key's tombstone names the newest generation that any node has. The key may get its next document
while the nodes are still erasing, so a poll also includes the generation.
"""

from datetime import UTC, datetime
from typing import Final

import msgspec

from kvnode.admin.lookup import fetch_newest_record, has_generations, look_up, selected_document_id
from kvnode.codec import encode
from kvnode.errors import AdminRequestRefused, MalformedAdminRequest, StoreError
from kvnode.node import Node
from kvnode.record import Record, Tombstone
from kvnode.rpc.connection import ResponseOrFailure, RpcFailure
from kvnode.rpc.operations import Op
from kvnode.rpc.requests import Requester
from kvnode.services.removal.receipts import EraseProgress
from kvnode.store import WriteOptions
from kvnode.topology.formats import ERASURE_FORMAT
from kvnode.topology.ids import DocumentId, NodeId, format_document_id
from kvnode.views.erasure import (
    ERASURE_RESULTS,
    EraseRequest,
    ErasureReceipt,
    ErasureResult,
    NodeErasureReceipt,
)
from kvnode.views.formatting import format_tenant

_REQUEST_TIMEOUT_S: Final = 4.0
#: How long after its start an erasure can be polled.
_PROGRESS_QUERY_WINDOW_MS: Final = 86_400_000


async def erase(node: Node, request: EraseRequest, operator: str) -> ErasureReceipt:
    """Start erasing a document, or report the progress of an erasure that has already started.

    Raises MalformedAdminRequest or AdminRequestRefused.
    """
    document_id = selected_document_id(node, request)
    stored_id = node.tenant_scoped_document_id(document_id, request.tenant)
    guard, by = node.state.clock_guard, operator or request.requested_by
    now_ms = guard.latest_possible_now_ms()
    if guard.is_wrong:
        raise AdminRequestRefused(
            f"{node.own_settings.id} cannot timestamp the erasure, because "
            f"{guard.wrong_clock_message}; correct the clock"
        )
    erased_ms = now_ms if request.erased_at_ms is None else request.erased_at_ms
    if not now_ms - _PROGRESS_QUERY_WINDOW_MS <= erased_ms <= now_ms + guard.tolerance_ms:
        raise MalformedAdminRequest(
            f"cannot report the progress of this erasure, because erased_at_ms ({erased_ms}) is "
            "not within the last day; omit erased_at_ms to start a new erasure"
        )
    tombstone = Tombstone(erased_ms, erased_ms + node.replica.lifecycle.retention_ms, erased=True)
    newest = Record()
    if has_generations(node, stored_id):
        newest = await fetch_newest_record(node, stored_id)
        tombstone = _name_generation(tombstone, newest, request)
    elif request.generation:
        raise _unknown_generation_error(request.generation, 0)
    id_text, result = format_document_id(document_id), None
    try:
        node.state.format.require(ERASURE_FORMAT, "erasure")
        if request.erased_at_ms is None:
            result = await _store_tombstone_if_needed(node, request, stored_id, tombstone)
            if tombstone.generation < newest.generation:
                # The lookup has found the document that replaced this one.
                result = "already_erased"
            optional = {"tenant": request.tenant, "generation": tombstone.generation}
            fields = {name: value for name, value in optional.items() if value}
            node.log.info("erasure.requested", document=id_text, by=by, result=result, **fields)
    except StoreError as error:
        raise AdminRequestRefused(f"{id_text} could not be erased: {error}") from error
    outcomes = await _send_erase_to_all_nodes(node, stored_id, tombstone)
    backed_up_s = node.access.backup_complete_until_s
    return ErasureReceipt(
        cluster_id=node.settings.cluster_id,
        id=id_text,
        tenant=request.tenant,
        requested_by=by,
        erased_at=_iso_time(erased_ms),
        erased_at_ms=erased_ms,
        nodes=[
            _build_node_erasure_receipt(node, name, outcome) for name, outcome in outcomes.items()
        ],
        last_backup_at=_iso_time(backed_up_s * 1000) if backed_up_s else None,
        result=result,
        generation=tombstone.generation if tombstone.is_named else None,
    )


def _name_generation(tombstone: Tombstone, newest: Record, request: EraseRequest) -> Tombstone:
    """Return a key's tombstone, named for the generation to erase. Raises AdminRequestRefused."""
    is_poll, generation = request.erased_at_ms is not None, request.generation
    # The erasure has reached the replicas before any poll, so other content is a later document.
    may_be_later = is_poll and not (newest.tombstone and newest.tombstone.erased)
    if generation is None:
        generation = max(0, newest.generation - may_be_later)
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


async def _store_tombstone_if_needed(
    node: Node, request: EraseRequest, stored_id: DocumentId, tombstone: Tombstone
) -> ErasureResult:
    """Look for the document, then delete it. Raises AdminRequestRefused or StoreError."""
    lookup = await look_up(node, request)
    if lookup.is_certainly_missing and not request.missing_ok:
        tenant = f" in {format_tenant(lookup.tenant)}" if node.settings.secure else ""
        raise AdminRequestRefused(
            f"{lookup.id} was not found{tenant}, so nothing was erased; check the request, or set "
            "missing_ok if the document has expired or was purged"
        )
    # ERASE carries the unmarked tombstone, which any node can rebuild for a poll. The mark wins.
    record = Record(tombstone=tombstone.as_blind() if lookup.state == "not_found" else tombstone)
    deadline_s = node.clock.monotonic_s() + _REQUEST_TIMEOUT_S
    await node.coordinator.delete(stored_id, record, WriteOptions(1, True), deadline_s)
    return ERASURE_RESULTS[lookup.state]


async def _send_erase_to_all_nodes(
    node: Node, stored_id: bytes, tombstone: Tombstone
) -> dict[NodeId, ResponseOrFailure]:
    fields = [stored_id, encode(stored_id, Record(tombstone=tombstone))]
    requester = Requester(node.transport, node.clock, _REQUEST_TIMEOUT_S)
    outcomes = dict(await requester.send_all(node.all_peers(), Op.ERASE, fields))
    try:
        own = node.background.erase_requests.start_or_poll_erasure(stored_id, tombstone)
        outcomes[node.own_settings.node_id] = list(msgspec.structs.astuple(own))
    except StoreError as error:
        outcomes[node.own_settings.node_id] = RpcFailure(
            error.code, str(error), may_have_executed=False
        )
    return {name: outcomes[name] for name in (*node.rings.nodes, *outcomes) if name in outcomes}


def _build_node_erasure_receipt(
    node: Node, name: NodeId, outcome: ResponseOrFailure
) -> NodeErasureReceipt:
    region = node.rings.region_of.get(name, node.region)
    if isinstance(outcome, RpcFailure):
        if node.state.region_states.is_gone(region):
            return NodeErasureReceipt(
                name, region, "unreachable", reason="its region is declared gone"
            )
        is_down = outcome.code in ("unreachable", "timeout")
        reason = outcome.detail or outcome.code
        return NodeErasureReceipt(
            name, region, "unreachable" if is_down else "failed", reason=reason
        )
    try:
        progress = msgspec.convert(outcome, EraseProgress)
        completed_at = None if progress.ended_at_ms is None else _iso_time(progress.ended_at_ms)
    except (ValueError, OverflowError, OSError) as error:
        return NodeErasureReceipt(
            name, region, "failed", reason=f"its response is malformed: {error}"
        )
    if completed_at is None:
        return NodeErasureReceipt(name, region, "running")
    if progress.error_message:
        return NodeErasureReceipt(name, region, "failed", reason=progress.error_message)
    return NodeErasureReceipt(
        name,
        region,
        "partial" if progress.old_database_directories else "confirmed",
        completed_at,
        progress.locations_with_content,
        progress.rewritten_bytes,
        progress.old_database_directories,
    )


def _iso_time(unix_ms: int) -> str:
    return datetime.fromtimestamp(unix_ms / 1000, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
