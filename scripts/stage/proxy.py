"""A TCP proxy between each pair of nodes, which can block, delay, lose or corrupt traffic.

``lossy_proxy`` puts the same proxy between clients and one server. Faults that need to understand
HTTP are in ``tests/clients/proxy.py``.

Rules
-----
1. A link is one direction between two nodes. A connection uses two links, whichever node opened it.
   Each link has its own list of impairments, which other threads may change.
2. As with TCP, bytes on a blocked link are delayed, not lost. They are delivered when the link
   recovers, if the connection is still open. The same holds for EOF.
3. A lost packet is retransmitted, so it holds back its link for a timeout that doubles with each
   further loss.
4. The proxies are transparent: each node's cluster file lists them as the ports of its peers.
"""

import asyncio
import contextlib
import random
import socket
import struct
import threading
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Final

import msgspec

_CHUNK_BYTES: Final = 64 * 1024
#: How often a blocked link checks whether it has recovered.
_POLL_S: Final = 0.02
_CALL_TIMEOUT_S: Final = 60.0
#: The shortest retransmission timeout of Linux.
_RETRANSMIT_S: Final = 0.2
#: Proxy ports are below the kernel's ephemeral range.
_PORTS: Final = range(12_000, 19_000)
#: SO_LINGER with a zero timeout, so that closing sends a reset.
_RESET: Final = struct.pack("ii", 1, 0)

Address = tuple[str, int]


class Impairment(msgspec.Struct, frozen=True, kw_only=True):
    """A fault of a link: it blocks, delays, loses or corrupts the traffic."""

    blocks: bool = False
    #: The delay of each chunk, which also limits the throughput.
    delay_s: float = 0.0
    #: The share of chunks in which one bit is flipped.
    corrupt_share: float = 0.0
    #: The share of transmissions that are lost (rule 3).
    loss_share: float = 0.0


class Link:
    """One direction between two nodes."""

    def __init__(self, source: str, target: str, rng: random.Random) -> None:
        self.source, self.target = source, target
        self._rng = rng
        self.impairments: list[Impairment] = []
        #: The number of chunks that were changed.
        self.flipped = 0
        #: Selects the chunks whose reply is lost, as when the target crashes after a request.
        self.loses_reply: Callable[[bytes], bool] = lambda _: False
        self.lost_replies = 0

    async def forward(
        self,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        admits: Callable[[bytes], bool],
    ) -> None:
        """Forward bytes in order, with the link's impairments, until EOF or a rejected chunk."""
        chunk = b"not empty"
        while chunk:
            try:
                chunk = await reader.read(_CHUNK_BYTES)
            except OSError:
                # A reset is treated as EOF.
                chunk = b""
            if chunk and not admits(chunk):
                break
            if delay_s := sum(item.delay_s for item in self.impairments):
                await asyncio.sleep(delay_s)
            timeout_s = _RETRANSMIT_S
            while self._is_lost():
                await asyncio.sleep(timeout_s)
                timeout_s *= 2
            while any(item.blocks for item in self.impairments):  # noqa: ASYNC110 (threads change it)
                await asyncio.sleep(_POLL_S)
            if chunk and not writer.is_closing():
                # If the write fails, the opposite direction sees the error and closes the
                # connection.
                with contextlib.suppress(OSError):
                    writer.write(self._maybe_corrupt(chunk))
                    await writer.drain()
        writer.close()

    def _is_lost(self) -> bool:
        shares = [item.loss_share for item in self.impairments if item.loss_share]
        return any(self._rng.random() < share for share in shares)

    def _maybe_corrupt(self, chunk: bytes) -> bytes:
        """Return a chunk, with one bit flipped if a corrupting impairment selects it."""
        if not any(
            self._rng.random() < item.corrupt_share
            for item in self.impairments
            if item.corrupt_share
        ):
            return chunk
        self.flipped += 1
        changed = bytearray(chunk)
        changed[self._rng.randrange(len(changed))] ^= 1 << self._rng.randrange(8)
        return bytes(changed)


class Network:
    """The proxies and links between all pairs of nodes.

    Args:
        addresses: Where each node listens.
        seed: The seed for the choice of ports and of corrupted bits.
        host: Where proxies listen.
    """

    def __init__(
        self, addresses: Mapping[str, Address], seed: str, host: str = "127.0.0.1"
    ) -> None:
        self._addresses = addresses
        self._host = host
        # Each port is tried once. The random order keeps two networks from trying the same ones.
        self._free_ports = iter(random.Random(seed).sample(_PORTS, len(_PORTS)))
        self.links = {
            (source, target): Link(source, target, random.Random(f"{seed}/{source}>{target}"))
            for source in addresses
            for target in addresses
            if source != target
        }
        #: The proxy's port, by the node that connects and the node that it connects to.
        self.ports: dict[tuple[str, str], int] = {}
        self._servers: list[asyncio.Server] = []
        #: The sockets of open connections, with the two nodes that they connect.
        self._open: dict[asyncio.StreamWriter, set[str]] = {}
        self._tasks: dict[asyncio.Task[None], None] = {}

    async def open(self, *only: tuple[str, str]) -> None:
        """Listen for the connections of all pairs of nodes, or only for those of some."""
        for source, target in only or self.links:
            await self._serve(source, target)

    async def close(self) -> None:
        for server in self._servers:
            server.close()
        for task in list(self._tasks):
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def links_crossing(self, nodes: Collection[str]) -> list[Link]:
        """Return the links between these nodes and all others, in both directions."""
        return [
            link for link in self.links.values() if (link.source in nodes) != (link.target in nodes)
        ]

    async def reset(self, *nodes: str) -> None:
        """Reset all open connections between two nodes."""
        for writer, ends in list(self._open.items()):
            if ends == {*nodes}:
                _abort(writer)

    async def _serve(self, source: str, target: str) -> None:
        async def on_connection(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            task = asyncio.current_task()
            assert task is not None
            self._tasks[task] = None
            try:
                await self._connect(source, target, reader, writer)
            except asyncio.CancelledError:
                # The network is being closed. Streams would log the cancellation.
                _abort(writer)
            finally:
                del self._tasks[task]

        for port in self._free_ports:
            with contextlib.suppress(OSError):
                self._servers.append(await asyncio.start_server(on_connection, self._host, port))
                self.ports[source, target] = port
                return
        raise OSError("no port is free for a proxy")

    async def _connect(
        self,
        source: str,
        target: str,
        client_reader: asyncio.StreamReader,
        client_writer: asyncio.StreamWriter,
    ) -> None:
        try:
            server_reader, server_writer = await asyncio.open_connection(*self._addresses[target])
        except OSError:
            _abort(client_writer)
            return
        self._open[client_writer] = self._open[server_writer] = {source, target}
        outbound, inbound = self.links[source, target], self.links[target, source]
        is_losing = False

        def admits_request(chunk: bytes) -> bool:
            nonlocal is_losing
            is_losing |= outbound.loses_reply(chunk)
            return True

        def admits_reply(_: bytes) -> bool:
            outbound.lost_replies += is_losing
            return not is_losing

        try:
            await asyncio.gather(
                outbound.forward(client_reader, server_writer, admits_request),
                inbound.forward(server_reader, client_writer, admits_reply),
            )
        finally:
            for writer in (client_writer, server_writer):
                del self._open[writer]
                _abort(writer)


@contextlib.contextmanager
def lossy_proxy(port: int, loses_reply: Callable[[bytes], bool]) -> Iterator[tuple[int, Link]]:
    """Run a proxy to a port on loopback in a thread. Yield its own port, and its link."""
    pair = "client", "server"
    network = Network(dict.fromkeys(pair, ("127.0.0.1", port)), seed=f"{port}")
    network.links[pair].loses_reply = loses_reply
    with contextlib.closing(asyncio.new_event_loop()) as loop:
        thread = threading.Thread(target=loop.run_forever, daemon=True)
        thread.start()
        try:
            asyncio.run_coroutine_threadsafe(network.open(pair), loop).result(_CALL_TIMEOUT_S)
            yield network.ports[pair], network.links[pair]
        finally:
            asyncio.run_coroutine_threadsafe(network.close(), loop).result(_CALL_TIMEOUT_S)
            loop.call_soon_threadsafe(loop.stop)
            thread.join()


def _abort(writer: asyncio.StreamWriter) -> None:
    sock = writer.get_extra_info("socket")
    if sock is not None:
        with contextlib.suppress(OSError):
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
    writer.transport.abort()
