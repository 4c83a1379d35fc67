"""Flow control: a connection reads from its socket only while its buffers have free space.

Two buffers can pause reading independently: the buffer of a body that the application has not read
yet, and the queue of parsed requests.
"""

import asyncio

from kvnode.capacity.listener import ClientListener
from kvnode.capacity.sockets import ClientSocket


class FlowControl(ClientSocket):
    """Pauses and resumes reading from a client's socket. ``Connection`` derives from this class."""

    __slots__ = (
        "_body_buffer_is_full",
        "_queue_is_full",
    )

    def __init__(self, loop: asyncio.AbstractEventLoop, listener: ClientListener) -> None:
        super().__init__(loop, listener)
        self._body_buffer_is_full = False
        self._queue_is_full = False

    # Methods that a body calls.

    def pause_for_full_body_buffer(self) -> None:
        self._body_buffer_is_full = True
        self._pause_or_resume_reading()

    def resume_after_full_body_buffer(self) -> None:
        if self._body_buffer_is_full:
            self._body_buffer_is_full = False
            self._pause_or_resume_reading()

    # Methods for the queue of parsed requests.

    def pause_for_full_request_queue(self) -> None:
        self._queue_is_full = True
        self._pause_or_resume_reading()

    def resume_after_full_request_queue(self) -> None:
        """Resume reading once the request queue is empty, and parse the buffered input."""
        self._queue_is_full = False
        self.data_received(b"")
        self._pause_or_resume_reading()

    def _pause_or_resume_reading(self) -> None:
        transport = self.transport
        if transport is None or transport.is_closing() or self._lingering_since_s is not None:
            return
        should_pause = self._body_buffer_is_full or self._queue_is_full
        if should_pause and transport.is_reading():
            transport.pause_reading()
        elif not should_pause and not transport.is_reading():
            transport.resume_reading()
