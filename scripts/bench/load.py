"""Sends requests over connections that stay open, and times the answers.

Rules
-----
1. Without a rate, each connection gets its next request when it has the last answer. That shows
   what servers can do, but hides a stall, during which nothing is sent.
2. With a rate, requests are due at fixed times, whether or not earlier ones were answered. One that
   finds no free connection waits, and that wait is a part of its latency.
3. Connections are used in a random order. In turns, a mix of two kinds of requests could send all
   reads to one server and all creates to the other.
"""

import asyncio
import ssl
import time
from array import array
from collections import defaultdict, deque
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager
from random import Random
from typing import Final, NamedTuple, cast

from scripts.bench.requests import Request
from scripts.stage.cluster import ClusterError

#: The resolution of the event loop's timers, and how often the end of a load is looked for.
_TICK_S: Final = 0.001
_LOOK_S: Final = 0.005
#: With more than this waiting, the servers don't keep up.
_WAITING_MAX: Final = 20_000
#: The longest time without any answer.
_SILENT_S: Final = 30.0


class LoadError(ClusterError):
    """Servers did not answer, or not with success. The message is one whole sentence."""


class Endpoint(NamedTuple):
    host: str
    port: int
    #: What a connection to it needs, if it is encrypted.
    tls: ssl.SSLContext | None = None
    #: Requests that each connection sends first, such as a login.
    greeting: Sequence[Request] = ()


class Link(asyncio.Protocol):
    """A connection that carries one request at a time."""

    def __init__(self) -> None:
        self._received = b""
        self._transport: asyncio.WriteTransport
        self._request: Request
        self._then: Callable[[bool | None], None] | None = None

    def ask(self, request: Request, then: Callable[[bool | None], None]) -> None:
        """Send a request. ``then`` learns whether it succeeded; None: the connection broke."""
        self._request, self._then = request, then
        if self._transport.is_closing():
            self.connection_lost(None)
        else:
            self._transport.write(request.content)
            if request.late:
                asyncio.get_running_loop().call_later(_TICK_S, self._send_late, request.late)

    def _send_late(self, data: bytes) -> None:
        if not self._transport.is_closing():
            self._transport.write(data)

    def close(self) -> None:
        self._transport.close()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.WriteTransport", transport)

    def data_received(self, data: bytes) -> None:
        """Pass the answer on when it is complete."""
        self._received = self._received + data if self._received else data
        good = self._request.judge(self._received)
        if good is not None:
            self._received = b""
            self._finish(good)

    def connection_lost(self, _error: Exception | None) -> None:
        """Tell whoever waits for an answer."""
        self._finish(None)

    def _finish(self, good: bool | None) -> None:
        then, self._then = self._then, None
        if then is not None:
            then(good)


class Answers:
    """What became of some requests."""

    def __init__(self) -> None:
        #: From the first request to the last answer.
        self.seconds = 0.0
        #: Milliseconds by kind of request, from when it was due.
        self.took_ms: defaultdict[str, array[float]] = defaultdict(lambda: array("f"))
        #: Answers that were no success.
        self.refused = 0
        #: By how much each tick of the generator came too late, which is not the servers' fault.
        self.late_ms = array("f")

    @property
    def count(self) -> int:
        return sum(map(len, self.took_ms.values()))

    def all_good(self) -> "Answers":
        """The same, if all were a success. Raises LoadError."""
        if self.refused or not self.count:
            raise LoadError(f"of {self.count} answers {self.refused} were no success.")
        return self


class _Sending:
    """Requests on their way.

    Args:
        free: Connections without a request.
        more: What connections are given when nothing is due.
    """

    def __init__(self, free: deque[Link], more: Iterator[Request]) -> None:
        self.answers = Answers()
        self.due = deque[tuple[Request, float]]()
        self.broken = 0
        self.began_s = time.perf_counter()
        self._free = free
        self._more = more

    def go_on(self, link: Link) -> None:
        if self.due:
            request, due_s = self.due.popleft()
        elif another := next(self._more, None):
            request, due_s = another, time.perf_counter()
        else:
            self._free.append(link)
            return

        def then(good: bool | None) -> None:
            if good is None:
                self.broken += 1
                return
            now_s, answers = time.perf_counter(), self.answers
            answers.seconds = now_s - self.began_s
            answers.took_ms[request.kind].append((now_s - due_s) * 1000)
            answers.refused += not good
            self.go_on(link)

        link.ask(request, then)

    def check(self) -> None:
        """Raises LoadError: a connection broke, or the servers don't keep up."""
        silent = time.perf_counter() - self.began_s > self.answers.seconds + _SILENT_S
        if self.broken or silent or len(self.due) > _WAITING_MAX:
            raise LoadError(
                f"after {self.answers.count} answers, {self.broken} connections were broken and "
                f"{len(self.due)} requests waited{' in vain' * silent}."
            )


class Load:
    """Open connections to one server or several."""

    def __init__(self, links: Sequence[Link]) -> None:
        self._free = deque(Random(1).sample(links, len(links)))
        self._count = len(links)

    async def send(self, requests: Iterator[Request], rate_per_s: float | None = None) -> Answers:
        """Send all, so many a second or as fast as they are answered, and await the answers.

        Raises:
            LoadError: a connection broke, or the servers don't keep up.
        """
        if rate_per_s is None:
            sending = _Sending(self._free, requests)
            for link in [self._free.popleft() for _ in range(len(self._free))]:
                sending.go_on(link)
        else:
            sending = _Sending(self._free, iter(()))
            await self._send_at_times(sending, requests, rate_per_s)
        while len(self._free) + sending.broken < self._count:
            sending.check()
            await asyncio.sleep(_LOOK_S)
        sending.check()
        return sending.answers

    async def _send_at_times(
        self, sending: _Sending, requests: Iterator[Request], rate_per_s: float
    ) -> None:
        now_s = sending.began_s
        for number, request in enumerate(requests):
            while number > (now_s - sending.began_s) * rate_per_s:
                await asyncio.sleep(_TICK_S)
                before_s, now_s = now_s, time.perf_counter()
                sending.answers.late_ms.append((now_s - before_s - _TICK_S) * 1000)
                sending.check()
            sending.due.append((request, now_s))
            if self._free:
                sending.go_on(self._free.popleft())


@asynccontextmanager
async def connected(endpoints: Sequence[Endpoint], each: int) -> AsyncIterator[Load]:
    """So many connections to every endpoint, until the block is left. Raises LoadError."""
    links: list[Link] = []
    try:
        for endpoint in endpoints:
            for _ in range(each):
                links.append(await _link(endpoint))
                if endpoint.greeting:
                    (await Load(links[-1:]).send(iter(endpoint.greeting))).all_good()
        yield Load(links)
    finally:
        for link in links:
            link.close()


async def _link(to: Endpoint) -> Link:
    connecting = asyncio.get_running_loop().create_connection(Link, to.host, to.port, ssl=to.tls)
    try:
        return (await connecting)[1]
    except OSError as error:
        raise LoadError(f"{to.host}:{to.port} can't be connected to: {error}.") from error
