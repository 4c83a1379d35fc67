"""``Body`` buffers the body of a request while it arrives."""

import asyncio
from typing import Final

from docservice.http.server.flow import Flow
from docservice.http.server.messages import RequestRefused

#: Reading from the socket pauses when this many bytes are buffered before the application asks.
_UNREAD_BYTES: Final = 128 * 1024


class Body:
    """Implements ``docservice.http.server.messages.ArrivingBody``."""

    __slots__ = (
        "_buffer",
        "_failure",
        "_flow",
        "_room",
        "_waiting",
        "awaits_continue",
        "is_complete",
        "length",
    )

    def __init__(self, flow: Flow, length: int | None, *, awaits_continue: bool = False) -> None:
        self.length = length
        self.awaits_continue = awaits_continue
        self.is_complete = False
        self._flow = flow
        self._buffer = bytearray()
        self._room = _UNREAD_BYTES
        self._failure: Exception | None = None
        self._waiting: asyncio.Future[None] | None = None

    async def read(self, bytes_max: int) -> bytes:
        """Return the complete body. Raises RequestRefused or ClientGone.

        A body is rejected as soon as it exceeds ``bytes_max``, without waiting for the rest.
        """
        if not self.is_complete and len(self._buffer) <= bytes_max:
            self._room = bytes_max
            self._flow.release_body()
            if self._failure is None:
                self._waiting = self._flow.loop.create_future()
                await self._waiting
        if self._failure is not None:
            raise self._failure
        if len(self._buffer) > bytes_max:
            raise RequestRefused("body-too-large")
        return bytes(self._buffer)

    def add(self, data: bytes) -> None:
        self._buffer += data
        if len(self._buffer) > self._room:
            self._flow.hold_body()
            self._wake()

    def finish(self) -> None:
        self.is_complete = True
        self._flow.release_body()
        self._wake()

    def fail(self, failure: Exception) -> None:
        """Make ``read`` raise an exception, because the rest of the body won't arrive."""
        self._failure = failure
        self._wake()

    def _wake(self) -> None:
        if self._waiting is not None and not self._waiting.done():
            self._waiting.set_result(None)
