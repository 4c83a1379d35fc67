"""A lost host comes back after another host has taken over its node's name."""

import time

import pytest

from kvnode.rpc import links
from kvnode.rpc.operations import Op
from kvnode.runtime.system import SystemClock
from kvnode.security.contexts import NodeTlsContexts
from kvnode.services.access import AccessRegistrySync
from kvnode.state.registry import ClusterRegistry
from kvnode.topology.ids import NodeId
from kvnode.views.nodes import NodeAddress
from kvnode.views.rejections import HOST_REPLACED_REASON_SUFFIX, NAME_IN_USE_REASON_SUFFIX
from tests.support.context import context_of
from tests.support.guarded_clock import Unguarded
from tests.support.peers import echo
from tests.support.trusted import CLUSTER, authority, contexts

OLD, NEW = "10.0.0.1", "fd00::1"


def at(name, host, age_s=0.0):
    """Return TLS contexts with a certificate for this host, issued ``age_s`` seconds ago."""
    now_s = time.time() - age_s
    own = authority().issue_credentials("node", CLUSTER, name, [host], now_s=now_s, days=1)
    return NodeTlsContexts(authority().certificate, own)


def replaced(peer, name):
    """Tell a node that another node has moved to the address NEW."""
    news = AccessRegistrySync(
        context_of(transport=peer.transport, clock=Unguarded(SystemClock())), ClusterRegistry()
    )
    news.set_node_address(name, NodeAddress(NEW, 1, 2, 3))
    return news


@pytest.mark.parametrize("name", ["a1", "a3"])
async def test_replaced_host_is_rejected_and_told_the_address_of_its_replacement(
    new_peer, monkeypatch, name
):
    """Node a1 dials a2. Node a3 waits to be dialled, which never happens at its old address."""
    monkeypatch.setattr(links, "WAIT_FOR_PEER_TO_DIAL_S", 0.01)
    a2 = new_peer("a2", tls=contexts("a2"), is_secure=True)
    news = replaced(a2, name)
    address = await a2.listen()
    former = new_peer(name, {a2.name: address}, tls=at(name, OLD, age_s=60), is_secure=True)
    former.transport.dial_all()
    await former.until(lambda: bool(former.requests and former.refusals))

    reason = f"{name} is at {NEW} {HOST_REPLACED_REASON_SUFFIX}"
    assert former.refusals == [("a2", reason)]
    assert former.transport.handshake_failures == {"a2": (reason, "host_replaced")}
    (_, _, message), *_ = former.requests
    assert (message[0], message[3]) == (
        Op.ACCESS,
        [list(one) for one in news._access_registry.page_of_entries()],
    )
    assert news.reconnecting_replaced_hosts == {name: OLD}
    # The rejection is not counted against the replacement.
    assert a2.transport.handshake_failures == {}
    assert not a2.transport.connected(NodeId(name))


async def test_replaced_host_is_rejected_unless_its_certificate_postdates_the_replacement(new_peer):
    """Regression: the two hosts kept displacing each other's connections."""
    a2 = new_peer("a2", tls=contexts("a2"), is_secure=True)
    a2.answer = echo
    address = await a2.listen()
    successor = new_peer("a1", {a2.name: address}, tls=at("a1", NEW), is_secure=True)
    former = new_peer("a1", {a2.name: address}, tls=at("a1", OLD, age_s=60), is_secure=True)
    successor.transport.dial_all()
    await a2.until(lambda: a2.transport.connected(NodeId("a1")))
    link = a2.connection("a1")
    replaced(a2, "a1")
    former.transport.dial_all()
    await former.until(lambda: bool(former.refusals))
    assert a2.connection("a1") is link
    assert await successor.ask("a2", b"x").outcome() == [b"x"]

    # The node is replaced again, back to the first host. This node does not know that yet.
    await successor.transport.close()
    await former.transport.close()
    back = new_peer("a1", {a2.name: address}, tls=at("a1", OLD, age_s=-60), is_secure=True)
    back.transport.dial_all()
    await back.until(lambda: back.transport.connected(a2.name))
    assert not back.refusals


async def test_duplicate_node_process_is_rejected_while_the_first_is_alive(new_peer):
    """Regression: each displaced the other, and both were fenced and rebuilt endlessly."""
    a2 = new_peer("a2", tls=contexts("a2"), is_secure=True)
    address = await a2.listen()
    first, second = (
        new_peer("a1", {a2.name: address}, tls=contexts("a1"), is_secure=True, process=process)
        for process in (b"first", b"second")
    )
    first.transport.dial_all()
    await a2.until(lambda: a2.transport.connected(NodeId("a1")))
    second.transport.dial_all()
    await second.until(lambda: bool(second.refusals))
    assert second.refusals == [("a2", f"a1 {NAME_IN_USE_REASON_SUFFIX}")]
    assert first.transport.connected(a2.name)

    await first.transport.close()
    await second.until(lambda: second.transport.connected(a2.name))
