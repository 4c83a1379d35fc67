"""``LayoutProtocol``: spreads layouts, and agrees with peers on the next phase of a change.

Rules
-----
1. A node adopts every newer layout that it hears of, and has it on disk before it tells all peers
   that it knows it. The layout itself may be long, and goes to neighbours only. A node that still
   lacks it a moment later asks one peer for it. When a peer of its region knew a newer layout as
   they connected, the node does not talk with it before it knows that layout too: its disk may be
   an old copy, and a quorum of former owners is no quorum now.
2. In each phase a member first *settles*: it waits until all requests that it began in earlier
   phases have ended, which they do by their deadlines. Then it does its part of the phase, and is
   *done*. Nodes join what they hear of members' progress, which only grows within an epoch.
3. A node that sees that all members are done makes the next layout
   (``kvnode.topology.layout.advanced``).
4. Only the first member begins a change, and only while all members are connected and know the same
   layout. So there is one change at a time, and it can begin at once.
5. A joining node coordinates writes only once every node of the other regions knows that it is a
   member, for their watermarks cover what all members have coordinated
   (``kvnode.replica.watermarks``). A change ends only when they know the last layout but one.
   Regions that were given up are not waited for.
6. What nodes tell each other on a timer goes to neighbours and a few other peers, who take turns.
"""

from collections.abc import Callable, Mapping, Sequence
from enum import IntEnum
from functools import partial
from itertools import accumulate
from math import inf
from typing import Final

import msgspec

from kvnode.errors import Refused
from kvnode.rpc.connection import Handler, Lost, Outcome, Responder
from kvnode.rpc.operations import Fields, Op
from kvnode.services.context import BACKGROUND_TIMEOUT_S, Component, ServiceContext
from kvnode.services.service import Work
from kvnode.topology.ids import NodeId
from kvnode.topology.layout import Layout, Phase, advanced
from kvnode.topology.rings import Version
from kvnode.topology.watching import may_rest

#: How often the progress of a change is checked and told to peers.
INTERVAL_S: Final = 0.25
#: How often some peers are told what this node knows while nothing changes, and how many.
_IDLE_INTERVAL_S: Final = 5.0
_FANOUT: Final = 8
#: Bound on the layouts in one message, unless it has only one. A frame holds twice as much.
_MESSAGE_BYTES_MAX: Final = 512 * 1024
#: The size of a message's versions, and of the progress of one member.
_VERSIONS_BYTES, _STAGE_BYTES = 256, 16
#: By how much requests may exceed their deadlines.
_SETTLE_MARGIN_S: Final = 1.0


class PhaseProgress(IntEnum):
    """How far a member is in a phase. The numbers are sent over the wire."""

    SETTLED = 1
    DONE = 2


class _LayoutMessage(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The fields of LAYOUT, in both directions."""

    versions: tuple[Version, ...]
    #: LayoutProtocol that the receiver seems to lack.
    layouts: tuple[bytes, ...]
    #: The region and epoch of the layout that ``stages`` refers to.
    region: str
    epoch: int
    stages: tuple[tuple[NodeId, PhaseProgress], ...]


class LayoutProtocol(Component):
    """Spreads layouts. ``adopted`` stores what follows from a new one, in one batch with it."""

    name = "layouts"
    interval_s = INTERVAL_S

    def __init__(
        self,
        context: ServiceContext,
        *,
        adopted: Callable[[Layout, Layout], None],
        is_done: Callable[[], bool],
        neighbours: Callable[[], Sequence[NodeId]],
        accepts_from: Callable[[str], bool],
    ) -> None:
        super().__init__(context)
        self._region_states = context.replica.region_states
        self._on_adopted = adopted
        self._is_done = is_done
        self._neighbours = neighbours
        self._accepts_from = accepts_from
        longest_s = max(context.settings.http.request_timeout_ms / 1000, BACKGROUND_TIMEOUT_S)
        self._settle_s = longest_s + _SETTLE_MARGIN_S
        #: The versions that peers may be told, because they are on the disk.
        self.versions = context.rings.versions
        self._phase_started_s = self._clock.monotonic_s()
        self._announced_s = -inf
        #: How many peers have had their turn (rule 6).
        self._announce_offset = 0
        #: A peer that knows a layout which this node lacks.
        self._peer_with_newer_layout: NodeId | None = None
        self._stages: dict[NodeId, PhaseProgress] = {}
        #: By peer and region, the epoch that the peer knew when it connected.
        self._handshake_epochs: dict[NodeId, dict[str, int]] = {}
        #: The epoch with which this node became a member, or the one at its start.
        self._member_since_epoch = self.own.epoch
        #: By peer and region, the epoch that the peer was last heard to know.
        self._peer_epochs: dict[NodeId, dict[str, int]] = {}

    @property
    def own(self) -> Layout:
        return self._rings.layouts[self._region]

    @property
    def is_member(self) -> bool:
        return self._node in self.own.ids

    @property
    def may_coordinate(self) -> bool:
        """Whether this node may coordinate writes; see rule 5."""
        layout = self.own
        if self._node in layout.leaving:
            return layout.phase is not Phase.RETIRE or not layout.is_last_step
        if self._node in layout.joining:
            return not self.outdated_nodes(self._member_since_epoch)
        return self.is_member

    @property
    def phase_age_s(self) -> float:
        return self._clock.monotonic_s() - self._phase_started_s

    def all_settled(self) -> bool:
        return all(node in self._stages for node in self.own.ids)

    def waits_for(self) -> dict[NodeId, str]:
        """The members that the phase waits for, and what each has yet to do."""
        layout = self.own
        if layout.is_stable:
            return {}
        settled = self.all_settled()
        return {
            node: "to finish what it is working on" if settled else "to settle"
            for node in layout.ids
            if self._stages.get(node, 0)
            < (PhaseProgress.DONE if settled else PhaseProgress.SETTLED)
        }

    def outdated_nodes(self, epoch: int | None = None) -> list[NodeId]:
        """Nodes of other regions that may not know this region's layout, or one before it."""
        epoch = self.own.epoch if epoch is None else epoch
        return [
            node
            for region in self._region_states.others
            for node in self._rings.nodes_of(region)
            if self._peer_epochs.get(node, {}).get(self._region, 0) < epoch
        ]

    def begin(self, layout: Layout) -> None:
        """Adopt the first layout of a change; see rule 4. Raises Refused."""
        own, first = self.own, self.own.ids[0]
        if self._node != first:
            raise Refused(f"changes of region {self._region} begin at {first}: ask that one")
        behind = [
            node
            for node in own.ids
            if node != self._node
            and (
                not self._transport.connected(node)
                or self._peer_epochs.get(node, {}).get(self._region) != own.epoch
            )
        ]
        if behind:
            raise Refused(
                f"{', '.join(behind)}: not connected, or not up to date; a change of owners needs "
                "every member (`stele replace` brings back one whose disk is lost)"
            )
        if layout.epoch != own.epoch + 1:
            raise Refused("the layout has changed since this was planned: plan it again")
        self._adopt(layout)

    async def run_once(self) -> Work:
        now_s = self._clock.monotonic_s()
        layout = self.own
        if not layout.is_stable and self._node in layout.ids:
            self._advance(now_s)
        self._context.allow_writes(self.may_coordinate)
        if self._peer_with_newer_layout is not None:
            ahead, self._peer_with_newer_layout = self._peer_with_newer_layout, None
            self._send(ahead, [])
        if not self.own.is_stable or now_s - self._announced_s >= _IDLE_INTERVAL_S:
            self._announced_s = now_s
            self._announce_to_some()
        return Work.IDLE

    def _announce_to_some(self) -> None:
        """Tell neighbours and some others what this node knows; see rule 6."""
        transport, own = self._transport, self.own
        peers = transport.persistent_peers() if own.is_stable else transport.connected_peers()
        # These may be hundreds, and a node at rest does little else, so there is no call for each.
        known, region, nothing = self._peer_epochs, self._region, dict[str, int]()
        unaware = [one for one in peers if known.get(one, nothing).get(region, 0) < own.epoch]
        waiting = unaware or peers
        first = self._announce_offset % max(1, len(waiting))
        # In a large cluster, all together still tell each other often when each tells one.
        is_enough = not unaware and may_rest(len(self._rings.region_of))
        told = (waiting[first:] + waiting[:first])[: 1 if is_enough else _FANOUT]
        self._announce_offset += len(told)
        if not own.is_stable:
            told += self._neighbours()
        for peer in dict.fromkeys(told):
            self._announce(peer)

    def _advance(self, now_s: float) -> None:
        before = self._stages.get(self._node)
        if before is None and now_s - self._phase_started_s >= self._settle_s:
            self._stages[self._node] = PhaseProgress.SETTLED
        elif (
            before is PhaseProgress.SETTLED
            and self.all_settled()
            and self._is_done()
            and (self.own.phase is not Phase.RETIRE or not self.outdated_nodes())
        ):
            self._stages[self._node] = PhaseProgress.DONE
        done = [node for node, stage in self._stages.items() if stage is PhaseProgress.DONE]
        layout = advanced(self.own, done)
        if layout is not None:
            self._adopt(layout)

    def peer_linked(self, peer: NodeId, versions: Sequence[Version]) -> None:
        self._handshake_epochs[peer] = {region: epoch for region, epoch, _ in versions}
        self._note_newer_layout(peer, self._handshake_epochs[peer])

    def may_talk(self, peer: NodeId) -> bool:
        """Whether this node knows what a peer of its region knew when it connected; see rule 1."""
        if self._rings.region_of[peer] != self._region:
            return True
        return self._handshake_epochs.get(peer, {}).get(self._region, 0) <= self.own.epoch

    def peer_connected(self, peer: NodeId) -> None:
        self._peer_epochs[peer] = self._handshake_epochs[peer]
        if self._peer_with_newer_layout is None:
            self._announce(peer)

    def _announce(self, peer: NodeId) -> None:
        """Tell a peer what this node knows, with the layouts that it lacks if it must not ask."""
        is_sent = peer in self._neighbours()
        self._send(peer, self._newer_layouts(self._peer_epochs.get(peer, {})) if is_sent else [])

    def _note_newer_layout(self, peer: NodeId, epochs: Mapping[str, int]) -> None:
        layouts = self._rings.layouts
        if any(region in layouts and layouts[region].epoch < epochs[region] for region in epochs):
            self._peer_with_newer_layout = peer

    def handlers(self) -> Mapping[int, Handler]:
        return {Op.LAYOUT: self._handle_layout}

    def _handle_layout(
        self, connection: Responder, request_id: int, _: float, fields: Fields
    ) -> None:
        peer, *told = fields
        if not self._accepts_from(peer):
            connection.fail(request_id, "parted", "an operator's word keeps regions apart")
            return
        versions = self._apply(NodeId(peer), told).versions
        now, _later = _split(self._newer_layouts({region: epoch for region, epoch, _ in versions}))
        # The answer says what this node knows, so that must be on its disk first.
        heard = partial(connection.reply, request_id, *self._fields(now))
        self._replica.require_space()
        self._replica.when_durable(heard, deferrable=False)

    def _send(self, peer: NodeId, layouts: Sequence[Layout]) -> None:
        now, later = _split(layouts)
        on_answer = partial(self._on_response, peer, later)
        self._transport.request(peer, Op.LAYOUT, self._deadline_s(), *self._fields(now), on_answer)

    def _on_response(self, peer: NodeId, later: Sequence[Layout], outcome: Outcome) -> None:
        if isinstance(outcome, Lost):
            # The peer is told again later.
            return
        try:
            self._apply(peer, outcome)
        except ValueError as error:
            self._log.warning("layout.refused", peer=peer, reason=str(error))
        if later:
            self._send(peer, later)

    def _apply(self, peer: NodeId, fields: Fields) -> _LayoutMessage:
        told = msgspec.convert(fields, _LayoutMessage)
        for encoded in told.layouts:
            if layout := self._rings.newer(encoded):
                self._adopt(layout)
        # A sender that is in no region is a client.
        if peer in self._rings.region_of:
            self._peer_epochs[peer] = {region: epoch for region, epoch, _ in told.versions}
            self._note_newer_layout(peer, self._peer_epochs[peer])
        own = self.own
        if (told.region, told.epoch) == (self._region, own.epoch):
            for node, stage in told.stages:
                if node in own.ids:
                    self._stages[node] = max(stage, self._stages.get(node, stage))
        return told

    def _newer_layouts(self, epochs: dict[str, int]) -> list[Layout]:
        return [
            layout
            for region, layout in self._rings.layouts.items()
            if epochs.get(region, 0) < layout.epoch > 1 and not self._region_states.is_gone(region)
        ]

    def _fields(self, layouts: Sequence[Layout]) -> tuple[Fields, int]:
        stages = [[node, int(stage)] for node, stage in sorted(self._stages.items())]
        versions = [list(version) for version in self.versions]
        encoded = [layout.encoded for layout in layouts]
        size_bytes = _VERSIONS_BYTES + _STAGE_BYTES * len(stages) + sum(map(len, encoded))
        return [versions, encoded, self._region, self.own.epoch, stages], size_bytes

    def _adopt(self, layout: Layout) -> None:
        before = self._rings.layouts[layout.region]
        self._rings.adopt(layout)
        self._replica.put_layout(layout)
        if layout.region == self._region:
            self._stages.clear()
            self._phase_started_s = self._clock.monotonic_s()
            if self._node not in before.ids:
                self._member_since_epoch = layout.epoch
        self._log.info(
            "layout.changed",
            region=layout.region,
            epoch=layout.epoch,
            phase=layout.phase.name.lower(),
            moves_left=layout.moves_left(),
        )
        self._on_adopted(before, layout)
        self._context.allow_writes(self.may_coordinate)
        self._transport.review()
        self._replica.when_durable(self._on_layout_durable, deferrable=False)

    def _on_layout_durable(self) -> None:
        self.versions = self._rings.versions
        # Those without a link hear it from the others.
        for peer in self._transport.linked_peers():
            self._announce(peer)


def _split(layouts: Sequence[Layout]) -> tuple[Sequence[Layout], Sequence[Layout]]:
    """Those that fit into one message, and those that must wait for the next."""
    upto = accumulate(len(layout.encoded) for layout in layouts)
    fitting = max(1, sum(size_bytes <= _MESSAGE_BYTES_MAX for size_bytes in upto))
    return layouts[:fitting], layouts[fitting:]
