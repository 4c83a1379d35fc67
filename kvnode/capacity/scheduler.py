"""Lets connections take turns, so that requests for large documents do not stall all others.

Reading a large record takes up to a millisecond, even if the request is then rejected. If hundreds
of connections each read one in every iteration of the event loop, other requests would time out,
because they need several iterations. So a request waits in a queue if it is pipelined, or if the
current iteration has already read several large records. Its timeout starts when it leaves.
Pipelined requests have their own queue, so that they cannot delay other clients for long.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from contextvars import copy_context
from typing import Final

from kvnode.capacity.capacity import Capacity

#: How many large records each queue may read in one iteration.
LARGE_RECORDS_PER_ITERATION: Final = 8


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

    def _run(self) -> None:
        try:
            self._serve(self._new)
            self._serve(self._pipelined)
        finally:
            self._is_scheduled = bool(self._new or self._pipelined)
            if self._is_scheduled:
                self._loop.call_soon(self._run, context=self._context)

    def _serve(self, queue: deque[Callable[[], None]]) -> None:
        capacity = self._capacity
        capacity.large_records_left = LARGE_RECORDS_PER_ITERATION
        for _ in range(len(queue)):
            queue.popleft()()
            if not capacity.large_records_left:
                break
