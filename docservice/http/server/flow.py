"""The flow control of a connection: it reads its socket only while there is room.

The socket is read unless reading is paused. Two parts can pause it independently: a body that is
full because nobody reads it, and the queue of parsed requests.
"""

import asyncio

from kvnode.capacity.sockets import ClientSocket


class Flow(ClientSocket):
    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__(loop)
        self._body_is_full = False
        self._queue_is_full = False

    # Methods that a body calls.

    def hold_body(self) -> None:
        self._body_is_full = True
        self._follow()

    def release_body(self) -> None:
        if self._body_is_full:
            self._body_is_full = False
            self._follow()

    # Methods for the queue of parsed requests.

    def hold_queue(self) -> None:
        self._queue_is_full = True
        self._follow()

    def release_queue(self) -> None:
        """End the pause once the queue is empty, and parse the input that the parser has kept."""
        self._queue_is_full = False
        self.data_received(b"")
        self._follow()

    def _follow(self) -> None:
        transport = self.transport
        if transport is None or transport.is_closing():
            return
        held_back = self._body_is_full or self._queue_is_full
        if held_back and transport.is_reading():
            transport.pause_reading()
        elif not held_back and not transport.is_reading():
            transport.resume_reading()
