"""``Body`` buffers the body of a request while it arrives."""

from contextvars import Context, copy_context
from typing import Final

from docservice.http.server.flow import Flow
from docservice.http.server.messages import OnBody, RequestRefused

#: Reading from the socket pauses when this many bytes are buffered before ``read`` is called.
_UNREAD_BYTES_MAX: Final = 128 * 1024


class Body:
    """A body that is still arriving (``docservice.http.server.messages.ArrivingBody``)."""

    __slots__ = (
        "_buffer",
        "_bytes_max",
        "_failure",
        "_flow",
        "_reader",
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
        self._bytes_max = _UNREAD_BYTES_MAX
        self._failure: Exception | None = None
        self._reader: tuple[OnBody, Context] | None = None

    def read(self, bytes_max: int, done: OnBody) -> None:
        """Pass the complete body to ``done``, or RequestRefused or ClientGone.

        A body is rejected as soon as it exceeds ``bytes_max``, without waiting for the rest.
        """
        self._bytes_max = bytes_max
        if self.is_complete or self._failure is not None or len(self._buffer) > bytes_max:
            self._deliver(done)
        else:
            self._reader = done, copy_context()
            self._flow.resume_for_body()

    def add(self, data: bytes) -> None:
        """Append received bytes. Reading from the socket pauses if they exceed the limit."""
        self._buffer += data
        if len(self._buffer) > self._bytes_max:
            self._flow.pause_for_body()
            self._wake()

    def finish(self) -> None:
        """Mark the body as complete."""
        self.is_complete = True
        self._flow.resume_for_body()

    def finish_with(self, rest: bytes) -> None:
        """Add the last part, and pass the body to a waiting reader at once."""
        self._buffer += rest
        self.finish()
        self.deliver_if_awaited()

    def deliver_if_awaited(self) -> None:
        """Pass the complete body to a waiting reader. Must not be called from inside the parser."""
        if self._reader is not None:
            (done, context), self._reader = self._reader, None
            context.run(self._deliver, done)

    def fail(self, failure: Exception) -> None:
        """Give ``read`` an exception, because the rest of the body won't arrive."""
        self._failure = failure
        self._wake()

    def _wake(self) -> None:
        if self._reader is not None:
            (done, context), self._reader = self._reader, None
            # Deferred, because the connection is in the middle of a state change.
            self._flow.loop.call_soon(self._deliver, done, context=context)

    def _deliver(self, done: OnBody) -> None:
        if self._failure is not None:
            done(self._failure)
        elif len(self._buffer) > self._bytes_max:
            done(RequestRefused("body-too-large"))
        else:
            done(bytes(self._buffer))
