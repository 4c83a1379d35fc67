"""``Body`` buffers the body of a request while it arrives."""

from contextvars import Context, copy_context
from typing import Final

from docservice.http.server.flow import FlowControl
from docservice.http.server.messages import BodyCallback, RequestRefused

#: Reading from the socket pauses when this many bytes are buffered before ``read`` is called.
_UNREAD_BYTES_MAX: Final = 128 * 1024


class Body:
    """Buffers a request body while it arrives, and passes it to a callback once complete."""

    __slots__ = (
        "_buffer",
        "_bytes_max",
        "_failure",
        "_flow_control",
        "_waiting_reader",
        "expects_100_continue",
        "is_complete",
        "length",
    )

    def __init__(
        self, flow: FlowControl, length: int | None, *, expects_100_continue: bool = False
    ) -> None:
        self.length = length
        self.expects_100_continue = expects_100_continue
        self.is_complete = False
        self._flow_control = flow
        self._buffer = bytearray()
        self._bytes_max = _UNREAD_BYTES_MAX
        self._failure: Exception | None = None
        self._waiting_reader: tuple[BodyCallback, Context] | None = None

    def read(self, bytes_max: int, done: BodyCallback) -> None:
        """Call ``done`` with the complete body, or with a RequestRefused or ClientGone error.

        A body is rejected as soon as it exceeds ``bytes_max``, without waiting for the rest.
        """
        self._bytes_max = bytes_max
        if self.is_complete or self._failure is not None or len(self._buffer) > bytes_max:
            self._deliver_body_or_error(done)
        else:
            self._waiting_reader = done, copy_context()
            self._flow_control.resume_after_full_body_buffer()

    def add(self, data: bytes) -> None:
        """Append received bytes, and pause reading if the buffer exceeds its limit."""
        self._buffer += data
        if len(self._buffer) > self._bytes_max:
            self._flow_control.pause_for_full_body_buffer()
            self._wake_reader()

    def finish(self) -> None:
        """Mark the body as complete."""
        self.is_complete = True
        self._flow_control.resume_after_full_body_buffer()

    def append_and_finish(self, rest: bytes) -> None:
        """Append the last bytes, and pass the complete body to a waiting callback at once."""
        self._buffer += rest
        self.finish()
        self.deliver_to_waiting_reader()

    def deliver_to_waiting_reader(self) -> None:
        """If a ``read`` is waiting for the body, pass the complete body to its callback.

        This must not be called from inside a parser callback.
        """
        if self._waiting_reader is not None:
            (done, context), self._waiting_reader = self._waiting_reader, None
            context.run(self._deliver_body_or_error, done)

    def fail(self, failure: Exception) -> None:
        """Mark the body as failed, so that the callback of ``read`` receives ``failure``."""
        self._failure = failure
        self._wake_reader()

    def _wake_reader(self) -> None:
        if self._waiting_reader is not None:
            (done, context), self._waiting_reader = self._waiting_reader, None
            # Deferred, because the connection is in the middle of a state change.
            self._flow_control.loop.call_soon(self._deliver_body_or_error, done, context=context)

    def _deliver_body_or_error(self, done: BodyCallback) -> None:
        if self._failure is not None:
            done(self._failure)
        elif len(self._buffer) > self._bytes_max:
            done(RequestRefused("body-too-large"))
        else:
            done(bytes(self._buffer))
