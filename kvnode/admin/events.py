"""Keeps a process's latest log events in memory, and streams them at ``GET /admin/events``.

An *event* is one line of the log, and a *reader* is a client of the stream. The stream uses
server-sent events.

Rules
-----
1. Events are numbered from 1 without gaps. Only the last EVENTS_KEPT stay in memory. Numbering
   starts again after a restart. An event id therefore has two parts: the event's number, and the
   *incarnation*, which identifies this run of the process.
2. Logging never waits for a reader. The server keeps only each reader's position, because a slow
   reader's queue could grow without limit. It disconnects a reader whose next event was evicted, or
   that reads nothing for READER_STALL_TIMEOUT_S. It counts these disconnections.
3. A new reader first gets all events in memory. A reader that sends Last-Event-ID resumes after
   that event, and is told how many events it missed. When a reader has caught up, the server sends
   the comment line ``: live``. It then sends new events every POLL_INTERVAL_S.
4. After HEARTBEAT_INTERVAL_S without an event, the server sends a comment line, so that both sides
   can detect a dead connection.

Source: WHATWG HTML, section 9.2, "Server-sent events".
"""

import asyncio
from collections import deque
from typing import Final, NamedTuple

from aiohttp import web

EVENTS_KEPT: Final = 2_000
POLL_INTERVAL_S: Final = 0.2
HEARTBEAT_INTERVAL_S: Final = 5.0
READER_STALL_TIMEOUT_S: Final = 10.0
EVENT_STREAMS_MAX: Final = 32
_EVENTS_PER_WRITE: Final = 100


class NumberedLogLine(NamedTuple):
    """A log line with its sequence number."""

    sequence_number: int
    #: A JSON object, as in the log.
    json_line: str


class EventRingBuffer:
    """A ring buffer of the latest log events.

    ``incarnation`` identifies this run of the process in event ids, and must be alphanumeric.
    """

    def __init__(self, incarnation: str, kept_max: int = EVENTS_KEPT) -> None:
        assert incarnation.isalnum()
        self._incarnation = incarnation
        self._events: deque[NumberedLogLine] = deque(maxlen=kept_max)
        #: The number of the latest event.
        self.newest_number = 0
        #: How many readers were disconnected because they did not keep up.
        self.dropped_reader_count = 0

    @property
    def _evicted_count(self) -> int:
        return self.newest_number - len(self._events)

    def append(self, line: str) -> None:
        """Add a log line, evicting the oldest event if the buffer is full."""
        self.newest_number += 1
        self._events.append(NumberedLogLine(self.newest_number, line))

    def id_of(self, event: NumberedLogLine) -> str:
        """Return an event's id, which a client sends as Last-Event-ID to resume the stream."""
        return f"{self._incarnation}-{event.sequence_number}"

    def resume_position(self, last_id: str | None) -> tuple[int, int]:
        """Find where to resume the stream for a client that last received the event ``last_id``.

        Returns two numbers: the position to pass to ``events_after``, and how many events were
        evicted before the client received them. If ``last_id`` is None or is from before this
        process started, the stream starts at the oldest event in memory.
        """
        incarnation, _, digits = (last_id or "").partition("-")
        if not last_id or not (digits.isascii() and digits.isdigit()):
            return self._evicted_count, 0
        received = min(int(digits), self.newest_number) if incarnation == self._incarnation else 0
        position = max(received, self._evicted_count)
        return position, position - received

    def events_after(self, position: int, limit: int) -> list[NumberedLogLine]:
        """Return up to ``limit`` events with a sequence number above ``position``, oldest first.

        Raises TimeoutError if the first of them was already evicted, because that means that the
        stream's client is too slow.
        """
        first = position - self._evicted_count
        if first < 0:
            raise TimeoutError
        return [self._events[index] for index in range(first, len(self._events))[:limit]]


class LogEventsEndpoint:
    """Serves ``GET /admin/events`` from an ``EventRingBuffer``, to a limited number of clients."""

    def __init__(self, ring: EventRingBuffer) -> None:
        self._ring = ring
        self._reader_count = 0
        self._is_stopping = False

    async def serve(self, request: web.Request) -> web.StreamResponse:
        if self._reader_count >= EVENT_STREAMS_MAX:
            text = (
                f"the limit of {EVENT_STREAMS_MAX} streams is reached; close one, or retry later\n"
            )
            raise web.HTTPServiceUnavailable(text=text, headers={"Retry-After": "5"})
        response = web.StreamResponse(
            headers={"Cache-Control": "no-store", "Content-Type": "text/event-stream"}
        )
        self._reader_count += 1
        try:
            await response.prepare(request)
            await self._stream_events(request, response)
        except ConnectionResetError, TimeoutError:
            # The reader has disconnected, or is too slow.
            if request.transport is not None:
                request.transport.abort()
        finally:
            self._reader_count -= 1
        return response

    async def stop(self, _: web.Application) -> None:
        self._is_stopping = True

    async def _stream_events(self, request: web.Request, response: web.StreamResponse) -> None:
        ring = self._ring
        position, missed = ring.resume_position(request.headers.get("Last-Event-ID"))
        pending = f"event: missed\ndata: {missed}\n\n" if missed else ""
        heartbeat_in_s, heartbeat = 0.0, ": live\n\n"
        try:
            while not self._is_stopping:
                events = ring.events_after(position, _EVENTS_PER_WRITE)
                pending += "".join(
                    f"id: {ring.id_of(event)}\ndata: {event.json_line}\n\n" for event in events
                )
                if not events and heartbeat_in_s <= 0:
                    pending, heartbeat_in_s, heartbeat = (
                        pending + heartbeat,
                        HEARTBEAT_INTERVAL_S,
                        ": still here\n\n",
                    )
                if pending:
                    async with asyncio.timeout(READER_STALL_TIMEOUT_S):
                        await response.write(pending.encode())
                    pending = ""
                if events:
                    position, heartbeat_in_s = (
                        events[-1].sequence_number,
                        heartbeat_in_s and HEARTBEAT_INTERVAL_S,
                    )
                else:
                    await asyncio.sleep(POLL_INTERVAL_S)
                    heartbeat_in_s -= POLL_INTERVAL_S
        except TimeoutError:
            ring.dropped_reader_count += 1
            raise
