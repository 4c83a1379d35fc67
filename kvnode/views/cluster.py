"""Derives node states and the replication lag between regions from the nodes' responses.

Rules
-----
1. A *watermark* is the time up to which another region's writes have arrived
   (``kvnode.replica.watermarks``). Each node's watermark is valid for its whole region, but it may
   be out of date, for example if the node has just started. This module therefore uses the latest
   watermark that any node of the region reports.
2. A write for another region waits in a queue (the *outbox*) on the node that coordinated it. The
   count of queued writes includes only the nodes that responded.
3. Region A is *cut off* from region B if none of A's responding nodes can reach a node in B. That
   state starts when the last of A's nodes loses its connection.
"""

from collections.abc import Mapping, Sequence
from enum import Enum
from typing import Final, Protocol

import msgspec

from kvnode.topology.settings import NodeSettings
from kvnode.views.findings import Finding, Severity, make_finding
from kvnode.views.nodes import (
    AWAITING_FOLLOWER_REASON,
    BEHIND_BACKUP_REASON,
    CATCHING_UP_REASON,
    RESTORING_REASON,
    DrainState,
    NodeStatus,
    RegionLinkView,
)

#: Replication lag above this is reported. A few seconds are normal in a large region, whose nodes
#: need that long to combine their progress (``kvnode.services.regions.watermark_tree``).
REPLICATION_LAG_WARNING_S: Final = 15.0


class LocalProcess(Protocol):
    """A node's process, if it runs on the same machine as the ``stele`` command."""

    @property
    def pid(self) -> int: ...

    def age_s(self) -> float: ...


class NodeState(Enum):
    """The state of a node or of the load balancer, from best to worst."""

    READY = "ready"
    #: Not a member of its region: it has not joined yet, or it has left.
    NOT_MEMBER = "outside"
    NOT_READY = "not ready"
    #: Its operations port does not respond, although the process or its host may be running.
    UNRESPONSIVE = "silent"
    DOWN = "down"


class NodeView(msgspec.Struct, frozen=True):
    """One node's state and status report, as seen by the ``stele`` command or the web console."""

    node: NodeSettings
    state: NodeState
    #: The node's response to ``GET /admin/status``; None if it did not respond.
    status: NodeStatus | None = None
    #: Why the node is not ready; None if it is ready.
    problem: Finding | None = None
    process: LocalProcess | None = None

    @property
    def findings(self) -> list[Finding]:
        """The problems that the node has detected and reported about itself."""
        return self.status.findings if self.status else []


def node_view_from_status(
    node: NodeSettings, status: NodeStatus, process: LocalProcess | None = None
) -> NodeView:
    """Build the view of a node that has responded with its status."""
    if status.ready:
        return NodeView(node, NodeState.READY, status, process=process)
    state, trouble = NodeState.NOT_READY, make_finding("not-ready", node.id, reasons=status.reasons)
    if status.layout is not None and node.id not in status.layout.own_region_layout.ids:
        state = NodeState.NOT_MEMBER
        # Clients may still be sent to a running node, which then fails their requests.
        trouble = make_finding("outside", node.id, severity=Severity.WARNING, region=node.region)
    elif status.drain_state is not DrainState.SERVING and len(status.reasons) == 1:
        # It is not ready only because it was taken out of service.
        trouble = make_finding(status.drain_state.value, node.id)
    elif BEHIND_BACKUP_REASON in status.reasons:
        trouble = make_finding("backup-closed", node.id)
    elif [*status.reasons] == [AWAITING_FOLLOWER_REASON]:
        trouble = make_finding("backup-wait", node.id)
    elif kind := _name_change_of_region(status):
        trouble = make_finding(
            "not-ready",
            node.id,
            severity=Severity.WARNING,
            reasons=status.reasons,
            kind=kind,
            region=node.region,
        )
    elif len(status.reasons) == 1 and status.reasons[0].startswith(CATCHING_UP_REASON):
        trouble = make_finding(
            "not-ready", node.id, severity=Severity.WARNING, reasons=status.reasons, kind="catch-up"
        )
    elif [*status.reasons] == [RESTORING_REASON]:
        trouble = make_finding("not-ready", node.id, reasons=status.reasons, kind="restore")
    elif any(
        finding.code == "clock" and finding.severity is Severity.CRITICAL
        for finding in status.findings or ()
    ):
        trouble = make_finding("not-ready", node.id, reasons=status.reasons, kind="clock")
    return NodeView(node, state, status, trouble, process)


def _name_change_of_region(status: NodeStatus) -> str:
    """Return the kind of advice for a node that is not ready because its region changes, or ""."""
    if status.region in status.returning_regions:
        return "new" if status.region in status.new_regions else "return"
    return "retire" if status.region in status.retiring_regions else ""


class LoadBalancerView(msgspec.Struct, frozen=True):
    """The state of a local cluster's load balancer."""

    url: str
    #: NOT_READY means that the load balancer runs but has no healthy node.
    state: NodeState
    process: LocalProcess | None = None
    #: The ids of the nodes to which it sends requests.
    nodes_in_rotation: list[str] = []
    #: Why the load balancer is not ready; None if it is ready.
    problem: Finding | None = None


def regions_declared_gone(views: Sequence[NodeView]) -> list[str]:
    """Return the regions that an operator has declared lost, according to any responding node."""
    declared = (region for view in views if view.status for region in view.status.gone_regions)
    left = regions_that_have_left(views)
    return [region for region in dict.fromkeys(declared) if region not in left]


def regions_that_have_left(views: Sequence[NodeView]) -> set[str]:
    return {region for view in views if view.status for region in view.status.left_regions}


def absent_regions(views: Sequence[NodeView]) -> list[str]:
    """Return the views' regions that have left, or that a ready node has never heard of."""
    known = {
        region
        for view in views
        if (status := view.status) and not status.is_outside
        for region in (status.region, *status.regions, *status.gone_regions)
    }
    is_certain = any(view.status and view.state is NodeState.READY for view in views)
    left = regions_that_have_left(views)
    regions = dict.fromkeys(view.node.region for view in views)
    return [region for region in regions if region in left or (is_certain and region not in known)]


class RegionReplicationState(msgspec.Struct, frozen=True):
    """The state of replication from one region to another."""

    source: str
    target: str
    #: All writes that ``source`` accepted before this time have reached ``target``. None if no node
    #: of ``target`` knows the watermark.
    watermark_ms: int | None
    lag_s: float | None
    #: The node of ``source`` whose writes reach ``target`` with the longest lag.
    slowest_node: str | None = msgspec.field(name="slowest")
    #: The number of writes that the nodes of ``source`` have queued for ``target``.
    queued_writes: int = msgspec.field(name="waiting")
    #: How full the fullest node's queue of writes for ``target`` is (1 = at its limit).
    outbox_fullness: float = msgspec.field(name="fullness")
    #: Partitions with a pending anti-entropy repair, because queued writes were dropped.
    partitions_awaiting_repair: int = msgspec.field(name="comparisons_owed")
    #: Since when no node of ``source`` can reach ``target``; None if some node can.
    cut_off_since_ms: int | None
    #: The nodes of ``source`` that cannot reach any node of ``target``.
    cut_off_nodes: list[str] = msgspec.field(name="cut_off")

    @property
    def is_lagging_or_cut_off(self) -> bool:
        """Whether replication to the ``target`` region lags, is disconnected, or needs repair."""
        is_late = self.lag_s is None or self.lag_s > REPLICATION_LAG_WARNING_S
        return is_late or self.cut_off_since_ms is not None or self.partitions_awaiting_repair > 0


def region_replication_states(views: Sequence[NodeView]) -> list[RegionReplicationState]:
    """Return the replication state from each active region to each other active region."""
    gone = {*regions_declared_gone(views), *absent_regions(views)}
    # By region and node, that node's view of the other regions.
    reports: dict[str, dict[str, Mapping[str, RegionLinkView]]] = {}
    for view in views:
        if view.node.region not in gone:
            other_regions = view.status.regions if view.status else {}
            reports.setdefault(view.node.region, {})[view.node.id] = other_regions
    return [
        _replication_state(source, target, at_source, at_target)
        for source, at_source in reports.items()
        for target, at_target in reports.items()
        if source != target
    ]


def _replication_state(
    source: str,
    target: str,
    at_source: Mapping[str, Mapping[str, RegionLinkView]],
    at_target: Mapping[str, Mapping[str, RegionLinkView]],
) -> RegionReplicationState:
    inbound = (regions[source] for regions in at_target.values() if source in regions)
    latest = max(inbound, key=lambda link: link.watermark_ms or 0, default=None)
    outbound = {node: regions[target] for node, regions in at_source.items() if target in regions}
    cut_off = {
        node: link.cut_off_since_ms
        for node, link in outbound.items()
        if link.cut_off_since_ms is not None
    }
    return RegionReplicationState(
        source,
        target,
        watermark_ms=latest.watermark_ms if latest else None,
        lag_s=latest.lag_s if latest else None,
        slowest_node=latest.slowest_node if latest else None,
        queued_writes=sum(link.queued_writes for link in outbound.values()),
        outbox_fullness=max((link.outbox_fullness for link in outbound.values()), default=0.0),
        partitions_awaiting_repair=sum(
            link.partitions_awaiting_repair for link in outbound.values()
        ),
        cut_off_since_ms=max(cut_off.values())
        if cut_off and len(cut_off) == len(outbound)
        else None,
        cut_off_nodes=list(cut_off),
    )
