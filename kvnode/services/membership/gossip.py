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
   (``kvnode.rpc.silence``). So a node that hangs is given up everywhere at about the same time.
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

import asyncio
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from itertools import islice
from typing import Final

import msgspec

from kvnode.clocks.skew import PROBE
from kvnode.rpc.connection import Answers, Handler, Lost, OnOutcome, Outcome
from kvnode.rpc.operations import Fields, Op
from kvnode.services.context import NodePart, ServiceContext, Work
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
from kvnode.topology.rings import Rings, Version
from kvnode.topology.watching import counterparts, lookouts, may_rest, neighbours

#: Changes within this time are told together.
_TELL_AFTER_S: Final = 0.05
#: How many nodes of each other region stay linked.
_KEPT: Final = 3
_TOKEN_BYTES: Final = 8
_TOKENS: Final = 64
_EVENTS = {
    Status.ALIVE: "member.revived",
    Status.SUSPECT: "member.suspected",
    Status.DEAD: "member.declared_dead",
}


class MayRest:
    """Tells which peers a node need not dial at once; see rule 7."""

    def __init__(self, rings: Rings, node: NodeId) -> None:
        self._rings = rings
        self._node = node
        self._versions: list[Version] = []
        self._needed: frozenset[NodeId] = frozenset()

    def __call__(self, peer: NodeId) -> bool:
        rings, node = self._rings, self._node
        if not may_rest(len(rings.region_of)) or rings.region_of[peer] == rings.region_of[node]:
            return False
        if self._versions != rings.versions:
            self._versions = rings.versions
            owned = rings.partitions_of(node)
            owners = (one for partition in owned for one in rings.owners(partition))
            kept = (one for nodes in _followable(rings, node) for one in nodes[:_KEPT])
            self._needed = frozenset((*owners, *kept))
        return peer not in self._needed


class Neighbours(NodePart):
    def __init__(self, context: ServiceContext) -> None:
        super().__init__(context)
        #: Whether they must be chosen anew.
        self.changed = True
        #: Those of this region.
        self.near: tuple[NodeId, ...] = ()
        #: One node in each other region that can be reached.
        self.far: tuple[NodeId, ...] = ()
        #: By region, whom this node follows, and the nodes that are there.
        self._followed: dict[str, NodeId] = {}
        self._seen: dict[str, frozenset[NodeId]] = {}
        self._followers: dict[NodeId, None] = {}
        self._tells = False
        #: Names of the latest silences that were passed on.
        self._tokens = deque[bytes](maxlen=_TOKENS)

    @property
    def all(self) -> tuple[NodeId, ...]:
        return self.near + self.far

    @property
    def _may_rest(self) -> bool:
        return may_rest(len(self._rings.region_of))

    def review(self) -> None:
        """Choose them anew if connections have changed."""
        if not self.changed:
            return
        self.changed = False
        transport, region_of = self._transport, self._rings.region_of
        linked = frozenset(transport.linked_peers())
        # These are not only members: a node that is to join must notice a death as well.
        near = [one for one in region_of if region_of[one] == self._region and one in linked]
        others = _followable(self._rings, self._node)
        self.near = neighbours(self._node, near)
        found = (next(filter(linked.__contains__, nodes), None) for nodes in others)
        self.far = tuple(one for one in found if one is not None)
        looked_at = self.far
        if self._may_rest:
            here = [*near, self._node]
            looked_at = tuple(
                one for one in self.far if self._node in lookouts(region_of[one], here)
            )
            kept = [*self.far]
            for nodes in others:
                kept += islice(filter(transport.connected, nodes), _KEPT)
            transport.resting.keep(kept)
            for node in self.far:
                self._follow(node)
        transport.watch((*self.near, *looked_at))

    def spread(
        self, op: Op, fields: Fields, size_bytes: int, on_outcome: OnOutcome, *, far: bool = False
    ) -> None:
        for node in self.all if far else self.near:
            self._transport.request(node, op, self._deadline_s(), fields, size_bytes, on_outcome)

    def _follow(self, node: NodeId) -> None:
        region = self._rings.region_of[node]
        if self._followed.get(region) != node:
            self._followed[region] = node
            answered = partial(self._on_answer, node)
            self._transport.request(node, Op.FOLLOW, self._deadline_s(), [], 0, answered)

    def _on_answer(self, node: NodeId, outcome: Outcome) -> None:
        region = self._rings.region_of[node]
        if not isinstance(outcome, Lost):
            self._take(node, outcome)
        elif self._followed.get(region) == node:
            del self._followed[region]
            self.changed = True

    def _take(self, node: NodeId, fields: Fields) -> None:
        (seen,) = fields
        region_of = self._rings.region_of
        region = region_of[node]
        if self._followed.get(region) == node:
            self._seen[region] = frozenset(
                one for one in map(NodeId, seen) if region_of.get(one) == region
            )
            self._pass_on()

    def _pass_on(self) -> None:
        self._transport.see(frozenset[NodeId]().union(*self._seen.values()))

    def handlers(self) -> Mapping[int, Handler]:
        return {Op.FOLLOW: self._answer, Op.SEEN: self._hear, Op.SILENT: self._hear_silence}

    def _answer(self, connection: Answers, request_id: int, _: float, fields: Fields) -> None:
        (asker,) = fields
        self._followers[NodeId(asker)] = None
        seen = self._sees()
        connection.reply(request_id, [seen], 16 * len(seen))

    def _hear(self, connection: Answers, request_id: int, _: float, fields: Fields) -> None:
        teller, seen = fields
        if teller not in self._rings.region_of:
            raise ValueError("only a node tells what it sees")
        self._take(NodeId(teller), [msgspec.convert(seen, list[str])])
        connection.reply(request_id, [], 0)

    def _sees(self) -> list[NodeId]:
        region_of = self._rings.region_of
        near = [one for one in region_of if region_of[one] == self._region]
        return [one for one in near if one == self._node or self._transport.linked(one)]

    def _tell(self) -> None:
        self._tells = False
        seen = self._sees()
        # Those without a link follow another node by now.
        self._followers = dict.fromkeys(filter(self._transport.linked, self._followers))
        for follower in self._followers:
            self._transport.request(
                follower, Op.SEEN, self._deadline_s(), [seen], 16 * len(seen), ignore
            )

    def doubt(self, region: str, token: bytes | None = None) -> None:
        """Doubt the links to a region, because a neighbour there, or another node's, is silent."""
        if region != self._region and self._may_rest:
            if token is None:
                token = self._context.entropy.random_bytes(_TOKEN_BYTES)
            self._tokens.append(token)
            self.spread(Op.SILENT, [region, token], 32, ignore)
        region_of = self._rings.region_of
        self._transport.doubt([one for one in region_of if region_of[one] == region])

    def _hear_silence(self, connection: Answers, request_id: int, _: float, fields: Fields) -> None:
        region, token = fields
        if region not in self._rings.by_region or not isinstance(token, bytes):
            raise ValueError("not a region that is silent")
        if token not in self._tokens:
            self.doubt(region, token)
        connection.reply(request_id, [], 0)

    def peer_changed(self, peer: NodeId) -> None:
        self.changed = True
        region = self._rings.region_of[peer]
        if region == self._region:
            if self._followers and not self._tells:
                self._tells = True
                asyncio.get_running_loop().call_later(_TELL_AFTER_S, self._tell)
            return
        if self._followed.get(region) == peer:
            del self._followed[region]
        if region in self._seen:
            nodes = self._rings.nodes_of(region)
            if not any(map(self._transport.linked, nodes)):
                del self._seen[region]
                self._pass_on()


def _followable(rings: Rings, node: NodeId) -> list[Sequence[NodeId]]:
    """Return the nodes of each other region, in the order in which a node would follow them."""
    nodes: dict[str, list[NodeId]] = {}
    for one, region in rings.region_of.items():
        nodes.setdefault(region, []).append(one)
    own = nodes.pop(rings.region_of[node])
    return [counterparts(node, own, other) for other in nodes.values()]


def ignore(_: Outcome) -> None:
    """Do nothing. News that gets lost travels again, and a follower without a link follows anew."""


class Gossip(NodePart):
    name = "gossip"

    def __init__(self, context: ServiceContext, on_change: Callable[[], None]) -> None:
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

    async def run_once(self) -> Work:
        membership, now_s = self.membership, self._clock.monotonic_s()
        self.neighbours.review()
        epoch = self._rings.by_region[self._region].epoch
        if membership.own().ring_epoch != epoch:
            membership.beat(epoch)
        self._report(membership.judge(now_s))
        self._ask_about(membership.doubtful(now_s))
        peers = [member for member in membership.members() if member.node != membership.node]
        for node in choose_peers(peers, self._context.entropy.uniform(0.0, 1.0)):
            self._ask(node, Op.SUMMARY, [membership.summary()], 16, self._compared)
        self._pass_on()
        return Work.IDLE

    def review(self) -> None:
        members = self._rings.nodes_of(self._region)
        self.membership.review(members, self._clock.monotonic_s())
        self.neighbours.changed = True

    def peer_connected(self, peer: NodeId) -> None:
        """Greet a peer, so that neither is suspected for its silence until now."""
        self.membership.connected(peer)
        self.neighbours.peer_changed(peer)
        if self._rings.region_of[peer] == self._region:
            self._tell(peer, self.membership.greeting(peer))

    def peer_parted(self, peer: NodeId) -> None:
        self.membership.parted(peer, self._clock.monotonic_s())
        self.neighbours.peer_changed(peer)

    def peer_silent(self, peer: NodeId) -> None:
        """Ask others about a neighbour that says nothing; see rules 3 and 4."""
        region = self._rings.region_of[peer]
        if region == self._region:
            self._ask_about(self.membership.doubts_of([peer]))
        self.neighbours.doubt(region)

    def _ask_about(self, doubts: Iterable[Doubt]) -> None:
        now_s = self._clock.monotonic_s()
        fresh = [doubt for doubt in doubts if self.membership.doubt(doubt, now_s)]
        if fresh:
            fields, size_bytes = [to_wire(fresh)], 32 * len(fresh)
            answered = partial(self._on_answer, "a neighbour", self.receive)
            self.neighbours.spread(Op.DOUBT, fields, size_bytes, answered, far=True)

    def _doubt(self, connection: Answers, request_id: int, _: float, fields: Fields) -> None:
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
        self._ask_about(doubted)
        self._pass_on()
        connection.reply(request_id, [to_wire(news)], 64 * len(news))

    def handlers(self) -> Mapping[int, Handler]:
        return {
            Op.GOSSIP: self._gossip,
            Op.NEWS: self._news,
            Op.SUMMARY: self._compare,
            Op.DOUBT: self._doubt,
            **self.neighbours.handlers(),
        }

    def _gossip(self, connection: Answers, request_id: int, _: float, fields: Fields) -> None:
        (digest,) = fields
        news = self.membership.news_for(msgspec.convert(digest, Digest))
        own = self.membership.digest()
        answer = [to_wire(news), to_wire(own), self._clock.wall_ms()]
        connection.reply(request_id, answer, 64 * (len(news) + len(own)))

    def _news(self, connection: Answers, request_id: int, _: float, fields: Fields) -> None:
        (news,) = fields
        self.receive(news)
        connection.reply(request_id, [], 0)

    def receive(self, news: object) -> None:
        self._report(
            self.membership.receive(msgspec.convert(news, News), self._clock.monotonic_s())
        )
        self._pass_on()

    def _pass_on(self) -> None:
        """Tell the neighbours what they must know soon; see rule 2."""
        if urgent := self.membership.urgent():
            self.neighbours.spread(Op.NEWS, [to_wire(urgent)], 64 * len(urgent), ignore)

    def _tell(self, node: NodeId, news: Sequence[Member]) -> None:
        self._ask(node, Op.NEWS, [to_wire(news)], 64 * len(news), lambda *_: None)

    def _compare(self, connection: Answers, request_id: int, _: float, fields: Fields) -> None:
        (summary,) = fields
        if not isinstance(summary, bytes):
            raise TypeError("a summary is bytes")
        answer: Fields = [self.membership.summary(), self._clock.wall_ms()]
        if summary == PROBE:
            answer.append(self._replica.clock_guard.vouched_jump_ms())
        connection.reply(request_id, answer, 16)

    def _ask(
        self, node: NodeId, op: Op, fields: Fields, size_bytes: int, take: Callable[..., None]
    ) -> None:
        """Ask a peer. ``take`` gets its name, when it was asked, and the fields of its answer."""
        deadline_s = self._clock.monotonic_s() + self.interval_s
        answered = partial(self._on_answer, node, partial(take, node, self._clock.wall_ms()))
        self._transport.request(node, op, deadline_s, fields, size_bytes, answered)

    def _on_answer(self, peer: str, take: Callable[..., None], outcome: Outcome) -> None:
        if isinstance(outcome, Lost):
            # If the peer is gone, its connection will end.
            return
        try:
            take(*outcome)
        except (TypeError, ValueError) as error:
            self._log.warning("gossip.refused", peer=peer, reason=str(error))

    def _compared(self, node: NodeId, sent_ms: int, summary: bytes, wall_ms: int) -> None:
        self._context.hear_clock(node, sent_ms, wall_ms)
        if summary != self.membership.summary():
            digest = to_wire(self.membership.digest())
            self._ask(node, Op.GOSSIP, [digest], 64 * len(digest), self._exchanged)

    def _exchanged(
        self, node: NodeId, sent_ms: int, news: object, digest: object, wall_ms: int
    ) -> None:
        self.receive(news)
        theirs = msgspec.convert(digest, Digest)
        self._context.hear_clock(node, sent_ms, wall_ms)
        if missing := self.membership.news_for(theirs):
            self._tell(node, missing)

    def _report(self, changes: Sequence[MemberChanged]) -> None:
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
