"""The listening sockets for clients, and the state that connections of all protocols share.

Connections share the limits, the counters and the draining state. One periodic timer checks the
deadlines of all connections.

Rules
-----
1. At the connection limit, a new connection evicts the connection that has been idle longest. That
   connection must have been idle for at least EVICT_AFTER_IDLE_S. Without eviction, clients that
   keep unused connections open could lock all others out.
2. If no connection can be evicted, the new connection gets an error, and stays open briefly so that
   the client can read it. ``Capacity.rejection_slots_max`` limits the number of these rejected
   connections. Near that limit, the oldest of them is closed. Beyond it, a new connection is closed
   without a response.
"""

import asyncio
import socket
import ssl
import sys
from collections.abc import Callable
from contextlib import suppress
from enum import Enum, auto
from math import inf
from typing import Final, Protocol

from kvnode.capacity.accepting import PlainServer
from kvnode.capacity.capacity import Capacity, Resource
from kvnode.capacity.heap import HeapTrimmer
from kvnode.capacity.scheduler import RequestScheduler
from kvnode.runtime.log import Log, LogRateLimiter
from kvnode.runtime.ports import Clock
from kvnode.runtime.waits import PauseMeter
from kvnode.security.listener import LISTEN_BACKLOG, TlsServer, enable_tcp_keepalive
from kvnode.topology.settings import HttpSettings

#: The maximum interval between checks of all connections' deadlines.
DEADLINE_CHECK_INTERVAL_S: Final = 0.25
#: The interval between measurements of available memory.
MEMORY_CHECK_INTERVAL_S: Final = 1.0
#: Deadlines are checked at least this many times during the shortest timeout. A connection
#: therefore exceeds its timeout by at most a quarter.
_DEADLINE_CHECKS_PER_TIMEOUT: Final = 4
#: If the listener has not run for this long, its timer is so late that the process was paused.
_PAUSE_MIN_S: Final = DEADLINE_CHECK_INTERVAL_S + 0.15
#: From linux/tcp.h. Pythons that were built with old kernel headers, such as conda's, lack it.
TCP_NOTSENT_LOWAT: Final = getattr(socket, "TCP_NOTSENT_LOWAT", 25)
#: The limit on unsent bytes in a client's socket. The kernel would otherwise buffer megabytes for
#: each client that does not read, and charge them to the container.
_KERNEL_UNSENT_BYTES_MAX: Final = 64 * 1024
#: A fixed receive buffer, which Linux doubles. It would otherwise grow to megabytes too. This size
#: still lets an upload of 1 MB finish in about four round trips.
_KERNEL_RECEIVE_BUFFER_BYTES: Final = 192 * 1024
#: The limit on tracked clients that keep sending requests while the node drains.
_CLIENTS_TRACKED_DURING_DRAIN_MAX: Final = 8
#: When rejected and closing connections fill this fraction of ``rejection_slots_max``, the oldest
#: of them is closed immediately.
_CLOSING_CONNECTIONS_FRACTION_MAX: Final = 0.75
#: A connection may be evicted after this idle time. Shorter pauses are normal in active use.
EVICT_AFTER_IDLE_S: Final = 2.0
#: A draining node keeps idle connections for this long, because a load balancer reuses them until
#: its next health check. It evicts them before the default ``edge.drain_s`` has passed.
_EVICT_AFTER_DRAINING_S: Final = 1.25
#: How long the end of a drain waits for requests on connections that are open already.
_LAST_REQUESTS_WAIT_S: Final = 1.0


class ClientConnection(Protocol):
    """The interface that a listener requires of a connection, whatever its protocol."""

    @property
    def idle_since_s(self) -> float | None:
        """The monotonic time at which the connection became idle, or None if it is not idle."""

    def check_deadlines(self) -> None: ...
    def evict(self) -> None:
        """Close this idle connection to make room for a new one."""

    def close_now(self) -> None: ...
    def drain(self) -> None:
        """Close the connection once its current request has been served."""

    def cancel_and_close(self) -> None:
        """Cancel the request in flight, and close the connection immediately."""


class ConnectionAdmission(Enum):
    """The decision about a new connection: serve it, send an error, or just close it."""

    SERVED = auto()
    REFUSED = auto()
    CLOSED_WITHOUT_RESPONSE = auto()


class ConnectionLimit:
    """Enforces one listener's connection limit, including connections that are being closed."""

    def __init__(self, capacity: Capacity, connections: dict[ClientConnection, None]) -> None:
        self._capacity = capacity
        self._connections = connections
        #: The connections that are being rejected or closed, oldest first. Each removes itself once
        #: it is closed.
        self.closing_connections: dict[ClientConnection, None] = {}
        #: The connections that were idle when last checked. The longest idle one is last.
        self._eviction_candidates: list[tuple[float, ClientConnection]] = []
        self._last_idle_scan_s = -1.0

    def admit(self, new: ClientConnection, now_s: float) -> ConnectionAdmission:
        present, capacity = len(self._connections), self._capacity
        if present - len(self.closing_connections) < capacity.effective_connections_max:
            return ConnectionAdmission.SERVED
        if (
            len(self.closing_connections)
            >= _CLOSING_CONNECTIONS_FRACTION_MAX * capacity.rejection_slots_max
        ):
            next(iter(self.closing_connections)).close_now()
        can_respond = present < capacity.connections_max + capacity.rejection_slots_max
        if can_respond and self._evict_idle(now_s):
            return ConnectionAdmission.SERVED
        is_low_on_memory = capacity.effective_connections_max < capacity.connections_max
        capacity.count_rejection(Resource.MEMORY if is_low_on_memory else Resource.CONNECTIONS)
        if not can_respond:
            return ConnectionAdmission.CLOSED_WITHOUT_RESPONSE
        self.closing_connections[new] = None
        return ConnectionAdmission.REFUSED

    def _evict_idle(self, now_s: float) -> bool:
        # Scan all connections at most once per tick, so that a flood of new ones stays cheap.
        if self._last_idle_scan_s != now_s:
            self._last_idle_scan_s = now_s
            idle = ((client.idle_since_s, client) for client in self._connections)
            found = [(since_s, client) for since_s, client in idle if since_s is not None]
            self._eviction_candidates = [
                pair for pair in found if now_s - pair[0] >= EVICT_AFTER_IDLE_S
            ]
            # The sort is stable, so connections that are equally idle stay in order of arrival.
            self._eviction_candidates.sort(key=lambda pair: pair[0])
            self._eviction_candidates.reverse()
        while self._eviction_candidates:
            since_s, client = self._eviction_candidates.pop()
            if client.idle_since_s == since_s:
                self.closing_connections[client] = None
                self._capacity.evicted_connection_count += 1
                client.evict()
                return True
        return False


class ClientListener:
    """Accepts clients on one or more ports, which share the limits of the ``[http]`` settings."""

    def __init__(self, http: HttpSettings, capacity: Capacity, clock: Clock, log: Log) -> None:
        self.clock, self.monotonic_s = clock, clock.monotonic_s
        self.monotonic_with_suspend_s = clock.monotonic_with_suspend_s
        #: When this process was last seen running, by the latter clock.
        self._running_at_s = clock.monotonic_with_suspend_s()
        # A listener has up to two ports, for HTTP and for Redis.
        self.pauses = PauseMeter(asyncio.get_running_loop(), 2 * LISTEN_BACKLOG)
        #: All connections in order of arrival. Each is removed once it is closed and its work is
        #: done.
        self.connections: dict[ClientConnection, None] = {}
        self.capacity = capacity
        capacity.connection_count = lambda: len(self.connections)
        #: Decides whether a new connection is served.
        self.connection_limit = ConnectionLimit(capacity, self.connections)
        self.scheduler = RequestScheduler(asyncio.get_running_loop(), capacity)
        #: The number of requests in flight.
        self.requests_in_flight = 0
        self._all_connections_closed: asyncio.Future[None] | None = None
        #: Whether the listener is stopping, and takes no more connections.
        self.draining = False
        #: Returns whether clients should move to other nodes, because this one is about to stop.
        self._should_shed_clients: Callable[[], bool] = lambda: False
        #: Whether each connection is closed after its next response, to stop or to shed clients.
        self.closes_after_response = False
        #: From this monotonic time, idle connections are closed too.
        self.evicts_idle_from_s = inf
        #: The addresses of clients that sent requests while being shed, with the time; newest last.
        self._lingering_clients: dict[str, float] = {}
        #: The coarse clock: the monotonic time of the last tick. This is exact enough for
        #: deadlines, and takes no system call to read.
        self.now_s = self._last_memory_check_s = clock.monotonic_s()
        self._heap_trimmer = HeapTrimmer(capacity)
        self._log = log
        self._handshake_log_sampler = LogRateLimiter(per_s=1)
        self._servers: list[PlainServer | TlsServer] = []
        self._tick_timer: asyncio.TimerHandle | None = None
        self.apply_settings(http)

    def apply_settings(self, http: HttpSettings) -> None:
        self.http, self.requests_max = http, http.requests_max
        shortest_s = min(http.header_timeout_s, http.body_timeout_s, http.idle_timeout_s)
        self._tick_interval_s = min(
            DEADLINE_CHECK_INTERVAL_S, shortest_s / _DEADLINE_CHECKS_PER_TIMEOUT
        )

    # Starting and stopping

    async def listen(
        self,
        new_connection: Callable[[], asyncio.Protocol],
        host: str,
        port: int,
        tls: ssl.SSLContext | None,
        plaintext_response: bytes,
    ) -> int:
        """Listen on one more port, and return it. Port 0 picks a free one. Raises OSError.

        Args:
            plaintext_response: The response to a client that sends plain text to a port with TLS.
        """
        loop = asyncio.get_running_loop()
        server: PlainServer | TlsServer
        self.run_periodic_checks()
        if tls is None:
            server = PlainServer(new_connection, self._free_connection_slots)
        else:
            server = TlsServer(
                new_connection,
                tls,
                plaintext_response=plaintext_response,
                on_handshake_failure=self.log_failed_handshake,
                shutdown_timeout_s=self.http.body_timeout_s,
            )
        await server.start(host, port)
        # On other systems only ``stele.testing`` runs, which needs none of these Linux options.
        for listening in server.sockets if sys.platform == "linux" else ():
            # Accepted sockets inherit these options.
            listening.setsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT, _KERNEL_UNSENT_BYTES_MAX)
            listening.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _KERNEL_RECEIVE_BUFFER_BYTES)
            enable_tcp_keepalive(listening)
        self._servers.append(server)
        if self._tick_timer is None:
            self._tick_timer = loop.call_later(self._tick_interval_s, self._on_timer)
        return int(server.sockets[0].getsockname()[1])

    def _free_connection_slots(self) -> int:
        return self.capacity.effective_connections_max - len(self.connections)

    def close_port(self, port: int) -> None:
        """Stop listening on a port. Its connections stay open."""
        (server,) = (found for found in self._servers if found.sockets[0].getsockname()[1] == port)
        self._servers.remove(server)
        server.close()

    @property
    def port(self) -> int:
        """The first bound port. If port 0 was requested, this is the port that was chosen."""
        return int(self._servers[0].sockets[0].getsockname()[1])

    async def stop(self, grace_s: float) -> None:
        """Stop listening, and give requests in flight ``grace_s`` seconds to finish.

        The remaining requests are then cancelled. Returns when all connections are closed and their
        work is done.
        """
        if self.closes_after_response and not self.draining:
            await self._serve_last_requests(min(grace_s, _LAST_REQUESTS_WAIT_S))
        self.draining = self.closes_after_response = True
        for server in self._servers:
            server.close()
        for connection in tuple(self.connections):
            connection.drain()
        with suppress(TimeoutError):
            async with asyncio.timeout(grace_s):
                await self._wait_until_all_closed()
        for connection in tuple(self.connections):
            connection.cancel_and_close()
        await self._wait_until_all_closed()
        if self._tick_timer is not None:
            self._tick_timer.cancel()
        for server in self._servers:
            await server.wait_closed()

    async def _serve_last_requests(self, timeout_s: float) -> None:
        """Serve the clients that have just connected, because they have no other node to go to.

        During a drain, each request needs a new connection. A client whose connection is closed
        right after its handshake has sent its request, and cannot know that it was not executed.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                for server in self._servers:
                    if isinstance(server, TlsServer):
                        await server.finish_handshakes()
                    else:
                        server.close()
                await self._wait_until_all_closed()

    async def _wait_until_all_closed(self) -> None:
        if self.connections:
            self._all_connections_closed = asyncio.get_running_loop().create_future()
            await self._all_connections_closed

    def log_failed_handshake(self, address: str, reason: str) -> None:
        """Log a client's failed TLS handshake, at a limited rate."""
        unlogged = self._handshake_log_sampler.try_admit_event(self.now_s)
        if unlogged is not None:
            extra = {"unlogged": unlogged} if unlogged else {}
            self._log.info("client.refused", client=address, reason=reason, **extra)

    # Shedding clients

    def disconnect_clients_while(self, is_leaving: Callable[[], bool]) -> None:
        """Make clients reconnect elsewhere for as long as ``is_leaving()`` returns True.

        During that time, each connection is closed after its next response.
        """
        self._should_shed_clients = is_leaving

    def record_client_during_drain(self, address: str) -> None:
        """Record that a client still sends requests although this node is draining."""
        self._lingering_clients.pop(address, None)
        self._lingering_clients[address] = self.now_s
        if len(self._lingering_clients) > _CLIENTS_TRACKED_DURING_DRAIN_MAX:
            del self._lingering_clients[next(iter(self._lingering_clients))]

    def clients_active_during_drain(self, within_s: float) -> list[str]:
        """Return the addresses of clients that still use this node although it is draining.

        Only clients that sent a request in the last ``within_s`` seconds are included.
        """
        since_s = self.now_s - within_s
        return [address for address, at_s in self._lingering_clients.items() if at_s >= since_s]

    # Callbacks from connections

    def remove_connection(self, connection: ClientConnection) -> None:
        self.connections.pop(connection, None)
        self.connection_limit.closing_connections.pop(connection, None)
        if (
            not self.connections
            and self._all_connections_closed is not None
            and not self._all_connections_closed.done()
        ):
            self._all_connections_closed.set_result(None)

    def check_for_pause(self) -> float:
        """Record any pause since the last call, and return ``monotonic_with_suspend_s``.

        Connections call this too, because after a pause their input may come before the timer.
        """
        now_s = self.monotonic_with_suspend_s()
        if now_s - self._running_at_s >= _PAUSE_MIN_S:
            self.pauses.add_pause(now_s - self._running_at_s)
        self._running_at_s = now_s
        return now_s

    # The coarse clock

    def run_periodic_checks(self) -> None:
        """Refresh the cached time ``now_s``, and check every connection's deadline."""
        self.now_s = self.clock.monotonic_s()
        self.check_for_pause()
        if self.now_s - self._last_memory_check_s >= MEMORY_CHECK_INTERVAL_S:
            self._last_memory_check_s = self.now_s
            self.capacity.measure_memory()
            self._heap_trimmer.trim_if_due(self.now_s)
        self.closes_after_response = self.draining or self._should_shed_clients()
        if not self.closes_after_response:
            self.evicts_idle_from_s = inf
        elif self.evicts_idle_from_s == inf:
            self.evicts_idle_from_s = self.now_s + _EVICT_AFTER_DRAINING_S
        for connection in tuple(self.connections):
            connection.check_deadlines()

    def _on_timer(self) -> None:
        pause_s = self.capacity.align_pause_s(self.clock.monotonic_s(), self._tick_interval_s)
        self._tick_timer = asyncio.get_running_loop().call_later(pause_s, self._on_timer)
        self.run_periodic_checks()
