"""The real decisions of the delete's coordinator, and of a read's."""

import asyncio
from itertools import combinations
from types import SimpleNamespace

from docservice import consistency
from kvnode.coordinator import revocation
from kvnode.coordinator.placement import WritePlan
from kvnode.coordinator.quorum import QuorumState, ReadTally
from kvnode.model.record import NEVER_EXPIRES_MS, Create, Record
from kvnode.replica import read_leases
from kvnode.rpc.connection import RpcFailure
from kvnode.rpc.response_types import DONE
from kvnode.topology.ring import ReplicaTarget
from kvnode.topology.settings import ReplicationSettings
from tests.model.leases.grantors import RING
from tests.support.handcranked import HandCrankedLoop

(_REPLICAS,) = RING.owners
_COORDINATORS = (*_REPLICAS, "a4")
_PLAN = WritePlan(tuple(map(ReplicaTarget, _REPLICAS)), (), ())
_DOCUMENT = Record(Create(b"content", 1, NEVER_EXPIRES_MS, b""))
_LOST = RpcFailure("timeout", "no response", may_have_executed=True)


def subsets(nodes):
    """Return all subsets but the empty one."""
    return [some for size in range(len(nodes)) for some in combinations(nodes, size + 1)]


def revocations(stored_by, aside):
    """Return each revocation with which the delete can go on. None needs no confirmation.

    Args:
        stored_by: The replicas that have the tombstone. The coordinator hears only some of them.
    """
    default = consistency.consistency_to_quorums(ReplicationSettings(copies=RING.copies)).write
    quorum = consistency.majority_if_safe(default, RING.copies).quorum
    # As in ``Write``, only a delete at a majority ends leases.
    return [
        revocation.find_revocation(_PLAN, RING.copies, heard, aside)
        if quorum > RING.copies // 2
        else None
        for heard in subsets(stored_by)
        if len(heard) >= quorum
    ]


def is_acknowledged(wanted, confirmed_by):
    """Whether any coordinator acknowledges the delete, if only some witnesses have confirmed."""

    def revoke_through(via):
        def request(node, _op, _deadline_s, _request, _size_bytes, done):
            done(DONE if node in confirmed_by else _LOST)

        context = SimpleNamespace(
            node=via,
            loop=None,
            clock=HandCrankedLoop(),
            peers=SimpleNamespace(request=request, predates_safe_level=lambda _: False),
            lease_grants=SimpleNamespace(revoke=lambda _, done: request(via, *[None] * 4, done)),
        )
        return revocation.revoke_leases(context, [wanted], 0.0)

    return any(asyncio.run(revoke_through(via)) is None for via in _COORDINATORS)


def returns_document_without_lease(stale, on_probation):
    """Whether a safe read returns the document if only the ``stale`` replicas respond."""
    tally = ReadTally(1, RING.copies, len(stale))
    tally.covering_count, tally.record = read_leases.covering_count(RING.copies), _DOCUMENT
    for node in stale:
        tally.add_found()
        tally.replica_count += 1
        if node in on_probation:
            tally.add_caveat(node, is_on_probation=True)
    return tally.verdict is QuorumState.REACHED
