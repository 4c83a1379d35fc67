"""``Transport`` keeps this process's connections to all peers, and sends requests on them.

Rules
-----
1. There is one connection for each pair of nodes, and from each document service (a *client* here)
   to each node. ``kvnode.rpc.links`` says who makes it, and when it may *rest*.
2. A newer connection of a peer replaces the older one, which is left over from before a restart.
3. A request to a peer that is not connected fails at once. The failure is a value, not an
   exception.
4. There may be a reason not to talk with a peer (``may_talk``). Such a peer is *linked* but not
   *connected*. This node tells it what it must know for that to change (``tell``), and refuses all
   other requests. If a connected peer becomes such a peer, the connection is closed, so no request
   that was under way on it arrives later.
5. The node that answers at a peer's address must prove that it is this peer. A side that is refused
   is told the reason, and both sides report it (``kvnode.rpc.rejections``).
6. In a secure cluster a peer is who its certificate says, and its HELLO must claim the same. A
   document service may have the certificate of anybody in the cluster. A side that has dialled says
   nothing to another node than the one that it looks for. Otherwise that node would take the new
   connection for its link to this one, and close the good one.
7. A host that was lost may come back, although another one has its node's name by now. Then this
   side refuses it, and keeps its link with the successor (``outdated``). If nobody has replaced the
   node, and two processes have its name, the first stays for as long as it gives signs of life.
8. A node or document service that does not support the cluster's format is refused.
"""

import asyncio
import socket
from asyncio.trsock import TransportSocket
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from typing import Final

from kvnode.ports import Clock, Entropy
from kvnode.rpc.connection import Connection, Lost, OnOutcome, Outcome, ResponseStats
from kvnode.rpc.frames import Message, encode_frame
from kvnode.rpc.handshake import (
    CLIENT_PREFIX,
    FEATURES,
    NODE_FEATURES,
    NONCE_BYTES,
    Handshake,
    certificate_mismatch,
)
from kvnode.rpc.links import Dialer, IdlePeers, Waiting
from kvnode.rpc.operations import Fields, Op
from kvnode.rpc.rejections import (
    TAKEN,
    UNKNOWN,
    RecentRejections,
    is_name_rejection,
    outdated_release,
)
from kvnode.rpc.timers import Coalescing
from kvnode.security.contexts import NodeContexts
from kvnode.security.listener import MIXED, NOT_ACCEPTED, SecureServer, permanent_failure_reason
from kvnode.topology.formats import OLDEST_FORMAT
from kvnode.topology.ids import NodeId
from kvnode.topology.rings import Version

DIAL_TIMEOUT_S: Final = 2.0
#: After so much silence the kernel asks whether the other host is there. Firewalls forget a
#: connection that has been silent for some minutes.
KEEP_ALIVE_S: Final = 60
#: How many accepted connections may be without a proven name, or one for each known node if there
#: are more. A peer proves its name at once, but after a restart all may dial at the same time.
UNAUTHENTICATED_MAX: Final = 32

#: Called with a connection, its peer and a request, which must be answered through the connection.
OnRequest = Callable[[Connection, str, Message], None]
OnPeerChange = Callable[[NodeId, bool, str], None]
#: These requests are accepted from every linked peer. Two change what ``may_talk`` says, and what
#: the others tell holds in every region.
_ALWAYS: Final = (Op.STANDING, Op.LAYOUT, Op.ACCESS, Op.FORMAT)
#: How many fields a request has before its own.
_HEADER_FIELDS: Final = 3


class Transport:
    """The connections of one process.

    Args:
        name: This node's id, or ``client/...`` for a document service.
        layouts: Returns the versions of the layouts in use, for each new connection.
        addresses: (host, RPC port) of all nodes. This node may be among them.
        on_request: Called for each request. It must raise ProtocolError for bad fields.
        on_peer_change: Called with (peer, connected, reason). With True it is also called for each
            new connection with a peer that was connected before; after a rest without a reason.
        on_linked: Called with the peer of each new connection and the layouts that it uses, before
            anything else is sent to it.
        may_talk: Returns whether a linked peer may be connected (rule 4).
        on_refused: Called with (peer, reason) after a failed handshake, but not each time. The name
            may be empty, or one that the other side only claims.
        on_silent: Called with a peer that is watched and has said nothing for a while.
        tls: What this process shows to others, and whom it believes; None: links are plain.
        release: What HELLO says on encrypted links; empty on plain ones (``kvnode.rpc.handshake``).
        coalescing: When signs of life are sent and asked for; None: exactly when they are due.
        may_rest: Returns whether others may soon say that a peer is there, so that it need not be
            dialled at once.
        process: Tells this process from others with its name (``kvnode.rpc.handshake``).
    """

    def __init__(
        self,
        *,
        name: str,
        cluster_id: str,
        secret: bytes,
        layouts: Callable[[], Sequence[Version]],
        addresses: Mapping[NodeId, tuple[str, int]],
        clock: Clock,
        entropy: Entropy,
        on_request: OnRequest,
        on_peer_change: OnPeerChange,
        on_linked: Callable[[NodeId, list[Version]], None] = lambda *_: None,
        may_talk: Callable[[NodeId], bool] = lambda _: True,
        on_refused: Callable[[str, str], None] = lambda *_: None,
        on_silent: Callable[[NodeId], None] = lambda _: None,
        tls: NodeContexts | None = None,
        release: str = "",
        coalescing: Coalescing | None = None,
        may_rest: Callable[[NodeId], bool] = lambda _: False,
        process: bytes = b"",
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self.name = name
        self._cluster_id = cluster_id
        self._secret = secret
        self._layouts = layouts
        self._release = release
        self._coalescing = coalescing
        self._addresses = {node: at for node, at in addresses.items() if node != name}
        self.clock = clock
        self.entropy = entropy
        self._on_request = on_request
        self.on_peer_change = on_peer_change
        self._on_linked = on_linked
        self.may_talk = may_talk
        self.may_rest = may_rest
        self._on_refused = on_refused
        self._on_silent = on_silent
        #: Returns why a connection is by the former host of a node, which it may tell (rule 7).
        self.outdated: Callable[[NodeId, Connection], str] = lambda *_: ""
        self._process = process
        self._required_format = OLDEST_FORMAT
        self._tls = tls
        self._refusals = RecentRejections()
        #: The node that this side wanted to reach with a connection.
        self._dialled: dict[Connection, NodeId] = {}
        #: The connection of each linked peer.
        self.links: dict[NodeId, Connection] = {}
        #: The same for connected peers only. Requests go to these.
        self.peers: dict[NodeId, Connection] = {}
        #: Peers whose silence is to be noticed soon.
        self._watched: frozenset[NodeId] = frozenset()
        #: The peer's name for each established connection, also for those of clients.
        self._names: dict[Connection, str] = {}
        #: Every connection that is not closed yet, in the order of their arrival, with an event
        #: that is set when it is closed.
        self._connections: dict[Connection, asyncio.Event] = {}
        #: Accepted connections whose peer has not yet proved its name.
        self._strangers: dict[Connection, None] = {}
        self.dialling, self.resting = Dialer(self), IdlePeers(self)
        self._server: asyncio.Server | SecureServer | None = None
        #: Counts of answered requests, over all connections that there were with a peer.
        self.answered: dict[NodeId, dict[Op, ResponseStats]] = {
            node: {} for node in self._addresses
        }
        #: How many connections ended because the other side broke the protocol.
        self.protocol_errors = 0

    def as_client(self, on_peer_change: OnPeerChange) -> "Transport":
        """Return the connections of a document service to the same nodes, which are yet to dial."""
        return Transport(
            name=CLIENT_PREFIX + self.name,
            cluster_id=self._cluster_id,
            secret=self._secret,
            layouts=self._layouts,
            addresses=self._addresses,
            clock=self.clock,
            entropy=self.entropy,
            on_request=self._on_request,
            on_peer_change=on_peer_change,
            tls=self._tls,
            release=self._release,
        )

    async def listen(self, host: str, port: int) -> None:
        """Accept connections from peers and from clients."""
        if self._tls is None:
            self._server = await self._loop.create_server(self._accept, host, port)
            return
        self._server = SecureServer(
            self._accept,
            self._tls.accept_nodes,
            plaintext_response=encode_frame([[Op.REFUSED, MIXED]]),
            on_refused=lambda address, reason: self._refuse("", f"{reason} ({address})"),
            handshakes_max=self._strangers_max(),
        )
        await self._server.start(host, port)

    def dial_all(self) -> None:
        """Start to keep a connection to each peer (rule 1)."""
        self.dialling.is_on = True
        for node in self._addresses:
            self.dialling.begin(node)

    def add_addresses(
        self, addresses: Mapping[NodeId, tuple[str, int]], *, corrected: bool = False
    ) -> None:
        """Take over the addresses of new nodes.

        No node is ever forgotten, because one that has left its region may still have to be told
        so.

        Args:
            corrected: Whether to replace the addresses of known nodes as well.
        """
        for node, address in addresses.items():
            if corrected and node in self._addresses:
                self._addresses[node] = address
            if node != self.name and node not in self._addresses:
                self._addresses[node] = address
                self.answered[node] = {}
                self.dialling.begin(node)

    @property
    def refused(self) -> dict[str, str]:
        """Why handshakes with nodes fail, by the node's name."""
        # A stranger may claim the name of a node that is linked. And what was said to another host
        # about the name of a peer says nothing of the peer.
        return {
            name: reason
            for name, reason in self._refusals.current(self.clock.monotonic_s()).items()
            if name in self._addresses and name not in self.links
            if not (is_name_rejection(reason) and reason.startswith(f"{name} "))
        }

    def reject_replaced_hosts(self) -> None:
        """Ask ``outdated`` again for all linked peers, and refuse those that it names (rule 7)."""
        for node, link in list(self.links.items()):
            if reason := self.outdated(node, link):
                link.refuse(reason)

    def require_format(self, number: int) -> None:
        """Refuse peers that do not support a format, including the linked ones (rule 8)."""
        self._required_format = number
        for connection, peer in list(self._names.items()):
            self._is_too_old(connection, peer)

    def format_of(self, node: NodeId) -> int | None:
        """Return the newest format that a peer supports; None if it is not linked."""
        link = self.links.get(node)
        return None if link is None else link.handshake.peer_format

    def supports(self, node: NodeId, feature: str) -> bool:
        """Return whether there is a connection to a peer whose handshake named a feature."""
        link = self.peers.get(node)
        return link is not None and feature in link.handshake.peer_features

    def formats(self) -> dict[str, int]:
        """Return the same for every open connection, also those of document services."""
        return {peer: link.handshake.peer_format for link, peer in self._names.items()}

    def connected(self, node: NodeId) -> bool:
        """Return whether ``node`` is there, so that requests to it can be sent."""
        return node in self.peers or node in self.resting

    def linked(self, node: NodeId) -> bool:
        """Return whether there is a connection with ``node``: it is connected and does not rest."""
        return node in self.peers

    def is_persistent(self, node: NodeId) -> bool:
        """Return whether there is a connection with ``node`` that must not rest."""
        return node in self.peers and self.resting.is_persistent(node)

    def connected_peers(self) -> list[NodeId]:
        """Return the peers that are there, so that requests to them can be sent."""
        return [*self.peers, *self.resting]

    def linked_peers(self) -> list[NodeId]:
        """Return the connected peers that do not rest."""
        return list(self.peers)

    def persistent_peers(self) -> list[NodeId]:
        """Return the connected peers whose links must not rest.

        What is sent on a timer to peers of one's choice goes to these, or no link would ever rest.
        """
        return [node for node in self.peers if self.resting.is_persistent(node)]

    @property
    def is_secure(self) -> bool:
        return bool(self._release)

    def watch(self, nodes: Collection[NodeId]) -> None:
        """Notice soon when one of these peers falls silent, and none but these."""
        before, self._watched = self._watched, frozenset(nodes)
        for node in before ^ self._watched:
            if node in self.links:
                self.links[node].watch(node in self._watched)

    def doubt(self, nodes: Iterable[NodeId]) -> None:
        """Close the connections to those of these peers that give no sign of life soon."""
        for node in nodes:
            if node in self.links:
                self.links[node].doubt()

    def request(
        self,
        node: NodeId,
        op: Op,
        deadline_s: float,
        fields: Fields,
        size_bytes: int,
        on_outcome: OnOutcome,
    ) -> None:
        """Send a request (``Connection.request``). It fails at once if ``node`` is not there."""
        connection = self.peers.get(node)
        if connection is None and op in _ALWAYS:
            connection = self.links.get(node)
        if connection is not None:
            connection.request(op, deadline_s, fields, size_bytes, on_outcome)
        elif node in self.resting:
            self.resting.ask(node, Waiting(op, deadline_s, fields, size_bytes, on_outcome))
        else:
            lost = Lost("unreachable", f"{node} is not connected", sent=False)
            self._loop.call_soon(on_outcome, lost)

    def tell(
        self,
        op: Op,
        fields: Fields,
        deadline_s: float,
        *,
        only: NodeId | None = None,
        size_bytes: int = 64,
    ) -> None:
        """Send a request to all linked peers, or to one of them.

        No later message may arrive without this one, so a connection on which it fails is closed.

        Args:
            size_bytes: The approximate size of the fields.
        """
        links = self.links
        told = list(links.values()) if only is None else [links[only]] if only in links else []
        for link in told:
            link.request(op, deadline_s, fields, size_bytes, partial(_close_untold, link))

    def review(self) -> None:
        """Ask ``may_talk`` again for all linked peers, and connect or close them (rule 4)."""
        for node, link in list(self.links.items()):
            connected = self.peers.get(node) is link
            if connected == self.may_talk(node):
                continue
            if connected:
                del self.peers[node]
                self._unlink(node)
                link.close("this node must not talk with its peer now")
                self.on_peer_change(node, False, "an operator's word about a region")
            else:
                self._connect(node, link)
        self.resting.review()

    def see(self, nodes: Collection[NodeId]) -> None:
        """Take over which peers others see, and none but these."""
        if self.dialling.is_on:
            self.resting.see([node for node in nodes if node in self._addresses])

    async def close(self) -> None:
        self.resting.close()
        if self._server is not None:
            self._server.close()
        await self.dialling.close()
        waiting = list(self._connections.items())
        for connection, _ in waiting:
            connection.close("this side stops")
        for _, gone in waiting:
            await gone.wait()

    # What connections tell

    def established(self, connection: Connection, peer: str) -> None:
        """Use a new connection for the requests to ``peer``, unless it must be refused."""
        self._names[connection] = peer
        self._strangers.pop(connection, None)
        if shown := self._other_owner(connection, peer):
            connection.refuse(f"{peer} shows the certificate of {shown}")
            return
        if self._is_too_old(connection, peer) or peer.startswith(CLIENT_PREFIX):
            return
        node = NodeId(peer)
        wanted = self._dialled.get(connection, node)
        if node != wanted:
            connection.refuse(f"{peer} answers where {wanted} is looked for")
            return
        if node not in self._addresses:
            connection.refuse(f"{peer} {UNKNOWN}")
            return
        if self._is_usurped(node, connection):
            return
        self._refusals.forget(peer)
        if connection.is_quiet and self.dialling.dials(node) != (connection in self._dialled):
            self._hear_knock(node, connection)
            return
        connection.answered = self.answered[node]
        older = self.links.get(node)
        self.links[node] = connection
        connection.watch(node in self._watched)
        if connection.socket is not None:
            _keep_alive(connection.socket)
        if older is not None:
            older.close("replaced by a newer connection")
        self._on_linked(node, connection.handshake.peer_layouts)
        if self.may_talk(node):
            self._connect(node, connection)
        elif self.peers.pop(node, None) is not None:
            self.on_peer_change(node, False, "replaced by a newer connection")

    def _is_too_old(self, connection: Connection, peer: str) -> bool:
        """Refuse a peer that does not support the cluster's format; see rule 8."""
        supported = connection.handshake.peer_format
        if supported < self._required_format:
            connection.refuse(outdated_release(peer, supported, self._required_format))
        return supported < self._required_format

    def _is_usurped(self, node: NodeId, connection: Connection) -> bool:
        """Refuse a connection whose name belongs to another host or process; see rule 7."""
        reason, link = self.outdated(node, connection), self.links.get(node)
        if not reason and link is not None:
            processes = {link.handshake.peer_process, connection.handshake.peer_process}
            # Older nodes don't say which process they are.
            if len(processes - {b""}) > 1:
                reason = f"{node} {TAKEN}"
                link.doubt()
        if reason:
            connection.refuse(reason)
        return bool(reason)

    def request_received(self, connection: Connection, message: Message) -> None:
        """Hand a request on, unless the peer is only linked."""
        peer = self._names[connection]
        talks = (
            peer.startswith(CLIENT_PREFIX)
            or self.peers.get(NodeId(peer)) is connection
            or self.resting.serves(connection)
        )
        if message[0] == Op.REST and len(message) == _HEADER_FIELDS:
            self.resting.answer(NodeId(peer), connection, message[1])
        elif talks or message[0] in _ALWAYS:
            self._on_request(connection, peer, message)
        else:
            request_id = message[1] if len(message) > 1 else 0
            connection.fail(request_id, "parted", f"{self.name} does not talk with {peer} now")

    def on_unresponsive(self, connection: Connection) -> None:
        """Report a peer that is watched and says nothing."""
        node = NodeId(self._names[connection])
        if self.peers.get(node) is connection:
            self._on_silent(node)

    def closed(self, connection: Connection, reason: str) -> None:
        """Forget a connection. If this side dialled it, it dials again."""
        self._strangers.pop(connection, None)
        gone = self._connections.pop(connection, None)
        if gone is not None:
            gone.set()
        if reason.startswith("protocol error"):
            self.protocol_errors += 1
        dialled = self._dialled.pop(connection, None)
        peer = self._names.pop(connection, None)
        was_cut_off = reason.startswith(("closed by peer", "connection lost"))
        if dialled and self._tls is not None and was_cut_off and not connection.handshake.claimed:
            # In TLS 1.3 the side that dials learns late, if at all, that it was refused.
            connection.refusal = connection.refusal or NOT_ACCEPTED
        if connection.refusal:
            self._refuse(dialled or peer or connection.handshake.claimed, connection.refusal)
        if peer is not None and self.links.get(NodeId(peer)) is connection:
            self._unlink(NodeId(peer))
        if peer is not None and self.peers.get(NodeId(peer)) is connection:
            del self.peers[NodeId(peer)]
            self.on_peer_change(NodeId(peer), False, reason)

    # inside

    def _unlink(self, node: NodeId) -> None:
        """Forget a link. If the other side must make the next one, wait for that."""
        del self.links[node]
        if not self.dialling.dials(node):
            self.dialling.dial(node)

    def _refuse(self, name: str, reason: str) -> None:
        if self._refusals.note(name, reason, self.clock.monotonic_s()):
            self._on_refused(name, reason)

    def _object_to(self, connection: Connection) -> str:
        """Return why this side must not say who it is; see rule 6."""
        wanted = self._dialled.get(connection)
        shown = self._other_owner(connection, wanted) if wanted else ""
        who = shown.removeprefix("node ")
        return f"{who} answers where {wanted} is looked for" if shown else ""

    def _other_owner(self, connection: Connection, peer: str) -> str:
        """Return whose certificate a peer shows if it is not its own; see rule 6."""
        return (
            certificate_mismatch(connection.certificate, self._cluster_id, peer)
            if self._tls
            else ""
        )

    def _connect(self, node: NodeId, link: Connection) -> None:
        self.peers[node] = link
        if node in self.resting:
            self.on_peer_change(node, True, "")
            self.resting.end(node, link)
        else:
            self.on_peer_change(node, True, "connected")

    def _strangers_max(self) -> int:
        return max(UNAUTHENTICATED_MAX, len(self._addresses))

    def _accept(self) -> Connection:
        """Make the protocol of an accepted connection. If there are too many strangers, end one."""
        if len(self._strangers) >= self._strangers_max():
            oldest = next(iter(self._strangers))
            del self._strangers[oldest]
            oldest.abort("too many connections without a handshake")
        connection = self._new_connection(dialer=False)
        self._strangers[connection] = None
        return connection

    def _hear_knock(self, node: NodeId, knock: Connection) -> None:
        """End a connection that the wrong side has made, and heed what it means."""
        if self.dialling.dials(node):
            self.doubt([node])
            self.resting.need(node)
            self.dialling.dial(node, at_once=self.may_rest(node))
        elif knock.certificate is not None:
            # The other side ends it, and may have to say first that this node was replaced.
            knock.doubt()
            return
        knock.close("it was only a knock")

    def _new_connection(self, *, dialer: bool) -> Connection:
        handshake = Handshake(
            secret=self._secret,
            cluster_id=self._cluster_id,
            name=self.name,
            layouts=self._layouts(),
            dialer=dialer,
            nonce=self.entropy.random_bytes(NONCE_BYTES),
            release=self._release,
            features=features_of(self.name),
            process=self._process,
        )
        connection = Connection(
            self._loop, self.clock, handshake, self, self._object_to, self._coalescing
        )
        self._connections[connection] = asyncio.Event()
        return connection

    async def connect(self, node: NodeId) -> bool:
        """Connect once. Returns when the connection has gone, and whether there was one."""
        host, port = self._addresses[node]
        connection = self._new_connection(dialer=True)
        self._dialled[connection] = node
        gone = self._connections[connection]
        tls = self._tls.dial_nodes if self._tls is not None else None
        try:
            async with asyncio.timeout(DIAL_TIMEOUT_S):
                await self._loop.create_connection(lambda: connection, host, port, ssl=tls)
        except BaseException as error:
            connection.abandon()
            # Otherwise ``close`` would wait for it for ever.
            self._connections.pop(connection, None)
            self._dialled.pop(connection, None)
            if not isinstance(error, OSError | TimeoutError | UnicodeError):
                raise
            if reason := permanent_failure_reason(error):
                self._refuse(node, reason)
            return False
        await gone.wait()
        return True


def features_of(name: str) -> Sequence[str]:
    """Return what a process speaks. Links of a document service have heartbeats."""
    is_client = name.startswith(CLIENT_PREFIX)
    return [one for one in FEATURES if not (is_client and one in NODE_FEATURES)]


def _keep_alive(quiet: TransportSocket) -> None:
    """Have the kernel send something now and then, which costs this process nothing."""
    quiet.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    quiet.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEP_ALIVE_S)


def _close_untold(link: Connection, outcome: Outcome) -> None:
    if isinstance(outcome, Lost):
        link.close(f"its peer could not be told: {outcome.code}")
