"""Combines the nodes' latest snapshots into the state of the cluster that the console shows.

Node states and findings are the same as in ``stele status`` and ``stele doctor``.
"""

from collections.abc import Sequence

import msgspec

from kvnode.topology.rings import Rings
from kvnode.topology.settings import ClusterSettings, NodeSettings, host_and_port
from kvnode.views.cluster import (
    NodeState,
    NodeView,
    RegionReplicationState,
    region_replication_states,
)
from kvnode.views.doctor import diagnose
from kvnode.views.findings import Finding, Severity, describe_finding
from kvnode.views.nodes import NodeStatusSnapshot
from kvnode.views.poller import Poller
from kvnode.views.rates import RequestRates
from kvnode.views.traces import TracesView, TraceView, merge_traces


class NodeSummary(msgspec.Struct, frozen=True):
    """Everything that the console shows about one node."""

    node_view: NodeView
    status_snapshot: NodeStatusSnapshot | None
    traffic_rates: RequestRates | None
    #: The URL of the node's console, without a path.
    console_url: str
    #: Whether a page may fail over to this node.
    can_serve_console: bool

    @property
    def is_up(self) -> bool:
        return self.node_view.state not in (NodeState.UNRESPONSIVE, NodeState.DOWN)

    @property
    def problem(self) -> str:
        """The reason why the node is not ready, or else its warnings. Empty if it is healthy."""
        if self.node_view.problem:
            return describe_finding(self.node_view.problem).symptom
        return ", ".join(self.status_snapshot.status.warnings) if self.status_snapshot else ""


class Overview(msgspec.Struct, frozen=True):
    """The state of the whole cluster after one round of polling."""

    nodes_by_region: dict[str, list[NodeSummary]]
    #: For each partition of a region, its replicas in preference order.
    owners_by_region: dict[str, Sequence[Sequence[str]]]
    #: The replication factor.
    replication_factor: int
    cross_region_replication: list[RegionReplicationState]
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
    def status_snapshots_by_node(self) -> dict[str, NodeStatusSnapshot]:
        """The snapshot of each responding node, by node id."""
        summaries = (summary for region in self.nodes_by_region.values() for summary in region)
        return {
            summary.node_view.node.id: summary.status_snapshot
            for summary in summaries
            if summary.status_snapshot
        }

    @property
    def unresponsive_nodes(self) -> list[str]:
        """The ids of the nodes whose state is unknown, because they are down or do not respond."""
        summaries = (summary for region in self.nodes_by_region.values() for summary in region)
        return [summary.node_view.node.id for summary in summaries if not summary.is_up]

    def request_traces(self) -> list[TraceView]:
        """Return the newest and the slowest traces of client requests, from all nodes."""
        parts = (
            TracesView(name, snapshot.traces)
            for name, snapshot in self.status_snapshots_by_node.items()
        )
        return [trace for trace in merge_traces(parts) if not trace.name.startswith("rpc.")]


def console_base_url(node: NodeSettings, *, tls: bool) -> str:
    """Return the URL of a node's operations port, without a path."""
    return f"{'https' if tls else 'http'}://{host_and_port(node.host, node.ops_port)}"


def build_overview(
    settings: ClusterSettings, rings: Rings, poller: Poller, now_s: float, *, tls: bool = False
) -> Overview:
    """Build the console's overview of the cluster from the poller's latest responses.

    ``poller`` must include every node in ``rings``.
    """
    views = poller.node_views(now_s)
    summaries = {
        view.node.id: NodeSummary(
            view,
            polled.snapshot,
            polled.rates,
            console_base_url(view.node, tls=tls),
            polled.should_fetch_traffic_history,
        )
        for view, polled in zip(views, poller.nodes.values(), strict=True)
    }
    owners = {region: ring.owners for region, ring in rings.by_region.items()}
    return Overview(
        nodes_by_region={
            region: [summaries[name] for name in rings.nodes_of(region)] for region in owners
        },
        owners_by_region=dict(owners),
        replication_factor=next(iter(rings.by_region.values())).copies,
        cross_region_replication=region_replication_states(views),
        findings=diagnose(settings, views, owners),
    )
