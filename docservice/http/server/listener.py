"""The listening socket, and what its connections share.

That is bounds, counts, and a coarse clock, whose ticks check the deadlines of all connections.

Rules
-----
1. A new connection is served while there is room. If there is none, the one that has been idle for
   longest is closed for it, if that was at least IDLE_S: clients keep connections that they don't
   need, and could otherwise fill a node without using it.
2. A client may send a request just then. So the idle connection gets an answer first: status 408,
   nothing was done (RFC 9110, section 15.5.9). The client may repeat even a create without a key.
3. If none has been idle for that long, the new one is refused with status 503, and stays open for a
   moment, so that the client can read that. If these are most of what ``Capacity.refused_max``
   admits, the oldest one is closed. Beyond that a new one is closed without an answer.
"""

import asyncio
import ssl
from collections.abc import Callable
from contextlib import suppress
from email.utils import formatdate
from enum import Enum, auto
from typing import Any, Final, Protocol

from docservice.http.server.messages import Application
from docservice.http.server.parser import Grammar
from kvnode.capacity.capacity import Capacity, Scarce
from kvnode.log import Log, Sampler
from kvnode.ports import Clock
from kvnode.topology.settings import HttpSettings
from kvnode.trust.listener import NEEDS_TLS, SecureServer

#: Longest time between two checks of all connections' deadlines.
SWEEP_INTERVAL_S: Final = 0.25
#: Time between two checks of how much memory is left.
LOOK_INTERVAL_S: Final = 1.0
#: How often deadlines are checked during the shortest one. So a deadline is exceeded by at most a
#: quarter.
_SWEEPS_PER_DEADLINE: Final = 4
_BACKLOG: Final = 1024
#: How many clients are remembered that stay although they were sent away.
_STAYING_MAX: Final = 8
#: The share of refused connections that may wait for their clients to leave.
_LEAVING_SHARE: Final = 0.75
#: Shorter pauses are normal for a client that is using its connection.
IDLE_S: Final = 2.0
MADE_WAY: Final = (
    "The connection was idle, and was closed because the server needs room or is to be stopped. "
    "Nothing was done; send the request again on a new connection."
)


class Client(Protocol):
    """What a listener needs of a connection (``docservice.http.server.connection``)."""

    @property
    def idle_since_s(self) -> float | None: ...
    def check(self) -> None: ...
    def make_way(self) -> None: ...
    def leave_now(self) -> None: ...
    def drain(self) -> None: ...
    def cut_off(self) -> None: ...


class Admission(Enum):
    SERVED = auto()
    REFUSED = auto()
    CUT_OFF = auto()


class ConnectionLimit:
    """Admits connections to one listener. Those being refused or closed count as well."""

    def __init__(self, capacity: Capacity, connections: dict[Client, None]) -> None:
        self._capacity = capacity
        self._connections = connections
        #: Connections that are being refused or closed, oldest first. Each removes itself once it
        #: is closed.
        self.leaving: dict[Client, None] = {}
        #: The connections that were idle when last checked. The longest idle one is last.
        self._idle: list[tuple[float, Client]] = []
        self._looked_s = -1.0

    def admit(self, new: Client, now_s: float) -> Admission:
        present, capacity = len(self._connections), self._capacity
        if present - len(self.leaving) < capacity.admitted_max:
            return Admission.SERVED
        if len(self.leaving) >= _LEAVING_SHARE * capacity.refused_max:
            next(iter(self.leaving)).leave_now()
        is_answered = present < capacity.connections_max + capacity.refused_max
        if is_answered and self._make_room(now_s):
            return Admission.SERVED
        is_short = capacity.admitted_max < capacity.connections_max
        capacity.refuse(Scarce.MEMORY if is_short else Scarce.CONNECTIONS)
        if not is_answered:
            return Admission.CUT_OFF
        self.leaving[new] = None
        return Admission.REFUSED

    def _make_room(self, now_s: float) -> bool:
        # All connections are checked at most once per tick of the clock, so that a flood of new
        # ones costs little time.
        if self._looked_s != now_s:
            self._looked_s = now_s
            idle = ((one.idle_since_s, one) for one in self._connections)
            found = [(since_s, one) for since_s, one in idle if since_s is not None]
            self._idle = [pair for pair in found if now_s - pair[0] >= IDLE_S]
            # The sort is stable, so connections that are equally idle stay in order of arrival.
            self._idle.sort(key=lambda pair: pair[0])
            self._idle.reverse()
        while self._idle:
            since_s, one = self._idle.pop()
            if one.idle_since_s == since_s:
                self.leaving[one] = None
                self._capacity.made_room_count += 1
                one.make_way()
                return True
        return False


class Listener:
    """Serves an application on one socket."""

    def __init__(
        self, app: Application[Any], http: HttpSettings, capacity: Capacity, clock: Clock, log: Log
    ) -> None:
        self.app = app
        self.grammar = Grammar(app.header_names)
        self.http, self.requests_max = http, http.requests_max
        self.clock, self.monotonic_s = clock, clock.monotonic_s
        #: All connections in order of arrival. A connection is removed once it is closed, and
        #: nothing more is done for it.
        self.connections: dict[Client, None] = {}
        self.capacity = capacity
        capacity.connection_count = lambda: len(self.connections)
        #: Decides whether a new connection is served.
        self.limit = ConnectionLimit(capacity, self.connections)
        #: The number of requests being answered.
        self.in_flight = 0
        self._empty: asyncio.Future[None] | None = None
        #: Whether the listener is stopping, and takes no more connections.
        self.draining = False
        #: Returns whether clients should go elsewhere, because the process is to be stopped.
        self._is_leaving: Callable[[], bool] = lambda: False
        #: Whether every answer is the last one of its connection, for either reason.
        self.sends_away = False
        #: The addresses of clients that were sent away and asked again, and when; latest last.
        self._staying: dict[str, float] = {}
        #: The coarse clock: the monotonic time of the last tick. This is exact enough for
        #: deadlines, and takes no system call to read.
        self.now_s = self._looked_s = clock.monotonic_s()
        #: The end of the headers: Date, Connection where it is needed, and the empty line.
        self.end_keep_alive = b""
        self.end_keep_alive_10 = b""
        self.end_close = b""
        self._log = log
        self._refused_told = Sampler(per_s=1)
        self._server: asyncio.Server | SecureServer | None = None
        self._next_tick: asyncio.TimerHandle | None = None
        shortest_s = min(http.header_timeout_s, http.body_timeout_s, http.idle_timeout_s)
        self._tick_s = min(SWEEP_INTERVAL_S, shortest_s / _SWEEPS_PER_DEADLINE)

    # Starting and stopping.

    async def start(
        self,
        new_connection: Callable[[], asyncio.Protocol],
        host: str,
        port: int,
        tls: ssl.SSLContext | None,
    ) -> None:
        """Bind and listen. Raises OSError if the address is not available."""
        loop = asyncio.get_running_loop()
        self.tick()
        if tls is None:
            self._server = await loop.create_server(new_connection, host, port, backlog=_BACKLOG)
        else:
            self._server = SecureServer(
                new_connection,
                tls,
                plain_answer=NEEDS_TLS,
                on_refused=self.note_refused,
                shutdown_s=self.http.body_timeout_s,
            )
            await self._server.start(host, port)
        self._next_tick = loop.call_later(self._tick_s, self._go_on)

    @property
    def port(self) -> int:
        """The port that the socket is bound to, also if port 0 was requested."""
        assert self._server is not None
        return int(self._server.sockets[0].getsockname()[1])

    async def stop(self, grace_s: float) -> None:
        """Stop listening, and let open requests finish within ``grace_s`` seconds.

        After that time the remaining ones are cancelled. Returns when all connections are closed,
        and nothing more is done for them.
        """
        self.draining = self.sends_away = True
        assert self._server is not None
        self._server.close()
        for connection in tuple(self.connections):
            connection.drain()
        with suppress(TimeoutError):
            async with asyncio.timeout(grace_s):
                await self._emptied()
        for connection in tuple(self.connections):
            connection.cut_off()
        await self._emptied()
        if self._next_tick is not None:
            self._next_tick.cancel()
        await self._server.wait_closed()

    async def _emptied(self) -> None:
        if self.connections:
            self._empty = asyncio.get_running_loop().create_future()
            await self._empty

    def note_refused(self, address: str, reason: str) -> None:
        """Log that a client has failed its TLS handshake, unless there are many."""
        unlogged = self._refused_told.admit(self.now_s)
        if unlogged is not None:
            left_out = {"unlogged": unlogged} if unlogged else {}
            self._log.info("client.refused", client=address, reason=reason, **left_out)

    # Sending clients away.

    def leave_while(self, is_leaving: Callable[[], bool]) -> None:
        """Send clients away as long as ``is_leaving()``, each between two of its requests."""
        self._is_leaving = is_leaving

    def send_away(self, address: str) -> None:
        self._staying.pop(address, None)
        self._staying[address] = self.now_s
        if len(self._staying) > _STAYING_MAX:
            del self._staying[next(iter(self._staying))]

    def staying(self, within_s: float) -> list[str]:
        """Return the addresses of clients that were sent away and have asked again lately."""
        since_s = self.now_s - within_s
        return [address for address, at_s in self._staying.items() if at_s >= since_s]

    # What connections tell.

    def forget(self, connection: Client) -> None:
        self.connections.pop(connection, None)
        self.limit.leaving.pop(connection, None)
        if not self.connections and self._empty is not None and not self._empty.done():
            self._empty.set_result(None)

    # The clock.

    def tick(self) -> None:
        """Move the coarse clock and check every connection."""
        self.now_s = self.clock.monotonic_s()
        if self.now_s - self._looked_s >= LOOK_INTERVAL_S:
            self._looked_s = self.now_s
            self.capacity.look()
        self.sends_away = self.draining or self._is_leaving()
        self.app.tick()
        line = f"Date: {formatdate(self.clock.wall_ms() / 1000, usegmt=True)}\r\n".encode()
        self.end_keep_alive = line + b"\r\n"
        self.end_keep_alive_10 = line + b"Connection: keep-alive\r\n\r\n"
        self.end_close = line + b"Connection: close\r\n\r\n"
        for connection in tuple(self.connections):
            connection.check()

    def _go_on(self) -> None:
        self._next_tick = asyncio.get_running_loop().call_later(self._tick_s, self._go_on)
        self.tick()
