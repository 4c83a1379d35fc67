"""``ClientSocket`` writes to a client and closes the connection, with or without TLS."""

import asyncio
from typing import Final, cast

#: An encrypted connection doesn't count what it has handed to the socket. So a long answer is
#: written in parts of this size, and most of it is counted if the client reads slowly.
_WRITE_BYTES: Final = 64 * 1024


class ClientSocket(asyncio.Protocol):
    """The base class of the connections of all client protocols."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        #: None before the connection is open, and after it is closed.
        self.transport: asyncio.Transport | None = None
        self._encrypted = False
        #: Whether the socket takes no more data, because the client does not read.
        self.writing_paused = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Keep the transport. Both event loops have set TCP_NODELAY already."""
        self.transport = cast("asyncio.Transport", transport)
        self._encrypted = not self.transport.can_write_eof()
        if self._encrypted:
            self.transport.set_write_buffer_limits(high=_WRITE_BYTES)

    def connection_lost(self, exc: BaseException | None) -> None:  # noqa: ARG002 (asyncio's)
        self.transport = None

    # Methods that the transport calls if the client reads slowly.

    def pause_writing(self) -> None:
        self.writing_paused = True

    def resume_writing(self) -> None:
        self.writing_paused = False

    # Methods that write, and that end the connection.

    def _write(self, head: bytes, body: bytes) -> None:
        if self.transport is None or self.transport.is_closing():
            return
        if self._encrypted and len(body) > _WRITE_BYTES:
            self.transport.write(head)
            for at in range(0, len(body), _WRITE_BYTES):
                self.transport.write(body[at : at + _WRITE_BYTES])
        else:
            self.transport.write(head + body)

    def _end_output(self, transport: asyncio.Transport) -> None:
        if self._encrypted:
            transport.close()
            return
        try:
            transport.write_eof()
        except OSError:
            # The client has reset the connection, and asyncio has not noticed yet.
            transport.abort()

    def close_now(self) -> None:
        """Close at once, without waiting for the client to close its side."""
        if self.transport is not None and self._encrypted and self.transport.is_closing():
            # It waits for the client, which TLS asks to confirm the end.
            self.transport.abort()
        elif self.transport is not None:
            self.transport.close()

    def _abort(self) -> None:
        if self.transport is not None:
            self.transport.abort()
