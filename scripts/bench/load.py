"""The load generator: sends requests over persistent connections, and times the responses.

Rules
-----
1. Without a rate, the load is closed-loop: a connection sends its next request when it has the
   previous response. That measures throughput, but hides stalls, during which nothing is sent.
2. With a rate, the load is open-loop: requests are due at fixed times. The wait for a free
   connection counts towards a request's latency.
3. Connections are used in random order. In strict rotation, a mix of two kinds of requests could
   send all reads to one server and all creates to another.
"""

import asyncio
import gc
import os
import ssl
import time
from array import array
from collections import defaultdict, deque
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, asynccontextmanager, closing, contextmanager, suppress
from pathlib import Path
from random import Random
from typing import Final, NamedTuple, cast

from scripts.bench.requests import Request
from scripts.stage.cluster import ClusterError

#: The resolution of the event loop's timers, and the polling interval for the end of a load.
_TICK_S: Final = 0.001
_POLL_S: Final = 0.005
#: A longer queue means that the servers cannot sustain the rate.
_WAITING_MAX: Final = 20_000
#: The load fails after this long without any response.
_RESPONSE_TIMEOUT_S: Final = 30.0
#: The load generator's nice value, where the system allows it.
_PRIORITY: Final = -15
_AUTOGROUP: Final = Path("/proc/self/autogroup")


class LoadError(ClusterError):
    """A request failed or got no response. The message is a complete sentence."""


class Endpoint(NamedTuple):
    """A server's address, and how to open a connection to it."""

    host: str
    port: int
    #: The TLS context, if the server uses TLS.
    tls: ssl.SSLContext | None = None
    #: Requests that each connection sends first, such as a login.
    greeting: Sequence[Request] = ()
    #: The plain-text request after which TLS starts, in a protocol that negotiates it.
    tls_request: Request | None = None


class Link(asyncio.Protocol):
    """A connection that carries one request at a time."""

    def __init__(self) -> None:
        self._received = self._response = b""
        self._is_lost = False
        self._transport: asyncio.WriteTransport
        self._request: Request
        self._on_done: Callable[[bool | None], None] | None = None

    def send(self, request: Request, on_done: Callable[[bool | None], None]) -> None:
        """Send a request. ``on_done`` gets True on success, False on error, None on disconnect."""
        self._request, self._on_done = request, on_done
        if self.is_closed:
            self.connection_lost(None)
        else:
            self._transport.write(request.content)
            if request.late:
                asyncio.get_running_loop().call_later(_TICK_S, self._send_late, request.late)

    async def exchange(self, request: Request) -> tuple[bool, bytes]:
        """Send a request, and return whether it succeeded, and the response. Raises LoadError."""
        loop = asyncio.get_running_loop()
        done: asyncio.Future[bool | None] = loop.create_future()
        timer = loop.call_later(_RESPONSE_TIMEOUT_S, self._transport.abort)
        self.send(request, lambda result: None if done.cancelled() else done.set_result(result))
        try:
            succeeded = await done
        finally:
            timer.cancel()
        if succeeded is None:
            raise LoadError("a connection broke or timed out before its response.")
        return succeeded, self._response

    @property
    def is_closed(self) -> bool:
        return self._is_lost or self._transport.is_closing()

    def _send_late(self, data: bytes) -> None:
        if not self._transport.is_closing():
            self._transport.write(data)

    async def start_tls(self, context: ssl.SSLContext) -> None:
        secured = await asyncio.get_running_loop().start_tls(self._transport, self, context)
        self._transport = cast("asyncio.WriteTransport", secured)

    def close(self) -> None:
        self._transport.close()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.WriteTransport", transport)

    def data_received(self, data: bytes) -> None:
        """Buffer data, and report the result once the response is complete."""
        self._received = self._received + data if self._received else data
        succeeded = self._request.judge(self._received)
        if succeeded is not None:
            self._response, self._received = self._received, b""
            self._finish(succeeded)

    def connection_lost(self, _error: Exception | None) -> None:
        """Fail the request in flight, if there is one."""
        self._is_lost = True
        self._finish(None)

    def _finish(self, succeeded: bool | None) -> None:
        on_done, self._on_done = self._on_done, None
        if on_done is not None:
            on_done(succeeded)


class Responses:
    """The latencies and the failure count of a run of requests."""

    def __init__(self) -> None:
        #: The time from the first request to the last response.
        self.seconds = 0.0
        #: The latencies in milliseconds by kind of request, measured from when each was due.
        self.took_ms: defaultdict[str, array[float]] = defaultdict(lambda: array("f"))
        #: The number of error responses.
        self.refused = 0
        #: How late each of the generator's timer ticks was. The servers do not cause this delay.
        self.late_ms = array("f")

    @property
    def count(self) -> int:
        return sum(map(len, self.took_ms.values()))

    def require_success(self) -> Responses:
        """Return self if there were responses and all succeeded. Raises LoadError."""
        if self.refused or not self.count:
            raise LoadError(f"{self.refused} of {self.count} responses were errors.")
        return self


class _Run:
    """The state of one run: its queue, its idle connections and its results.

    Args:
        free: The idle connections.
        more: Returns the closed-loop requests that a connection sends when no request is due.
    """

    def __init__(self, free: deque[Link], more: Callable[[Link], Iterator[Request]]) -> None:
        self.responses = Responses()
        self.due = deque[tuple[Request, float]]()
        self.broken = 0
        self.started_s = time.perf_counter()
        self._free = free
        self._more = more

    def send_next(self, link: Link) -> None:
        if self.due:
            request, due_s = self.due.popleft()
        elif next_request := next(self._more(link), None):
            request, due_s = next_request, time.perf_counter()
        else:
            self._free.append(link)
            return

        def on_done(succeeded: bool | None) -> None:
            if succeeded is None:
                self.broken += 1
                return
            now_s, responses = time.perf_counter(), self.responses
            responses.seconds = now_s - self.started_s
            responses.took_ms[request.kind].append((now_s - due_s) * 1000)
            responses.refused += not succeeded
            self.send_next(link)

        link.send(request, on_done)

    def check(self) -> None:
        """Raise LoadError if a connection broke, or the servers do not keep up."""
        timed_out = (
            time.perf_counter() - self.started_s > self.responses.seconds + _RESPONSE_TIMEOUT_S
        )
        if self.broken or timed_out or len(self.due) > _WAITING_MAX:
            raise LoadError(
                f"after {self.responses.count} responses, {self.broken} connections were broken "
                f"and {len(self.due)} requests were queued{'; no server responds' * timed_out}."
            )


class Load:
    """A pool of open connections to one or more servers.

    Args:
        servers: For a routed load, the index of each connection's endpoint.
    """

    def __init__(self, links: Sequence[Link], servers: Mapping[Link, int] | None = None) -> None:
        self._servers = servers
        self._free = deque(Random(1).sample(links, len(links)))
        self._count = len(links)

    async def send(self, requests: Iterator[Request], rate_per_s: float | None = None) -> Responses:
        """Send requests at ``rate_per_s``, or as fast as possible, and wait for all responses.

        Raises:
            LoadError: a connection broke, or the servers don't keep up.
        """
        if rate_per_s is None:
            run = _Run(self._free, self._streams(requests))
            for link in [self._free.popleft() for _ in range(len(self._free))]:
                run.send_next(link)
        else:
            run = _Run(self._free, lambda _: iter(()))
            await self._send_at_times(run, requests, rate_per_s)
        while len(self._free) + run.broken < self._count:
            run.check()
            await asyncio.sleep(_POLL_S)
        run.check()
        return run.responses

    def _streams(self, requests: Iterator[Request]) -> Callable[[Link], Iterator[Request]]:
        if (servers := self._servers) is None:
            return lambda _: requests
        by_server: dict[int, list[Request]] = {server: [] for server in servers.values()}
        for request in requests:
            by_server[request.server].append(request)
        streams = {server: iter(own) for server, own in by_server.items()}
        return lambda link: streams[servers[link]]

    async def _send_at_times(
        self, run: _Run, requests: Iterator[Request], rate_per_s: float
    ) -> None:
        now_s = run.started_s
        for number, request in enumerate(requests):
            while number > (now_s - run.started_s) * rate_per_s:
                await asyncio.sleep(_TICK_S)
                before_s, now_s = now_s, time.perf_counter()
                run.responses.late_ms.append((now_s - before_s - _TICK_S) * 1000)
                run.check()
            run.due.append((request, now_s))
            if self._free:
                run.send_next(self._free.popleft())


@asynccontextmanager
async def connected(
    endpoints: Sequence[Endpoint], each: int, *, is_routed: bool = False
) -> AsyncIterator[Load]:
    """Open ``each`` connections to every endpoint for a ``with`` block. Raises LoadError."""
    links: list[Link] = []
    try:
        for endpoint in endpoints:
            for _ in range(each):
                links.append(await open_link(endpoint))  # noqa: PERF401 (closed after an error)
        servers = {link: at // each for at, link in enumerate(links)}
        yield Load(links, servers if is_routed else None)
    finally:
        for link in links:
            link.close()


async def open_link(endpoint: Endpoint) -> Link:
    """Connect to a server, and send its greeting. Raises LoadError."""
    with ExitStack() as on_error:
        link = on_error.enter_context(closing(await _connect(endpoint)))
        await _send_each(link, endpoint.greeting)
        on_error.pop_all()
    return link


async def fetch(endpoint: Endpoint, *requests: Request) -> bytes:
    """Send requests over a new connection, and return the last response. Raises LoadError."""
    with closing(await open_link(endpoint)) as link:
        return await _send_each(link, requests)


async def _send_each(link: Link, requests: Sequence[Request]) -> bytes:
    response = b""
    for request in requests:
        succeeded, response = await link.exchange(request)
        if not succeeded:
            raise LoadError(f"a request failed with {response!r}.")
    return response


async def _connect(endpoint: Endpoint) -> Link:
    connecting = asyncio.get_running_loop().create_connection(
        Link, endpoint.host, endpoint.port, ssl=None if endpoint.tls_request else endpoint.tls
    )
    try:
        _, link = await connecting
        if endpoint.tls and endpoint.tls_request:
            with ExitStack() as on_error:
                on_error.callback(link.close)
                await _send_each(link, [endpoint.tls_request])
                await link.start_tls(endpoint.tls)
                on_error.pop_all()
    except OSError as error:
        raise LoadError(f"cannot connect to {endpoint.host}:{endpoint.port}: {error}.") from error
    return link


@contextmanager
def high_priority() -> Iterator[None]:
    """Raise this process's scheduling priority, if that is permitted.

    Any delay of the generator would count as server latency, and would leave connections without a
    request, so that the servers' batches shrink. Linux may schedule sessions as groups (autogroup),
    so the session's priority is raised too. That session may belong to a terminal, so its priority
    is restored afterwards. No node may inherit the process's priority, or the versions would be
    measured at different priorities.
    """
    gc.freeze()
    gc.disable()
    normal = os.getpriority(os.PRIO_PROCESS, 0)
    with suppress(PermissionError):
        os.setpriority(os.PRIO_PROCESS, 0, _PRIORITY)
        os.sched_setscheduler(0, os.SCHED_OTHER | os.SCHED_RESET_ON_FORK, os.sched_param(0))
    with suppress(OSError):
        _AUTOGROUP.write_text(str(_PRIORITY), encoding="ascii")
    try:
        yield
    finally:
        with suppress(OSError):
            _AUTOGROUP.write_text("0", encoding="ascii")
        with suppress(PermissionError):
            os.setpriority(os.PRIO_PROCESS, 0, normal)
        gc.enable()


def priority_note() -> str:
    """Return a sentence on whether ``high_priority`` has an effect for this user."""
    with high_priority():
        is_raised = os.getpriority(os.PRIO_PROCESS, 0) == _PRIORITY
    if is_raised:
        return "The load generator had a higher priority than the servers."
    return "The load generator competed with the servers for the cores; as root it has priority."
