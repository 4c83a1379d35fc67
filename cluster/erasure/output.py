"""Formats a receipt. The JSON lists everything, and the text summarises a large set."""

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Final

import msgspec

from cluster.erasure.receipt import Receipt
from cluster.terminal import escape_control_characters
from kvnode.views.erasure_targets import DocumentTarget, SubjectTarget, Target, TenantTarget
from kvnode.views.formatting import (
    LARGE_CLUSTER_THRESHOLD,
    format_count,
    format_iso_time,
    format_size,
)
from kvnode.views.tables import Table

_SCOPE: Final = (
    "This receipt covers Stele's own files on the nodes and backups that it lists. It does not "
    "cover freed disk blocks, snapshots, exports or copies of a backup."
)
_GUESSABLE_KEY_WARNING: Final = (
    "With cluster_id, a reader can test guesses of this document's key, or of its content if "
    "release 0.2 loaded it. Remove that field before you share this receipt."
)
_SHOWN_ROWS_MAX: Final = 20
#: The fields of a receipt that its JSON has unchanged.
_JSON_FIELDS: Final = (
    *("cluster", "secret_id", "requested_by", "dry_run", "erased_at_ms"),
    *("documents", "subjects", "tenants", "nodes", "unwiped_nodes"),
    *("last_backup_at", "backups", "error"),
)


def receipt_as_json(receipt: Receipt, pending: Sequence[str]) -> dict[str, object]:
    """Return a receipt as ``-o json`` prints it, and as ``replay`` reads it."""
    return {
        "complete": receipt.is_complete,
        "remaining": receipt.remaining,
        "backed_up": receipt.backed_up,
        "erased_at": receipt.erased_at_ms and format_iso_time(receipt.erased_at_ms),
        **{name: msgspec.to_builtins(getattr(receipt, name)) for name in _JSON_FIELDS},
        "backup_state": receipt.backup_state,
        "pending": pending,
        "scope": _SCOPE,
    }


def single_document_json(document: DocumentTarget, cluster_id: str) -> dict[str, object]:
    """Return the extra fields of a receipt for one id or key, as release 0.2 printed them."""
    names = ("id", "tenant", "result", "generation", "unchecked_nodes", "other_tenants")
    fields = {"cluster_id": cluster_id} | {name: getattr(document, name) for name in names}
    return fields | {"warning": _GUESSABLE_KEY_WARNING if document.has_key else None}


def format_receipt(
    receipt: Receipt, pending: Sequence[str], has_tenants: bool
) -> list[str | Table]:
    """Return the lines and tables of a receipt."""
    parts: list[str | Table] = []
    if not receipt.is_successful:
        kind = "dry run" if receipt.dry_run else "erasure"
        parts += [f'This {kind} is INCOMPLETE. See "Pending" below.', ""]
    parts += [
        f"{name:<13} {escape_control_characters(fact)}"
        for name, fact in _list_facts(receipt, has_tenants)
        if fact
    ]
    for table in _tabulate_targets(receipt, has_tenants):
        parts += ["", table]
    if receipt.nodes and not receipt.dry_run:
        parts += ["", _tabulate_nodes(receipt)]
    parts += ["", *_summarise(receipt)]
    if pending:
        heading = "Outside this erasure:" if receipt.is_complete else "Pending:"
        parts += ["", heading, *(f"- {escape_control_characters(step)}" for step in pending)]
    return [*parts, "", _SCOPE] if receipt.nodes and not receipt.dry_run else parts


def _list_facts(receipt: Receipt, has_tenants: bool) -> Iterator[tuple[str, str]]:
    if len(receipt.targets) == 1:
        [target] = receipt.targets
        if isinstance(target, DocumentTarget):
            yield "document", target.id
            yield "generation", "" if target.generation is None else str(target.generation)
            yield from (("its copy", copy) for copy in target.recovered_copies)
        elif isinstance(target, SubjectTarget):
            yield "subject", target.subject
            yield "erasure", target.erasure
        yield "tenant", _format_tenant(target, has_tenants)
        yield "result", _format_result(target, receipt)
        if isinstance(target, SubjectTarget | TenantTarget):
            yield "documents", _format_document_count(target)
    else:
        kinds: dict[str, Sequence[Target]] = {
            "documents": receipt.documents,
            "subjects": receipt.subjects,
            "tenants": receipt.tenants,
        }
        for name, targets in kinds.items():
            counts = Counter(_format_result(target, receipt) for target in targets)
            yield name, ", ".join(f"{count:,} {result}" for result, count in counts.most_common())
    if count := receipt.unattributed_count:
        yield "unattributed", f"{count:,} (these name no tenant, and are not erased)"
    yield "cluster", receipt.cluster
    if receipt.erased_at_ms:
        is_erased = any(_format_result(target, receipt) == "erased" for target in receipt.targets)
        yield "erased at" if is_erased else "requested at", format_iso_time(receipt.erased_at_ms)
        yield "requested by", receipt.requested_by
    if not receipt.dry_run:
        yield "complete", "yes" if receipt.is_complete else "no"
        yield "remaining", "unknown" if receipt.remaining is None else f"{receipt.remaining:,}"
    if receipt.backed_up is not None:
        yield "backed up", "yes" if receipt.backed_up else "no"


def _format_subject(order: SubjectTarget | TenantTarget) -> str:
    if isinstance(order, TenantTarget):
        return "(all)"
    return order.subject or f"erasure {order.erasure}"


def _format_document_count(order: SubjectTarget | TenantTarget) -> str:
    return f"{order.document_count:,}" if order.result else "unknown"


def _format_tenant(target: Target, has_tenants: bool) -> str:
    return target.tenant or ("(default)" if has_tenants else "")


def _format_result(target: Target, receipt: Receipt) -> str:
    if isinstance(target, DocumentTarget) and target.error:
        return "failed"
    if receipt.dry_run and target.result == "erased":
        return "would be erased"
    has_failed = any(node.state == "failed" and not node.is_dropped for node in receipt.nodes)
    if target.result == "erased" and target.remaining and has_failed:
        return "not all erased"
    return (target.result or "unknown").replace("_", " ")


def _tabulate_targets(receipt: Receipt, has_tenants: bool) -> Iterator[Table]:
    def describe(target: Target) -> tuple[str, str]:
        return _format_tenant(target, has_tenants), _format_result(target, receipt)

    is_single = len(receipt.targets) == 1
    if receipt.documents and not is_single:
        documents = receipt.documents
        if len(documents) > _SHOWN_ROWS_MAX:
            # The documents that need attention come first.
            documents = sorted(
                documents, key=lambda item: (item.is_found, not item.recovered_copies)
            )
        rows: list[Sequence[str]] = []
        for document in documents:
            rows.append((document.id, *describe(document), document.source))
            rows += [
                (copy, _format_tenant(document, has_tenants), "", "copy of the document above")
                for copy in document.recovered_copies
            ]
        yield _truncated(("document", "tenant", "result", "from"), rows)
    if receipt.orders and not is_single:
        rows = [
            (_format_subject(order), *describe(order), _format_document_count(order))
            for order in sorted(receipt.orders, key=lambda item: item.is_found)
        ]
        yield _truncated(("subject", "tenant", "result", "documents"), rows, ("documents",))
    if rows := [
        (document_id, "" if is_single else _format_subject(subject))
        for subject in receipt.subjects
        for document_id in subject.ids
    ]:
        count = sum(subject.document_count for subject in receipt.subjects)
        table = _truncated(("document", "subject"), rows)
        yield table._replace(omitted_row_count=max(0, count - len(table.rows)))


def _truncated(
    headings: Sequence[str], rows: Sequence[Sequence[str]], numbers: Sequence[str] = ()
) -> Table:
    omitted_count = max(0, len(rows) - _SHOWN_ROWS_MAX)
    return Table(headings, rows[:_SHOWN_ROWS_MAX], numbers, (), omitted_count)


def _tabulate_nodes(receipt: Receipt) -> Table:
    nodes = receipt.nodes
    if len(nodes) > LARGE_CLUSTER_THRESHOLD:
        nodes = sorted(nodes, key=lambda node: node.state == "confirmed")[:LARGE_CLUSTER_THRESHOLD]
    rows = [
        (
            node.node,
            node.region,
            node.state,
            node.completed_at or "",
            format_size(node.rewritten_bytes) if node.completed_at else "",
            ", ".join(node.removed_from),
        )
        for node in nodes
    ]
    columns = ("node", "region", "state", "completed at", "rewritten", "removed from")
    return Table(columns, rows, ("rewritten", "removed from"), (), len(receipt.nodes) - len(rows))


def _summarise(receipt: Receipt) -> Iterator[str]:
    """Yield the sentences that state what the nodes and backups have confirmed."""
    if receipt.dry_run:
        yield "This was a dry run, so nothing was erased."
    elif receipt.nodes:
        confirmed = sum(node.state == "confirmed" for node in receipt.nodes)
        claim = "that the content can no longer be read from their files"
        if receipt.obstacles & {"failed", "no_result"}:
            claim = "only a part of this erasure"
        elif receipt.remaining != 0:
            claim = "that the covered content can no longer be read from their files"
        elif not any(target.is_found for target in receipt.targets):
            claim = "that no such content can be read from their files"
        elif not all(target.is_found for target in receipt.targets):
            claim = "that the content that was found can no longer be read from their files"
        yield f"{confirmed} of {format_count(len(receipt.nodes), 'node')} confirmed {claim}."
    elif all(target.result == "not_found" for target in receipt.targets) and not receipt.error:
        yield "No node has such a document, so nothing was erased from the cluster."
    else:
        yield "No node has confirmed the erasure."
    for backup in receipt.backups:
        target = escape_control_characters(backup.target)
        if backup.only_in_backup:
            count = format_count(backup.only_in_backup, "document")
            yield f"Erased {count} from the backup {target} that no node had reported."
        if not backup.pending:
            yield f"The backup {target} is updated, and does not have the content."
