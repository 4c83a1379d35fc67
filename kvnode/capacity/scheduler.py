"""Lets connections take turns, so that requests for large documents do not stall all others.

Reading a large record takes up to a millisecond, even if the request is then rejected. If hundreds
of connections each read one in every iteration of the event loop, other requests would time out,
because they need several iterations. So a request waits in a queue if it is pipelined, or if the
current iteration has already read several large records. Its timeout starts when it leaves.
Pipelined requests have their own queue, so that they cannot delay other clients for long. Running
requests wait in that queue too: before further large reads, and before a large body is decoded.

After a turn with large records, the queues leave a few iterations to other work. Otherwise each
step of a small request, such as accepting its connection or committing, would wait for a turn.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from contextvars import copy_context
from typing import Final

from kvnode.capacity.capacity import Capacity

#: How many large records each queue may read in one iteration.
LARGE_RECORDS_PER_ITERATION: Final = 8
#: Decoding, hashing and encrypting a large body takes as long as reading this many large records.
RECORDS_PER_LARGE_BODY: Final = 4
#: The limits of the pause after such a turn. An iteration with nothing to do takes microseconds.
SPARE_ITERATIONS: Final = 32
_SPARE_TIME_MAX_S: Final = 0.01


class RequestScheduler:
    """A queue of the connections whose next request has arrived, and waits to be started."""

    def __init__(self, loop: asyncio.AbstractEventLoop, capacity: Capacity) -> None:
        self._loop, self._capacity = loop, capacity
        #: Requests must not inherit the trace of whichever request scheduled the iteration.
        self._context = copy_context()
        self._new: deque[Callable[[], None]] = deque()
        self._pipelined: deque[Callable[[], None]] = deque()
        self._is_scheduled = False
        capacity.large_records_left = LARGE_RECORDS_PER_ITERATION

    def call_soon(self, serve_next: Callable[[], None], *, is_pipelined: bool) -> None:
        """Call ``serve_next`` in a later iteration of the event loop."""
        (self._pipelined if is_pipelined else self._new).append(serve_next)
        if not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_soon(self._run, context=self._context)

    def next_turn(self) -> asyncio.Future[None]:
        """Return a future after which a running request may read its next large record."""
        turn: asyncio.Future[None] = self._loop.create_future()

        def start_turn() -> None:
            # The request resumes only in the next iteration, so its record is counted here.
            self._capacity.large_records_left -= 1
            if not turn.done():
                turn.set_result(None)

        self.call_soon(start_turn, is_pipelined=True)
        return turn

    def call_with_large_body(self, process: Callable[[], None]) -> None:
        """Call ``process`` in a later turn, with the caller's context variables."""
        capacity, context = self._capacity, copy_context()

        def start_turn() -> None:
            left = capacity.large_records_left - RECORDS_PER_LARGE_BODY
            capacity.large_records_left = max(0, left)
            context.run(process)

        self.call_soon(start_turn, is_pipelined=True)

    def _run(self) -> None:
        large_count = 0
        try:
            large_count += self._serve(self._new)
            large_count += self._serve(self._pipelined)
        finally:
            self._is_scheduled = bool(self._new or self._pipelined)
            if self._is_scheduled:
                until_s = self._loop.time() + _SPARE_TIME_MAX_S
                self._pause(SPARE_ITERATIONS if large_count else 0, until_s)

    def _pause(self, iterations: int, until_s: float) -> None:
        if iterations and self._loop.time() < until_s:
            self._loop.call_soon(self._pause, iterations - 1, until_s, context=self._context)
        else:
            self._loop.call_soon(self._run, context=self._context)

    def _serve(self, queue: deque[Callable[[], None]]) -> int:
        """Give a queue its turn, and return how many large records it has read."""
        capacity = self._capacity
        capacity.large_records_left = LARGE_RECORDS_PER_ITERATION
        for _ in range(len(queue)):
            queue.popleft()()
            if not capacity.large_records_left:
                break
        return LARGE_RECORDS_PER_ITERATION - capacity.large_records_left
