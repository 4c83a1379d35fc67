"""``CheckIn``: asks peers whether this disk is the one that the node left, and how far they purged.

Rules
-----
1. A node's records of a partition are believed while the partition has a lease. Its other owners
   give leases by answering this incarnation's check-ins. Without a lease the partition is
   *joining*: reads of it answer "unknown".
2. A peer first tells which incarnations of this node it remembers. If this disk does not know one
   of them, it is an old copy or an empty disk. The node then distrusts all its partitions, durably,
   raises its incarnation count above that incarnation's, and owes other regions comparisons for the
   writes that it has lost (``kvnode.replica.outbox``). Then it tells the peer what it knows by now,
   and the peer confirms this incarnation.
3. A peer also tells how far it is purged. A partition with a purge that this node never promised
   is untrusted: the node was away for so long that it was given up, or its disk is an old copy. A
   purge that the peer has only promised does not count, for another node may have refused it.
4. Joining ends when all owners that are connected, or may still connect, have answered, because one
   may know what another missed. Peers also tell what they remember of other nodes, so a later
   incarnation is noticed even if the node that saw it is down.
5. A node checks in with every peer that connects, and again only with those that give it leases. In
   a large cluster some peers are there without a link (``kvnode.rpc.links``). Only the owners among
   them are asked.
6. In a large cluster only those that give a node leases tell it of the incarnations of all others.
   From each other peer it hears of the nodes with which it owns partitions, for these will ask it.
   Otherwise a start of all nodes would take messages that grow with the cube of their number.
7. Other nodes purge without a node only if it was silent for longer than tombstones are kept, and
   if a majority of the partition's owners takes part (``kvnode.services.removal.purge``). So
   nothing is purged without it while so many have heard it that the others are no majority.
8. A lease begins when the question was sent. It is shorter than the time for which tombstones are
   kept, because no two clocks run at the same rate, and its clock goes on while this machine is
   suspended (``Clock.elapsed_s``), because the others go on too.
9. The first lease of an incarnation needs at least one answer, or no other node has confirmed whose
   disk this is. An owner without others needs none.

If only one other owner is up, and it does not know of a later incarnation, an old copy of a disk is
believed until a node comes back that does. Waiting for all would prevent this, but then no node
could restart while another is down.

Source of leases: Gray and Cheriton, "Leases: an efficient fault-tolerant mechanism for distributed
file cache consistency", SOSP 1989.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from math import inf
from typing import Final

from kvnode.replica.cluster_state import Incarnation, incarnation_from_wire
from kvnode.rpc.connection import Handler, Lost, Outcome, Responder
from kvnode.rpc.operations import Fields, Op
from kvnode.services.context import Component, ServiceContext
from kvnode.services.service import Work
from kvnode.topology.ids import NodeId, PartitionId
from kvnode.topology.watching import may_rest

#: A lease's length, as a share of the time for which tombstones are kept. The rates of clocks
#: differ by far less than the rest.
LEASE_SHARE: Final = 0.99
REQUEST_TIMEOUT_S: Final = 2.0
#: Leases are renewed when this share of their time is over, and at least every ``RENEW_S``.
RENEW_SHARE: Final = 0.1
RENEW_S: Final = 60.0


class CheckIn(Component):
    name = "check-in"
    interval_s = 0.5

    def __init__(
        self,
        context: ServiceContext,
        *,
        raise_incarnation: Callable[[int], None],
        lease_s: float,
        grace_s: float,
    ) -> None:
        super().__init__(context)
        self._incarnation = context.incarnation
        self._raise_incarnation = raise_incarnation
        self._lease_s = lease_s
        self._renew_s = min(RENEW_SHARE * lease_s, RENEW_S)
        self._grace_until_s = self._clock.elapsed_s() + grace_s
        #: Peers that have not answered a check-in on their present connection.
        self._unconfirmed: dict[NodeId, None] = {}
        #: By peer, when the latest check-in was sent that it has confirmed.
        self._confirmed_s: dict[NodeId, float] = {}
        #: The other owners of each partition in this region. Leases come from them.
        self._local_replicas: dict[PartitionId, list[NodeId]] = {}
        #: The other owners in all regions. Joining waits for their answers.
        self._all_replicas: dict[PartitionId, list[NodeId]] = {}
        self._lease_grantors: dict[NodeId, None] = {}
        self.layout_changed()

    def layout_changed(self) -> None:
        """Take over new owners. A partition that is new to this node needs a lease."""
        rings, node, before = self._rings, self._node, self._local_replicas
        self._local_replicas = {
            partition: [one for one in rings.owners_in(self._region, partition) if one != node]
            for partition in rings.partitions_of(node)
        }
        self._all_replicas = {
            partition: [one for one in rings.owners(partition) if one != node]
            for partition in self._local_replicas
        }
        self._lease_grantors = dict.fromkeys(
            one for others in self._local_replicas.values() for one in others
        )
        for partition, others in self._local_replicas.items():
            if partition not in before:
                self._replica.leased_until_s[partition] = -inf if others else inf
                if self._confirmed_s:
                    self._renew_lease(partition)

    @property
    def unconfirmed_peers(self) -> list[NodeId]:
        """Connected peers that have not confirmed this incarnation yet."""
        return [peer for peer in self._unconfirmed if self._transport.connected(peer)]

    @property
    def joining(self) -> list[PartitionId]:
        now_s, leased_until_s = self._clock.elapsed_s(), self._replica.leased_until_s
        return [
            partition for partition in self._local_replicas if leased_until_s[partition] <= now_s
        ]

    def peer_connected(self, peer: NodeId) -> None:
        self._unconfirmed[peer] = None
        self._send(peer)

    def handlers(self) -> Mapping[int, Handler]:
        return {Op.CHECKIN: self._handle_checkin}

    def _handle_checkin(
        self, connection: Responder, request_id: int, _: float, fields: Fields
    ) -> None:
        peer, incarnation, known = fields
        remembered = self._replica.incarnations.check_in(
            NodeId(peer),
            incarnation_from_wire(incarnation),
            list(map(incarnation_from_wire, known)),
        )
        purges, told = self._replica.purges(), self._incarnations_for(NodeId(peer))
        size_bytes = 32 * (len(purges) + len(told))
        met = partial(connection.reply, request_id, [remembered, purges, told], size_bytes)
        self._replica.incarnations.when_stored(NodeId(peer), met)

    def _incarnations_for(self, peer: NodeId) -> list[tuple[NodeId, Incarnation]]:
        """The incarnations that a peer hears of; see rule 6."""
        incarnations, rings = self._replica.incarnations, self._rings
        if not may_rest(len(rings.region_of)) or peer in self._lease_grantors:
            return incarnations.newest_known(peer)
        shared = rings.partitions_of(peer)
        owners = (owner for partition in shared for owner in rings.owners(partition))
        return incarnations.newest_known(peer, {peer, *owners})

    def confirmed_by(self, peers: Sequence[NodeId]) -> list[NodeId]:
        """Which of some peers have confirmed this node's disk; none while it is not sure of it."""
        return [] if self.joining else list(filter(self.is_confirmed, peers))

    def is_confirmed(self, peer: NodeId) -> bool:
        """Whether a peer has confirmed this incarnation, and can be told something unwoken."""
        return self._transport.is_persistent(peer) and self._has_confirmed(peer)

    def _has_confirmed(self, peer: NodeId) -> bool:
        return peer in self._confirmed_s and peer not in self._unconfirmed

    async def run_once(self) -> Work:
        """Check in again with peers that did not answer, or whose answer is getting old."""
        due_s = self._clock.elapsed_s() - self._renew_s
        joining = self.joining
        # A peer may be there without a link, and then nothing has made this node check in with it.
        unasked = [
            peer
            for partition in joining
            for peer in self._all_replicas[partition]
            if peer not in self._confirmed_s
        ]
        answered = [
            peer for peer in self._lease_grantors if self._confirmed_s.get(peer, inf) <= due_s
        ]
        for peer in dict.fromkeys([*self.unconfirmed_peers, *unasked, *answered]):
            if self._transport.connected(peer):
                self._send(peer)
        for partition in joining:
            self._renew_lease(partition)
        return Work.IDLE

    def _send(self, peer: NodeId, known: Sequence[Incarnation] = ()) -> None:
        fields = [self._incarnation, known]
        answered = partial(self._on_response, peer, self._clock.elapsed_s())
        deadline_s = self._clock.monotonic_s() + REQUEST_TIMEOUT_S
        self._transport.request(peer, Op.CHECKIN, deadline_s, fields, 64, answered)

    def _on_response(self, peer: NodeId, sent_s: float, outcome: Outcome) -> None:
        if isinstance(outcome, Lost):
            return
        try:
            told, purges, of_others = outcome
            remembered = list(map(incarnation_from_wire, told))
            self._learn_purges(peer, purges)
            for node, incarnation in of_others:
                if node != self._node:
                    self._replica.incarnations.store_reported(
                        NodeId(node), incarnation_from_wire(incarnation)
                    )
        except (TypeError, ValueError, IndexError) as error:
            self._log.warning(
                "checkin.refused", peer=peer, reason=f"its answer is malformed: {error}"
            )
            return
        if remembered:
            if any(node == self._node for node, _ in of_others):
                self._replica.incarnations.vouched_for(remembered)
            unknown = [
                incarnation
                for incarnation in remembered
                if not self._replica.incarnations.knows(incarnation)
            ]
            if unknown:
                self._fence_stale_disk(peer, unknown)
            self._send(peer, remembered)
            return
        self._unconfirmed.pop(peer, None)
        self._confirmed_s[peer] = sent_s
        for partition in self._local_replicas:
            if peer in self._all_replicas[partition]:
                self._renew_lease(partition)

    def _renew_lease(self, partition: PartitionId) -> None:
        """Renew a partition's lease. The first one must wait as rule 4 says."""
        now_s, others = self._clock.elapsed_s(), self._local_replicas[partition]
        joining = self._replica.leased_until_s[partition] <= now_s
        if joining and any(
            self._may_still_confirm(peer, now_s) for peer in self._all_replicas[partition]
        ):
            return
        self._replica.leased_until_s[partition] = lease_end_s(
            map(self._confirmed_s.get, others), self._lease_s
        )

    def _may_still_confirm(self, peer: NodeId, now_s: float) -> bool:
        if self._transport.connected(peer):
            return not self._has_confirmed(peer)
        return peer not in self._confirmed_s and now_s < self._grace_until_s

    def _learn_purges(self, peer: NodeId, purges: Sequence[Sequence[int]]) -> None:
        """Take in how far a peer is purged; see rule 3."""
        fenced_before = sum(self._replica.fenced)
        for partition, bucket, newest_deleted_ms in purges:
            if self._replica.owns(partition):
                self._replica.learn_purge(partition, bucket, newest_deleted_ms)
        if fenced := sum(self._replica.fenced) - fenced_before:
            self._log.warning(
                "node.fenced",
                peer=peer,
                reason="a peer has purged without this node",
                partitions=fenced,
            )

    def _fence_stale_disk(self, peer: NodeId, unknown: Sequence[Incarnation]) -> None:
        """Distrust everything, because this disk is not the one that the node left; see rule 2."""
        number = max(incarnation.number for incarnation in unknown)
        reason = "a peer remembers an incarnation that is not known here"
        self._log.warning("node.fenced", peer=peer, reason=reason, boots=number)
        for incarnation in unknown:
            self._replica.incarnations.learn(incarnation)
        self._incarnation = Incarnation(
            max(self._incarnation.number, number) + 1, self._incarnation.incarnation_id
        )
        self._raise_incarnation(self._incarnation.number)
        for partition in self._local_replicas:
            self._replica.set_fenced(partition, True)
        self._replica.outbox.schedule_full_repair()


def lease_end_s(answered_s: Iterable[float | None], lease_s: float) -> float:
    """Until when a partition's records may be believed: -inf without a lease, inf for ever.

    Args:
        answered_s: For each other owner, when the latest question that it answered was sent; None
            if it has answered none in this incarnation.
    """
    others = list(answered_s)
    if not others:
        return inf
    latest_first = sorted((sent_s for sent_s in others if sent_s is not None), reverse=True)
    # How many others must have heard this node, so that the rest is no majority.
    heard_by = len(others) // 2
    if len(latest_first) < max(heard_by, 1):
        return -inf
    return latest_first[heard_by - 1] + lease_s if heard_by else inf
