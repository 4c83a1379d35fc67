"""``NeighbourMonitor`` selects the few peers that a node monitors for failure: its *neighbours*.

The node also forwards urgent membership updates to them. ``kvnode.topology.watching`` defines the
selection, which changes only when connections or layouts change.

Rules
-----
1. In a large cluster, a node has open connections to only a few nodes of each other region
   (``kvnode.rpc.links``). It subscribes to one of those remote nodes, which then reports the live
   nodes of the remote region. That report is complete, because all nodes of a region are connected
   to each other. So subscribers learn of a failure as soon as the remote region detects it. A node
   that is still reconnecting after a pause sends no report, because it would omit live nodes.
2. The node keeps a few more connections to that region, in case the reporting node fails. When it
   has no connection to a region at all, it considers the entire region down.
3. In a large cluster, each remote region is monitored by only a few nodes. When one of them finds a
   node there unresponsive, it tells all nodes of its own region to check their connections to the
   entire remote region.
4. After a start, a node first connects to the peers that it needs immediately. These are the nodes
   of its own region, the other replicas of its partitions, and the few nodes of each other region
   to which it keeps connections open (rule 2).
"""

import asyncio
from collections import deque
from collections.abc import Mapping, Sequence
from functools import partial
from itertools import islice
from typing import Final

import msgspec

from kvnode.errors import Unavailable
from kvnode.rpc.connection import Handler, Responder, ResponseCallback, RpcFailure
from kvnode.rpc.dispatch import route, route_with_sender
from kvnode.rpc.operations import Op
from kvnode.rpc.request_types import Seen, Silent
from kvnode.rpc.response_types import DONE
from kvnode.rpc.schema import Empty, Operation
from kvnode.services.context import ServiceBase, ServiceContext
from kvnode.topology.ids import NodeId
from kvnode.topology.rings import LayoutVersion, Rings
from kvnode.topology.watching import (
    choose_remote_region_monitors,
    is_too_large_for_full_mesh,
    neighbours_to_monitor,
    rank_remote_nodes_to_monitor,
)

#: Connection changes within this time are reported to subscribers in one message.
_SUBSCRIBER_NOTIFICATION_DELAY_S: Final = 0.05
#: The number of connections that are kept open to each other region.
_CONNECTIONS_PER_REGION: Final = 3
_OUTAGE_REPORT_ID_BYTES: Final = 8
_RECENT_OUTAGE_REPORT_IDS_MAX: Final = 64


class StartupDialDelayPolicy:
    """Decides whether a starting node may postpone connecting to a peer (module rule 4)."""

    def __init__(self, rings: Rings, node: NodeId) -> None:
        self._rings = rings
        self._node = node
        self._layout_versions: list[LayoutVersion] = []
        self._peers_needed_at_start: frozenset[NodeId] = frozenset()

    def __call__(self, peer: NodeId) -> bool:
        rings, node = self._rings, self._node
        if (
            not is_too_large_for_full_mesh(len(rings.region_of))
            or rings.region_of[peer] == rings.region_of[node]
        ):
            return False
        if self._layout_versions != rings.layout_versions:
            self._layout_versions = rings.layout_versions
            owned = rings.partitions_of(node)
            owners = (owner for partition in owned for owner in rings.owners(partition))
            kept = (
                remote
                for nodes in _peers_to_ask_for_live_nodes(rings, node)
                for remote in nodes[:_CONNECTIONS_PER_REGION]
            )
            self._peers_needed_at_start = frozenset((*owners, *kept))
        return peer not in self._peers_needed_at_start


class NeighbourMonitor(ServiceBase):
    """Selects the peers that this node monitors, and tracks other regions' live nodes."""

    def __init__(self, context: ServiceContext) -> None:
        super().__init__(context)
        #: Whether connections or layouts have changed since the neighbours were selected.
        self.needs_refresh = True
        #: The neighbours in this region.
        self.local: tuple[NodeId, ...] = ()
        #: One neighbour in each other region that is reachable.
        self.remote: tuple[NodeId, ...] = ()
        #: For each other region, the node that this node subscribes to, and the nodes that it
        #: reports as up.
        self._liveness_reporter_by_region: dict[str, NodeId] = {}
        self._live_nodes_by_region: dict[str, frozenset[NodeId]] = {}
        self._liveness_subscribers: dict[NodeId, None] = {}
        self._notification_scheduled = False
        #: The ids of recent reports of an unresponsive region, so that each report is forwarded
        #: only once.
        self._recent_suspicion_ids = deque[bytes](maxlen=_RECENT_OUTAGE_REPORT_IDS_MAX)

    @property
    def monitored_peers(self) -> tuple[NodeId, ...]:
        """The peers that this node monitors, in its own region and in other regions."""
        return self.local + self.remote

    @property
    def _cluster_closes_idle_connections(self) -> bool:
        return is_too_large_for_full_mesh(len(self._rings.region_of))

    def refresh_monitored_peers(self) -> None:
        """Select the peers to monitor again, if connections or layouts have changed."""
        if not self.needs_refresh:
            return
        self.needs_refresh = False
        transport, region_of = self._transport, self._rings.region_of
        linked = frozenset(transport.peers_with_open_connection())
        # Non-members are included, because a node that is about to join must detect failures too.
        local_peers = [
            peer for peer in region_of if region_of[peer] == self._region and peer in linked
        ]
        candidates = _peers_to_ask_for_live_nodes(self._rings, self._node)
        self.local = neighbours_to_monitor(self._node, local_peers)
        found = (next(filter(linked.__contains__, nodes), None) for nodes in candidates)
        self.remote = tuple(peer for peer in found if peer is not None)
        monitored = self.remote
        if self._cluster_closes_idle_connections:
            local_nodes = [*local_peers, self._node]
            monitored = tuple(
                peer
                for peer in self.remote
                if self._node in choose_remote_region_monitors(region_of[peer], local_nodes)
            )
            kept = [*self.remote]
            for nodes in candidates:
                kept += islice(filter(transport.connected, nodes), _CONNECTIONS_PER_REGION)
            transport.idle_peers.set_persistent_peers(kept)
            for node in self.remote:
                self._subscribe_to_liveness(node)
        # No request goes to a region that has left, so only a probe finds that its link is dead.
        left = [peer for peer in region_of if region_of[peer] in self._rings.by_region.former]
        transport.set_monitored_peers((*self.local, *monitored, *left))

    def broadcast[Request: msgspec.Struct, Response: msgspec.Struct | None](
        self,
        op: Operation[Request, Response],
        request: Request,
        size_bytes: int,
        on_outcome: ResponseCallback[Response],
        *,
        remote: bool = False,
    ) -> None:
        """Send a request to this node's neighbours in its own region.

        With ``remote``, the neighbours in other regions receive it too.
        """
        for node in self.monitored_peers if remote else self.local:
            self._transport.request(
                node, op, self._request_deadline_s(), request, size_bytes, on_outcome
            )

    def _subscribe_to_liveness(self, node: NodeId) -> None:
        region = self._rings.region_of[node]
        if self._liveness_reporter_by_region.get(region) != node:
            self._liveness_reporter_by_region[region] = node
            on_response = partial(self._on_subscription_response, node)
            self._transport.request(
                node, Op.FOLLOW, self._request_deadline_s(), Empty(), 0, on_response
            )

    def _on_subscription_response(self, node: NodeId, outcome: Seen | RpcFailure) -> None:
        region = self._rings.region_of[node]
        if not isinstance(outcome, RpcFailure):
            self._record_live_nodes(node, outcome)
        elif self._liveness_reporter_by_region.get(region) == node:
            del self._liveness_reporter_by_region[region]
            self.needs_refresh = True

    def _record_live_nodes(self, node: NodeId, seen: Seen) -> None:
        region_of = self._rings.region_of
        region = region_of[node]
        if self._liveness_reporter_by_region.get(region) == node:
            self._live_nodes_by_region[region] = frozenset(
                peer for peer in seen.live_nodes if region_of.get(peer) == region
            )
            self._report_live_nodes_to_transport()

    def _report_live_nodes_to_transport(self) -> None:
        self._transport.set_peers_reported_up(
            frozenset[NodeId]().union(*self._live_nodes_by_region.values())
        )

    def handlers(self) -> Mapping[int, Handler]:
        return {
            **route_with_sender(Op.FOLLOW, self._handle_liveness_subscription),
            **route_with_sender(Op.SEEN, self._handle_live_nodes_report),
            **route(Op.SILENT, self._handle_region_unresponsive),
        }

    def _handle_liveness_subscription(
        self, connection: Responder[Seen], request_id: int, subscriber: NodeId, _request: Empty
    ) -> None:
        if self._states.pauses.is_reconnecting():
            # The subscriber keeps its last list, and retries.
            raise Unavailable("this node was paused, and is still reconnecting to its region")
        self._liveness_subscribers[subscriber] = None
        live = self._connected_nodes_in_region()
        connection.reply(request_id, Seen(live), 16 * len(live))

    def _handle_live_nodes_report(
        self, connection: Responder[Empty], request_id: int, sender: NodeId, request: Seen
    ) -> None:
        if sender not in self._rings.region_of:
            raise ValueError(
                f"{sender!r} is not a node of this cluster, so it may not report which nodes are up"
            )
        self._record_live_nodes(sender, request)
        connection.reply(request_id, DONE, 0)

    def _connected_nodes_in_region(self) -> list[NodeId]:
        region_of = self._rings.region_of
        local_nodes = [node for node in region_of if region_of[node] == self._region]
        return [
            node
            for node in local_nodes
            if node == self._node or self._transport.has_open_connection(node)
        ]

    def _schedule_notification(self) -> None:
        if self._liveness_subscribers and not self._notification_scheduled:
            self._notification_scheduled = True
            asyncio.get_running_loop().call_later(
                _SUBSCRIBER_NOTIFICATION_DELAY_S, self._send_live_nodes_to_subscribers
            )

    def _send_live_nodes_to_subscribers(self) -> None:
        self._notification_scheduled = False
        if self._states.pauses.is_reconnecting():
            self._schedule_notification()
            return
        live = self._connected_nodes_in_region()
        # A disconnected subscriber has switched to another node.
        self._liveness_subscribers = dict.fromkeys(
            filter(self._transport.has_open_connection, self._liveness_subscribers)
        )
        for subscriber in self._liveness_subscribers:
            self._transport.request(
                subscriber,
                Op.SEEN,
                self._request_deadline_s(),
                Seen(live),
                16 * len(live),
                ignore_response,
            )

    def probe_all_nodes_in_region(self, region: str, suspicion_id: bytes | None = None) -> None:
        """Check all connections to a region, because a monitored node there is unresponsive.

        In a large cluster, the other nodes of this region are told to do the same (module rule 3).
        ``suspicion_id`` identifies that message. It is None if the suspicion starts on this node.
        """
        if region != self._region and self._cluster_closes_idle_connections:
            if suspicion_id is None:
                suspicion_id = self._context.entropy.random_bytes(_OUTAGE_REPORT_ID_BYTES)
            self._recent_suspicion_ids.append(suspicion_id)
            self.broadcast(Op.SILENT, Silent(region, suspicion_id), 32, ignore_response)
        region_of = self._rings.region_of
        self._transport.probe_suspect_peers(
            [node for node in region_of if region_of[node] == region]
        )

    def _handle_region_unresponsive(
        self, connection: Responder[Empty], request_id: int, _: float, request: Silent
    ) -> None:
        region, suspicion_id = request.region, request.suspicion_id
        has_left = region in self._rings.by_region.former
        if not (has_left or region in self._rings.by_region):
            raise ValueError(f"the report is about the unknown region {region!r:.40}")
        if not (has_left or suspicion_id in self._recent_suspicion_ids):
            self.probe_all_nodes_in_region(region, suspicion_id)
        connection.reply(request_id, DONE, 0)

    def peer_connection_changed(self, peer: NodeId) -> None:
        """Update the lists of nodes that are up, after a peer has connected or disconnected."""
        self.needs_refresh = True
        region = self._rings.region_of[peer]
        if region == self._region:
            self._schedule_notification()
            return
        if self._liveness_reporter_by_region.get(region) == peer:
            del self._liveness_reporter_by_region[region]
        if region in self._live_nodes_by_region:
            nodes = self._rings.nodes_of(region)
            if not any(map(self._transport.has_open_connection, nodes)):
                del self._live_nodes_by_region[region]
                self._report_live_nodes_to_transport()


def _peers_to_ask_for_live_nodes(rings: Rings, node: NodeId) -> list[Sequence[NodeId]]:
    """Return the remote peers that can tell ``node`` which nodes of their region are up.

    There is one list for each other region, in order of preference. ``node`` subscribes to the
    first candidate that is connected.
    """
    nodes: dict[str, list[NodeId]] = {}
    for peer, region in rings.region_of.items():
        nodes.setdefault(region, []).append(peer)
    own = nodes.pop(rings.region_of[node])
    return [rank_remote_nodes_to_monitor(node, own, other) for other in nodes.values()]


def ignore_response(_: object) -> None:
    """Discard a response, for requests that need no retry if they fail.

    A lost membership update is repeated by gossip. A node that misses a report of live nodes
    subscribes again.
    """
