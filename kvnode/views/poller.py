"""Tracks the repeated polling of nodes, for the console, ``stele top`` and ``stele events``.

The poller decides which nodes to poll and what to request, and derives rates and node states from
the responses. The caller sends the requests: the console uses aiohttp, and commands use threads.

Rules
-----
1. Each request has the id of the last log event received from the node, so no event arrives twice.
2. In a cluster with more than LARGE_CLUSTER_THRESHOLD nodes, requests ask for shortened
   responses (``kvnode.admin.reports``).
3. Request rates are computed from two consecutive responses. After a failed poll, a node has no
   rates until it has responded twice again.
4. Until a node has been polled, its state is taken from its peers' recent reports.
"""

from collections.abc import Container, Sequence
from typing import Final

import msgspec

from kvnode.topology.settings import NodeSettings
from kvnode.views import routes
from kvnode.views.cluster import NodeState, NodeView, node_view_from_status
from kvnode.views.findings import Finding, make_finding
from kvnode.views.formatting import LARGE_CLUSTER_THRESHOLD
from kvnode.views.nodes import NodeStatusSnapshot
from kvnode.views.rates import RequestRates, Traffic
from kvnode.views.routes import Request

#: What a node reported about its peers is ignored after this time.
_PEER_LIVENESS_REPORT_TTL_S: Final = 3.0
#: Keeps rates finite if two responses arrive at the same clock reading.
_RATE_CALCULATION_WINDOW_MIN_S: Final = 0.001


class PolledNode(msgspec.Struct):
    """The poller's state for one node."""

    node: NodeSettings
    #: The response to the latest poll; None if the poll failed or there was none yet.
    snapshot: NodeStatusSnapshot | None = None
    #: Why the latest poll failed.
    failure: Finding | None = None
    #: The requests that the node served between its last two responses.
    traffic_between_responses: Traffic | None = None
    #: The time between the node's last two responses.
    time_between_responses_s: float = 0.0
    #: Whether the console requests the node's traffic history, and may fail over to the node. In a
    #: large cluster, this is true only for an evenly spread sample of at most
    #: LARGE_CLUSTER_THRESHOLD nodes.
    should_fetch_traffic_history: bool = True
    #: Whether ``Poller.node_views`` last found a problem with the node.
    is_unhealthy: bool = False
    last_event_id: str = ""
    last_traffic_sample_number: int = 0
    #: When ``Poller.choose_nodes_to_poll`` last chose the node, on the monotonic clock.
    last_polled_at_s: float = 0.0
    #: When the node last responded, on the monotonic clock.
    last_response_at_s: float = 0.0

    @property
    def rates(self) -> RequestRates | None:
        """The node's request rates between its last two responses."""
        return (
            self.traffic_between_responses.to_rates(self.time_between_responses_s)
            if self.traffic_between_responses
            else None
        )

    def record_snapshot(self, snapshot: NodeStatusSnapshot, now_s: float) -> None:
        """Store a node's response to a poll.

        This also saves the positions reached in the node's log and traffic history, so that the
        next poll requests only newer entries.
        """
        if self.snapshot is not None:
            self.traffic_between_responses = snapshot.traffic.delta_since(self.snapshot.traffic)
            self.time_between_responses_s = max(
                now_s - self.last_response_at_s, _RATE_CALCULATION_WINDOW_MIN_S
            )
        self.snapshot, self.failure, self.last_response_at_s = snapshot, None, now_s
        if snapshot.events:
            self.last_event_id = snapshot.events[-1].id
        if snapshot.steps:
            self.last_traffic_sample_number = snapshot.steps[-1].interval_number

    def discard_snapshot(self, failure: Finding | None = None) -> None:
        """Discard the latest response, because a poll has failed or polling was paused."""
        self.snapshot = self.traffic_between_responses = None
        self.failure = failure


class Poller:
    """The polling state of all nodes of a cluster."""

    def __init__(self, nodes: Sequence[NodeSettings]) -> None:
        #: By node id.
        self.nodes: dict[str, PolledNode] = {}
        self.set_nodes(nodes)

    @property
    def is_large_cluster(self) -> bool:
        """Whether the cluster has more than LARGE_CLUSTER_THRESHOLD nodes.

        In such a cluster, the poller requests shortened responses.
        """
        return len(self.nodes) > LARGE_CLUSTER_THRESHOLD

    def set_nodes(self, nodes: Sequence[NodeSettings]) -> None:
        """Replace the list of nodes. A node keeps its state unless its address has changed."""
        previous, self.nodes = self.nodes, {}
        stride = -(-len(nodes) // LARGE_CLUSTER_THRESHOLD)
        for index, node in enumerate(nodes):
            polled = previous.get(node.id)
            if polled is None or (polled.node.host, polled.node.ops_port) != (
                node.host,
                node.ops_port,
            ):
                polled = PolledNode(node)
            polled.should_fetch_traffic_history = index % stride == 0
            self.nodes[node.id] = polled

    def choose_nodes_to_poll(self, now_s: float) -> list[PolledNode]:
        """Choose up to LARGE_CLUSTER_THRESHOLD nodes to poll next, least recently polled first.

        Up to half of them are picked from the unhealthy nodes, so that a recovery is noticed soon.
        """
        by_age = sorted(self.nodes.values(), key=lambda polled: polled.last_polled_at_s)
        urgent = [polled for polled in by_age if polled.is_unhealthy][
            : LARGE_CLUSTER_THRESHOLD // 2
        ]
        others = [polled for polled in by_age if polled not in urgent]
        chosen = [*urgent, *others[: LARGE_CLUSTER_THRESHOLD - len(urgent)]]
        for polled in chosen:
            polled.last_polled_at_s = now_s
        return chosen

    def next_poll_request(
        self, polled: PolledNode, *, with_history: bool = False
    ) -> Request[NodeStatusSnapshot]:
        """Return the next request to a node.

        If ``with_history`` is set, the request also asks for the node's traffic history. In a large
        cluster, only a sample of the nodes is asked for it.
        """
        query = {"after": polled.last_event_id}
        if with_history and polled.should_fetch_traffic_history:
            query["step"] = str(polled.last_traffic_sample_number)
        if self.is_large_cluster:
            query["brief"] = ""
        return routes.SNAPSHOT(query=query)

    def node_views(self, now_s: float) -> list[NodeView]:
        """Return each node's state, derived from the latest responses.

        This also updates ``is_unhealthy`` on each polled node.
        """
        suspected = {
            member.id
            for polled in self.nodes.values()
            if polled.snapshot and now_s - polled.last_response_at_s <= _PEER_LIVENESS_REPORT_TTL_S
            for member in polled.snapshot.status.members
            if member.state != "alive"
        }
        views = [_derive_node_view(polled, suspected) for polled in self.nodes.values()]
        for view in views:
            self.nodes[view.node.id].is_unhealthy = view.problem is not None
        return views


def _derive_node_view(polled: PolledNode, suspected: Container[str]) -> NodeView:
    if polled.snapshot is not None:
        return node_view_from_status(polled.node, polled.snapshot.status)
    failure = polled.failure
    if failure is None and polled.node.id in suspected:
        failure = make_finding("silent", polled.node.id, why="reported by its peers")
    if failure is None:
        return NodeView(polled.node, NodeState.READY)
    state = NodeState.DOWN if failure.code == "down" else NodeState.UNRESPONSIVE
    return NodeView(polled.node, state, None, failure)
