"""Derives node states and the replication lag between regions from the nodes' responses.

Rules
-----
1. Every reported watermark is correct (``kvnode.replica.watermarks``), so the latest one in a
   region holds for the whole region. A node that has just started reports an earlier one.
2. Queued writes are in the outboxes of the nodes that coordinated them. Their count is the sum over
   the region's responding nodes; the other nodes' queues are unknown.
3. A region is cut off from another if none of its responding nodes reaches a node there. That state
   starts when the last of them loses its connections.
"""

from collections.abc import Mapping, Sequence
from enum import Enum
from typing import Final, Protocol

import msgspec
from msgspec import UNSET

from kvnode.topology.settings import NodeSettings
from kvnode.views.findings import Finding, Severity, found
from kvnode.views.nodes import DrainState, NodeStatus, RegionSeen

#: Name of the load balancer among the processes of a local cluster; no node may have it.
EDGE: Final = "edge"
#: Replication lag above this is reported. A large region takes a few seconds to agree on its
#: watermark (``kvnode.services.regions.watermark_tree``).
BEHIND_S: Final = 15.0


class ProcessSeen(Protocol):
    """A node's process, if it runs on the machine of the command."""

    @property
    def pid(self) -> int: ...

    def age_s(self) -> float: ...


class NodeState(Enum):
    """The state of a node or of the load balancer, from best to worst."""

    READY = "ready"
    #: Not a member of its region: it has not joined yet, or it has left.
    OUTSIDE = "outside"
    NOT_READY = "not ready"
    #: Its operations listener does not answer, though the process or its host may run.
    SILENT = "silent"
    DOWN = "down"


class NodeView(msgspec.Struct, frozen=True):
    """One node, as a command or the console sees it."""

    node: NodeSettings
    state: NodeState
    #: The node's answer to ``GET /admin/status``; None if it gave none.
    status: NodeStatus | None = None
    #: Why it is not ready; None if it is.
    trouble: Finding | None = None
    process: ProcessSeen | None = None

    @property
    def findings(self) -> list[Finding]:
        """The findings that the node reports itself."""
        if self.status is None:
            return []
        if self.status.findings is not UNSET:
            return self.status.findings
        # An older release reports only texts.
        return [found("warning", self.node.id, why=why) for why in self.status.warnings]


def answered(
    node: NodeSettings, status: NodeStatus, process: ProcessSeen | None = None
) -> NodeView:
    """Build the view of a node that has responded with its status."""
    if status.ready:
        return NodeView(node, NodeState.READY, status, process=process)
    state, trouble = NodeState.NOT_READY, found("not-ready", node.id, reasons=status.reasons)
    if status.layout is not None and node.id not in status.layout.own.ids:
        state, trouble = NodeState.OUTSIDE, found("outside", node.id, region=node.region)
    elif status.stage is not DrainState.SERVING and len(status.reasons) == 1:
        # It is not ready only because it was taken out of service.
        trouble = found(status.stage.value, node.id)
    elif any(
        one.code == "clock" and one.severity is Severity.CRITICAL for one in status.findings or ()
    ):
        trouble = found("not-ready", node.id, reasons=status.reasons, kind="clock")
    return NodeView(node, state, status, trouble, process)


class EdgeView(msgspec.Struct, frozen=True):
    """The load balancer of a local cluster, as a command sees it."""

    url: str
    #: It is not ready if it runs and no node takes requests.
    state: NodeState
    process: ProcessSeen | None = None
    #: Ids of the nodes that it sends requests to.
    rotation: list[str] = []
    #: Why it is not ready; None if it is.
    trouble: Finding | None = None


def gone_regions(views: Sequence[NodeView]) -> list[str]:
    return list(dict.fromkeys(one for view in views if view.status for one in view.status.gone))


class Pair(msgspec.Struct, frozen=True):
    """The state of replication from one region to another."""

    source: str
    target: str
    #: All that was written in ``source`` before this time is in ``target``; None: no node there
    #: knows.
    watermark_ms: int | None
    lag_s: float | None
    #: The node of ``source`` whose watermark is the oldest.
    slowest: str | None
    #: Writes that are yet to be sent, the used share of the fullest outbox, and partitions to
    #: compare in place of writes that were dropped.
    waiting: int
    fullness: float
    comparisons_owed: int
    #: Since when ``source`` is cut off (rule 3); None: it is not.
    cut_off_since_ms: int | None
    #: Nodes of ``source`` that reach no node of ``target``, though others may.
    cut_off: list[str]

    @property
    def is_behind(self) -> bool:
        """Whether ``target`` lags by more than the normal replication delay."""
        is_late = self.lag_s is None or self.lag_s > BEHIND_S
        return is_late or self.cut_off_since_ms is not None or self.comparisons_owed > 0


def region_pairs(views: Sequence[NodeView]) -> list[Pair]:
    """Return the replication state for each ordered pair of active regions."""
    gone = gone_regions(views)
    # By region and node, that node's view of the other regions.
    said: dict[str, dict[str, Mapping[str, RegionSeen]]] = {}
    for view in views:
        if view.node.region not in gone:
            of_others = view.status.regions if view.status else {}
            said.setdefault(view.node.region, {})[view.node.id] = of_others
    return [
        _pair(source, target, here, there)
        for source, here in said.items()
        for target, there in said.items()
        if source != target
    ]


def _pair(
    source: str,
    target: str,
    here: Mapping[str, Mapping[str, RegionSeen]],
    there: Mapping[str, Mapping[str, RegionSeen]],
) -> Pair:
    heard = (its[source] for its in there.values() if source in its)
    best = max(heard, key=lambda seen: seen.watermark_ms or 0, default=None)
    own = {node: its[target] for node, its in here.items() if target in its}
    cut_off = {
        node: seen.cut_off_since_ms
        for node, seen in own.items()
        if seen.cut_off_since_ms is not None
    }
    return Pair(
        source,
        target,
        watermark_ms=best.watermark_ms if best else None,
        lag_s=best.lag_s if best else None,
        slowest=best.slowest if best else None,
        waiting=sum(seen.waiting for seen in own.values()),
        fullness=max((seen.fullness for seen in own.values()), default=0.0),
        comparisons_owed=sum(seen.comparisons_owed for seen in own.values()),
        cut_off_since_ms=max(cut_off.values()) if cut_off and len(cut_off) == len(own) else None,
        cut_off=list(cut_off),
    )
