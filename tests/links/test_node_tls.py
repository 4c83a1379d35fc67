"""Which peers are rejected on links between nodes, and what each side reports.

The tests use real sockets, on the event loop of a running node and on asyncio's own.
"""

import asyncio
import ssl
import time

import pytest

from kvnode.security import listener
from kvnode.security.contexts import NodeTlsContexts
from kvnode.topology.ids import NodeId
from kvnode.views.rejections import (
    ADVICE_BY_REJECTION,
    HandshakeRejection,
    advice_for_rejection,
    classify_rejection,
)
from tests.support.peers import HOST, RawPeer, echo
from tests.support.trusted import authority, contexts, credentials

OTHER_CLUSTER = "1" * 32
OURS = authority().certificate


@pytest.fixture
def link(new_peer):
    """Make a node dial a2, each with its given TLS contexts. None means no TLS."""

    async def between(first, second, name="a1"):
        acceptor = new_peer("a2", tls=second)
        acceptor.answer = echo
        dialler = new_peer(name, {acceptor.name: await acceptor.listen()}, tls=first)
        dialler.transport.dial_all()
        return dialler, acceptor

    return between


def showing(own, believing=OURS):
    return NodeTlsContexts(believing, own)


EXPIRED = credentials("a1", age_days=2)
FOREIGN = credentials("a1", cluster_id=OTHER_CLUSTER)

#: The TLS contexts of a1 and a2, and what each reports about the other.
REFUSED = {
    "the one that calls has expired": (
        showing(EXPIRED), contexts("a2"),
        listener.OWN_CERTIFICATE_REJECTED_REASON, listener.CERTIFICATE_EXPIRED_REASON,
    ),
    "the one that is called has expired": (
        contexts("a1"), showing(credentials("a2", age_days=2)),
        listener.CERTIFICATE_EXPIRED_REASON, listener.HANDSHAKE_ABORTED_REASON,
    ),
    "another cluster": (
        contexts("a1", cluster_id=OTHER_CLUSTER), contexts("a2"),
        listener.CERTIFICATE_OF_OTHER_CLUSTER, listener.HANDSHAKE_ABORTED_REASON,
    ),
    "another cluster's certificate": (
        showing(FOREIGN), contexts("a2"),
        listener.OWN_CERTIFICATE_REJECTED_REASON, listener.CERTIFICATE_OF_OTHER_CLUSTER,
    ),
    "another node's certificate": (
        contexts("a3"), contexts("a2"),
        "a1 shows the certificate of node a3", "a1 shows the certificate of node a3",
    ),
    "an operator's certificate": (
        contexts("anna", "operator"), contexts("a2"),
        "a1 shows the certificate of operator anna", "a1 shows the certificate of operator anna",
    ),
    "only the one that is called speaks TLS": (
        None, contexts("a2"),
        listener.TLS_PLAINTEXT_MISMATCH_REASON, listener.TLS_PLAINTEXT_MISMATCH_REASON,
    ),
    "only the one that calls speaks TLS": (
        contexts("a1"), None,
        listener.TLS_PLAINTEXT_MISMATCH_REASON, listener.TLS_PLAINTEXT_MISMATCH_REASON,
    ),
}  # fmt: skip


@pytest.mark.parametrize("case", REFUSED)
async def test_both_sides_report_the_cause_of_a_tls_rejection(link, case):
    """Both sides log a cause, and each cause has a remedy."""
    first, second, said_by_first, said_by_second = REFUSED[case]
    dialler, acceptor = await link(first, second)
    await dialler.until(lambda: bool(dialler.refusals))
    await acceptor.until(lambda: bool(acceptor.refusals))

    assert dialler.refusals[0] == ("a2", said_by_first)
    assert acceptor.refusals[0][1].removesuffix(f" ({HOST})") == said_by_second
    assert dialler.transport.handshake_failures == {
        "a2": (said_by_first, classify_rejection(said_by_first))
    }
    assert not acceptor.changes
    assert advice_for_rejection(said_by_first) != ADVICE_BY_REJECTION[HandshakeRejection.OTHER]


async def test_connection_stays_open_if_the_same_peer_is_dialled_again_under_a_wrong_node_id(link):
    """Regression: the node treated the call as a newer link, and closed the working one."""
    dialler, acceptor = await link(contexts("a1"), contexts("a2"))
    await dialler.until(lambda: dialler.transport.connected(NodeId("a2")))
    await acceptor.until(lambda: acceptor.transport.connected(NodeId("a1")))
    good = acceptor.connection("a1")

    dialler.transport.add_addresses({NodeId("a6"): dialler.transport._addresses[NodeId("a2")]})
    await dialler.until(lambda: bool(dialler.refusals))

    assert dialler.refusals == [("a6", "a2 responds at the address of a6")]
    assert acceptor.connection("a1") is good
    assert await dialler.ask("a2", b"x").outcome() == [b"x"]


async def test_node_without_a_certificate_is_rejected(new_peer):
    """The node has only the authority's certificate, which is public."""
    acceptor = new_peer("a2", tls=contexts("a2"))
    context = ssl.create_default_context(cadata=OURS)
    _, writer = await asyncio.open_connection(*await acceptor.listen(), ssl=context)
    await acceptor.until(lambda: bool(acceptor.refusals))
    assert acceptor.refusals == [("", f"{listener.NO_CERTIFICATE_REASON} ({HOST})")]
    writer.transport.abort()


async def test_rpc_client_may_authenticate_with_a_node_service_or_operator_certificate(link):
    """A document service runs with the file of its node, or with one of its own."""
    for number, kind in enumerate(("node", "service", "operator")):
        own = contexts("any", kind)
        client, _ = await link(own, contexts("a2"), f"client/{number}")
        await client.until(lambda client=client: client.transport.connected(NodeId("a2")))
        assert await client.ask("a2", b"x").outcome() == [b"x"]


async def test_stalled_handshakes_are_closed_and_do_not_block_peers(new_peer, monkeypatch):
    """This covers silent peers and partial handshakes.

    Over the limit, the oldest is closed first.
    """
    monkeypatch.setattr(listener, "TLS_HANDSHAKE_TIMEOUT_S", 0.1)
    acceptor = new_peer("a2", tls=contexts("a2"))
    address = await acceptor.listen()
    stalled = [await RawPeer.connect(address) for _ in range(2)]
    stalled[1].send_raw(listener.TLS_FIRST_BYTE)
    for one in stalled:
        assert await one.message() is None
    assert acceptor.refusals == [("", f"{listener.HANDSHAKE_TIMED_OUT_REASON} ({HOST})")], (
        "the same is told once"
    )

    monkeypatch.setattr(listener, "TLS_HANDSHAKE_TIMEOUT_S", 60.0)
    monkeypatch.setattr(listener, "HANDSHAKE_EVICTABLE_AFTER_S", 0.1)
    crowd = [await RawPeer.connect(address) for _ in range(33)]
    assert await crowd[0].message() is None
    dialler = new_peer("a1", {NodeId("a2"): address}, tls=contexts("a1"))
    dialler.transport.dial_all()
    await dialler.until(lambda: dialler.transport.connected(NodeId("a2")))
    for one in [*stalled, *crowd]:
        await one.close()


async def test_renewed_certificate_applies_only_to_new_connections(link):
    """Peers need no notification, and no request is lost."""
    own = showing(credentials("a2"))
    dialler, _ = await link(contexts("a1"), own)
    await dialler.until(lambda: dialler.transport.connected(NodeId("a2")))
    before = dialler.connection("a2")

    renewed = authority().issue_credentials("node", "0" * 32, "a2", [], now_s=time.time(), days=300)
    own.replace_certificates(renewed)

    assert await dialler.ask("a2", b"x").outcome() == [b"x"]
    assert dialler.connection("a2") is before
    shown = before.peer_certificate
    before.abort("a cut")
    await dialler.until(lambda: len(dialler.changes) == 3)
    later = dialler.connection("a2").peer_certificate
    assert shown
    assert later
    assert later["notAfter"] != shown["notAfter"]
