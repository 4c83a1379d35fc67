"""``Gossip``: compares with other nodes what is known about who is up, and asks about silent ones.

``kvnode.topology.membership`` holds this knowledge and its rules. ``Neighbours`` are the few peers
that a node watches, and through which it spreads and hears news. ``kvnode.topology.watching`` says
who they are. They change only when connections do.

Rules
-----
1. In each interval a node compares a hash of its knowledge with one peer. Only if the hashes differ
   do they exchange what they know.
2. What must be known soon is passed on by each node that hears it to its neighbours, once.
3. That is so for doubts. Whoever hears one doubts its own link to that node too
   (``kvnode.rpc.liveness``). So a node that hangs is given up everywhere at about the same time.
4. When a neighbour falls silent, it may be this node that was cut off. So it doubts its links to
   the whole region of that neighbour. In a large cluster few nodes watch another region, so they
   have all others of their own region do the same.
5. In a large cluster a node has links to few nodes of other regions (``kvnode.rpc.links``). It
   *follows* its neighbour there, which tells it at once with which nodes of its own region it is
   linked. These are all that live, so a node that dies is gone for everybody at the same time.
6. A few others of that region stay linked as well, in case the one that is followed dies. When a
   node is linked with nobody in a region, it takes the whole region for gone.
7. After a start, a node first dials those that it needs at once: all of its own region, those with
   which it owns partitions, and those that stay linked.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial

import msgspec

from kvnode.clocks.skew import PROBE
from kvnode.rpc.connection import Handler, Lost, Outcome, Responder
from kvnode.rpc.operations import Fields, Op
from kvnode.services.context import Component, ObserveClock, ServiceContext
from kvnode.services.membership.neighbours import Neighbours, ignore
from kvnode.services.service import Work
from kvnode.topology.ids import NodeId
from kvnode.topology.membership import (
    Digest,
    Doubt,
    Doubts,
    Member,
    MemberChanged,
    Membership,
    News,
    Status,
    choose_peers,
    to_wire,
)

_EVENTS = {
    Status.ALIVE: "member.revived",
    Status.SUSPECT: "member.suspected",
    Status.DEAD: "member.declared_dead",
}


class Gossip(Component):
    name = "gossip"

    def __init__(
        self, context: ServiceContext, on_change: Callable[[], None], observe_clock: ObserveClock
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
        self.neighbours = Neighbours(context)
        self._on_change = on_change
        self._observe_clock = observe_clock

    async def run_once(self) -> Work:
        membership, now_s = self.membership, self._clock.monotonic_s()
        self.neighbours.refresh()
        epoch = self._rings.by_region[self._region].epoch
        if membership.own().ring_epoch != epoch:
            membership.beat(epoch)
        self._log_changes(membership.check_timeouts(now_s))
        self._spread_suspicions(membership.due_doubts(now_s))
        peers = [member for member in membership.members() if member.node != membership.node]
        for node in choose_peers(peers, self._context.entropy.uniform(0.0, 1.0)):
            self._request(node, Op.SUMMARY, [membership.summary()], 16, self._on_summary_response)
        self._spread_urgent_updates()
        return Work.IDLE

    def layout_changed(self) -> None:
        members = self._rings.nodes_of(self._region)
        self.membership.review(members, self._clock.monotonic_s())
        self.neighbours.needs_refresh = True

    def peer_connected(self, peer: NodeId) -> None:
        """Greet a peer, so that neither is suspected for its silence until now."""
        self.membership.connected(peer)
        self.neighbours.peer_changed(peer)
        if self._rings.region_of[peer] == self._region:
            self._send_updates(peer, self.membership.greeting(peer))

    def peer_disconnected(self, peer: NodeId) -> None:
        self.membership.disconnected(peer, self._clock.monotonic_s())
        self.neighbours.peer_changed(peer)

    def peer_unresponsive(self, peer: NodeId) -> None:
        """Ask others about a neighbour that says nothing; see rules 3 and 4."""
        region = self._rings.region_of[peer]
        if region == self._region:
            self._spread_suspicions(self.membership.doubts_of([peer]))
        self.neighbours.suspect_region(region)

    def _spread_suspicions(self, doubts: Iterable[Doubt]) -> None:
        now_s = self._clock.monotonic_s()
        fresh = [doubt for doubt in doubts if self.membership.doubt(doubt, now_s)]
        if fresh:
            fields, size_bytes = [to_wire(fresh)], 32 * len(fresh)
            answered = partial(self._on_response, "a neighbour", self.receive)
            self.neighbours.broadcast(Op.DOUBT, fields, size_bytes, answered, far=True)

    def _handle_doubt(
        self, connection: Responder, request_id: int, _: float, fields: Fields
    ) -> None:
        """Answer doubts with what is known better, and heed the others; see rule 3."""
        (raw,) = fields
        membership = self.membership
        doubts = [one for one in msgspec.convert(raw, Doubts) if one.node in self._rings.region_of]
        for doubt in doubts:
            if doubt.node == membership.node:
                membership.refute(doubt.incarnation, doubt.heartbeat)
        news = membership.newer_than(doubts)
        better_known = {row.node for row in news}
        doubted = [one for one in doubts if one.node not in better_known]
        self._transport.doubt([one.node for one in doubted])
        self._spread_suspicions(doubted)
        self._spread_urgent_updates()
        connection.reply(request_id, [to_wire(news)], 64 * len(news))

    def handlers(self) -> Mapping[int, Handler]:
        return {
            Op.GOSSIP: self._handle_gossip,
            Op.NEWS: self._handle_news,
            Op.SUMMARY: self._handle_summary,
            Op.DOUBT: self._handle_doubt,
            **self.neighbours.handlers(),
        }

    def _handle_gossip(
        self, connection: Responder, request_id: int, _: float, fields: Fields
    ) -> None:
        (digest,) = fields
        news = self.membership.news_for(msgspec.convert(digest, Digest))
        own = self.membership.digest()
        answer = [to_wire(news), to_wire(own), self._clock.wall_ms()]
        connection.reply(request_id, answer, 64 * (len(news) + len(own)))

    def _handle_news(
        self, connection: Responder, request_id: int, _: float, fields: Fields
    ) -> None:
        (news,) = fields
        self.receive(news)
        connection.reply(request_id, [], 0)

    def receive(self, news: object) -> None:
        self._log_changes(
            self.membership.receive(msgspec.convert(news, News), self._clock.monotonic_s())
        )
        self._spread_urgent_updates()

    def _spread_urgent_updates(self) -> None:
        """Tell the neighbours what they must know soon; see rule 2."""
        if urgent := self.membership.urgent():
            self.neighbours.broadcast(Op.NEWS, [to_wire(urgent)], 64 * len(urgent), ignore)

    def _send_updates(self, node: NodeId, news: Sequence[Member]) -> None:
        self._request(node, Op.NEWS, [to_wire(news)], 64 * len(news), lambda *_: None)

    def _handle_summary(
        self, connection: Responder, request_id: int, _: float, fields: Fields
    ) -> None:
        (summary,) = fields
        if not isinstance(summary, bytes):
            raise TypeError("a summary is bytes")
        answer: Fields = [self.membership.summary(), self._clock.wall_ms()]
        if summary == PROBE:
            answer.append(self._replica.clock_guard.vouched_jump_ms())
        connection.reply(request_id, answer, 16)

    def _request(
        self, node: NodeId, op: Op, fields: Fields, size_bytes: int, take: Callable[..., None]
    ) -> None:
        """Ask a peer. ``take`` gets its name, when it was asked, and the fields of its answer."""
        deadline_s = self._clock.monotonic_s() + self.interval_s
        answered = partial(self._on_response, node, partial(take, node, self._clock.wall_ms()))
        self._transport.request(node, op, deadline_s, fields, size_bytes, answered)

    def _on_response(self, peer: str, take: Callable[..., None], outcome: Outcome) -> None:
        if isinstance(outcome, Lost):
            # If the peer is gone, its connection will end.
            return
        try:
            take(*outcome)
        except (TypeError, ValueError) as error:
            self._log.warning("gossip.refused", peer=peer, reason=str(error))

    def _on_summary_response(
        self, node: NodeId, sent_ms: int, summary: bytes, wall_ms: int
    ) -> None:
        self._observe_clock(node, sent_ms, wall_ms)
        if summary != self.membership.summary():
            digest = to_wire(self.membership.digest())
            self._request(node, Op.GOSSIP, [digest], 64 * len(digest), self._on_gossip_response)

    def _on_gossip_response(
        self, node: NodeId, sent_ms: int, news: object, digest: object, wall_ms: int
    ) -> None:
        self.receive(news)
        theirs = msgspec.convert(digest, Digest)
        self._observe_clock(node, sent_ms, wall_ms)
        if missing := self.membership.news_for(theirs):
            self._send_updates(node, missing)

    def _log_changes(self, changes: Sequence[MemberChanged]) -> None:
        for change in changes:
            level = self._log.info if change.after is Status.ALIVE else self._log.warning
            level(
                _EVENTS[change.after],
                member=change.node,
                before=change.before.name.lower(),
                silent_s=round(change.silent_s, 3),
            )
        if changes:
            self._on_change()
