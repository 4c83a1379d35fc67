"""``ClientSocket`` writes to a client and closes the connection, with or without TLS."""

import asyncio
from typing import Final, cast

#: A TLS transport's write buffer size omits the data that it has already encrypted and passed on. A
#: large response is therefore written in chunks of this size. If the client reads slowly, most
#: chunks then stay in the buffer that is measured.
_TLS_WRITE_CHUNK_BYTES: Final = 64 * 1024


class ClientSocket(asyncio.Protocol):
    """The base class of the connections of all client protocols."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        #: None before the connection is open, and after it is closed.
        self.transport: asyncio.Transport | None = None
        self._uses_tls = False
        #: Whether the socket's send buffer is full, because the client is not reading.
        self.writing_paused = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Store the transport. Both asyncio and uvloop have already set TCP_NODELAY on it."""
        self.transport = cast("asyncio.Transport", transport)
        self._uses_tls = not self.transport.can_write_eof()
        if self._uses_tls:
            self.transport.set_write_buffer_limits(high=_TLS_WRITE_CHUNK_BYTES)

    def connection_lost(self, exc: BaseException | None) -> None:  # noqa: ARG002 (asyncio's)
        self.transport = None

    # Flow control callbacks

    def pause_writing(self) -> None:
        self.writing_paused = True

    def resume_writing(self) -> None:
        self.writing_paused = False

    # Writing and closing

    def _write(self, head: bytes, body: bytes) -> None:
        if self.transport is None or self.transport.is_closing():
            return
        if self._uses_tls and len(body) > _TLS_WRITE_CHUNK_BYTES:
            self.transport.write(head)
            for offset in range(0, len(body), _TLS_WRITE_CHUNK_BYTES):
                self.transport.write(body[offset : offset + _TLS_WRITE_CHUNK_BYTES])
        else:
            self.transport.write(head + body)

    def _close_write_side(self, transport: asyncio.Transport) -> None:
        if self._uses_tls:
            transport.close()
            return
        try:
            transport.write_eof()
        except OSError:
            # The client has reset the connection, and asyncio has not noticed yet.
            transport.abort()

    def close_now(self) -> None:
        """Close at once, without waiting for the client to close its side."""
        if self.transport is not None and self._uses_tls and self.transport.is_closing():
            # The transport is waiting for the client's TLS close_notify.
            self.transport.abort()
        elif self.transport is not None:
            self.transport.close()

    def _abort(self) -> None:
        if self.transport is not None:
            self.transport.abort()
