"""Combines the reports that the nodes have sent about an erasure."""

from collections.abc import Iterable
from typing import Final

from msgspec.structs import replace

from kvnode.views.erasure import NodeErasureReceipt

#: From the worst to the best.
_STATES_BY_RANK: Final = ("failed", "interrupted", "unreachable", "running", "partial", "confirmed")


def combine_node_reports(
    current: Iterable[NodeErasureReceipt], earlier: Iterable[NodeErasureReceipt] = ()
) -> list[NodeErasureReceipt]:
    """Return each node's worst state among its ``current`` reports, with its work in all reports.

    A node counts the bytes that it rewrites for any reason during an erasure. Erasures overlap, so
    the highest count is used instead of the sum.
    """
    current_by_node, earlier_by_node = _group_by_node(current), _group_by_node(earlier)
    combined = []
    for name, reports in current_by_node.items():
        work = [*earlier_by_node.get(name, ()), *reports]
        combined.append(
            replace(
                max(reports, key=_lateness),
                is_dropped=all(report.is_dropped for report in reports),
                old_database_directories=_union(item.old_database_directories for item in reports),
                removed_from=_union(report.removed_from for report in work),
                rewritten_bytes=max(report.rewritten_bytes for report in work),
            )
        )
    return combined


def _lateness(report: NodeErasureReceipt) -> tuple[int, bool, str, float]:
    """Return a key that is highest for the worst state, or else for the latest confirmation."""
    rank = _STATES_BY_RANK.index(report.state)
    return -rank, not report.is_dropped, report.completed_at or "", -report.progress


def _group_by_node(reports: Iterable[NodeErasureReceipt]) -> dict[str, list[NodeErasureReceipt]]:
    by_node: dict[str, list[NodeErasureReceipt]] = {}
    for report in reports:
        by_node.setdefault(report.node, []).append(report)
    return by_node


def _union(lists: Iterable[list[str]]) -> list[str]:
    return list(dict.fromkeys(item for items in lists for item in items))
