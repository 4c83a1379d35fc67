"""``LeaseHolder`` obtains this node's read leases (``kvnode.replica.read_leases``).

Rules
-----
1. Reads request and renew the leases, so an idle node sends nothing. A read never waits for a
   lease: without one, a peer confirms it.
2. A lease is requested from as few replicas as it needs, starting with those that share the most
   partitions with this node. One grant serves all those partitions. The next replica is asked too
   while a response is overdue, or a repair is not complete.
3. A connected replica of release 0.9 counts as a grantor without being asked. Its deletes revoke no
   lease, so only ``kvnode.services.repair.catchup`` protects reads until it is upgraded.

Rules for the last node
-----------------------
4. A replica whose port refuses connections has no process, so it confirms no revocation. Refusals
   that are less than REFUSAL_VALID_S apart prove that for the whole time between them. How a link
   has ended proves nothing.
5. That replica may have confirmed one before. But a majority then had the tombstone already. So it
   stands in for a grantor once this node has been repaired, since the first refusal, against as
   many replicas as a lease needs.
6. A firewall can refuse connections too. So a read relies on rule 5 only after it has tried the
   other replicas.
7. A delete revokes no replica that has stepped aside, so rule 5 does not apply meanwhile.
"""

from functools import partial
from heapq import nlargest
from math import inf
from typing import Final

import msgspec

from kvnode.replica.partition_states import ReadLease
from kvnode.replica.read_leases import (
    LEASE_S,
    REFUSAL_VALID_S,
    covering_count_of,
    leased_partitions,
)
from kvnode.rpc.connection import RpcFailure
from kvnode.rpc.operations import Op
from kvnode.rpc.request_types import LeaseRequest
from kvnode.rpc.response_types import LeaseTerm
from kvnode.services.context import ServiceBase, ServiceContext
from kvnode.services.repair.ledger import RepairLedger
from kvnode.topology.ids import NodeId, PartitionId

#: The rest of a lease is enough to notice an overdue response, and to ask another replica.
_RENEW_AFTER_S: Final = 0.2
_OVERDUE_AFTER_S: Final = 0.05
_REQUEST_TIMEOUT_S: Final = 2.0
_REQUEST_BYTES: Final = 32


class _Peer(msgspec.Struct, eq=False):
    """Another replica of some of this node's partitions.

    Times are readings of ``Clock.monotonic_with_suspend_s``. The *marks* are attempt numbers of the
    ledger: only later repairs count.
    """

    node: NodeId
    partitions: list[PartitionId]
    leases: list[ReadLease] = []
    #: The term that the peer has last reported, and the repairs that this node needs for it.
    term: bytes = b""
    mark: int = -1
    unrepaired: list[PartitionId] = []
    #: The term and the mark of the last repairs that are complete.
    repaired_term: bytes = b""
    repaired_mark: int = -1
    asked_s: float = -inf
    is_asked: bool = False
    granted_until_s: float = -inf
    #: The mark at the first of the peer's refusals, and when the last of them stops counting.
    refusal_mark: int = 0
    refuses_until_s: float = -inf


class LeaseHolder(ServiceBase):
    """Keeps ``PartitionStates.read_leases`` up to date. ``CatchUp`` calls ``check`` regularly."""

    def __init__(self, context: ServiceContext, ledger: RepairLedger) -> None:
        super().__init__(context)
        self._ledger = ledger
        self._now_s = self._clock.monotonic_with_suspend_s
        self._peers: dict[NodeId, _Peer] = {}
        self._states.renew_read_lease = self._renew
        self._transport.on_dial_refused = self._on_dial_refused
        self._transport.dialer.is_watching_port = self._is_refusing
        self.layout_changed()

    def layout_changed(self) -> None:
        """Drop all leases, and prepare one for each replica set that includes this node."""
        ring, node = self._rings.by_region[self._region], self._node
        self._epoch = ring.epoch
        owned = ring.partitions_of(node)
        others = sorted({owner for each in owned for owner in ring.owners[each]} - {node})
        self._peers = {each: _Peer(each, leased_partitions(ring, node, each)) for each in others}
        # Each node starts with its successor, so that no node grants all leases.
        ranked = sorted(
            others, key=lambda each: (-len(self._peers[each].partitions), each < node, each)
        )
        by_replicas: dict[frozenset[NodeId], ReadLease] = {}
        leases = [ReadLease()] * ring.partitions
        for partition in owned:
            replicas = frozenset(ring.replicas_serving_reads(partition))
            if (needed := covering_count_of(ring, partition) - 1) == 0:
                leases[partition] = ReadLease(until_s=inf)
            elif partition not in ring.moving_partitions:
                if replicas not in by_replicas:
                    peers = tuple(each for each in ranked if each in replicas)
                    by_replicas[replicas] = ReadLease(peers, needed, renew_at_s=-inf)
                    for peer in peers:
                        self._peers[peer].leases.append(by_replicas[replicas])
                leases[partition] = by_replicas[replicas]
        self._states.read_leases = leases

    def forget_terms(self) -> None:
        """Hold no lease until new repairs are complete.

        A replica that rejects a delete may have stepped aside for it, and is then not revoked.
        """
        for peer in self._peers.values():
            peer.term, peer.repaired_term, peer.unrepaired = b"", b"", []
            peer.mark, peer.granted_until_s = -1, -inf
            for lease in peer.leases:
                lease.until_s = -inf

    def check(self) -> None:
        """Follow the repairs that the leases wait for."""
        for peer in self._peers.values():
            if peer.unrepaired and self._transport.connected(peer.node):
                self._request_missing_repairs(peer)
            if self._is_refusing(peer.node):
                self._repair_since_refusal(peer)

    # Leases from running replicas.

    def _renew(self, lease: ReadLease, now_s: float) -> None:
        """Ask enough replicas for a lease (rule 2)."""
        lease.renew_at_s, missing = now_s + _OVERDUE_AFTER_S, lease.needed_count
        for peer in map(self._peers.__getitem__, filter(self._transport.connected, lease.peers)):
            self._ask(peer, now_s)
            is_overdue = peer.is_asked and now_s >= peer.asked_s + _OVERDUE_AFTER_S
            is_repaired = bool(peer.term) and peer.term == peer.repaired_term
            missing -= not is_overdue and (is_repaired or now_s < peer.granted_until_s)
            if not missing:
                return

    def _ask(self, peer: _Peer, now_s: float) -> None:
        if peer.is_asked or now_s < peer.asked_s + _RENEW_AFTER_S:
            return
        peer.asked_s = now_s
        if self._transport.predates_safe_level(peer.node):
            self._record_grant(peer)
            return
        peer.is_asked, request = True, LeaseRequest(self._epoch, peer.repaired_term)
        deadline_s = self._clock.monotonic_s() + _REQUEST_TIMEOUT_S
        done = partial(self._on_response, peer, request.term)
        self._transport.request(peer.node, Op.READ_LEASE, deadline_s, request, _REQUEST_BYTES, done)

    def _on_response(self, peer: _Peer, sent_term: bytes, outcome: LeaseTerm | RpcFailure) -> None:
        peer.is_asked = False
        if isinstance(outcome, RpcFailure) or self._peers.get(peer.node) is not peer:
            return
        if outcome.term != peer.term:
            peer.term, peer.mark = outcome.term, self._ledger.latest_attempt_number
            peer.unrepaired = peer.partitions if outcome.term else []
            if peer.unrepaired:
                self._request_missing_repairs(peer)
        if sent_term and outcome.term == sent_term == peer.repaired_term:
            self._record_grant(peer)

    def _record_grant(self, peer: _Peer) -> None:
        peer.granted_until_s = peer.asked_s + LEASE_S
        for lease in peer.leases:
            grants_s = (self._peers[node].granted_until_s for node in lease.peers)
            lease.until_s = nlargest(lease.needed_count, grants_s)[-1]
            lease.renew_at_s = max(lease.renew_at_s, lease.until_s - LEASE_S + _RENEW_AFTER_S)

    def _request_missing_repairs(self, peer: _Peer) -> None:
        ledger, node, mark = self._ledger, peer.node, peer.mark
        peer.unrepaired = [
            each for each in peer.unrepaired if not ledger.was_repaired_since(each, node, mark)
        ]
        for partition in peer.unrepaired:
            ledger.request_repair(partition, node)
        if not peer.unrepaired:
            # Reads see only durable changes.
            self._disk.call_when_durable(partial(self._on_repaired, peer, peer.term, mark))

    def _on_repaired(self, peer: _Peer, term: bytes, mark: int) -> None:
        if (term, mark) == (peer.term, peer.mark):
            peer.repaired_term, peer.repaired_mark = term, mark

    # The last node.

    def _is_refusing(self, node: NodeId) -> bool:
        return node in self._peers and self._now_s() < self._peers[node].refuses_until_s

    def _on_dial_refused(self, node: NodeId, dialled_s: float) -> None:
        if (peer := self._peers.get(node)) is None or not peer.leases:
            return
        if not self._is_refusing(node):
            peer.refusal_mark = self._ledger.latest_attempt_number
        peer.refuses_until_s = dialled_s + REFUSAL_VALID_S
        for lease in peer.leases:
            peers = map(self._peers.__getitem__, lease.peers)
            until_s = [each.refuses_until_s for each in peers if self._stands_in(each, lease)]
            is_last = len(until_s) >= lease.needed_count
            lease.sole_until_s = nlargest(lease.needed_count, until_s)[-1] if is_last else -inf

    def _stands_in(self, refusing: _Peer, lease: ReadLease) -> bool:
        """Return whether a replica's refusals count as its grant (rule 5)."""
        marks = (self._peers[node].repaired_mark for node in lease.peers if node != refusing.node)
        return sum(mark >= refusing.refusal_mark for mark in marks) >= lease.needed_count

    def _repair_since_refusal(self, refusing: _Peer) -> None:
        for lease in refusing.leases:
            if self._stands_in(refusing, lease):
                continue
            for peer in map(self._peers.__getitem__, lease.peers):
                is_due = peer.mark < refusing.refusal_mark or not peer.term
                if is_due and self._transport.connected(peer.node):
                    # Any term that the peer reports now starts the repairs.
                    peer.term, peer.unrepaired = b"", []
                    self._ask(peer, self._now_s())
