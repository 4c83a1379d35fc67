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
from kvnode.services.context import Component, ServiceContext
from kvnode.topology.ids import NodeId
from kvnode.topology.rings import Rings, Version
from kvnode.topology.watching import counterparts, lookouts, may_rest, neighbours

#: Changes within this time are told together.
_NOTIFY_DELAY_S: Final = 0.05
#: How many nodes of each other region stay linked.
_LINKS_PER_REGION: Final = 3
_TOKEN_BYTES: Final = 8
_RECENT_TOKENS_MAX: Final = 64


class LazyDialPolicy:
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
            kept = (
                one
                for nodes in _follow_candidates(rings, node)
                for one in nodes[:_LINKS_PER_REGION]
            )
            self._needed = frozenset((*owners, *kept))
        return peer not in self._needed


class Neighbours(Component):
    def __init__(self, context: ServiceContext) -> None:
        super().__init__(context)
        #: Whether they must be chosen anew.
        self.needs_refresh = True
        #: Those of this region.
        self.local: tuple[NodeId, ...] = ()
        #: One node in each other region that can be reached.
        self.remote: tuple[NodeId, ...] = ()
        #: By region, whom this node follows, and the nodes that are there.
        self._followed: dict[str, NodeId] = {}
        self._live_nodes: dict[str, frozenset[NodeId]] = {}
        self._followers: dict[NodeId, None] = {}
        self._notification_scheduled = False
        #: Names of the latest silences that were passed on.
        self._recent_tokens = deque[bytes](maxlen=_RECENT_TOKENS_MAX)

    @property
    def all(self) -> tuple[NodeId, ...]:
        return self.local + self.remote

    @property
    def _uses_lazy_links(self) -> bool:
        return may_rest(len(self._rings.region_of))

    def refresh(self) -> None:
        """Choose them anew if connections have changed."""
        if not self.needs_refresh:
            return
        self.needs_refresh = False
        transport, region_of = self._transport, self._rings.region_of
        linked = frozenset(transport.linked_peers())
        # These are not only members: a node that is to join must notice a death as well.
        near = [one for one in region_of if region_of[one] == self._region and one in linked]
        others = _follow_candidates(self._rings, self._node)
        self.local = neighbours(self._node, near)
        found = (next(filter(linked.__contains__, nodes), None) for nodes in others)
        self.remote = tuple(one for one in found if one is not None)
        looked_at = self.remote
        if self._uses_lazy_links:
            here = [*near, self._node]
            looked_at = tuple(
                one for one in self.remote if self._node in lookouts(region_of[one], here)
            )
            kept = [*self.remote]
            for nodes in others:
                kept += islice(filter(transport.connected, nodes), _LINKS_PER_REGION)
            transport.resting.keep(kept)
            for node in self.remote:
                self._follow(node)
        transport.watch((*self.local, *looked_at))

    def broadcast(
        self, op: Op, fields: Fields, size_bytes: int, on_outcome: OnOutcome, *, far: bool = False
    ) -> None:
        for node in self.all if far else self.local:
            self._transport.request(node, op, self._deadline_s(), fields, size_bytes, on_outcome)

    def _follow(self, node: NodeId) -> None:
        region = self._rings.region_of[node]
        if self._followed.get(region) != node:
            self._followed[region] = node
            answered = partial(self._on_follow_response, node)
            self._transport.request(node, Op.FOLLOW, self._deadline_s(), [], 0, answered)

    def _on_follow_response(self, node: NodeId, outcome: Outcome) -> None:
        region = self._rings.region_of[node]
        if not isinstance(outcome, Lost):
            self._record_live_nodes(node, outcome)
        elif self._followed.get(region) == node:
            del self._followed[region]
            self.needs_refresh = True

    def _record_live_nodes(self, node: NodeId, fields: Fields) -> None:
        (seen,) = fields
        region_of = self._rings.region_of
        region = region_of[node]
        if self._followed.get(region) == node:
            self._live_nodes[region] = frozenset(
                one for one in map(NodeId, seen) if region_of.get(one) == region
            )
            self._update_transport()

    def _update_transport(self) -> None:
        self._transport.set_reported_up(frozenset[NodeId]().union(*self._live_nodes.values()))

    def handlers(self) -> Mapping[int, Handler]:
        return {
            Op.FOLLOW: self._handle_follow,
            Op.SEEN: self._handle_seen,
            Op.SILENT: self._handle_silent,
        }

    def _handle_follow(
        self, connection: Responder, request_id: int, _: float, fields: Fields
    ) -> None:
        (asker,) = fields
        self._followers[NodeId(asker)] = None
        seen = self._linked_local_nodes()
        connection.reply(request_id, [seen], 16 * len(seen))

    def _handle_seen(
        self, connection: Responder, request_id: int, _: float, fields: Fields
    ) -> None:
        teller, seen = fields
        if teller not in self._rings.region_of:
            raise ValueError("only a node tells what it sees")
        self._record_live_nodes(NodeId(teller), [msgspec.convert(seen, list[str])])
        connection.reply(request_id, [], 0)

    def _linked_local_nodes(self) -> list[NodeId]:
        region_of = self._rings.region_of
        near = [one for one in region_of if region_of[one] == self._region]
        return [one for one in near if one == self._node or self._transport.linked(one)]

    def _notify_followers(self) -> None:
        self._notification_scheduled = False
        seen = self._linked_local_nodes()
        # Those without a link follow another node by now.
        self._followers = dict.fromkeys(filter(self._transport.linked, self._followers))
        for follower in self._followers:
            self._transport.request(
                follower, Op.SEEN, self._deadline_s(), [seen], 16 * len(seen), ignore
            )

    def suspect_region(self, region: str, token: bytes | None = None) -> None:
        """Doubt the links to a region, because a neighbour there, or another node's, is silent."""
        if region != self._region and self._uses_lazy_links:
            if token is None:
                token = self._context.entropy.random_bytes(_TOKEN_BYTES)
            self._recent_tokens.append(token)
            self.broadcast(Op.SILENT, [region, token], 32, ignore)
        region_of = self._rings.region_of
        self._transport.doubt([one for one in region_of if region_of[one] == region])

    def _handle_silent(
        self, connection: Responder, request_id: int, _: float, fields: Fields
    ) -> None:
        region, token = fields
        if region not in self._rings.by_region or not isinstance(token, bytes):
            raise ValueError("not a region that is silent")
        if token not in self._recent_tokens:
            self.suspect_region(region, token)
        connection.reply(request_id, [], 0)

    def peer_changed(self, peer: NodeId) -> None:
        self.needs_refresh = True
        region = self._rings.region_of[peer]
        if region == self._region:
            if self._followers and not self._notification_scheduled:
                self._notification_scheduled = True
                asyncio.get_running_loop().call_later(_NOTIFY_DELAY_S, self._notify_followers)
            return
        if self._followed.get(region) == peer:
            del self._followed[region]
        if region in self._live_nodes:
            nodes = self._rings.nodes_of(region)
            if not any(map(self._transport.linked, nodes)):
                del self._live_nodes[region]
                self._update_transport()


def _follow_candidates(rings: Rings, node: NodeId) -> list[Sequence[NodeId]]:
    """Return the nodes of each other region, in the order in which a node would follow them."""
    nodes: dict[str, list[NodeId]] = {}
    for one, region in rings.region_of.items():
        nodes.setdefault(region, []).append(one)
    own = nodes.pop(rings.region_of[node])
    return [counterparts(node, own, other) for other in nodes.values()]


def ignore(_: Outcome) -> None:
    """Do nothing. News that gets lost travels again, and a follower without a link follows anew."""
