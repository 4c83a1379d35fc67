"""A *read lease* lets one replica serve reads at the safe level, because no delete can pass it by.

A safe delete is stored on a majority. A replica, the *holder*, gets its lease from so many other
replicas, the *grantors*, that every majority includes the holder or a grantor: one of two others,
or two of four. ``LeaseGrants`` is the grantor's side, ``kvnode.services.repair.lease_holder`` the
holder's, and ``kvnode.coordinator.revocation`` the delete's.

Rules
-----
1. A delete that has missed a replica *revokes* that replica's lease at a majority that has the
   tombstone. A delete that reaches all replicas does nothing more.
2. A revocation starts a new *term* of the holder. The grantor responds once its earlier grants have
   expired.
3. A grant is valid only for a holder that has been repaired against the grantor since it learned of
   the current term. So it has every tombstone for which it was revoked.
4. Terms are kept in memory, so a start begins new ones. A grantor that has just started responds to
   no revocation for RESTART_GUARD_S, which outlasts all grants of its earlier process.
5. A grantor that may have lost tombstones grants nothing, and nor does one with another layout.
6. The holder counts LEASE_S from its request, on a clock that includes a suspend. The grantor
   counts from the request's arrival, on a clock that does not. So a delay or a pause only shortens
   a lease. The clocks' readings are never compared, but their rates must differ by under a fifth.

Source: Moraru, Andersen and Kaminsky, "Paxos Quorum Leases", SoCC 2014.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from math import inf
from typing import Final

from kvnode.replica.partition_states import PartitionStates
from kvnode.rpc.connection import Handler, Responder
from kvnode.rpc.dispatch import route, route_with_sender
from kvnode.rpc.operations import Op
from kvnode.rpc.request_types import LeaseRequest, RevokeLeases
from kvnode.rpc.response_types import DONE, LeaseTerm
from kvnode.rpc.schema import Empty
from kvnode.runtime.ports import Clock
from kvnode.topology.ids import NodeId, PartitionId
from kvnode.topology.ring import Ring

LEASE_S: Final = 0.4
#: For this long after a port has refused a connection, no process behind it confirms a revocation.
REFUSAL_VALID_S: Final = 0.9
#: How much longer a grantor waits than a holder counts (rule 6).
_CLOCK_RATE_FACTOR: Final = 1.25
RESTART_GUARD_S: Final = _CLOCK_RATE_FACTOR * REFUSAL_VALID_S
#: The event loop may run a timer this much early.
_TIMER_RESOLUTION_S: Final = 0.002


def covering_count(copies: int) -> int:
    """Return how many replicas are enough to include one of every majority."""
    return (copies + 1) // 2


def covering_count_of(ring: Ring, partition: PartitionId) -> int:
    """Return how many replicas a safe read needs without a lease.

    While a partition moves, other nodes may count a new replica already. Only a majority of the
    present ones is certain to meet their writes.
    """
    copies = len(ring.replicas_serving_reads(partition))
    return copies // 2 + 1 if partition in ring.moving_partitions else covering_count(copies)


def leased_partitions(ring: Ring, holder: NodeId, grantor: NodeId) -> list[PartitionId]:
    """Return the partitions that a grant covers. One that is moving has no lease."""
    return [
        partition
        for partition in ring.partitions_of(holder)
        if grantor in ring.owners[partition] and partition not in ring.moving_partitions
    ]


class LeaseGrants:
    """Grants and revokes the read leases of the other replicas."""

    def __init__(
        self, node: NodeId, states: PartitionStates, clock: Clock, get_ring: Callable[[], Ring]
    ) -> None:
        self._node, self._states, self._get_ring = node, states, get_ring
        self._now_s = clock.monotonic_s
        self._process_id, self._started_s = b"", inf
        self._revocation_counts = Counter[NodeId]()
        self._granted_until_s: dict[NodeId, float] = {}

    def start(self, process_id: bytes) -> None:
        """Start granting. Call this once the RPC port is open, with an id that no start repeats."""
        self._process_id, self._started_s = process_id, self._now_s()

    def handlers(self) -> Mapping[int, Handler]:
        return {
            **route_with_sender(Op.READ_LEASE, self._handle_request),
            **route(Op.REVOKE_LEASES, self._handle_revocation),
        }

    def grant(self, holder: NodeId, request: LeaseRequest) -> bytes:
        """Return a holder's term, or b"" by rule 5. If the request names it, that is a grant."""
        ring = self._get_ring()
        partitions = leased_partitions(ring, holder, self._node)
        if not (self._process_id and partitions and request.epoch == ring.epoch):
            return b""
        if not all(map(self._states.may_vote, partitions)):
            # A repair that the holder has started meanwhile must not count.
            self._revocation_counts[holder] += 1
            return b""
        term = self._process_id + self._revocation_counts[holder].to_bytes(8)
        if request.term == term:
            self._granted_until_s[holder] = self._now_s() + _CLOCK_RATE_FACTOR * LEASE_S
        return term

    def revoke(self, holders: Iterable[NodeId], done: Callable[[], None]) -> None:
        """Start new terms, and call ``done`` once no earlier grant is left, perhaps at once."""
        now_s = self._now_s()
        until_s = min(self._started_s, now_s) + RESTART_GUARD_S
        for holder in holders:
            self._revocation_counts[holder] += 1
            until_s = max(until_s, self._granted_until_s.get(holder, -inf))
        if until_s <= now_s:
            done()
        else:
            asyncio.get_running_loop().call_later(until_s - now_s + _TIMER_RESOLUTION_S, done)

    def _handle_request(
        self, connection: Responder[LeaseTerm], request_id: int, peer: NodeId, request: LeaseRequest
    ) -> None:
        connection.reply(request_id, LeaseTerm(self.grant(peer, request)), 0)

    def _handle_revocation(
        self, connection: Responder[Empty], request_id: int, _: float, request: RevokeLeases
    ) -> None:
        self.revoke(request.holders, lambda: connection.reply(request_id, DONE, 0))
