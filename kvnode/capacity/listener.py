"""The listening sockets for clients, and what the connections of all protocols share.

That is the limits, the counts, draining, and a coarse clock whose ticks check all deadlines.

Rules
-----
1. A new connection is served while there is room. If there is none, the one that has been idle for
   longest is closed for it, if that was at least IDLE_S: clients keep connections that they don't
   need, and could otherwise fill a node without using it.
2. If none has been idle for that long, the new one gets an error, and stays open for a moment so
   that the client can read it. If these are most of what ``Capacity.refused_max`` admits, the
   oldest one is closed. Beyond that a new one is closed without a response.
"""

import asyncio
import ssl
from collections.abc import Callable
from contextlib import suppress
from enum import Enum, auto
from typing import Final, Protocol

from kvnode.capacity.capacity import Capacity, Resource
from kvnode.log import Log, Sampler
from kvnode.ports import Clock
from kvnode.security.listener import SecureServer
from kvnode.topology.settings import HttpSettings

#: Longest time between two checks of all connections' deadlines.
SWEEP_INTERVAL_S: Final = 0.25
#: Time between two checks of how much memory is left.
CHECK_INTERVAL_S: Final = 1.0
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


class Client(Protocol):
    """What a listener needs of a connection, whatever its protocol."""

    @property
    def idle_since_s(self) -> float | None: ...
    def check(self) -> None: ...
    def evict(self) -> None: ...
    def close_now(self) -> None: ...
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
            next(iter(self.leaving)).close_now()
        is_answered = present < capacity.connections_max + capacity.refused_max
        if is_answered and self._make_room(now_s):
            return Admission.SERVED
        is_short = capacity.admitted_max < capacity.connections_max
        capacity.refuse(Resource.MEMORY if is_short else Resource.CONNECTIONS)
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
                self._capacity.evicted_count += 1
                one.evict()
                return True
        return False


class ClientListener:
    """Accepts clients on one or more ports. The limits in ``http`` apply to all ports together."""

    def __init__(self, http: HttpSettings, capacity: Capacity, clock: Clock, log: Log) -> None:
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
        self.closes_after_response = False
        #: The addresses of clients that were sent away and asked again, and when; latest last.
        self._staying: dict[str, float] = {}
        #: The coarse clock: the monotonic time of the last tick. This is exact enough for
        #: deadlines, and takes no system call to read.
        self.now_s = self._looked_s = clock.monotonic_s()
        self._log = log
        self._refused_told = Sampler(per_s=1)
        self._servers: list[asyncio.Server | SecureServer] = []
        self._next_tick: asyncio.TimerHandle | None = None
        shortest_s = min(http.header_timeout_s, http.body_timeout_s, http.idle_timeout_s)
        self._tick_s = min(SWEEP_INTERVAL_S, shortest_s / _SWEEPS_PER_DEADLINE)

    # Starting and stopping.

    async def listen(
        self,
        new_connection: Callable[[], asyncio.Protocol],
        host: str,
        port: int,
        tls: ssl.SSLContext | None,
        needs_tls: bytes,
    ) -> int:
        """Listen on one more port, and return it. Port 0 picks a free one. Raises OSError.

        Args:
            needs_tls: The response to a client that sends plain text to a port with TLS.
        """
        loop = asyncio.get_running_loop()
        server: asyncio.Server | SecureServer
        self.tick()
        if tls is None:
            server = await loop.create_server(new_connection, host, port, backlog=_BACKLOG)
        else:
            server = SecureServer(
                new_connection,
                tls,
                plaintext_response=needs_tls,
                on_refused=self.note_refused,
                shutdown_s=self.http.body_timeout_s,
            )
            await server.start(host, port)
        self._servers.append(server)
        if self._next_tick is None:
            self._next_tick = loop.call_later(self._tick_s, self._go_on)
        return int(server.sockets[0].getsockname()[1])

    @property
    def port(self) -> int:
        """The first port that was bound, also if port 0 was requested."""
        return int(self._servers[0].sockets[0].getsockname()[1])

    async def stop(self, grace_s: float) -> None:
        """Stop listening, and let open requests finish within ``grace_s`` seconds.

        After that time the remaining ones are cancelled. Returns when all connections are closed,
        and nothing more is done for them.
        """
        self.draining = self.closes_after_response = True
        for server in self._servers:
            server.close()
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
        for server in self._servers:
            await server.wait_closed()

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

    def shed_clients_while(self, is_leaving: Callable[[], bool]) -> None:
        """Send clients away as long as ``is_leaving()``, each between two of its requests."""
        self._is_leaving = is_leaving

    def note_lingering(self, address: str) -> None:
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
        if self.now_s - self._looked_s >= CHECK_INTERVAL_S:
            self._looked_s = self.now_s
            self.capacity.measure_memory()
        self.closes_after_response = self.draining or self._is_leaving()
        for connection in tuple(self.connections):
            connection.check()

    def _go_on(self) -> None:
        self._next_tick = asyncio.get_running_loop().call_later(self._tick_s, self._go_on)
        self.tick()
