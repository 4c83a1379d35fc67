"""Serves one connection: reads requests, writes answers, and keeps a deadline for each step.

aiohttp's request handler has no deadline for headers and bodies. It drops the answer if a client
closes its side early, and it quotes what it could not parse.

Rules
-----
1. Requests are answered in order, one at a time, as soon as they are there. They take no tasks
   (``kvnode.work``). At most PIPELINED_MAX parsed requests wait. If there are more, the socket is
   not read. Waiting requests, unread bodies and unread answers count towards the memory that all
   clients share (``kvnode.capacity.capacity``).
2. A request has no timer of its own. Each step records the time on the listener's coarse clock, and
   the listener regularly compares that time with the deadline (``check``).
3. A request that can't be parsed or arrives too slowly is answered when its turn comes, and then
   the connection ends. If its body is being read at the time, the reader gets the same refusal, so
   that half a request never has an effect.
4. The connection also ends if the answer is ready before the whole body has arrived. Otherwise the
   rest of the body would have to be read and thrown away to find the next request.
5. To end a connection, the server closes its own side first, and discards input for a moment. If it
   closed both sides at once, the kernel would reset the connection and the client could lose the
   answer.
6. HTTP/1.0 has no status 100 (Continue), and its clients must ask to keep a connection open (RFC
   9110, section 10.1.1; RFC 9112, section 9.3).
7. An encrypted connection has no half that could be closed alone. A client that closes its side
   gets no further answer, and when the server ends the connection, both sides are closed.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from enum import Enum, auto
from typing import Final

from docservice.http.server.body import Body
from docservice.http.server.flow import Flow
from docservice.http.server.listener import MADE_WAY, Listener
from docservice.http.server.messages import (
    ClientGone,
    OnBody,
    Outcome,
    Request,
    RequestRefused,
    Response,
)
from docservice.http.server.parser import HEADER_BYTES_MAX, Parsed, Parser
from kvnode.capacity.capacity import MemoryReservation
from kvnode.capacity.listener import IDLE_S, Admission
from kvnode.work import Work, start

PIPELINED_MAX: Final = 32
#: How long input is discarded after the server has closed its side.
LINGER_S: Final = 1.0
#: The memory that is reserved for each queued request.
_REQUEST_BYTES: Final = 16 * 1024
#: Most memory of unread input while reading is paused: one read of the socket and a body.
_UNREAD_BYTES: Final = 384 * 1024
_CONTINUE: Final = b"HTTP/1.1 100 Continue\r\n\r\n"


class Phase(Enum):
    """What a connection waits for."""

    #: The first byte of a request.
    IDLE = auto()
    #: The rest of the headers.
    HEADER = auto()
    #: The store, or the rest of a body.
    SERVING = auto()
    #: The client, which has to read its answer.
    WRITING = auto()
    #: The client, which has to close its side of the connection.
    LINGERING = auto()


#: Python 3.11 needs ten times as long to find a member in its class.
_IDLE, _HEADER, _SERVING, _WRITING, _LINGERING = Phase


class Connection(Flow):
    """A connection from a client."""

    def __init__(self, loop: asyncio.AbstractEventLoop, shared: Listener) -> None:
        super().__init__(loop)
        self._shared = shared
        self._messages: deque[Request] = deque()
        self._parser = Parser(shared.grammar, self, self._messages, PIPELINED_MAX)
        self._phase = _IDLE
        self._since_s = shared.now_s
        #: The body that is still arriving, which belongs to the last parsed request.
        self._arriving: Body | None = None
        self._arriving_since_s = 0.0
        #: The number of bytes of the headers that are still arriving.
        self._header_bytes = 0
        #: The answer to a request that could not be read.
        self._refusal: RequestRefused | None = None
        #: Whether no more requests are read from this connection.
        self._closing = False
        #: Whether the client has closed its side, or nothing is left to be said to it.
        self._is_over = False
        #: Memory reserved for waiting requests and bodies, and for the request being answered.
        self._unread = MemoryReservation(shared.capacity)
        self._working = MemoryReservation(shared.capacity)
        self._started_s = 0.0
        #: The application's coroutine for the present request, while that waits for something.
        self._work: Work[Response | None] | None = None
        #: The request being served.
        self.request: Request

    # Methods that the event loop calls.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Begin to serve the connection, or to refuse it."""
        super().connection_made(transport)
        shared = self._shared
        admission = Admission.CUT_OFF if shared.draining else shared.limit.admit(self, shared.now_s)
        if admission is Admission.CUT_OFF:
            self._closing = True
            self._abort()
            return
        shared.connections[self] = None
        if admission is Admission.REFUSED:
            self._refuse(RequestRefused("too-many-connections"))

    def data_received(self, data: bytes) -> None:
        """Take requests. ``data`` is empty after a pause, when the parser has kept some."""
        if self._closing:
            return
        # Nearly all input is one complete request on an idle connection, or only its head, or the
        # rest of its body. These cases need no queue.
        parser, parsed = self._parser, None
        if self._phase is _IDLE and parser.is_between and not self._messages:
            parse_head = parser.parse_head
            parsed = parse_head(data, 0)
            if parsed is not None:
                request, surplus, missing = parsed
                if not surplus and not missing:
                    self._start(request, False)
                    return
                if missing and not request.body:
                    self._arriving = parser.expect_body(request, missing)
                    self._arriving_since_s = self._shared.now_s
                    self._start(request, True)
                    return
        elif self._arriving is not None and 0 < len(data) == parser.missing and not self._messages:
            body, self._arriving = self._arriving, None
            parser.end_body()
            body.finish_with(data)
            return
        self._enqueue(data, parsed)

    def _enqueue(self, data: bytes, first: Parsed | None) -> None:
        parser, queue = self._parser, self._messages
        waiting, arriving, refusal = len(queue), self._arriving, None
        try:
            parser.feed(data, first)
        except RequestRefused as refused:
            refusal = refused
        if len(queue) > waiting:
            self._header_bytes = 0
        elif self._arriving is None and data:
            self._header_arrives(len(data))
        if parser.body is not self._arriving:
            self._arriving, self._arriving_since_s = parser.body, self._shared.now_s
        if refusal is not None:
            self._refuse(refusal)
        elif self._body_is_full or len(queue) > 1:
            self._count_unread()
        if arriving is not None and arriving.is_complete:
            arriving.hand_over()
        self._serve()

    def eof_received(self) -> bool:
        """Note that the client has closed its side. It may still wait for answers.

        Returns whether the server's side has to stay open for them, and can; see rule 7.
        """
        self._closing = self._is_over = True
        if self._arriving is not None and not self._arriving.is_complete:
            self._arriving.fail(ClientGone())
        awaited = bool(self._messages) or self._phase in {_SERVING, _WRITING}
        self._serve()
        return awaited and not self._encrypted

    def connection_lost(self, exc: BaseException | None) -> None:
        """End the connection. The store finishes a call that has begun, without an answer."""
        super().connection_lost(exc)
        self._closing = True
        if self._arriving is not None:
            self._arriving.fail(ClientGone())
        self._forget()

    # Methods that the listener calls.

    def check(self) -> None:
        """End what has taken longer than its deadline; see rule 2."""
        shared, http = self._shared, self._shared.http
        waited_s = shared.now_s - self._since_s
        if self._phase is _IDLE:
            if waited_s > http.idle_timeout_s:
                self._hang_up()
            elif shared.closes_after_response and waited_s > IDLE_S:
                self.evict()
        elif self._phase is _HEADER:
            if waited_s > http.header_timeout_s:
                self._refuse(RequestRefused("request-timeout"))
        elif self._phase is _WRITING:
            if waited_s > http.body_timeout_s:
                self._abort()
        elif self._phase is _LINGERING and self.transport is not None:
            unsent = self._encrypted or self.transport.get_write_buffer_size() > 0
            if waited_s > (http.body_timeout_s if unsent else LINGER_S):
                self._abort()
        if (
            self._arriving is not None
            and not self._arriving.is_complete
            and shared.now_s - self._arriving_since_s > http.body_timeout_s
        ):
            self._refuse(RequestRefused("request-timeout"))

    @property
    def idle_since_s(self) -> float | None:
        """Since when the connection has been idle, or None if it is not."""
        is_idle = self._phase is _IDLE and not self._messages and not self._closing
        return self._since_s if is_idle else None

    def evict(self) -> None:
        """Answer that the connection is closed because it was idle, and close it."""
        self._closing = True
        self._refusal = RequestRefused("request-timeout", MADE_WAY)
        self._serve()

    def drain(self) -> None:
        """Close the connection once its present request is answered."""
        if self._phase in {_IDLE, _HEADER} and not self._messages:
            self._hang_up()

    # Methods that the application calls; ``Exchange`` describes them.

    def address(self) -> str:
        peer = self.transport.get_extra_info("peername") if self.transport is not None else None
        return str(peer[0]) if peer else ""

    def read_body(
        self, bytes_max: int, done: OnBody, cost: Callable[[int], int] | None = None
    ) -> None:
        body = self.request.body
        length = len(body) if isinstance(body, bytes) else body.length
        if length is not None and length > bytes_max:
            done(RequestRefused("body-too-large"))
        elif cost and not self._working.hold(cost(bytes_max if length is None else length)):
            done(RequestRefused("short-of-memory"))
        elif isinstance(body, bytes):
            done(body)
        else:
            if body.awaits_continue and not body.is_complete and self.transport is not None:
                self.transport.write(_CONTINUE)
            body.read(bytes_max, done)

    def take_room(self, size: int) -> bool:
        return self.transport is not None and self._working.hold(self._working.size + size)

    # Answering.

    def _serve(self) -> None:
        """Answer the next request, or end the connection if no more will come."""
        if self._phase is not _IDLE and self._phase is not _HEADER:
            return
        shared = self._shared
        if self._messages:
            self._start(self._messages.popleft(), True)
        elif self._queue_is_full:
            # The parser has kept the input that came after PIPELINED_MAX requests.
            self.release_queue()
            self._serve()
        elif self._refusal is not None:
            response = shared.app.reject(self._refusal, self._parser.headers, "")
            self._write(response.head + shared.end_close, response.body)
            shared.app.observe(None, response, shared.monotonic_s())
            self._end()
        elif self._closing or shared.draining:
            self._end()

    def _start(self, request: Request, is_buffered: bool) -> None:
        """Pass a request to the application.

        Args:
            is_buffered: Whether the request was queued, or its body is still arriving.
        """
        self.request = request
        shared = self._shared
        outcome: Outcome[Response]
        if shared.closes_after_response:
            shared.note_lingering(self.address())
            end = b""
        elif is_buffered or request.should_close or request.version != "1.1":
            end = b""
        else:
            # The connection simply stays idle afterwards, so the response may come as bytes.
            end = shared.end_keep_alive
        if shared.in_flight < shared.requests_max:
            outcome = shared.app.respond(self, end)
        else:
            outcome = self._reject_as_excess(request)
        if isinstance(outcome, bytes):
            assert self.transport is not None, "the request has just arrived"
            self.transport.write(outcome)
            self._since_s = shared.now_s
            if self.writing_paused:
                self._await_reader(self.transport)
        else:
            self._phase, self._started_s = _SERVING, shared.monotonic_s()
            shared.in_flight += 1
            if callable(outcome):
                outcome(self._on_response)
            elif work := start(outcome, self._on_response):
                self._work = work

    async def _reject_as_excess(self, request: Request) -> Response | None:
        refusal = RequestRefused("too-many-requests")
        response: Response = self._shared.app.reject(refusal, request.headers, request.target)
        return response

    def _await_reader(self, transport: asyncio.Transport) -> None:
        """Count the unsent response as memory, until the client has read most of it."""
        self._phase = _WRITING
        if not self._working.hold(transport.get_write_buffer_size()):
            self._abort()

    def _on_response(self, response: Response | None) -> None:
        """Send the response, and continue with the next request."""
        if self._phase is not _SERVING:
            # The connection was cut off, and has not waited for this callback.
            return
        shared, request = self._shared, self.request
        shared.in_flight -= 1
        self._work = None
        if response is None or self.transport is None:
            # The client has disconnected.
            self._end()
            self._forget()
            return
        body = request.body
        last = (
            request.should_close
            or shared.closes_after_response
            or not (isinstance(body, bytes) or body.is_complete)
            or (self._closing and not self._messages and self._refusal is None)
        )
        if last:
            end = shared.end_close
        else:
            end = shared.end_keep_alive if request.version == "1.1" else shared.end_keep_alive_10
        self._write(response.head + end, b"" if request.method == "HEAD" else response.body)
        shared.app.observe(request, response, self._started_s)
        self._since_s = shared.now_s
        if self.writing_paused:
            self._await_reader(self.transport)
        elif self._working.size:
            self._working.hold(0)
        if last:
            self._refusal = None
            self._end()
        elif self._phase is _SERVING:
            self._go_on()

    def _go_on(self) -> None:
        self._phase = _HEADER if self._header_bytes else _IDLE
        if self._messages:
            # Requests that a client has sent ahead can wait, so other connections come first.
            self.loop.call_soon(self._serve)
        elif self._closing or self._queue_is_full or self._shared.draining:
            self._serve()
        elif self._unread.size:
            self._unread.hold(0)

    def resume_writing(self) -> None:
        """Go on, because the client has read most of its answer."""
        super().resume_writing()
        self._working.hold(0)
        if self._phase is _WRITING:
            self._since_s = self._shared.now_s
            self._go_on()

    def _end(self) -> None:
        """Close the server's side. The client closes its own, or ``check`` ends the connection."""
        self._closing = True
        self._messages.clear()
        self._phase = _LINGERING
        self._since_s = self._shared.now_s
        if self.transport is not None:
            if self._is_over:
                self.transport.close()
            else:
                self._end_output(self.transport)

    def _forget(self) -> None:
        """Leave the listener, once the connection is closed and nothing more is done for it."""
        if self.transport is None and self._phase is not _SERVING:
            self._parser.close()
            self._unread.hold(0)
            self._working.hold(0)
            self._shared.forget(self)

    def cut_off(self) -> None:
        if self._work is not None:
            self._work.cancel()
        self._abort()
        if self._work is None:
            self._on_response(None)

    # Changes of state.

    def _header_arrives(self, byte_count: int) -> None:
        if self._phase is _IDLE:
            self._phase = _HEADER
            self._since_s = self._shared.now_s
        self._header_bytes += byte_count
        if self._header_bytes > HEADER_BYTES_MAX:
            self._refuse(RequestRefused("headers-too-large"))

    def _count_unread(self) -> None:
        """Reserve memory for input that has to wait until other requests are answered."""
        waiting = len(self._messages)
        if waiting >= PIPELINED_MAX and not self._queue_is_full:
            self.hold_queue()
        held_back = self._queue_is_full or self._body_is_full
        size = waiting * _REQUEST_BYTES + (_UNREAD_BYTES if held_back else 0)
        if size > self._unread.size and not self._unread.hold(size):
            self._refuse(RequestRefused("short-of-memory"))

    def _refuse(self, refusal: RequestRefused) -> None:
        """Answer with a refusal when its turn comes, and then end the connection; see rule 3."""
        self._closing = True
        if self._arriving is not None and not self._arriving.is_complete:
            self._arriving.fail(refusal)
            self._arriving = None
        else:
            self._refusal = refusal
        self._serve()

    def _hang_up(self) -> None:
        """End the connection between two requests, without an answer."""
        self._closing = self._is_over = True
        self._serve()
