"""Converts the nodes' reports on an erasure into the lines and totals of a receipt."""

from collections.abc import Collection, Iterable
from typing import Final

import msgspec

from kvnode.model.erasure_order import Coverage, ErasureOrder
from kvnode.rpc.erasure_messages import BackupCoverage, NodeProgress
from kvnode.views.erasure import ErasureResult, NodeErasureReceipt
from kvnode.views.formatting import format_iso_time

_UNCHECKED: Final = "its file system and any stray files were not checked"


def progress_to_receipt(progress: NodeProgress, node: str, region: str) -> NodeErasureReceipt:
    """Convert a node's report to its line of a receipt."""
    receipt = NodeErasureReceipt(
        node,
        region,
        "running" if progress.ended_at_ms is None else "failed",
        removed_from=progress.locations_with_content,
        rewritten_bytes=progress.rewritten_bytes,
        reason=progress.error_message,
        is_dropped=progress.is_dropped,
        progress=progress.fraction_done,
    )
    if progress.ended_at_ms is not None and not progress.error_message:
        receipt.state = "partial" if progress.old_database_directories else "confirmed"
        receipt.completed_at = format_iso_time(progress.ended_at_ms)
        receipt.old_database_directories = progress.old_database_directories
        receipt.caveats = [_UNCHECKED] if progress.caveats is None else progress.caveats
    return receipt


class OrderSummary(msgspec.Struct):
    """What the nodes' reports show about an order. The counts are lower limits."""

    #: None if no node knows the order.
    order: ErasureOrder | None
    is_dry_run: bool
    document_count: int
    unattributed_count: int
    #: The documents that were dated after the cutoff. None unless every node has counted them.
    spared_count: int | None
    #: Whether every copy of the order has ``Coverage.TOTAL``. A restore can withdraw that.
    has_total_coverage: bool


def summarize_order(outcomes: Iterable[object]) -> OrderSummary:
    """Combine the reports among ``outcomes``, which may also contain failures."""
    outcomes = list(outcomes)
    reports = [outcome for outcome in outcomes if isinstance(outcome, NodeProgress)]
    spared = [report.spared_counts for report in reports if report.spared_counts is not None]
    # Copies are not counted, because most of them repeat a record.
    has_copies = any(report.locations_with_content for report in reports)
    return OrderSummary(
        next((report.order for report in reports if report.order), None),
        any(report.is_dry_run for report in reports),
        _count_without_replicas(report.erased_counts for report in reports) or int(has_copies),
        _count_without_replicas(report.unattributed_counts for report in reports),
        _count_without_replicas(spared) if len(spared) == len(outcomes) else None,
        {report.order.coverage for report in reports if report.order} == {Coverage.TOTAL},
    )


def judge_backup(
    outcomes: Collection[object], own: BackupCoverage | None, *, may_spare: bool
) -> bool | None:
    """Return whether a subject's order is backed up, or None if no node knows a followed backup.

    Args:
        outcomes: The report or the failure of every node that may have a document.
        own: The coordinator's state, which is known even if its report has failed.
        may_spare: Whether the documents after the cutoff are known to be from after the request.
    """
    reports = [outcome for outcome in outcomes if isinstance(outcome, NodeProgress)]
    states = {own, *(report.backup for report in reports)}
    if states == {None}:
        return None
    if own is None or not own.is_covered or states != {own} or len(reports) < len(outcomes):
        return False
    return all(
        report.is_dropped
        and not report.has_kept_document
        and (may_spare or report.spared_counts == [])
        for report in reports
    )


def result_of_order(document_count: int, *, has_predecessor: bool) -> ErasureResult:
    if document_count:
        return "erased"
    return "already_erased" if has_predecessor else "not_found"


def _count_without_replicas(counts_by_node: Iterable[list[tuple[int, int]]]) -> int:
    """Add up the nodes' counts by partition, taking the replica with the highest count for each."""
    highest: dict[int, int] = {}
    for counts in counts_by_node:
        for partition, count in counts:
            highest[partition] = max(count, highest.get(partition, 0))
    return sum(highest.values())
