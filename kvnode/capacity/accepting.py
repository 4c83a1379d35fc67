"""``PlainServer`` listens without TLS, and accepts waiting clients in batches.

libuv accepts one connection in each iteration of the event loop. Under load, an iteration can take
a quarter of a second, so a new client would time out behind a few dozen others in the backlog.
"""

import asyncio
import socket
import sys
from collections.abc import Callable

from kvnode.security.listener import ACCEPTS_PER_ITERATION, LISTEN_BACKLOG


class PlainServer:
    """Whenever the event loop accepts a connection, this accepts those that wait behind it.

    Args:
        free_slots: Returns how many more connections may be served. Further ones are left to the
            event loop, so that a batch cannot use up the process's file descriptors.
    """

    def __init__(
        self, new_protocol: Callable[[], asyncio.Protocol], free_slots: Callable[[], int]
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._new_protocol, self._free_slots = new_protocol, free_slots
        self._server: asyncio.Server | None = None
        #: The tasks that create the transports of accepted sockets.
        self._openings: set[asyncio.Task[None]] = set()

    async def start(self, host: str, port: int) -> None:
        """Bind and listen. Raises OSError if an address is not available."""
        self._server = await self._loop.create_server(
            self._on_accept, host, port, backlog=LISTEN_BACKLOG
        )

    @property
    def sockets(self) -> tuple[socket.socket, ...]:
        return () if self._server is None else tuple(self._server.sockets or ())

    def close(self) -> None:
        """Stop listening. Connections that were already accepted are still opened."""
        if self._server is not None:
            self._server.close()

    async def wait_closed(self) -> None:
        await asyncio.gather(*self._openings)
        if self._server is not None:
            await self._server.wait_closed()

    def _on_accept(self) -> asyncio.Protocol:
        # On other systems only ``stele.testing`` runs, whose event loop needs no help.
        for listening in self.sockets if sys.platform == "linux" else ():
            self._accept_waiting(listening)
        return self._new_protocol()

    def _accept_waiting(self, listening: socket.socket) -> None:
        # The connection that the event loop has just accepted needs a slot too.
        count_max = min(ACCEPTS_PER_ITERATION, self._free_slots() - len(self._openings)) - 1
        try:
            # The event loop's wrapper of the socket has no ``accept``.
            with listening.dup() as duplicate:
                for _ in range(count_max):
                    task = self._loop.create_task(self._open(duplicate.accept()[0]))
                    self._openings.add(task)
                    task.add_done_callback(self._openings.discard)
        except OSError:
            # Usually the backlog is empty. The event loop handles other errors at its next accept.
            return

    async def _open(self, stream: socket.socket) -> None:
        try:
            await self._loop.connect_accepted_socket(self._new_protocol, stream)
        except OSError:
            # The client has already reset the connection.
            stream.close()
