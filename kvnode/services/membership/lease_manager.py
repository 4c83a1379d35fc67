"""``LeaseManager`` obtains and grants leases, so that no node serves from an outdated disk.

An outdated disk, such as a restored snapshot, may hold documents that have since been deleted. So a
node serves a partition only after the other replicas have confirmed that its disk is current.

Terms
-----
- An *incarnation* is one start of a node. It is recorded on the node's disk and by its peers.
- In a *check-in*, a node sends its incarnation to a peer, and the peer *confirms* it.
- A *lease* is the right to serve a partition for a limited time.
- A *fenced* partition serves no reads until it has been rebuilt from other replicas.

Basic rule
----------
1. A node serves a partition only while it has a lease on it. The other replicas grant the lease by
   confirming check-ins of the current incarnation. Without a lease the partition is *joining*: the
   node responds to reads with "unknown", which means that it can't tell whether the document
   exists.

Rules for detecting an outdated disk
------------------------------------
2. Before a peer confirms a check-in, it reports the incarnations of this node that it has seen.
   This node compares them with its disk, and then checks in again with the reported incarnations.
   The peer confirms that second check-in. If an incarnation is missing from the disk, the disk is
   an old copy or empty. In that case this node takes three steps before the second check-in. It
   durably fences all its partitions. It raises its incarnation number above the missing one. It
   schedules repairs with the other regions, because its queue of writes for them is lost too
   (``kvnode.replica.outbox``).
3. A peer also reports how far it has purged tombstones. If the peer has committed a purge that this
   node never voted for, this node fences the partition. Either the purge excluded this node because
   it was unreachable for too long, or its disk is an old copy. A purge that the peer has only voted
   for does not count, because another node may have vetoed it.
4. One replica may have seen an incarnation that the others missed. So a joining partition waits for
   a response from every replica that is connected or may still connect. Peers also pass on the
   incarnations of other nodes. An outdated disk can then be detected even while that one replica is
   down.

Rules for large clusters
------------------------
5. A node checks in with every peer that connects. It repeats the check-in only with the peers that
   grant its leases, which are few in a cluster of any size. In a large cluster, a peer can be up
   without an open connection (``kvnode.rpc.links``). If such a peer shares a partition with this
   node, this node contacts it. Otherwise the check-in waits until a connection opens.
6. In a large cluster, a node receives the incarnations of all nodes only from the peers that grant
   its leases. The other peers report only on the nodes that share partitions with it, because only
   those nodes need its confirmations. Without this limit, the traffic of a full restart would grow
   with the cube of the number of nodes.

Rules for leases
----------------
7. The other replicas can purge tombstones without this node only if they form a majority and have
   not heard from it for the tombstone retention (``kvnode.services.removal.purge``, rules 4 and 6).
   A lease must rule that out. A lease is therefore granted only when the replicas that have not
   confirmed are too few to form a majority.
8. A lease starts when the check-in was sent. It is shorter than the tombstone retention, because no
   two clocks run at the same rate. The lease's timer keeps running while this machine is suspended
   (``Clock.monotonic_with_suspend_s``), because the other nodes keep running too.
9. If a partition has other replicas, the first lease after a start needs at least one confirmation.
   Otherwise no other node would have verified this disk.
10. With one or two replicas, no majority can exclude this node, so its lease never expires. Such a
    lease is obtained again when the partition gains a replica.
11. A layout with one copy may come from an empty or old disk, and the replication factor may have
    been raised since. So a sole replica gets no lease and coordinates no write until any node of
    its region has confirmed it, which implies that this node has that node's layout. A region's
    only member may have no such node, so its wait is limited (``_layout_confirmation_timeout_s``).

Limitations
-----------
Suppose that only one other replica is up, and that it has not seen the missing incarnation. The
outdated disk is then served until a node that has seen the incarnation returns. Waiting for all
replicas would prevent this, but then no node could restart while another is down.

A rebuilt disk learns its node's last ``HISTORY_LENGTH_MAX`` incarnations from its peers. A peer
with a disk that is even older may report an earlier one, and so fence it again. Low numbers cannot
be ignored, because a node on an empty disk counts from 1 again, and may have acknowledged deletes
since.

Source of leases: Gray and Cheriton, "Leases: an efficient fault-tolerant mechanism for distributed
file cache consistency", SOSP 1989.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from math import inf
from typing import Final

from kvnode.errors import ReadFailed
from kvnode.rpc.connection import Handler, Responder, RpcFailure
from kvnode.rpc.dispatch import route_with_sender
from kvnode.rpc.operations import MALFORMED_RESPONSE_CODE, Op
from kvnode.rpc.request_types import Checkin
from kvnode.rpc.response_types import CheckinResponse
from kvnode.services.context import ServiceBase, ServiceContext
from kvnode.services.layout.courier import LAYOUT_DELIVERY_MAX_S
from kvnode.services.service import RunOutcome
from kvnode.state.cluster_state import Incarnation, KnownStarts
from kvnode.topology.ids import NodeId, PartitionId
from kvnode.topology.settings import is_loopback
from kvnode.topology.watching import is_too_large_for_full_mesh

#: The length of a lease, as a fraction of the tombstone retention. The remaining margin is far
#: larger than any difference in clock rates.
LEASE_FRACTION_OF_RETENTION: Final = 0.99
REQUEST_TIMEOUT_S: Final = 2.0
#: Leases are renewed after this fraction of their length, and at least every
#: ``LEASE_RENEWAL_INTERVAL_MAX_S``.
RENEW_AFTER_LEASE_FRACTION: Final = 0.1
LEASE_RENEWAL_INTERVAL_MAX_S: Final = 60.0


class LeaseManager(ServiceBase):
    """Has other replicas confirm that this node's disk is current, and confirms their disks.

    Such a request is a *check-in*. This class also responds to the check-ins of peers.
    Confirmations give the node a lease: the right to serve a partition for a limited time.

    Args:
        increase_incarnation: Stores a higher incarnation number (start count) for this node.
        lease_s: The length of a lease.
        grace_s: How long after the start to wait for replicas that have not connected yet.
        on_stale_disk: Called with the number of an incarnation that this disk lacks.
    """

    name = "check-in"
    interval_s = 0.5

    def __init__(
        self,
        context: ServiceContext,
        *,
        increase_incarnation: Callable[[int], None],
        lease_s: float,
        grace_s: float,
        on_stale_disk: Callable[[int], None] = lambda _: None,
    ) -> None:
        super().__init__(context)
        self._incarnation = context.incarnation
        self._store_incarnation_number = increase_incarnation
        self._on_stale_disk = on_stale_disk
        self._lease_duration_s = lease_s
        self._renewal_interval_s = min(
            RENEW_AFTER_LEASE_FRACTION * lease_s, LEASE_RENEWAL_INTERVAL_MAX_S
        )
        #: Until this time, the node waits for replicas that have not connected since its start.
        self._startup_grace_until_s = self._clock.monotonic_with_suspend_s() + grace_s
        #: The peers that have not confirmed a check-in on their current connection.
        self._peers_awaiting_checkin: dict[NodeId, None] = {}
        #: For each peer, the time at which its latest confirmed check-in was sent.
        self._confirmed_checkin_sent_at_s: dict[NodeId, float] = {}
        #: The other replicas of each partition in this region. They grant the leases.
        self._same_region_replicas: dict[PartitionId, list[NodeId]] = {}
        #: The other replicas of each partition in all regions. Joining waits for their responses.
        self._replicas_in_all_regions: dict[PartitionId, list[NodeId]] = {}
        self._lease_granting_peers: dict[NodeId, None] = {}
        timeout_s = self._layout_confirmation_timeout_s()
        self._layout_trusted_from_s = self._clock.monotonic_with_suspend_s() + timeout_s
        self._node_state.is_layout_unconfirmed = timeout_s > 0
        self.layout_changed()

    def _layout_confirmation_timeout_s(self) -> float:
        """Return how long this node waits for a peer before it serves a sole replica (rule 11)."""
        layout = self._rings.layouts[self._region]
        if layout.copies_in_effect > 1 or self._node not in layout.ids:
            return 0.0
        if len(layout.ids) > 1:
            return inf
        is_new = not self._node_state.incarnations.newest_peer_incarnations() and not any(
            self._replica.records.first_page_of_partition(partition, 1)
            for partition in self._rings.partitions_of(self._node)
        )
        if len(self._context.settings.region_nodes(self._region)) > 1:
            return inf if is_new else LAYOUT_DELIVERY_MAX_S
        # Nodes on loopback share one cluster file, which therefore lists them all.
        may_have_peers = not is_loopback(self._context.node_settings.host) or any(
            node.joins for node in self._context.settings.node
        )
        return LAYOUT_DELIVERY_MAX_S if is_new and may_have_peers else 0.0

    def _trust_layout(self) -> None:
        if self._node_state.is_layout_unconfirmed:
            self._node_state.is_layout_unconfirmed = False
            for partition, others in self._same_region_replicas.items():
                if not others:
                    self._states.leased_until_s[partition] = inf

    def layout_changed(self) -> None:
        """Recompute each partition's replicas after a layout change.

        This node may serve a newly gained partition only once its other replicas have granted a
        lease.
        """
        rings, node, before = self._rings, self._node, self._same_region_replicas
        self._same_region_replicas = {
            partition: [
                owner for owner in rings.owners_in_region(self._region, partition) if owner != node
            ]
            for partition in rings.partitions_of(node)
        }
        self._replicas_in_all_regions = {
            partition: [owner for owner in rings.owners(partition) if owner != node]
            for partition in self._same_region_replicas
        }
        self._lease_granting_peers = dict.fromkeys(
            owner for others in self._same_region_replicas.values() for owner in others
        )
        for partition, others in self._same_region_replicas.items():
            if partition not in before or self._has_outgrown_lease(partition, before[partition]):
                must_wait = others or self._node_state.is_layout_unconfirmed
                self._states.leased_until_s[partition] = -inf if must_wait else inf
                if self._confirmed_checkin_sent_at_s:
                    self._renew_lease(partition)

    def _has_outgrown_lease(self, partition: PartitionId, others_before: Sequence[NodeId]) -> bool:
        """Return whether a partition with an unlimited lease has gained a replica (rule 10)."""
        has_grown = len(self._same_region_replicas[partition]) > len(others_before)
        return has_grown and self._states.leased_until_s[partition] == inf

    @property
    def peers_yet_to_confirm_our_disk(self) -> list[NodeId]:
        """The connected peers that have not yet confirmed that this node's disk is current."""
        return [peer for peer in self._peers_awaiting_checkin if self._transport.connected(peer)]

    @property
    def partitions_without_lease(self) -> list[PartitionId]:
        """The partitions that this node may not serve, because it has no valid lease for them."""
        now_s, leased_until_s = self._clock.monotonic_with_suspend_s(), self._states.leased_until_s
        # This is polled, and usually no lease has expired.
        if min(leased_until_s) > now_s:
            return []
        return [
            partition
            for partition in self._same_region_replicas
            if leased_until_s[partition] <= now_s
        ]

    def peer_connected(self, peer: NodeId) -> None:
        self._peers_awaiting_checkin[peer] = None
        self._send_checkin(peer)

    def handlers(self) -> Mapping[int, Handler]:
        return route_with_sender(Op.CHECKIN, self._handle_checkin)

    def _handle_checkin(
        self,
        connection: Responder[CheckinResponse],
        request_id: int,
        peer: NodeId,
        request: Checkin,
    ) -> None:
        peer_incarnations = self._node_state.incarnations.record_peer_start_unless_stale(
            peer, Incarnation(*request.incarnation), list(map(Incarnation._make, request.known))
        )
        purges, incarnations = (
            self._states.purge_progress(),
            self._incarnations_to_report(peer),
        )
        size_bytes = 32 * (len(peer_incarnations) + len(purges) + len(incarnations))
        reply = partial(
            connection.reply,
            request_id,
            CheckinResponse(peer_incarnations, purges, incarnations),
            size_bytes,
        )
        self._node_state.incarnations.when_peer_start_is_durable(peer, reply)

    def _incarnations_to_report(self, peer: NodeId) -> list[tuple[NodeId, Incarnation]]:
        """Return the latest known incarnation (process start) of each node, to report to a peer.

        In a large cluster, only peers that grant this node's leases get the full list. Any other
        peer gets only the nodes that share partitions with that peer (module rule 6).
        """
        incarnations, rings = self._node_state.incarnations, self._rings
        if (
            not is_too_large_for_full_mesh(len(rings.region_of))
            or peer in self._lease_granting_peers
        ):
            return incarnations.newest_peer_incarnations(peer)
        shared = rings.partitions_of(peer)
        owners = (owner for partition in shared for owner in rings.owners(partition))
        return incarnations.newest_peer_incarnations(peer, {peer, *owners})

    def peers_that_confirmed_our_disk(self, peers: Sequence[NodeId]) -> list[NodeId]:
        """Return those of ``peers`` that have confirmed that this node's disk is current.

        The result is empty while any partition of this node lacks a lease.
        """
        return (
            []
            if self.partitions_without_lease
            else list(filter(self.has_peer_confirmed_our_disk, peers))
        )

    def has_peer_confirmed_our_disk(self, peer: NodeId) -> bool:
        """Return whether a peer has confirmed that this node's disk is not an old copy.

        The result is always False for a peer whose connection may be closed when idle.
        """
        return self._transport.keeps_connection_open_to(peer) and self._has_confirmed_checkin(peer)

    def _has_confirmed_checkin(self, peer: NodeId) -> bool:
        return (
            peer in self._confirmed_checkin_sent_at_s and peer not in self._peers_awaiting_checkin
        )

    async def run_once(self) -> RunOutcome:
        """Request the peer confirmations that are needed to obtain or renew partition leases."""
        if self._clock.monotonic_with_suspend_s() >= self._layout_trusted_from_s:
            self._trust_layout()
        due_s = self._clock.monotonic_with_suspend_s() - self._renewal_interval_s
        joining = self.partitions_without_lease
        # A peer can be up without an open connection, in which case no check-in has been sent to
        # it.
        not_contacted = [
            peer
            for partition in joining
            for peer in self._replicas_in_all_regions[partition]
            if peer not in self._confirmed_checkin_sent_at_s
        ]
        renewals = [
            peer
            for peer in self._lease_granting_peers
            if self._confirmed_checkin_sent_at_s.get(peer, inf) <= due_s
        ]
        for peer in dict.fromkeys([*self.peers_yet_to_confirm_our_disk, *not_contacted, *renewals]):
            if self._transport.connected(peer):
                self._send_checkin(peer)
        for partition in joining:
            self._renew_lease(partition)
        return RunOutcome.IDLE

    def _send_checkin(self, peer: NodeId, reported: Sequence[Incarnation] = ()) -> None:
        # The first check-in lists no start, so that the peer reports those that verify a copy.
        is_first = not reported and peer not in self._confirmed_checkin_sent_at_s
        history = [] if is_first else self._node_state.incarnations.own_history()
        known = sorted({*reported, *history})
        request = Checkin(self._incarnation, known)
        on_response = partial(
            self._on_checkin_response, peer, self._clock.monotonic_with_suspend_s()
        )
        deadline_s = self._clock.monotonic_s() + REQUEST_TIMEOUT_S
        size_bytes = 64 + 32 * len(known)
        self._transport.request(peer, Op.CHECKIN, deadline_s, request, size_bytes, on_response)

    def _on_checkin_response(
        self, peer: NodeId, sent_s: float, outcome: CheckinResponse | RpcFailure
    ) -> None:
        if isinstance(outcome, RpcFailure):
            if outcome.code == MALFORMED_RESPONSE_CODE:
                self._log.warning("checkin.refused", peer=peer, reason=outcome.detail)
            return
        try:
            self._record_peer_purge_progress(peer, outcome.purges)
        except (ValueError, IndexError) as error:
            self._log.warning("checkin.refused", peer=peer, reason=f"malformed response: {error}")
            return
        other_incarnations = outcome.incarnations_of_others
        for node, incarnation in other_incarnations:
            if node != self._node:
                self._node_state.incarnations.store_gossiped_incarnation(
                    node, Incarnation(*incarnation)
                )
        peer_incarnations = list(map(Incarnation._make, outcome.unknown_incarnations))
        if peer_incarnations:
            is_told = any(node == self._node for node, _ in other_incarnations)
            try:
                self._check_own_disk(peer, peer_incarnations, may_verify=is_told)
            except ReadFailed as error:
                # The disk may be stale, and half fenced. The next start asks the peer again.
                self._replica.sealing.fail(error)
                return
            self._send_checkin(peer, peer_incarnations)
            return
        self._peers_awaiting_checkin.pop(peer, None)
        self._confirmed_checkin_sent_at_s[peer] = sent_s
        if self._rings.region_of[peer] == self._region:
            self._trust_layout()
        for partition in self._same_region_replicas:
            if peer in self._replicas_in_all_regions[partition]:
                self._renew_lease(partition)

    def _check_own_disk(
        self, peer: NodeId, reported: list[Incarnation], *, may_verify: bool
    ) -> None:
        """Fence this disk if it lacks a latest start that a peer knows. Raises ReadFailed."""
        incarnations = self._node_state.incarnations
        starts, history = KnownStarts.from_list(reported)
        if may_verify:
            incarnations.verify_disk_against_peer(starts)
        if unknown := [start for start in starts if not incarnations.has_own_incarnation(start)]:
            self._fence_stale_disk(peer, unknown)
        incarnations.learn_own_history(history)

    def _renew_lease(self, partition: PartitionId) -> None:
        """Extend this node's lease on a partition, using the other replicas' confirmations.

        A partition that has no lease gets one only after all its reachable replicas have responded,
        because any one of them may know that this node's disk is outdated.
        """
        if self._node_state.is_layout_unconfirmed:
            return
        now_s, others = (
            self._clock.monotonic_with_suspend_s(),
            self._same_region_replicas[partition],
        )
        joining = self._states.leased_until_s[partition] <= now_s
        if joining and any(
            self._must_wait_for_peer_confirmation(peer, now_s)
            for peer in self._replicas_in_all_regions[partition]
        ):
            return
        checkin_times_s = map(self._confirmed_checkin_sent_at_s.get, others)
        expiry_s = lease_expiry_s(checkin_times_s, self._lease_duration_s)
        self._states.leased_until_s[partition] = expiry_s

    def _must_wait_for_peer_confirmation(self, peer: NodeId, now_s: float) -> bool:
        """Return whether a new lease must wait until ``peer`` has confirmed this node's disk.

        This applies only to partitions that have no valid lease (module rule 4).
        """
        if self._transport.connected(peer):
            return not self._has_confirmed_checkin(peer)
        return peer not in self._confirmed_checkin_sent_at_s and now_s < self._startup_grace_until_s

    def _record_peer_purge_progress(self, peer: NodeId, purges: Sequence[Sequence[int]]) -> None:
        """Record how far a peer has purged the tombstones of each partition.

        If this node missed a purge, the partition is fenced until it has been rebuilt (module rule
        3).
        """
        fenced_before = sum(self._states.fenced)
        for partition, bucket, newest_deleted_ms in purges:
            if self._states.owns(partition):
                self._states.merge_peer_purge_progress(partition, bucket, newest_deleted_ms)
        if fenced := sum(self._states.fenced) - fenced_before:
            self._log.warning(
                "node.fenced",
                peer=peer,
                reason="a peer has purged without this node",
                partitions=fenced,
            )

    def _fence_stale_disk(self, peer: NodeId, unknown: Sequence[Incarnation]) -> None:
        """Stop serving all partitions until they are rebuilt, because this disk is outdated.

        ``unknown`` lists the earlier starts of this node that ``peer`` has seen, but that this disk
        has no record of.
        """
        number = max(incarnation.number for incarnation in unknown)
        reason = "a peer has seen an incarnation that this disk has no record of"
        self._log.warning("node.fenced", peer=peer, reason=reason, boots=number)
        for incarnation in unknown:
            self._node_state.incarnations.record_own_incarnation(incarnation)
        self._incarnation = Incarnation(
            max(self._incarnation.number, number) + 1, self._incarnation.incarnation_id
        )
        self._store_incarnation_number(self._incarnation.number)
        for partition in self._same_region_replicas:
            self._states.fence_for_unknown_start(partition)
        self._replica.outbox.schedule_full_repair()
        self._on_stale_disk(number)


def lease_expiry_s(checkin_times_s: Iterable[float | None], lease_s: float) -> float:
    """Return when a partition's lease expires: -inf if it has none, inf if it never expires.

    Args:
        checkin_times_s: For each other replica, when this node sent the latest check-in that the
            replica confirmed. None means that the replica has confirmed no check-in since this node
            started.
    """
    others = list(checkin_times_s)
    if not others:
        return inf
    latest_first = sorted((sent_s for sent_s in others if sent_s is not None), reverse=True)
    # With this many confirmations, the remaining replicas can't form a majority (rule 7).
    required = len(others) // 2
    if len(latest_first) < max(required, 1):
        return -inf
    return latest_first[required - 1] + lease_s if required else inf
