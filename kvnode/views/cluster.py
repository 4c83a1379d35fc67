"""The cluster as the answers of its nodes show it: each process, and how far regions are.

Rules
-----
1. Every watermark that a node reports is true (``kvnode.replica.watermarks``), so the latest
   one reported in a region holds for the region. A node that has just started reports less, and
   takes nothing back.
2. Writes that wait are in the outboxes of the nodes that coordinated them. Their number is the sum
   over the nodes of that region that answer; what the others hold is not known.
3. A region is cut off from another if none of its nodes that answer reaches a node there. It has
   been since the last of them lost its connections.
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
#: A region may be this far behind another one before operators are told. Large regions take
#: some seconds to agree on how far they are (``kvnode.services.regions.watermark_tree``).
BEHIND_S: Final = 15.0


class ProcessSeen(Protocol):
    @property
    def pid(self) -> int: ...

    def age_s(self) -> float: ...


class NodeState(Enum):
    """Whether a node, or the edge, can serve; from best to worst."""

    READY = "ready"
    #: It is no member of its region: it was not let in yet, or it has left.
    OUTSIDE = "outside"
    NOT_READY = "not ready"
    #: Its operations listener does not answer, though the process or its host may run.
    SILENT = "silent"
    DOWN = "down"


class NodeView(msgspec.Struct, frozen=True):
    node: NodeSettings
    state: NodeState
    #: The node's answer to ``GET /admin/status``; None if it gave none.
    status: NodeStatus | None = None
    #: Why it is not ready; None if it is.
    trouble: Finding | None = None
    process: ProcessSeen | None = None

    @property
    def findings(self) -> list[Finding]:
        """What the node finds wrong while it serves."""
        if self.status is None:
            return []
        if self.status.findings is not UNSET:
            return self.status.findings
        # An older release has sentences alone.
        return [found("warning", self.node.id, why=why) for why in self.status.warnings]


def answered(
    node: NodeSettings, status: NodeStatus, process: ProcessSeen | None = None
) -> NodeView:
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
        """Whether ``target`` lacks more than what is always on its way."""
        is_late = self.lag_s is None or self.lag_s > BEHIND_S
        return is_late or self.cut_off_since_ms is not None or self.comparisons_owed > 0


def region_pairs(views: Sequence[NodeView]) -> list[Pair]:
    """For each pair of regions that take part, how far the writes of one have reached the other."""
    gone = gone_regions(views)
    # By region and node, what is said of the other regions.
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
