"""``NodeProgress`` is one node's report on an erasure, from which receipts are built."""

from collections.abc import Iterable
from typing import Final

import msgspec

from kvnode.model.erasure_order import ErasureOrder, UnixTimeMs
from kvnode.views.erasure import ErasureResult, NodeErasureReceipt
from kvnode.views.formatting import format_iso_time

#: How many fields of ``NodeProgress`` form the response to ERASE, which release 0.2 sends.
ERASE_RESPONSE_FIELD_COUNT: Final = 5


class NodeProgress(msgspec.Struct, array_like=True):
    """The state of one erasure on one node."""

    #: When the work finished or failed, on the node's clock, or None while it is in progress.
    ended_at_ms: UnixTimeMs | None = None
    #: Why the work has failed, or what delays it while it is in progress. Normally empty.
    error_message: str = ""
    #: The kinds of rows that still had the content when the request arrived.
    locations_with_content: list[str] = []
    rewritten_bytes: int = 0
    #: The directories of the node's old databases, which may still contain the content.
    old_database_directories: list[str] = []
    #: False if the node lacks the order, or a page of the set.
    is_known: bool = False
    #: Whether the content can no longer be read from the node.
    is_dropped: bool = False
    #: How much of the current step is done. The steps are dropping and rewriting.
    fraction_done: float = 0.0
    #: The remaining fields are for orders (``kvnode.replica.erasure_orders.OrderState``).
    order: ErasureOrder | None = None
    erased_counts: list[tuple[int, int]] = []
    unattributed_counts: list[tuple[int, int]] = []
    is_dry_run: bool = False
    #: Whether the node accepts SEARCH_ORDER. An earlier release would close the connection.
    can_search_orders: bool = False
    #: False from an earlier release, which does not know what an order has spared.
    can_count_spared: bool = False
    #: None until the order has searched all rows.
    spared_counts: list[tuple[int, int]] | None = None

    @property
    def is_clean(self) -> bool:
        """Whether the node's database has no file with the content."""
        return self.ended_at_ms is not None and not self.error_message

    def failed(self, message: str, now_ms: int) -> "NodeProgress":
        return msgspec.structs.replace(self, ended_at_ms=now_ms, error_message=message)

    def to_receipt(self, node: str, region: str) -> NodeErasureReceipt:
        """Convert this report to its node's line of a receipt."""
        receipt = NodeErasureReceipt(
            node,
            region,
            "running" if self.ended_at_ms is None else "failed",
            removed_from=self.locations_with_content,
            rewritten_bytes=self.rewritten_bytes,
            reason=self.error_message,
            is_dropped=self.is_dropped,
            progress=self.fraction_done,
        )
        if self.ended_at_ms is not None and not self.error_message:
            receipt.state = "partial" if self.old_database_directories else "confirmed"
            receipt.completed_at = format_iso_time(self.ended_at_ms)
            receipt.old_database_directories = self.old_database_directories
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
