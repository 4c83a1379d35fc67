"""``Body`` buffers the body of a request while it arrives."""

from contextvars import Context, copy_context
from typing import Final

from docservice.http.server.flow import Flow
from docservice.http.server.messages import OnBody, RequestRefused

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
        self._waiting: tuple[OnBody, Context] | None = None

    def read(self, bytes_max: int, done: OnBody) -> None:
        """Pass the complete body to ``done``, or RequestRefused or ClientGone.

        A body is rejected as soon as it exceeds ``bytes_max``, without waiting for the rest.
        """
        self._room = bytes_max
        if self.is_complete or self._failure is not None or len(self._buffer) > bytes_max:
            self._deliver(done)
        else:
            self._waiting = done, copy_context()
            self._flow.release_body()

    def add(self, data: bytes) -> None:
        self._buffer += data
        if len(self._buffer) > self._room:
            self._flow.hold_body()
            self._wake()

    def finish(self) -> None:
        self.is_complete = True
        self._flow.release_body()

    def finish_with(self, rest: bytes) -> None:
        """Add the last part, and pass the body to a waiting reader at once."""
        self._buffer += rest
        self.finish()
        self.hand_over()

    def hand_over(self) -> None:
        """Pass a complete body to a waiting reader. To be called once the parser has returned."""
        if self._waiting is not None:
            (done, context), self._waiting = self._waiting, None
            context.run(self._deliver, done)

    def fail(self, failure: Exception) -> None:
        """Give ``read`` an exception, because the rest of the body won't arrive."""
        self._failure = failure
        self._wake()

    def _wake(self) -> None:
        if self._waiting is not None:
            (done, context), self._waiting = self._waiting, None
            # Not at once, because the connection is in the middle of a change of state.
            self._flow.loop.call_soon(self._deliver, done, context=context)

    def _deliver(self, done: OnBody) -> None:
        if self._failure is not None:
            done(self._failure)
        elif len(self._buffer) > self._room:
            done(RequestRefused("body-too-large"))
        else:
            done(bytes(self._buffer))
