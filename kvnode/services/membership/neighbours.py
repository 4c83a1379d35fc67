"""Selects the few peers that a node monitors."""

import asyncio
from collections import deque
from collections.abc import Mapping, Sequence
from functools import partial
from itertools import islice
from typing import Final

import msgspec

from kvnode.rpc.connection import Handler, Lost, OnOutcome, Outcome, Responder
from kvnode.rpc.operations import Fields, Op
from kvnode.services.context import NodePart, ServiceContext
from kvnode.topology.ids import NodeId
from kvnode.topology.rings import Rings, Version
from kvnode.topology.watching import counterparts, lookouts, may_rest, neighbours

#: Changes within this time are told together.
_TELL_AFTER_S: Final = 0.05
#: How many nodes of each other region stay linked.
_KEPT: Final = 3
_TOKEN_BYTES: Final = 8
_TOKENS: Final = 64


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
        self._transport.set_reported_up(frozenset[NodeId]().union(*self._seen.values()))

    def handlers(self) -> Mapping[int, Handler]:
        return {Op.FOLLOW: self._answer, Op.SEEN: self._hear, Op.SILENT: self._hear_silence}

    def _answer(self, connection: Responder, request_id: int, _: float, fields: Fields) -> None:
        (asker,) = fields
        self._followers[NodeId(asker)] = None
        seen = self._sees()
        connection.reply(request_id, [seen], 16 * len(seen))

    def _hear(self, connection: Responder, request_id: int, _: float, fields: Fields) -> None:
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

    def _hear_silence(
        self, connection: Responder, request_id: int, _: float, fields: Fields
    ) -> None:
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
