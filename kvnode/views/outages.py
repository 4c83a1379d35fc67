"""Keeps irreversible advice out of the findings about an outage that has only just started.

A reboot or a failover of the network ends by itself. Declaring a region gone, trusting another
replica or replacing a node cannot be undone, so the doctor names those steps only later.
"""

from collections.abc import Collection, Iterator, Sequence
from typing import Final

from msgspec.structs import replace

from kvnode.views.cluster import NodeView
from kvnode.views.findings import Finding
from kvnode.views.templates import as_list

#: Longer than a host's reboot.
BRIEF_OUTAGE_MAX_S: Final = 300.0


def mark_brief_outages(findings: Sequence[Finding], views: Sequence[NodeView]) -> Iterator[Finding]:
    """Give the kind "brief" to each finding whose advice would give up nodes that may return."""
    for finding in findings:
        missing = _find_missing_nodes(finding, views)
        if missing and _outage_s(missing, views) < BRIEF_OUTAGE_MAX_S:
            yield replace(finding, values=finding.values | {"kind": "brief"})
        else:
            yield finding


def _find_missing_nodes(finding: Finding, views: Sequence[NodeView]) -> list[str]:
    match finding.code:
        case "region-lost" | "region-blocks-takes":
            return [view.node.id for view in views if view.node.region == finding.values["region"]]
        case "layout-waits":
            return as_list(finding.values["names"])
        case "copies-silent":
            return finding.nodes
    return []


def _outage_s(missing: Collection[str], views: Sequence[NodeView]) -> float:
    """Return for how long the other nodes have certainly lacked one of these, or 0 if unknown."""
    reports = [
        view.status.disconnected_s_by_peer
        for view in views
        if view.status and view.node.id not in missing
    ]
    return max(
        min((report[name] for report in reports if name in report), default=0.0) for name in missing
    )
