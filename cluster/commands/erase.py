"""``stele erase`` erases a document from the files of every node, and prints a receipt."""

import time
from collections.abc import Sequence
from typing import Annotated, Final

import msgspec
import typer

from cluster.admin.erasure import DocumentEraser
from cluster.commands.lookups import MissingOkOption, advice_if_not_found, describe_doubts
from cluster.commands.options import Invocation, TenantOption
from cluster.commands.selection import DocumentIdArgument, DocumentKeyOption, check_id_or_key
from cluster.commands.tables import AutoFitTable, Printable
from cluster.errors import EXIT_DEGRADED
from cluster.terminal import escape_control_characters
from kvnode.views.erasure import (
    ERASURE_RESULTS,
    DocumentLookup,
    ErasureReceipt,
    LookupRequest,
    NodeErasureReceipt,
)
from kvnode.views.formatting import format_count, format_size

_POLL_INTERVAL_S: Final = 0.2
#: How long an unreachable node keeps being polled, in case it was only slow.
_UNREACHABLE_NODE_GRACE_PERIOD_S: Final = 2.0
#: The states of a node that has finished erasing. With ``partial``, an old database of the node may
#: still contain the document.
_FINISHED_STATES: Final = ("confirmed", "partial")


def erase(
    call: Invocation,
    document: DocumentIdArgument = None,
    key: DocumentKeyOption = None,
    tenant: TenantOption = "",
    timeout_s: Annotated[
        float,
        typer.Option(
            min=0, metavar="SECONDS", help="How long to wait for the nodes to finish erasing."
        ),
    ] = 600.0,
    missing_ok: MissingOkOption = False,
    generation: Annotated[
        int | None,
        typer.Option(
            min=0,
            metavar="NUMBER",
            help="Erase only this generation of the key and earlier ones. Use it to repeat an "
            "erasure, because the key may have a new document by then.",
        ),
    ] = None,
) -> None:
    """Erase a document from every node's files now, and print a receipt.

    This cannot be undone. It also works for a document that is already deleted. An existing backup
    keeps the content until you update that backup with `stele backup`.

    The receipt's result is erased, already erased or not found. Exits with code 1 if the document
    is not found, or if some node has not confirmed the erasure. It is safe to run the command
    again, but pass the receipt's --generation if the key can be reused.
    """
    check_id_or_key(document, key)
    eraser = DocumentEraser(call.settings.node)
    lookup = eraser.look_up(
        LookupRequest(document or None, key or None, tenant, with_generation=True)
    )
    if lookup.is_certainly_missing and not missing_ok:
        _report_nothing_erased(call, lookup)
        return
    # The request may be repeated on another node, and must not erase the key's next document then.
    receipt = eraser.start(lookup, lookup.generation if generation is None else generation)
    if receipt.result == "already_erased":
        # The lookup may have found a later generation.
        lookup.state = "erased"
    receipt = _wait_for_nodes(eraser, receipt, timeout_s)
    is_found = missing_ok or lookup.state != "not_found"
    is_complete = is_found and all(node.state == "confirmed" for node in receipt.nodes)
    pending = [] if is_found else [advice_if_not_found(call.settings)]
    pending += [line for node in receipt.nodes for line in _describe_manual_cleanup_steps(node)]
    if is_found and not is_complete and receipt.generation is not None:
        pending.append(
            f"Repeat with --generation {receipt.generation} to spare the key's next document."
        )
    pending.append(_backups_keep_document_warning(receipt))
    call.print_final_result(
        msgspec.to_builtins(receipt) | _json_summary(lookup, pending, is_complete=is_complete),
        *_format_facts(call, lookup, receipt),
        *_format_nodes(receipt, lookup),
        "",
        "Pending:",
        *(f"- {escape_control_characters(line)}" for line in pending),
        exit_code=not is_complete,
    )


def _report_nothing_erased(call: Invocation, lookup: DocumentLookup) -> None:
    advice = advice_if_not_found(call.settings)
    value = dict.fromkeys(ErasureReceipt.__struct_encode_fields__) | {
        "cluster_id": call.settings.cluster_id,
        "id": lookup.id,
        "tenant": lookup.tenant,
        "nodes": [],
    }
    call.print_final_result(
        value | _json_summary(lookup, [advice], is_complete=False),
        *_format_facts(call, lookup, None),
        "",
        "No node has the document, so nothing was erased.",
        *describe_doubts(lookup),
        advice,
        exit_code=EXIT_DEGRADED,
    )


def _wait_for_nodes(
    eraser: DocumentEraser, receipt: ErasureReceipt, timeout_s: float
) -> ErasureReceipt:
    started_s = time.monotonic()
    while (waited_s := time.monotonic() - started_s) < timeout_s:
        states = [node.state for node in receipt.nodes]
        if "running" not in states and (
            "unreachable" not in states or waited_s > _UNREACHABLE_NODE_GRACE_PERIOD_S
        ):
            break
        time.sleep(_POLL_INTERVAL_S)
        # A confirmation stays true if its node goes down afterwards.
        done = {node.node: node for node in receipt.nodes if node.state in _FINISHED_STATES}
        receipt = eraser.poll(receipt)
        receipt.nodes = [done.get(node.node, node) for node in receipt.nodes]
    return receipt


def _json_summary(
    lookup: DocumentLookup, pending: Sequence[str], *, is_complete: bool
) -> dict[str, object]:
    return {
        "result": ERASURE_RESULTS[lookup.state],
        "unchecked_nodes": lookup.unchecked_nodes,
        "other_tenants": lookup.other_tenants,
        "complete": is_complete,
        "pending": pending,
    }


def _describe_manual_cleanup_steps(node: NodeErasureReceipt) -> list[str]:
    match node.state:
        case "unreachable":
            return [
                f"{node.node} is unreachable ({node.reason}). Repeat this command when it is up."
            ]
        case "failed":
            return [f"{node.node} failed: {node.reason}. Fix that, then repeat this command."]
        case "running":
            return [f"{node.node} is still rewriting files. Repeat with a longer --timeout-s."]
    return [
        f"{node.node} has an old database, {path}, that may contain the document. "
        "Remove it when you no longer need it."
        for path in node.old_database_directories
    ]


def _backups_keep_document_warning(receipt: ErasureReceipt) -> str:
    latest = receipt.last_backup_at
    known = (
        f"The latest backup is from {latest}."
        if latest
        else "The cluster has no record of any backup."
    )
    return f"Backups keep the document until you update each of them with `stele backup`. {known}"


def _format_facts(
    call: Invocation, lookup: DocumentLookup, receipt: ErasureReceipt | None
) -> list[str]:
    facts = {
        "document": lookup.id,
        "generation": ""
        if receipt is None or receipt.generation is None
        else str(receipt.generation),
        "tenant": lookup.tenant or ("(default)" if call.settings.secure else ""),
        "result": ERASURE_RESULTS[lookup.state].replace("_", " "),
        "cluster": call.settings.cluster_id,
    }
    if receipt is not None:
        facts["erased at" if lookup.state == "stored" else "requested at"] = receipt.erased_at
        facts["requested by"] = escape_control_characters(receipt.requested_by)
    return [f"{name:<13} {fact}" for name, fact in facts.items() if fact]


def _format_nodes(receipt: ErasureReceipt, lookup: DocumentLookup) -> list[Printable]:
    rows = [
        (
            node.node,
            node.region,
            node.state,
            node.completed_at or "",
            format_size(node.rewritten_bytes) if node.completed_at else "",
            ", ".join(node.removed_from),
        )
        for node in receipt.nodes
    ]
    columns = ("node", "region", "state", "completed at", "rewritten", "removed from")
    confirmed = sum(node.state == "confirmed" for node in receipt.nodes)
    claim = (
        "their files have no content for this id"
        if lookup.state == "not_found"
        else "the content is gone from their files"
    )
    return [
        "",
        AutoFitTable(columns, rows, ("rewritten", "removed from")),
        "",
        f"{confirmed} of {format_count(len(rows), 'node')} confirmed that {claim}.",
        *map(escape_control_characters, describe_doubts(lookup)),
    ]
