"""``Gossip`` exchanges membership state with peers, to detect failed nodes.

``kvnode.topology.membership`` holds that state and its rules. This module sends and receives it,
and logs changes.

Rules
-----
1. In each interval, a node compares a hash of its membership state with one peer. They exchange the
   state itself only if the hashes differ.
2. Urgent updates spread faster: each node that receives one forwards it once to its neighbours
   (``kvnode.services.membership.neighbours``).
3. A suspicion that a node has failed (``LivenessQuery``) is an urgent update. A node that receives
   one also checks its own connection to the suspect (``kvnode.rpc.liveness``). So a node that hangs
   is disconnected everywhere at about the same time, in other regions too.
4. When a neighbour stops responding, this node may be the one that is cut off. It therefore checks
   its connections to that neighbour's entire region.
5. When a link within the region closes, the neighbours are asked at once whether the peer is alive.
   If it is, its writes skip this node, which must stop answering reads alone.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial

import msgspec

from kvnode.clocks.skew import CLOCK_PROBE_PAYLOAD, ClockProbeReply
from kvnode.rpc.connection import Handler, Responder, RpcFailure
from kvnode.rpc.dispatch import route
from kvnode.rpc.operations import MALFORMED_RESPONSE_CODE, Op
from kvnode.rpc.request_types import Doubt, GossipRequest, News, Summary
from kvnode.rpc.response_types import DONE, GossipResponse
from kvnode.rpc.schema import Empty, Operation
from kvnode.services.context import PeerClockReadingCallback, ServiceBase, ServiceContext
from kvnode.services.membership.neighbours import NeighbourMonitor, ignore_response
from kvnode.services.membership.slow_peers import SlowPeers
from kvnode.services.service import RunOutcome
from kvnode.topology.ids import NodeId
from kvnode.topology.membership import (
    LivenessQuery,
    Member,
    Membership,
    MemberStatusChange,
    Status,
    choose_gossip_peers,
)

_LOG_EVENT_BY_STATUS = {
    Status.ALIVE: "member.revived",
    Status.SUSPECT: "member.suspected",
    Status.DEAD: "member.declared_dead",
}


class Gossip(ServiceBase):
    """Runs the gossip rounds of this node's region, and serves peers' gossip requests.

    Args:
        on_change: Called when the status of a member has changed.
        observe_clock: Receives the clock readings in gossip responses.
    """

    name = "gossip"

    def __init__(
        self,
        context: ServiceContext,
        on_change: Callable[[], None],
        observe_clock: PeerClockReadingCallback,
    ) -> None:
        super().__init__(context)
        self.interval_s = context.settings.gossip.interval_s
        self.membership = Membership(
            self._node,
            context.incarnation.number,
            self._rings.nodes_of(self._region),
            interval_s=self.interval_s,
            now_s=self._clock.monotonic_s(),
        )
        self.neighbours = NeighbourMonitor(context)
        self.slow_peers = SlowPeers()
        self._on_member_status_change = on_change
        self._observe_clock = observe_clock

    async def run_once(self) -> RunOutcome:
        membership, now_s = self.membership, self._clock.monotonic_s()
        self.neighbours.refresh_monitored_peers()
        epoch = self._rings.by_region[self._region].epoch
        if membership.own_state().ring_epoch != epoch:
            membership.increment_heartbeat(epoch)
        self._log_changes(membership.check_timeouts(now_s))
        self._spread_suspicions(membership.due_liveness_queries(now_s))
        peers = [member for member in membership.members() if member.node != membership.node]
        totals = self._transport.response_stats
        self.slow_peers.update({peer.node: totals.get(peer.node, {}) for peer in peers}, now_s)
        for node in choose_gossip_peers(peers, self._context.entropy.uniform(0.0, 1.0)):
            self._request(
                node,
                Op.SUMMARY,
                Summary(membership.state_hash()),
                16,
                self._on_membership_hash_response,
            )
        self._spread_urgent_updates()
        return RunOutcome.IDLE

    def layout_changed(self) -> None:
        members = self._rings.nodes_of(self._region)
        self.membership.set_members(members, self._clock.monotonic_s())
        self.neighbours.needs_refresh = True

    def peer_connected(self, peer: NodeId) -> None:
        """Exchange membership state with a newly connected peer, to clear any earlier suspicion."""
        self.membership.on_connected(peer)
        self.neighbours.peer_connection_changed(peer)
        if self._rings.region_of[peer] == self._region:
            self._send_updates(peer, self.membership.updates_for_new_peer(peer))

    def peer_disconnected(self, peer: NodeId) -> None:
        self.membership.on_disconnected(peer, self._clock.monotonic_s())
        self.neighbours.peer_connection_changed(peer)

    def query_lost_peer(self, peer: NodeId) -> None:
        """Ask the neighbours whether a peer that has just disconnected is alive (rule 5)."""
        # The query is not recorded, so the periodic one follows if no neighbour receives this one.
        self._send_suspicions(self.membership.liveness_queries_for([peer]))

    def peer_unresponsive(self, peer: NodeId) -> None:
        """Report to other nodes that a monitored peer has stopped responding.

        This node also checks its connections to the peer's entire region, because it may itself be
        the node that is cut off.
        """
        region = self._rings.region_of[peer]
        if region == self._region:
            self._spread_suspicions(self.membership.liveness_queries_for([peer]))
        self.neighbours.probe_all_nodes_in_region(region)

    def _spread_suspicions(self, suspicions: Iterable[LivenessQuery]) -> None:
        now_s = self._clock.monotonic_s()
        fresh = [
            suspicion
            for suspicion in suspicions
            if self.membership.record_liveness_query(suspicion, now_s)
        ]
        self._send_suspicions(fresh)

    def _send_suspicions(self, suspicions: Sequence[LivenessQuery]) -> None:
        if suspicions:
            request, size_bytes = Doubt(tuple(suspicions)), 32 * len(suspicions)
            on_response = partial(self._on_response, "a neighbour", self._on_refutations)
            self.neighbours.broadcast(Op.DOUBT, request, size_bytes, on_response, remote=True)

    def _on_refutations(self, news: News) -> None:
        self.receive_updates(news.updates)

    def _handle_suspicions(
        self, connection: Responder[News], request_id: int, _: float, request: Doubt
    ) -> None:
        """Handle a peer's report that some nodes may have failed.

        If this node has a newer heartbeat from a suspected node, it responds with that heartbeat.
        Otherwise it checks its own connection to the suspect, and forwards the suspicion.
        """
        membership = self.membership
        suspicions = [
            suspicion for suspicion in request.suspicions if suspicion.node in self._rings.region_of
        ]
        for suspicion in suspicions:
            if suspicion.node == membership.node:
                membership.refute_suspicion_of_self(suspicion.incarnation, suspicion.heartbeat)
        updates = membership.answer_liveness_queries(suspicions)
        refuted = {row.node for row in updates}
        unrefuted = [suspicion for suspicion in suspicions if suspicion.node not in refuted]
        self._transport.probe_suspect_peers([suspicion.node for suspicion in unrefuted])
        self._spread_suspicions(unrefuted)
        self._spread_urgent_updates()
        connection.reply(request_id, News(updates), 64 * len(updates))

    def handlers(self) -> Mapping[int, Handler]:
        return {
            **route(Op.GOSSIP, self._handle_gossip),
            **route(Op.NEWS, self._handle_membership_updates),
            **route(Op.SUMMARY, self._handle_membership_hash),
            **route(Op.DOUBT, self._handle_suspicions),
            **self.neighbours.handlers(),
        }

    def _handle_gossip(
        self,
        connection: Responder[GossipResponse],
        request_id: int,
        _: float,
        request: GossipRequest,
    ) -> None:
        updates = self.membership.updates_newer_than_digest(request.digest)
        own = self.membership.digest()
        response = GossipResponse(updates, own, self._node_state.clock_guard.wall_ms())
        connection.reply(request_id, response, 64 * (len(updates) + len(own)))

    def _handle_membership_updates(
        self, connection: Responder[Empty], request_id: int, _: float, request: News
    ) -> None:
        self.receive_updates(request.updates)
        connection.reply(request_id, DONE, 0)

    def receive_updates(self, updates: Iterable[Member]) -> None:
        """Merge membership updates from a peer, and forward the urgent ones."""
        self._log_changes(self.membership.merge_gossip_updates(updates, self._clock.monotonic_s()))
        self._spread_urgent_updates()

    def _spread_urgent_updates(self) -> None:
        """Forward urgent membership updates to the peers that this node monitors."""
        if urgent := self.membership.pop_urgent_updates():
            self.neighbours.broadcast(
                Op.NEWS, News(tuple(urgent)), 64 * len(urgent), ignore_response
            )

    def _send_updates(self, node: NodeId, updates: Sequence[Member]) -> None:
        self._request(node, Op.NEWS, News(tuple(updates)), 64 * len(updates), lambda *_: None)

    def _handle_membership_hash(
        self, connection: Responder[ClockProbeReply], request_id: int, _: float, request: Summary
    ) -> None:
        guard, state_hash = self._node_state.clock_guard, self.membership.state_hash()
        if request.membership_hash == CLOCK_PROBE_PAYLOAD:
            response = guard.clock_probe_reply(state_hash)
        else:
            response = ClockProbeReply(state_hash, guard.wall_ms())
        connection.reply(request_id, response, 16)

    def _request[Request: msgspec.Struct, Response: msgspec.Struct | None](
        self,
        node: NodeId,
        op: Operation[Request, Response],
        request: Request,
        size_bytes: int,
        handle: Callable[[NodeId, int, Response], None],
    ) -> None:
        """Send a gossip request to a peer.

        ``handle`` is called with the peer's id, the time of sending, and the response.
        """
        deadline_s = self._clock.monotonic_s() + self.interval_s
        on_response = partial(
            self._on_response, node, partial(handle, node, self._node_state.clock_guard.wall_ms())
        )
        self._transport.request(node, op, deadline_s, request, size_bytes, on_response)

    def _on_response[Response: msgspec.Struct | None](
        self, peer: str, handle: Callable[[Response], None], outcome: Response | RpcFailure
    ) -> None:
        # If the peer has failed, its connection will close, which is handled separately.
        if not isinstance(outcome, RpcFailure):
            handle(outcome)
        elif outcome.code == MALFORMED_RESPONSE_CODE:
            self._log.warning("gossip.refused", peer=peer, reason=outcome.detail)

    def _on_membership_hash_response(
        self, node: NodeId, sent_ms: int, response: ClockProbeReply
    ) -> None:
        self._observe_clock(node, sent_ms, response.wall_ms)
        if response.membership_hash != self.membership.state_hash():
            digest = tuple(self.membership.digest())
            self._request(
                node, Op.GOSSIP, GossipRequest(digest), 64 * len(digest), self._on_gossip_response
            )

    def _on_gossip_response(self, node: NodeId, sent_ms: int, response: GossipResponse) -> None:
        self.receive_updates(response.updates)
        self._observe_clock(node, sent_ms, response.wall_ms)
        if missing := self.membership.updates_newer_than_digest(response.digest):
            self._send_updates(node, missing)

    def _log_changes(self, changes: Sequence[MemberStatusChange]) -> None:
        for change in changes:
            level = self._log.info if change.new_status is Status.ALIVE else self._log.warning
            level(
                _LOG_EVENT_BY_STATUS[change.new_status],
                member=change.node,
                before=change.old_status.name.lower(),
                silent_s=round(change.inactive_for_s, 3),
            )
        if changes:
            self._on_member_status_change()
