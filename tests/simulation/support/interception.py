"""Delays, drops or declines the requests that one node sends to its peers."""

from contextlib import contextmanager

import pytest

from kvnode.errors import Overloaded
from kvnode.rpc.connection import RpcFailure
from kvnode.rpc.operations import Op
from kvnode.rpc.response_types import FetchResult

_BATCHED = {Op.RESERVE: Op.RESERVE_ALL, Op.CONSUME: Op.CONSUME_ALL}


def intercept(cluster, name, op, action):
    """Have ``action(send, peer)`` decide when a node sends its requests of an operation."""
    transport = cluster.nodes[name].serving.transport
    request = transport.request

    def intercepted(peer, sent, *rest):
        if sent in (op, _BATCHED.get(op)):
            action(lambda: request(peer, sent, *rest), peer)
        else:
            request(peer, sent, *rest)

    transport.request = intercepted


def lose_reads(patch, cluster, via, peers):
    """Make a node's reads from some peers time out, while its other requests arrive."""
    transport = cluster.nodes[via].serving.transport
    request = transport.request

    def failing(peer, op, *rest):
        if peer in peers and op in (Op.FETCH, Op.INSPECT):
            rest[-1](RpcFailure("timeout", "", may_have_executed=True))
        else:
            request(peer, op, *rest)

    patch.setattr(transport, "request", failing)


def decline_reads(patch, cluster, _via, names):
    """Make some replicas respond as they do without a lease."""
    for name in names:
        replica = cluster.nodes[name].serving.replica
        patch.setattr(replica, "fetch", lambda *_: (FetchResult.UNKNOWN, None))


@contextmanager
def rejecting_writes(cluster):
    """Make every replica reject its records, while the nodes can still store hints."""

    def reject(*_):
        raise Overloaded("the replica rejects every record")

    with pytest.MonkeyPatch.context() as patch:
        for machine in cluster.alive():
            patch.setattr(machine.serving.replica, "require_write_capacity", reject)
        yield
