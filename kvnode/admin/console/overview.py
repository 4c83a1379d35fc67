"""Combines the nodes' latest snapshots into the state of the cluster that the console shows.

Node states and findings are the same as in ``stele status`` and ``stele doctor``.
"""

import msgspec

from kvnode.topology.rings import Rings
from kvnode.topology.settings import ClusterSettings, NodeSettings, host_and_port
from kvnode.views.cluster import NodeState, NodeView, RegionPair, region_pairs
from kvnode.views.doctor import diagnose
from kvnode.views.findings import Finding, Severity, describe
from kvnode.views.nodes import Snapshot
from kvnode.views.poller import Poller
from kvnode.views.rates import Rates


class NodeSummary(msgspec.Struct, frozen=True):
    """Everything that the console shows about one node."""

    view: NodeView
    snapshot: Snapshot | None
    rates: Rates | None
    #: The URL of the node's console, without a path.
    origin: str
    #: Whether a page may fail over to this node.
    is_failover_target: bool

    @property
    def problem(self) -> str:
        """The reason why the node is not ready, or else its warnings. Empty if it is healthy."""
        if self.view.problem:
            return describe(self.view.problem).symptom
        return ", ".join(self.snapshot.status.warnings) if self.snapshot else ""


class Overview(msgspec.Struct, frozen=True):
    """The state of the whole cluster after one round of polling."""

    regions: dict[str, list[NodeSummary]]
    #: For each partition of a region, how many of its replicas are up.
    replicas_up: dict[str, list[int]]
    #: The replication factor.
    copies: int
    region_pairs: list[RegionPair]
    findings: list[Finding]

    @property
    def problems(self) -> list[Finding]:
        """The findings that indicate a problem, most severe first. Mere notices are omitted."""
        return [
            finding
            for finding in self.findings
            if finding.severity is not Severity.NOTE or finding.degrades_cluster
        ]

    @property
    def snapshots(self) -> dict[str, Snapshot]:
        """The snapshot of each responding node, by node id."""
        summaries = (summary for region in self.regions.values() for summary in region)
        return {summary.view.node.id: summary.snapshot for summary in summaries if summary.snapshot}


def console_origin(node: NodeSettings, *, tls: bool) -> str:
    """Return the URL of a node's operations port, without a path."""
    return f"{'https' if tls else 'http'}://{host_and_port(node.host, node.ops_port)}"


def build_overview(
    settings: ClusterSettings, rings: Rings, poller: Poller, now_s: float, *, tls: bool = False
) -> Overview:
    """Build the console's overview of the cluster from the poller's latest responses.

    ``poller`` must include every node in ``rings``.
    """
    views = poller.views(now_s)
    summaries = {
        view.node.id: NodeSummary(
            view,
            polled.snapshot,
            polled.rates,
            console_origin(view.node, tls=tls),
            polled.is_in_cluster_sample,
        )
        for view, polled in zip(views, poller.nodes.values(), strict=True)
    }
    unresponsive = (NodeState.UNRESPONSIVE, NodeState.DOWN)
    up = {view.node.node_id for view in views if view.state not in unresponsive}
    owners = {region: ring.owners for region, ring in rings.by_region.items()}
    return Overview(
        regions={region: [summaries[name] for name in rings.nodes_of(region)] for region in owners},
        replicas_up={
            region: [len(up.intersection(replicas)) for replicas in partitions]
            for region, partitions in owners.items()
        },
        copies=next(iter(rings.by_region.values())).copies,
        region_pairs=region_pairs(views),
        findings=diagnose(settings, views, owners),
    )
