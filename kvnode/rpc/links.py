"""Decides when a process dials (connects to) its peers, and when it closes unused connections.

A *link* is an open connection to a peer. Closing unused links saves a node in a large cluster from
holding a link to every other node.

Dialling
--------
1. In each pair of nodes, the node with the smaller id dials, and redials with backoff. A document
   service dials every node and is never dialled.
2. The node with the larger id waits to be dialled. If it waits too long, it sends a *dial-back
   request*: it opens a connection only to ask the peer to dial. The peer then probes its existing
   link, which may be dead, and opens a new one without finishing its backoff.
3. Some peers need no link as long as other nodes report that they are up (rule 5). Such a peer is
   dialled after a delay and with a longer backoff, unless a request is waiting for it.
4. All delays have jitter, so that nodes that lost the same peer do not redial it simultaneously.

Idle peers
----------
5. A peer is *idle* if its link is closed but other nodes report that it is up
   (``kvnode.services.membership.gossip``). An idle peer still counts as connected.
6. A request to an idle peer is queued until a link opens. It waits for at most RECONNECT_TIMEOUT_S,
   and never past its deadline. If no link opens, the peer counts as disconnected.
7. When a link has been unused for IDLE_CLOSE_AFTER_S, the dialling node proposes to close it. The
   other node agrees unless it has requests in flight or needs the link. After proposing or
   agreeing, a node queues new requests as in rule 6. So no request is sent on a closing link.
8. The queue of requests for an idle peer is limited in number and in bytes.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator
from functools import partial
from typing import Any, Final, Protocol

import msgspec

from kvnode.rpc.connection import UNSENT_BYTES_MAX, Connection, ResponseCallback, RpcFailure
from kvnode.rpc.handshake import CLIENT_NAME_PREFIX
from kvnode.rpc.operations import Op
from kvnode.rpc.response_types import RestResponse
from kvnode.rpc.schema import Empty, Operation
from kvnode.rpc.timers import DeadlineEntry, DeadlineTracker
from kvnode.runtime.ports import Clock, Entropy
from kvnode.topology.ids import NodeId
from kvnode.tracing import CURRENT_SPAN

DIAL_BACKOFF_MIN_S: Final = 0.05
DIAL_BACKOFF_MAX_S: Final = 2.0
#: The longest backoff for a port that is being watched. Several dials fit into the time for which a
#: refusal counts (``kvnode.services.repair.lease_holder``, rule 4).
_WATCHED_PORT_BACKOFF_S: Final = 0.2
#: How long a node waits to be dialled before it asks the peer to dial (rule 2).
WAIT_FOR_PEER_TO_DIAL_S: Final = 2.0
#: The maximum delay between two requests that ask a peer to dial this node.
DIAL_BACK_REQUEST_INTERVAL_MAX_S: Final = 8.0
#: The delay before dialling a peer whose link may be unnecessary. If other nodes report the peer as
#: up in this time, it is not dialled.
OPTIONAL_LINK_DIAL_DELAY_S: Final = 5.0
#: The maximum delay between attempts to dial a peer whose link may be unnecessary.
IDLE_PEER_BACKOFF_MAX_S: Final = 30.0
#: The time limit for reconnecting to an idle peer.
RECONNECT_TIMEOUT_S: Final = 3.0
QUEUED_REQUESTS_MAX: Final = 1024
#: A link may be closed after this long without a message. Leases are renewed more often than this,
#: so the links that carry the renewals stay open.
IDLE_CLOSE_AFTER_S: Final = 90.0
#: The interval between checks for idle links.
IDLE_CHECK_INTERVAL_S: Final = 15.0
#: How long a peer has to respond to a proposal to close an idle link.
_IDLE_CLOSE_TIMEOUT_S: Final = 5.0
#: The delay between dials when connecting to all idle peers.
_DELAY_BETWEEN_DIALS_S: Final = 0.01
#: The minimum interval between checks of the deadlines of queued requests.
_DEADLINE_CHECK_INTERVAL_MIN_S: Final = 0.05


class LinkTransport(Protocol):
    """The part of ``kvnode.rpc.transport.Transport`` that ``Dialer`` and ``IdlePeers`` use."""

    name: str
    clock: Clock
    entropy: Entropy
    links: dict[NodeId, Connection]
    usable_links: dict[NodeId, Connection]
    dialer: Dialer
    idle_peers: IdlePeers
    may_communicate: Callable[[NodeId], bool]
    may_defer_dialling: Callable[[NodeId], bool]
    on_peer_change: Callable[[NodeId, bool, str], None]

    async def connect(self, node: NodeId) -> bool:
        """Dial a node once, and wait until the connection has closed.

        Returns whether a connection was made.
        """


class Dialer:
    """Dials each peer that needs a link, and retries with backoff."""

    def __init__(self, transport: LinkTransport) -> None:
        self._loop = asyncio.get_running_loop()
        self._transport, self._links = transport, transport.links
        self._dial_tasks: dict[NodeId, asyncio.Task[None]] = {}
        #: The peers whose task is sleeping until its next attempt.
        self._peers_in_backoff: dict[NodeId, None] = {}
        #: Whether dialling is enabled, which it is from start-up until shutdown.
        self.is_enabled = False
        #: Returns whether this node relies on a peer's port continuing to refuse connections.
        self.is_watching_port: Callable[[NodeId], bool] = lambda _: False

    def is_dialer_for(self, node: NodeId) -> bool:
        """Return whether this process is responsible for dialling ``node``.

        Of two nodes, the node with the smaller id dials. A document service dials every node.
        """
        return self._transport.name.startswith(CLIENT_NAME_PREFIX) or self._transport.name < node

    def sort_in_dial_order(self, nodes: Iterable[NodeId]) -> list[NodeId]:
        """Sort nodes by id, starting after this process's own id and wrapping around.

        Each process thus dials in a different order, and no node is dialled by all of them at once.
        """
        return sorted(nodes, key=lambda node: (node < self._transport.name, node))

    def schedule_dial(self, node: NodeId) -> None:
        """Start dialling a peer.

        If other nodes may soon report the peer as up, wait first, because no link may be needed
        then (module rule 3).
        """
        if self._transport.may_defer_dialling(node):
            pause_s = self._transport.entropy.uniform(1.0, 2.0) * OPTIONAL_LINK_DIAL_DELAY_S
            self._loop.call_later(pause_s, self.dial, node)
        else:
            self.dial(node)

    def dial(self, node: NodeId, *, at_once: bool = False) -> None:
        """Keep trying to connect to a peer for as long as a link is needed.

        Args:
            at_once: Skip the current backoff delay.
        """
        needs_link = self._transport.idle_peers.needs_link(node)
        if not self.is_enabled or node in self._links or not needs_link:
            return
        task = self._dial_tasks.get(node)
        if task is not None and not task.done():
            if not (at_once and node in self._peers_in_backoff):
                return
            task.cancel()
        attempts = (
            self._dial_with_backoff(node)
            if self.is_dialer_for(node)
            else self._wait_for_peer_to_dial(node, at_once)
        )
        self._dial_tasks[node] = self._loop.create_task(attempts, name=f"dial {node}")

    async def close(self) -> None:
        self.is_enabled = False
        for task in self._dial_tasks.values():
            task.cancel()
        await asyncio.gather(*self._dial_tasks.values(), return_exceptions=True)

    async def _dial_with_backoff(self, node: NodeId) -> None:
        # The link outlives the request for which it is opened.
        CURRENT_SPAN.set(None)
        backoff_s = DIAL_BACKOFF_MIN_S
        may_go_idle = self._transport.may_defer_dialling(node)
        backoff_max_s = IDLE_PEER_BACKOFF_MAX_S if may_go_idle else DIAL_BACKOFF_MAX_S
        while self._transport.idle_peers.needs_link(node):
            dialled_s = self._transport.clock.monotonic_s()
            connected = await self._transport.connect(node)
            if connected and self._transport.clock.monotonic_s() - dialled_s > DIAL_BACKOFF_MAX_S:
                # The connection was healthy. Redial soon, so that a restart is noticed immediately.
                backoff_s = DIAL_BACKOFF_MIN_S
            await self._back_off(node, self._transport.entropy.uniform(backoff_s / 2, backoff_s))
            backoff_s = min(backoff_max_s, backoff_s * 2)

    async def _wait_for_peer_to_dial(self, node: NodeId, at_once: bool) -> None:
        """Wait for ``node`` to dial this process, and periodically ask it to do so."""
        CURRENT_SPAN.set(None)
        pause_s = WAIT_FOR_PEER_TO_DIAL_S
        while self._transport.idle_peers.needs_link(node):
            if not at_once:
                random_s = self._transport.entropy.uniform(pause_s / 2, pause_s)
                await self._back_off(node, random_s + pause_s / 2)
            at_once = False
            if node in self._links:
                return
            await self._transport.connect(node)
            pause_s = min(DIAL_BACK_REQUEST_INTERVAL_MAX_S, pause_s * 2)

    async def _back_off(self, node: NodeId, pause_s: float) -> None:
        if self.is_watching_port(node):
            pause_s = min(pause_s, _WATCHED_PORT_BACKOFF_S)
        self._peers_in_backoff[node] = None
        try:
            await asyncio.sleep(pause_s)
        finally:
            self._peers_in_backoff.pop(node, None)


class QueuedRequest(msgspec.Struct):
    """A request that is queued for a connection. Implements ``kvnode.rpc.timers.DeadlineEntry``."""

    op: Operation[Any, Any]
    deadline_s: float
    request: msgspec.Struct
    size_bytes: int
    on_outcome: ResponseCallback[Any]

    def expire(self) -> None:
        self.on_outcome(
            RpcFailure("unreachable", "timed out waiting for a connection", may_have_executed=False)
        )


class IdlePeers:
    """Tracks the peers that are up but have no open connection, and queues requests for them."""

    def __init__(self, transport: LinkTransport) -> None:
        self._loop = asyncio.get_running_loop()
        self._transport, self._links = transport, transport.links
        #: The peers that count as connected although they have no usable link.
        self._idle_peers: dict[NodeId, None] = {}
        self._peers_reported_up: frozenset[NodeId] = frozenset()
        self._persistent_peers: frozenset[NodeId] = frozenset()
        #: For each idle peer that is being reconnected, its queued requests and its timeout.
        self._pending_reconnects: dict[
            NodeId, tuple[DeadlineTracker[DeadlineEntry], asyncio.TimerHandle]
        ] = {}
        #: The total size of each peer's queued requests.
        self._queued_bytes: Counter[NodeId] = Counter()
        #: The connections that this node has proposed to close. They are served until they close.
        self._closing_links: dict[Connection, None] = {}
        self._idle_check_timer: asyncio.TimerHandle | None = None

    def __contains__(self, peer: NodeId) -> bool:
        return peer in self._idle_peers

    def __iter__(self) -> Iterator[NodeId]:
        return iter(self._idle_peers)

    def is_link_closing(self, link: Connection) -> bool:
        """Return whether this node has proposed to close a link.

        Requests that arrive on such a link are still served.
        """
        return link in self._closing_links

    # Tracking idle peers

    def set_peers_reported_up(self, nodes: Collection[NodeId]) -> None:
        """Replace the set of peers that other nodes report as up."""
        before, self._peers_reported_up = self._peers_reported_up, frozenset(nodes)
        for node in sorted(
            self._peers_reported_up - before - self._links.keys() - self._idle_peers.keys()
        ):
            if self._transport.may_communicate(node):
                self._idle_peers[node] = None
                self._transport.on_peer_change(node, True, "other nodes report it as up")
        for node in sorted(before - self._peers_reported_up):
            if node in self._idle_peers:
                self._disconnect(node, "other nodes report it as down")
        if self._peers_reported_up and self._idle_check_timer is None:
            self._idle_check_timer = self._loop.call_later(
                IDLE_CHECK_INTERVAL_S, self._close_idle_links
            )

    def set_persistent_peers(self, nodes: Iterable[NodeId]) -> None:
        """Replace the set of peers whose links must stay open."""
        self._persistent_peers = frozenset(nodes)
        for node in sorted(self._persistent_peers.intersection(self._idle_peers)):
            self.reconnect(node)

    def reconnect_all(self) -> None:
        """Reconnect to all idle peers in quick succession, so that each can be sent a message."""
        for index, node in enumerate(self._transport.dialer.sort_in_dial_order(self._idle_peers)):
            self._loop.call_later(index * _DELAY_BETWEEN_DIALS_S, self.reconnect, node)

    def disconnect_banned_peers(self) -> None:
        """Mark idle peers as disconnected if ``may_communicate`` now bans them."""
        for node in list(self._idle_peers):
            # On a new link, the two nodes may still exchange the state that permits communication.
            if node not in self._links and not self._transport.may_communicate(node):
                self._disconnect(node, "an operator changed a region's state")

    def _disconnect(self, node: NodeId, reason: str) -> None:
        self.unmark_idle_and_flush_requests(node, None)
        self._transport.on_peer_change(node, False, reason)
        self._transport.dialer.schedule_dial(node)

    # Requests

    def needs_link(self, peer: NodeId) -> bool:
        """Return whether a peer needs an open connection.

        An idle peer needs one only while it is being reconnected, for example for a queued request.
        """
        return peer not in self._idle_peers or peer in self._pending_reconnects

    def reconnect(self, peer: NodeId) -> None:
        """Start reconnecting to an idle peer."""
        if peer in self._idle_peers and peer not in self._pending_reconnects:
            self._pending_reconnects[peer] = (
                DeadlineTracker(self._loop, self._transport.clock, _DEADLINE_CHECK_INTERVAL_MIN_S),
                self._loop.call_later(RECONNECT_TIMEOUT_S, self._on_reconnect_timeout, peer),
            )
            self._transport.dialer.dial(peer, at_once=True)

    def enqueue(self, peer: NodeId, request: QueuedRequest) -> None:
        """Queue a request for an idle peer, and reconnect to it."""
        self.reconnect(peer)
        waiting, _ = self._pending_reconnects[peer]
        if len(waiting) >= QUEUED_REQUESTS_MAX or self._queued_bytes[peer] > UNSENT_BYTES_MAX:
            lost = RpcFailure(
                "overloaded",
                "too many requests are queued for a connection",
                may_have_executed=False,
            )
            self._loop.call_soon(request.on_outcome, lost)
        else:
            waiting.add(request)
            self._queued_bytes[peer] += request.size_bytes

    def unmark_idle_and_flush_requests(self, peer: NodeId, link: Connection | None) -> None:
        """Stop treating a peer as idle, and send or fail its queued requests.

        Args:
            link: The connection on which to send the queued requests. If None, they fail.
        """
        self._idle_peers.pop(peer, None)
        if peer not in self._pending_reconnects:
            return
        waiting, timer = self._pending_reconnects.pop(peer)
        timer.cancel()
        del self._queued_bytes[peer]
        for entry in waiting.pop_all():
            assert isinstance(entry, QueuedRequest)
            if link is None:
                self._loop.call_soon(entry.expire)
            else:
                link.request(*msgspec.structs.astuple(entry))

    def _on_reconnect_timeout(self, peer: NodeId) -> None:
        self.unmark_idle_and_flush_requests(peer, None)
        self._transport.on_peer_change(peer, False, "reconnecting to the idle peer timed out")
        self._transport.dialer.dial(peer)

    def close(self) -> None:
        if self._idle_check_timer is not None:
            self._idle_check_timer.cancel()
        for node in list(self._idle_peers):
            self.unmark_idle_and_flush_requests(node, None)

    # Closing idle links (rule 7)

    def must_keep_link_open(self, node: NodeId) -> bool:
        """Return whether the link to ``node`` must stay open even when it is unused."""
        return node not in self._peers_reported_up or node in self._persistent_peers

    def _may_close(self, node: NodeId, link: Connection) -> bool:
        """Return whether a link has no requests in flight, and is not required to stay open."""
        return not (self.must_keep_link_open(node) or link.in_flight_count)

    def _close_idle_links(self) -> None:
        """Propose to close each link that has been unused for IDLE_CLOSE_AFTER_S."""
        self._idle_check_timer = self._loop.call_later(
            IDLE_CHECK_INTERVAL_S, self._close_idle_links
        )
        now_s = self._transport.clock.monotonic_s()
        for node, link in list(self._transport.usable_links.items()):
            is_unused = (
                now_s - max(link.last_received_at_s, link.last_sent_at_s) >= IDLE_CLOSE_AFTER_S
            )
            if (
                is_unused
                and self._transport.dialer.is_dialer_for(node)
                and self._may_close(node, link)
            ):
                self.mark_idle(node)
                self._closing_links[link] = None
                on_response = partial(self._on_idle_close_response, node, link)
                link.request(Op.REST, now_s + _IDLE_CLOSE_TIMEOUT_S, Empty(), 0, on_response)

    def mark_idle(self, node: NodeId) -> None:
        """Stop using the link to ``node``, and queue its requests instead."""
        del self._transport.usable_links[node], self._links[node]
        self._idle_peers[node] = None

    def _on_idle_close_response(
        self, node: NodeId, link: Connection, outcome: RestResponse | RpcFailure
    ) -> None:
        """Close an idle link if the peer agreed to that, or resume using it if it declined."""
        self._closing_links.pop(link, None)
        has_declined = isinstance(outcome, RestResponse) and not outcome.may_close
        if has_declined and node in self._idle_peers and node not in self._links:
            self._links[node] = self._transport.usable_links[node] = link
            self.unmark_idle_and_flush_requests(node, link)
        else:
            link.close("the link is idle")

    def handle_close_proposal(self, node: NodeId, link: Connection, request_id: int) -> None:
        """Respond to a peer's proposal to close a link. If this node agrees, the peer closes it."""
        closes = self._transport.usable_links.get(node) is link and self._may_close(node, link)
        if closes:
            self.mark_idle(node)
        link.reply(request_id, RestResponse(closes), 0)
