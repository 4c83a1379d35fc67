"""``stele erase`` erases a document from the files of every node, and prints a receipt."""

import getpass
import time
from collections.abc import Sequence
from typing import Annotated, Final

import msgspec
import typer

from cluster.admin import api, fanout
from cluster.commands.options import Invocation, TenantOption, check_document_id
from cluster.commands.tables import AutoFitTable, Printable
from cluster.errors import UsageError
from cluster.terminal import escape_control_characters
from kvnode.topology.settings import NodeSettings
from kvnode.views.erasure import EraseRequest, ErasureReceipt, NodeErasureReceipt
from kvnode.views.formatting import format_size

_POLL_INTERVAL_S: Final = 0.2
#: The timeout of an erase request. The node must delete the document and wait for its peers.
_REQUEST_TIMEOUT_S: Final = 15.0
#: How long an unreachable node keeps being polled, in case it was only slow.
_UNREACHABLE_NODE_GRACE_PERIOD_S: Final = 2.0
#: The states of a node that has finished erasing. With ``partial``, an old database of the node may
#: still contain the document.
_FINISHED_STATES: Final = ("confirmed", "partial")


def erase(
    call: Invocation,
    document: Annotated[str | None, typer.Argument(metavar="[ID]", help="Document id.")] = None,
    key: Annotated[
        str | None,
        typer.Option(
            "--key",
            metavar="KEY",
            help="Select the document by its key (as in `stele put --key`) instead of its id.",
        ),
    ] = None,
    tenant: TenantOption = "",
    timeout_s: Annotated[
        float,
        typer.Option(
            min=0, metavar="SECONDS", help="How long to wait for the nodes to finish erasing."
        ),
    ] = 600.0,
) -> None:
    """Erase a document from every node's files now, and print a receipt.

    This cannot be undone. It also works for a document that is already deleted or has expired. An
    existing backup keeps the content until you update that backup with `stele backup`.

    Exits with code 1 if some node has not confirmed the erasure. It is safe to run the command
    again.
    """
    if (document is None) == (key is None):
        raise UsageError("specify either a document id or --key KEY.")
    if document is not None:
        check_document_id(document)
    if not all(text.encode(errors="replace").decode() == text for text in (key or "", tenant)):
        raise UsageError(
            "--key or --tenant is not valid UTF-8; convert it, for example with iconv."
        )
    request = EraseRequest(document, key, tenant, getpass.getuser())
    receipt = _erase_and_wait_for_receipt(call.settings.node, request, timeout_s)
    is_complete = all(node.state == "confirmed" for node in receipt.nodes)
    pending = [line for node in receipt.nodes for line in _describe_manual_cleanup_steps(node)]
    pending.append(_backups_keep_document_warning(receipt))
    value = msgspec.to_builtins(receipt) | {"complete": is_complete, "pending": pending}
    call.print_final_result(value, *_format_receipt(receipt, pending), exit_code=not is_complete)


def _erase_and_wait_for_receipt(
    nodes: Sequence[NodeSettings], request: EraseRequest, timeout_s: float
) -> ErasureReceipt:
    receipt = _send_erase_request(nodes, request)
    started_s = time.monotonic()
    poll = EraseRequest(
        receipt.id, None, request.tenant, request.requested_by, receipt.erased_at_ms
    )
    while (waited_s := time.monotonic() - started_s) < timeout_s:
        states = [node.state for node in receipt.nodes]
        if "running" not in states and (
            "unreachable" not in states or waited_s > _UNREACHABLE_NODE_GRACE_PERIOD_S
        ):
            break
        time.sleep(_POLL_INTERVAL_S)
        # A confirmation stays true if its node goes down afterwards.
        done = {node.node: node for node in receipt.nodes if node.state in _FINISHED_STATES}
        receipt = _send_erase_request(nodes, poll)
        receipt.nodes = [done.get(node.node, node) for node in receipt.nodes]
    return receipt


def _send_erase_request(nodes: Sequence[NodeSettings], request: EraseRequest) -> ErasureReceipt:
    """Send an erase request to each node in turn until one accepts it, and return the receipt.

    If none accepts it, raises the first RequestRejected, or ClusterUnreachable if none responded.
    """
    send = api.post("/admin/erase", ErasureReceipt, request)
    errors: list[api.NoResponse] = []
    rejections: list[api.RequestRejected] = []
    for node in nodes:
        try:
            return send(node, _REQUEST_TIMEOUT_S)
        except api.NoResponse as error:
            errors.append(error)
        except api.RequestRejected as error:
            # The node may be leaving its region, or have a wrong clock.
            rejections.append(error)
    raise rejections[0] if rejections else fanout.unreachable_error(nodes, *errors)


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


def _format_receipt(receipt: ErasureReceipt, pending: Sequence[str]) -> list[Printable]:
    facts = {
        "document": receipt.id,
        "tenant": receipt.tenant,
        "cluster": receipt.cluster_id,
        "erased at": receipt.erased_at,
        "requested by": escape_control_characters(receipt.requested_by),
    }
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
    return [
        *(f"{name:<13} {fact}" for name, fact in facts.items() if fact),
        "",
        AutoFitTable(columns, rows, ("rewritten", "removed from")),
        "",
        f"{confirmed} of {len(rows)} nodes confirmed that the content is gone from their files.",
        "",
        "Pending:",
        *(f"- {escape_control_characters(line)}" for line in pending),
    ]
