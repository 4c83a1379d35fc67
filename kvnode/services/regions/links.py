"""``RegionLinks``: what a node does when an operator gives up a region, or takes it back.

Each region has a *declared state*, a number that says whether it takes part or is gone
(``kvnode.replica.cluster_state``). An operator raises it, and nodes tell it to each other.

Rules
-----
1. Two nodes talk with each other only while both know the same states of both their regions, have
   told each other so on the present connection, and neither region is gone. A node that hears of a
   later state ends its connections to nodes that don't know it, and believes no answer from before.
2. A node tells the states that it knows first of all on each connection, also on one on which it
   may not talk, and each change to all peers at once. So a peer hears that a region was given up
   before it hears of a purge that went on without that region.
3. When the state of a node's own region changes, the node distrusts all that it holds, in the same
   batch, because others may have purged without it. It serves nothing while its region is gone, and
   is rebuilt from another region after that (``kvnode.services.repair.ledger``).
4. Nothing is kept for a region that is gone (``kvnode.replica.outbox``, rule 7).
5. Nodes purge without a region only once all other nodes know its state (``agrees``). One that does
   not could still take a copy from that region of a document that the others have purged.
6. A region that was given up may be missing in the files of nodes that were made later. They keep
   its state all the same, so that all nodes agree.

An operator may be wrong, and give up a region that lives and serves clients. Even then none of its
copies brings a deleted document back: its nodes are untrusted before anybody talks with them.
"""

from collections.abc import Callable, Mapping
from typing import Final

from kvnode.errors import Refused
from kvnode.replica.cluster_state import REVISION_MAX, is_gone
from kvnode.rpc.connection import Handler, Responder
from kvnode.rpc.operations import Fields, Op
from kvnode.services.context import Component, ServiceContext
from kvnode.topology.ids import NodeId

_NAME_LENGTH_MAX: Final = 32


class RegionLinks(Component):
    def __init__(self, context: ServiceContext, *, fence_all: Callable[[], None]) -> None:
        super().__init__(context)
        self._fence_all = fence_all
        self._region_states = context.replica.region_states
        self._outbox = context.replica.outbox
        #: What each peer has told on its present connection.
        self._peer_states: dict[NodeId, Mapping[str, int]] = {}

    def peer_linked(self, peer: NodeId) -> None:
        """Tell a peer with a new connection what operators declared; see rule 2."""
        self._peer_states.pop(peer, None)
        if self._region_states.declared:
            self._send_states(peer)

    def handlers(self) -> Mapping[int, Handler]:
        return {Op.STANDING: self._handle_standing}

    def _handle_standing(
        self, connection: Responder, request_id: int, _: float, fields: Fields
    ) -> None:
        peer, rows = fields
        told: dict[str, int] = {}
        for region, declared in rows:
            if not (isinstance(region, str) and 0 < len(region) <= _NAME_LENGTH_MAX):
                raise ValueError("not a region's name")
            if not (isinstance(declared, int) and 0 < declared <= REVISION_MAX):
                raise ValueError("not a region's declared state")
            told[region] = declared
        self._peer_states[NodeId(peer)] = told
        self._merge_states(told, source=NodeId(peer))
        self._transport.review()
        connection.reply(request_id, [], 0)

    def may_talk(self, peer: NodeId) -> bool:
        """Whether this node and a peer may talk with each other; see rule 1."""
        told = self._peer_states.get(peer, {})
        regions = (self._region_states.own, self._rings.region_of[peer])
        return all(
            told.get(region, 0) == self._region_states.declared_of(region)
            and not self._region_states.is_gone(region)
            for region in regions
        )

    def accepts_from(self, asker: str) -> bool:
        peer = NodeId(asker)
        return peer not in self._rings.region_of or self.may_talk(peer)

    def knows_region_states(self, peer: NodeId) -> bool:
        """Whether a peer knows the same state of every region as this node."""
        return self._peer_states.get(peer, {}) == self._region_states.declared

    @property
    def outdated_nodes(self) -> list[NodeId]:
        """The nodes, of regions that take part, that may not know the same states as this node."""
        return [
            peer
            for region in (self._region_states.own, *self._region_states.others)
            for peer in self._rings.nodes_of(region)
            if peer != self._node and not self.knows_region_states(peer)
        ]

    def declare(self, region: str, *, gone: bool) -> None:
        """Give up a region or take it back, because an operator says so. Raises Refused."""
        region_states = self._region_states
        if region not in self._rings.by_region:
            known = ", ".join(self._rings.by_region)
            raise Refused(f"there is no region {region}; there are {known}")
        if gone and region == region_states.own:
            raise Refused(f"{self._node} is in region {region} itself: tell a node of another one")
        if gone and region_states.is_own_gone:
            raise Refused(f"{self._node} is in region {region_states.own}, which is gone itself")
        if region_states.is_gone(region) != gone:
            self._merge_states({region: region_states.declared_of(region) + 1}, source=None)
            self._transport.review()

    def _merge_states(self, declared: Mapping[str, int], *, source: NodeId | None) -> None:
        risen = self._region_states.take(declared)
        for region in risen:
            if region == self._region_states.own:
                self._fence_all()
            elif region not in self._rings.by_region:
                continue
            elif self._region_states.is_gone(region):
                self._outbox.remove_region(region)
            else:
                self._outbox.readd_region(region)
            state = self._region_states.declared_of(region)
            event = "region.gone" if is_gone(state) else "region.back"
            self._log.warning(event, region=region, word=state, source=source or "an operator")
        if risen:
            self._send_states()
            self._transport.resting.link_all()

    def _send_states(self, only: NodeId | None = None) -> None:
        rows = [list(row) for row in sorted(self._region_states.declared.items())]
        self._transport.broadcast(Op.STANDING, [rows], self._deadline_s(), only=only)
