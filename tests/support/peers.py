"""Both sides of the RPC on loopback: transports, and a raw socket that sends any bytes."""

import asyncio
import itertools

from kvnode.rpc.connection import RpcFailure
from kvnode.rpc.frames import FRAME_BYTES_MAX, FrameDecoder, encode_frame
from kvnode.rpc.handshake import NONCE_BYTES, Handshake
from kvnode.rpc.operations import Op
from kvnode.rpc.transport import Transport
from kvnode.runtime.system import SystemClock, SystemEntropy
from kvnode.topology.ids import NodeId
from tests.support.trusted import contexts
from tests.support.wire import RAW_MERGE, raw_response

HOST = "127.0.0.1"
SECRET = b"s" * 32
CLUSTER = "0" * 32
LAYOUTS = [("a", 1, b"digest")]
#: Longest wait for what should come at once. Only a failing test ever waits as long.
PATIENCE_S = 20.0

_nonces = itertools.count(1)


class Peer:
    """A transport that records everything it reports to its owner."""

    def __init__(
        self,
        name,
        addresses=None,
        *,
        secret=SECRET,
        layouts=LAYOUTS,
        cluster_id=CLUSTER,
        tls=None,
        is_secure=False,
        process=b"",
        clock=None,
    ):
        self.name = NodeId(name)
        self.requests = []
        #: Changes of connections: (peer, connected, reason).
        self.changes = []
        #: Refused handshakes that were worth a line in the log: (peer, reason).
        self.refusals = []
        #: Handles a request. None: requests wait for the test.
        self.answer = None
        self.layouts = layouts
        self._changed = asyncio.Event()
        self.transport = Transport(
            name=name,
            cluster_id=cluster_id,
            secret=secret,
            layouts=lambda: self.layouts,
            addresses=addresses or {NodeId(f"a{number}"): (HOST, 1) for number in range(1, 6)},
            clock=clock or SystemClock(),
            entropy=SystemEntropy(),
            on_request=self._on_request,
            on_peer_change=self._on_peer_change,
            on_refused=self._on_refused,
            tls=tls,
            is_secure=is_secure,
            release="1.0",
            process=process,
        )

    async def listen(self, port=0):
        """Accept connections. Returns the address."""
        await self.transport.listen(HOST, port)
        assert self.transport._server is not None
        return HOST, self.transport._server.sockets[0].getsockname()[1]

    async def until(self, condition):
        """Wait for a condition that changes when a request arrives or a peer (dis)connects."""
        async with asyncio.timeout(PATIENCE_S):
            while not condition():
                self._changed.clear()
                await self._changed.wait()

    def connection(self, peer):
        return self.transport.usable_links[NodeId(peer)]

    def ask(self, peer, *fields, timeout_s=PATIENCE_S):
        asked = Asked()
        deadline_s = asyncio.get_running_loop().time() + timeout_s
        size_bytes = sum(len(field) for field in fields if isinstance(field, bytes))
        self.transport.request(
            NodeId(peer), RAW_MERGE, deadline_s, list(fields), size_bytes, asked.settle
        )
        return asked

    def _on_request(self, connection, peer, message):
        self.requests.append((connection, peer, message))
        self._changed.set()
        if self.answer is not None:
            self.answer(connection, message)

    def _on_refused(self, peer, reason):
        self.refusals.append((peer, reason))
        self._changed.set()

    def _on_peer_change(self, peer, connected, reason):
        self.changes.append((peer, connected, reason))
        self._changed.set()


class Asked:
    """A request and all its outcomes, of which there must be exactly one."""

    def __init__(self):
        self.outcomes = []
        self._settled = asyncio.Event()

    def settle(self, outcome):
        """Record an outcome. This is an ``ResponseCallback`` callback."""
        self.outcomes.append(outcome)
        self._settled.set()

    async def outcome(self):
        async with asyncio.timeout(PATIENCE_S):
            await self._settled.wait()
        assert len(self.outcomes) == 1
        return self.outcomes[0]

    async def lost(self):
        """Check that the request got no response, and return its (code, sent)."""
        outcome = await self.outcome()
        assert isinstance(outcome, RpcFailure), f"answered: {outcome}"
        return outcome.code, outcome.may_have_executed


def echo(connection, message):
    """Answer with the fields of the request."""
    size_bytes = sum(len(field) for field in message[3:] if isinstance(field, bytes))
    connection.reply(message[1], raw_response(message[3:]), size_bytes)


async def pair(smaller="a1", larger="a2", *, encrypted=False):
    """Two connected peers: the one that connected, and the other one, which echoes requests."""
    acceptor = Peer(larger, tls=contexts(larger) if encrypted else None)
    acceptor.answer = echo
    address = await acceptor.listen()
    tls = contexts(smaller) if encrypted else None
    dialler = Peer(smaller, {acceptor.name: address}, tls=tls)
    dialler.transport.dial_all()
    await dialler.until(lambda: dialler.transport.connected(acceptor.name))
    await acceptor.until(lambda: acceptor.transport.connected(dialler.name))
    return dialler, acceptor


async def eventually(condition):
    """Poll until a condition holds. Use this if no event signals the change."""
    async with asyncio.timeout(PATIENCE_S):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.002)


class RawPeer:
    """A plain socket to a peer's listener, and the messages that arrived on it."""

    def __init__(self, reader, writer):
        self._reader = reader
        self._writer = writer
        self._decoder = FrameDecoder(FRAME_BYTES_MAX)
        self._waiting = []
        #: How many messages each frame held.
        self.frame_sizes = []

    @classmethod
    async def connect(cls, address):
        return cls(*await asyncio.open_connection(*address))

    async def introduce(self, name, *, then=b""):
        """Complete the handshake as ``name``, and send ``then`` directly after it."""
        handshake = handshake_of(name, dialer=True)
        self.send([Op.HELLO, *handshake.hello_fields()])
        hello = await self.message()
        assert hello is not None
        self.send_raw(encode_frame([[Op.PROOF, handshake.receive_hello(hello)]]) + then)
        proof = await self.message()
        assert proof is not None
        handshake.receive_proof(proof)

    def send_raw(self, sent):
        self._writer.write(sent)

    def send(self, *messages):
        self.send_raw(encode_frame(list(messages)))

    async def message(self):
        """The next message; None if the other side has closed."""
        async with asyncio.timeout(PATIENCE_S):
            while not self._waiting:
                batch = self._decoder.next_frame()
                if batch is not None:
                    self.frame_sizes.append(len(batch))
                    self._waiting += batch
                    continue
                try:
                    received = await self._reader.read(65536)
                except ConnectionResetError:
                    return None
                if not received:
                    return None
                self._decoder.feed(received)
        return self._waiting.pop(0)

    async def rest(self):
        messages = []
        while (message := await self.message()) is not None:
            messages.append(message)
        return messages

    async def close(self):
        self._writer.close()
        try:
            await self._writer.wait_closed()
        except ConnectionError:
            return


def handshake_of(name, *, dialer, **changed):
    """One side of a handshake that matches a Peer's, except for what is changed."""
    fields = {"secret": SECRET, "cluster_id": CLUSTER, "layouts": LAYOUTS} | changed
    nonce = next(_nonces).to_bytes(NONCE_BYTES, "big")
    return Handshake(name=name, dialer=dialer, nonce=nonce, **fields)
