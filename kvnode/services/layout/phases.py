"""``LayoutPhaseService`` moves a region's nodes through the phases of a layout change together.

A *layout* assigns a region's partitions to nodes, which are its *members*. Its *epoch* is its
version number. Each phase of a change is a new layout. Nodes exchange layouts and their progress in
the current phase.

Rules
-----
1. A node adopts every newer layout that it receives.
   - The node stores the layout durably, and then announces the epoch to all peers.
   - A layout can be large, so the node sends it only to its neighbours
     (``kvnode.services.membership.neighbours``). Any other node that still lacks the layout a
     moment later requests it from one peer.
   - If a peer of the same region connects with a newer layout, the node fetches that layout before
     it sends the peer any other request. Otherwise a node that was restored from an old disk could
     count former replicas toward a quorum.
2. A member reports two levels of progress in each phase. It reports EARLIER_REQUESTS_FINISHED once
   all requests that it started in earlier phases have passed their deadlines. It reports DONE once
   it has also moved the data that the phase requires. Nodes forward each member's progress.
   Progress never decreases within an epoch, so nodes keep the highest value that they receive.
3. Once all members are DONE, any node can create the next layout
   (``kvnode.topology.layout.next_phase_layout``).
4. Only the first member in the layout's list can start a change, so only one change runs at a time.
   All members must be connected and have the same layout, so that the change can start immediately.
   A member may still be in the last phase of the previous change, because it has finished its work
   there, and that phase routes requests to the same owners.
5. Nodes of other regions track how far they have received each member's writes
   (``kvnode.replica.watermarks``), so they must know the members. A joining node therefore
   coordinates no writes until all nodes of other regions know that it is a member. Likewise, the
   last phase of a change ends only after all those nodes have received that phase's layout. Regions
   that are declared gone are ignored.
6. Periodic announcements go to the neighbours and to a few other peers in rotation, so their cost
   to a node does not grow with the size of the cluster.
"""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import accumulate
from math import inf
from typing import Final

from kvnode.errors import AdminRequestRefused
from kvnode.rpc.connection import Handler, Responder, RpcFailure
from kvnode.rpc.dispatch import route_with_sender
from kvnode.rpc.operations import MALFORMED_RESPONSE_CODE, Op
from kvnode.rpc.request_types import LayoutMessage, PhaseProgress
from kvnode.services.context import BACKGROUND_REQUEST_TIMEOUT_S, ServiceBase, ServiceContext
from kvnode.services.service import RunOutcome, Sleeper
from kvnode.topology.ids import NodeId
from kvnode.topology.layout import Layout, RebalancePhase, next_phase_layout
from kvnode.topology.rings import LayoutVersion
from kvnode.topology.watching import is_too_large_for_full_mesh

#: How often the progress of a change is checked and announced.
PROGRESS_CHECK_INTERVAL_S: Final = 0.25
#: How often the layout versions are announced while no layout change is running.
_STABLE_LAYOUT_ANNOUNCE_INTERVAL_S: Final = 5.0
#: The most peers, chosen in rotation, that receive one periodic announcement (rule 6).
_ANNOUNCEMENT_FANOUT: Final = 8
#: The size limit for the layouts in one message. A single layout may exceed it. A frame can hold
#: twice as much.
_MESSAGE_BYTES_MAX: Final = 512 * 1024
#: The estimated size of a message's versions, and of one member's progress.
_LAYOUT_VERSIONS_SIZE_BYTES, _MEMBER_PROGRESS_SIZE_BYTES = 256, 16
#: How far a request may overrun its deadline.
_DEADLINE_OVERRUN_MARGIN_S: Final = 1.0


class LayoutPhaseService(ServiceBase):
    """Exchanges layouts and phase progress with peers, and advances a layout change.

    Args:
        adopted: Called with the old and the new layout. The callback's writes are committed in the
            same batch as the new layout.
        is_done: Returns whether this node has finished its work for the current phase.
        neighbours: Returns the peers that receive entire layouts, and not just version numbers.
        accepts_from: Returns whether to serve a sender's requests. It is false if, for example, the
            sender's region is declared gone.
    """

    name = "layouts"
    interval_s = PROGRESS_CHECK_INTERVAL_S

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
        self._region_states = context.node_state.region_states
        self._on_layout_adopted = adopted
        self._is_phase_work_done = is_done
        self._get_neighbours = neighbours
        self._accepts_requests_from = accepts_from
        self._update_request_duration_max()
        context.config.watch(lambda _: self._update_request_duration_max())
        #: The layout versions that are durable, and may therefore be announced.
        self.versions = context.rings.layout_versions
        self._phase_started_s = self._clock.monotonic_s()
        self._last_announced_at_s = -inf
        #: The position in the rotation of peers that receive announcements (rule 6).
        self._announcement_round_robin_index = 0
        #: The peer from which to request a newer layout at the next interval.
        self._peer_with_newer_layout: NodeId | None = None
        self._member_progress: dict[NodeId, PhaseProgress] = {}
        #: For each peer and region, the epoch that the peer had when it connected.
        self._peer_epochs_at_handshake: dict[NodeId, dict[str, int]] = {}
        #: The epoch in which this node became a member, or the epoch at its start if that is later.
        self._member_since_epoch = self.own_region_layout.epoch
        #: For each peer and region, the epoch that the peer last reported.
        self._peer_epochs: dict[NodeId, dict[str, int]] = {}
        self._sleeper = Sleeper()

    def recheck_writes_allowed(self) -> None:
        """Allow writes again soon, if a reason outside the layout no longer forbids them."""
        self._sleeper.wake()

    @property
    def own_region_layout(self) -> Layout:
        """The current layout of this node's region."""
        return self._rings.layouts[self._region]

    @property
    def is_member(self) -> bool:
        return self._node in self.own_region_layout.ids and not self._region_states.is_outside

    @property
    def may_coordinate_writes(self) -> bool:
        """Whether this node may coordinate writes, given its role in the current layout.

        A joining node must wait until all other regions know that it is a member (module rule 5). A
        leaving node stops in the last phase of the change.
        """
        layout = self.own_region_layout
        if self._node in layout.leaving:
            return layout.phase is not RebalancePhase.RETIRE or not layout.is_last_rebalance_step
        if self._node in layout.joining:
            return not self.remote_nodes_with_outdated_layout(self._member_since_epoch)
        return self.is_member

    @property
    def request_duration_max_s(self) -> float:
        """The time within which every request that is now in flight has ended."""
        return self._request_duration_max_s

    @property
    def phase_age_s(self) -> float:
        return self._clock.monotonic_s() - self._phase_started_s

    def is_previous_phase_drained(self) -> bool:
        """Return whether all nodes have finished the requests started in earlier layout phases."""
        return all(node in self._member_progress for node in self.own_region_layout.ids)

    def members_blocking_phase(self) -> dict[NodeId, str]:
        """Return the nodes that block the current phase of a layout change, with a reason each."""
        layout = self.own_region_layout
        if layout.is_stable:
            return {}
        requests_finished = self.is_previous_phase_drained()
        return {
            node: "to finish what it is working on" if requests_finished else "to settle"
            for node in layout.ids
            if self._member_progress.get(node, 0)
            < (PhaseProgress.DONE if requests_finished else PhaseProgress.EARLIER_REQUESTS_FINISHED)
        }

    def remote_nodes_with_outdated_layout(self, epoch: int | None = None) -> list[NodeId]:
        """Return the nodes in other regions that may have an outdated layout of this region.

        A layout is outdated if its version is below ``epoch``, which defaults to the current
        version.
        """
        epoch = self.own_region_layout.epoch if epoch is None else epoch
        return [
            node
            for region in self._region_states.other_active_regions
            for node in self._rings.nodes_of(region)
            if self._peer_epochs.get(node, {}).get(self._region, 0) < epoch
        ]

    def begin_layout_change(self, layout: Layout) -> None:
        """Start a layout change by adopting its first layout.

        Raises AdminRequestRefused unless this node is first in the layout's list of members, and
        all members are connected and have the current layout (module rule 4).
        """
        own, first = self.own_region_layout, self.own_region_layout.ids[0]
        if self._region_states.is_own_region_closed:
            raise AdminRequestRefused(self._region_states.describe_own_problem())
        if self._node != first:
            raise AdminRequestRefused(
                f"only {first} can start a layout change in region {self._region}; "
                f"send the request to {first}"
            )
        current_epochs = own.epoch - 1, own.epoch
        behind = [
            node
            for node in own.ids
            if node != self._node
            and (
                not self._transport.connected(node)
                or self._peer_epochs.get(node, {}).get(self._region) not in current_epochs
            )
        ]
        if behind:
            raise AdminRequestRefused(
                "a layout change needs every member, but these are disconnected or have an "
                f"outdated layout: {', '.join(behind)}; if a node has lost its disk, run "
                "`stele replace`"
            )
        if layout.epoch != own.epoch + 1:
            raise AdminRequestRefused(
                "the layout has changed since the plan was made; plan the change again"
            )
        self._adopt_layout(layout)

    def _update_request_duration_max(self) -> None:
        timeout_s = self._context.config.request_timeout_ms_max / 1000
        longest_s = max(timeout_s, BACKGROUND_REQUEST_TIMEOUT_S)
        self._request_duration_max_s = longest_s + _DEADLINE_OVERRUN_MARGIN_S

    async def run_once(self) -> RunOutcome | asyncio.Future[None]:
        now_s = self._clock.monotonic_s()
        layout = self.own_region_layout
        if not layout.is_stable and self._node in layout.ids:
            self._advance_phase(now_s)
        self._context.set_writes_allowed(self.may_coordinate_writes)
        if self._peer_with_newer_layout is not None:
            peer, self._peer_with_newer_layout = self._peer_with_newer_layout, None
            self._send_layout_message(peer, [])
        if (
            not self.own_region_layout.is_stable
            or now_s - self._last_announced_at_s >= _STABLE_LAYOUT_ANNOUNCE_INTERVAL_S
        ):
            self._last_announced_at_s = now_s
            self._announce_layout_round_robin()
        if self.own_region_layout.is_stable:
            due_s = self._last_announced_at_s + _STABLE_LAYOUT_ANNOUNCE_INTERVAL_S
            return self._sleeper.sleep(due_s - now_s)
        return RunOutcome.IDLE

    def _announce_layout_round_robin(self) -> None:
        """Send this node's layout versions and layout change progress to a few peers in turn."""
        transport, own = self._transport, self.own_region_layout
        peers = transport.peers_kept_connected() if own.is_stable else transport.connected_peers()
        # There can be hundreds of peers, and this loop is much of an idle node's work, so it avoids
        # a method call per peer.
        epochs, region, no_epochs = self._peer_epochs, self._region, dict[str, int]()
        outdated = [
            peer for peer in peers if epochs.get(peer, no_epochs).get(region, 0) < own.epoch
        ]
        candidates = outdated or peers
        first = self._announcement_round_robin_index % max(1, len(candidates))
        # In a large cluster, one announcement per node is enough for each node to receive them
        # often.
        one_is_enough = not outdated and is_too_large_for_full_mesh(len(self._rings.region_of))
        recipients = (candidates[first:] + candidates[:first])[
            : 1 if one_is_enough else _ANNOUNCEMENT_FANOUT
        ]
        self._announcement_round_robin_index += len(recipients)
        if not own.is_stable:
            recipients += self._get_neighbours()
        for peer in dict.fromkeys(recipients):
            self._announce_layout_state(peer)

    def _advance_phase(self, now_s: float) -> None:
        """Update this node's progress in the current phase of a layout change.

        Once all nodes are done, this starts the next phase.
        """
        before = self._member_progress.get(self._node)
        if before is None and now_s - self._phase_started_s >= self._request_duration_max_s:
            self._member_progress[self._node] = PhaseProgress.EARLIER_REQUESTS_FINISHED
        elif (
            before is PhaseProgress.EARLIER_REQUESTS_FINISHED
            and self.is_previous_phase_drained()
            and self._is_phase_work_done()
            and (
                self.own_region_layout.phase is not RebalancePhase.RETIRE
                or not self.remote_nodes_with_outdated_layout()
            )
        ):
            self._member_progress[self._node] = PhaseProgress.DONE
        done = [
            node for node, stage in self._member_progress.items() if stage is PhaseProgress.DONE
        ]
        layout = next_phase_layout(self.own_region_layout, done)
        if layout is not None:
            self._adopt_layout(layout)

    def record_handshake_layout_versions(
        self, peer: NodeId, versions: Sequence[LayoutVersion]
    ) -> None:
        """Record a peer's layout versions from its handshake, and schedule a fetch if newer."""
        self._peer_epochs_at_handshake[peer] = {region: epoch for region, epoch, _ in versions}
        self._schedule_fetch_if_outdated(peer, self._peer_epochs_at_handshake[peer])

    def is_layout_recent_enough_for(self, peer: NodeId) -> bool:
        """Return whether this node's layout is recent enough to send requests to a peer.

        A peer reports its layout version when it connects. If the peer is in this region and its
        version is newer, this node must fetch that layout first (module rule 1). For peers in other
        regions, the result is always true.
        """
        if self._rings.region_of[peer] != self._region:
            return True
        return (
            self._peer_epochs_at_handshake.get(peer, {}).get(self._region, 0)
            <= self.own_region_layout.epoch
        )

    def peer_connected(self, peer: NodeId) -> None:
        self._peer_epochs[peer] = self._peer_epochs_at_handshake[peer]
        if self._peer_with_newer_layout is None:
            self._announce_layout_state(peer)

    def _announce_layout_state(self, peer: NodeId) -> None:
        """Send a peer this node's layout versions and its progress in the current phase.

        If the peer is a neighbour, the message also includes the layouts that it lacks.
        """
        is_neighbour = peer in self._get_neighbours()
        self._send_layout_message(
            peer, self._layouts_peer_lacks(self._peer_epochs.get(peer, {})) if is_neighbour else []
        )

    def _schedule_fetch_if_outdated(self, peer: NodeId, epochs: Mapping[str, int]) -> None:
        layouts = self._rings.layouts
        if any(region in layouts and layouts[region].epoch < epochs[region] for region in epochs):
            self._peer_with_newer_layout = peer
            self._sleeper.wake()

    def handlers(self) -> Mapping[int, Handler]:
        return route_with_sender(Op.LAYOUT, self._handle_layout)

    def _handle_layout(
        self,
        connection: Responder[LayoutMessage],
        request_id: int,
        peer: NodeId,
        request: LayoutMessage,
    ) -> None:
        if not self._accepts_requests_from(peer):
            connection.reply_with_error(
                request_id,
                "parted",
                "a region is declared gone, or the two nodes disagree on its state",
            )
            return
        self._merge_peer_message(peer, request)
        versions = request.sender_layout_versions
        now, _later = _split_by_message_size(
            self._layouts_peer_lacks({region: epoch for region, epoch, _ in versions})
        )
        # The response announces this node's versions, so they must be durable first.
        response, size_bytes = self._build_message(now)
        reply = partial(connection.reply, request_id, response, size_bytes)
        self._disk.require_disk_space()
        self._disk.call_when_durable(reply, deferrable=False)

    def _send_layout_message(self, peer: NodeId, layouts: Sequence[Layout]) -> None:
        now, unsent_layouts = _split_by_message_size(layouts)
        on_response = partial(self._on_layout_response, peer, unsent_layouts)
        self._transport.request(
            peer, Op.LAYOUT, self._request_deadline_s(), *self._build_message(now), on_response
        )

    def _on_layout_response(
        self, peer: NodeId, unsent_layouts: Sequence[Layout], outcome: LayoutMessage | RpcFailure
    ) -> None:
        if isinstance(outcome, RpcFailure):
            if outcome.code == MALFORMED_RESPONSE_CODE:
                self._log.warning("layout.refused", peer=peer, reason=outcome.detail)
            # A later announcement retries this.
            return
        try:
            self._merge_peer_message(peer, outcome)
        except ValueError as error:
            self._log.warning("layout.refused", peer=peer, reason=str(error))
        if unsent_layouts:
            self._send_layout_message(peer, unsent_layouts)

    def _merge_peer_message(self, peer: NodeId, message: LayoutMessage) -> None:
        """Adopt any newer layouts in a peer's message, and record the progress that it reports."""
        for encoded in message.encoded_layouts:
            if layout := self._rings.decode_layout_if_newer(encoded):
                self._adopt_layout(layout)
        # A sender that is in no region is a client.
        if peer in self._rings.region_of:
            self._peer_epochs[peer] = {
                region: epoch for region, epoch, _ in message.sender_layout_versions
            }
            self._schedule_fetch_if_outdated(peer, self._peer_epochs[peer])
        own = self.own_region_layout
        if (message.region, message.epoch) == (self._region, own.epoch):
            for node, stage in message.member_progress:
                if node in own.ids:
                    self._member_progress[node] = max(stage, self._member_progress.get(node, stage))

    def _layouts_peer_lacks(self, epochs: dict[str, int]) -> list[Layout]:
        """Return the layouts that a peer lacks. ``epochs`` has its layout version per region."""
        return [
            layout
            for region, layout in self._rings.layouts.items()
            if epochs.get(region, 0) < layout.epoch > 1 and not self._region_states.is_gone(region)
        ]

    def _build_message(self, layouts: Sequence[Layout]) -> tuple[LayoutMessage, int]:
        member_progress = sorted(self._member_progress.items())
        encoded = [layout.encoded for layout in layouts]
        size_bytes = (
            _LAYOUT_VERSIONS_SIZE_BYTES
            + _MEMBER_PROGRESS_SIZE_BYTES * len(member_progress)
            + sum(map(len, encoded))
        )
        epoch = self.own_region_layout.epoch
        return LayoutMessage(
            self.versions, encoded, self._region, epoch, member_progress
        ), size_bytes

    def _adopt_layout(self, layout: Layout) -> None:
        self.install_layout(layout)
        self._transport.apply_peer_bans()

    def install_layout(self, layout: Layout) -> None:
        """Use and store a layout, perhaps of a new region. The caller must apply the peer bans."""
        before = self._rings.layouts.get(layout.region, layout)
        was_member = self._node in before.ids and self._rings.has_real_layout(layout.region)
        self._rings.install_layout(layout)
        self._node_state.put_layout(layout)
        if layout.region == self._region:
            self._member_progress.clear()
            self._phase_started_s = self._clock.monotonic_s()
            if not was_member:
                self._member_since_epoch = layout.epoch
        self._log.info(
            "layout.changed",
            region=layout.region,
            epoch=layout.epoch,
            phase=layout.phase.name.lower(),
            moves_left=layout.replica_moves_left(),
        )
        self._on_layout_adopted(before, layout)
        self._context.set_writes_allowed(self.may_coordinate_writes)
        self._sleeper.wake()
        self._disk.call_when_durable(self._on_layout_durable, deferrable=False)

    def _on_layout_durable(self) -> None:
        self.versions = self._rings.layout_versions
        # Peers without an open connection learn of the layout from other nodes.
        for peer in self._transport.peers_with_open_connection():
            self._announce_layout_state(peer)


def _split_by_message_size(layouts: Sequence[Layout]) -> tuple[Sequence[Layout], Sequence[Layout]]:
    """Split layouts into those that fit into one message and those left for later messages."""
    running_totals = accumulate(len(layout.encoded) for layout in layouts)
    fitting = max(1, sum(size_bytes <= _MESSAGE_BYTES_MAX for size_bytes in running_totals))
    return layouts[:fitting], layouts[fitting:]
