"""Interleaved measurement: each lane (a request kind on some servers) gets one burst per round.

Rules
-----
1. The order within a round is random. Other activity on the machine therefore affects all lanes
   alike, and ratios show differences of a few percent that consecutive runs would lose in noise.
2. Two lanes are compared by the median of their ratios within a round, which ignores the few bursts
   that contain a compaction. The error is the standard error of that median, read from the sorted
   ratios: the ratios sqrt(n) positions before and after the middle are two standard errors away
   from it. This assumes nothing about the distribution of the noise.
3. The CPU time that servers use when idle is subtracted.
4. The first round warms up connections, caches and the kernel's pages, and does not count.
5. A slow machine gets fewer rounds.
6. A lane with very many connections gets longer bursts. The start and the end of a burst, when the
   load is not steady, last for about one request per connection.
"""

import asyncio
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack
from itertools import islice
from math import sqrt
from random import Random
from statistics import fmean, median
from typing import Final, NamedTuple

from scripts.bench.load import Load, connected
from scripts.bench.servers import Servers, Work

#: Connections per endpoint.
CONNECTIONS: Final = 11
_BULK_CONNECTIONS: Final = 2
#: A bulk request counts as this many single requests in a burst.
BULK_WEIGHT: Final = 50
#: Bursts grow in proportion to the connections beyond this number.
_BURST_CONNECTIONS: Final = 200
#: How long the CPU use of idle servers is measured.
_IDLE_WINDOW_S: Final = 3.0
#: The limit on a burst's average duration: four times its duration on an idle machine.
_BURST_S_MAX: Final = 0.6
_REQUEST_S_MAX: Final = 0.0006
_UNBATCHED_REQUEST_S_MAX: Final = 0.005
#: Connections that were idle for longer are replaced, because HAProxy closes them after 16 s.
_IDLE_S_MAX: Final = 12.0
#: The default number of documents to load into each cluster.
DOCUMENTS: Final = 420_000
#: A median of fewer rounds has no standard error.
ROUNDS_MIN: Final = 2


def burst_size(requests: int, connections: int) -> int:
    """Return the requests in a burst of nominally ``requests`` over so many connections."""
    return max(requests, requests * connections // _BURST_CONNECTIONS)


class Lane:
    """One kind of request sent to one set of servers, and the measurements so far."""

    def __init__(self, name: str, servers: Servers, work: Work) -> None:
        self.name = name
        #: The CPU microseconds per operation, with one entry for each round.
        self.cpu_us: list[float] = []
        self.balancer_cpu_us: list[float] = []
        self.generator_cpu_us: list[float] = []
        self.took_ms: list[float] = []
        self.seconds = 0.0
        self._servers = servers
        self._work = work
        self._links = AsyncExitStack()
        self._load: Load | None = None
        self._last_used_s = 0.0
        self._each = work.connections or (CONNECTIONS if work.documents == 1 else _BULK_CONNECTIONS)
        self._connections = self._each * len(work.endpoints)

    def burst_s_max(self, requests: int) -> float:
        """Return how long a burst may take on average. Larger clusters need more time."""
        work = self._work
        request_s = _REQUEST_S_MAX * max(1, len(work.endpoints) / 3)
        if self._connections == 1:
            request_s = _UNBATCHED_REQUEST_S_MAX
        request_s += 1 / work.rate_per_s if work.rate_per_s else 0.0
        fixed_s = _BURST_S_MAX + self._servers.deferred_s
        return fixed_s + burst_size(requests, self._connections) * request_s

    async def disconnect(self) -> None:
        self._load = None
        await self._links.aclose()

    async def _connected(self) -> Load:
        """Return connections that have served a request, and that no server is about to close."""
        if self._load is None or time.monotonic() > self._last_used_s + _IDLE_S_MAX:
            await self.disconnect()
            links = connected(self._work.endpoints, self._each, is_routed=self._work.is_routed)
            self._load = await self._links.enter_async_context(links)
            await self._servers.burst(self._load, islice(self._work.requests, self._connections))
        return self._load

    async def burst(self, requests: int) -> None:
        """Send this many requests, or the equivalent number of bulk requests."""
        work, load = self._work, await self._connected()
        requests = burst_size(requests, self._connections)
        requests //= 1 if work.documents == 1 else BULK_WEIGHT
        operations = requests * work.documents
        # Built in advance, so that the generator takes less CPU time from the servers.
        prepared = list(islice(work.requests, requests))
        balancer = work.balancer or Servers([])
        started_s, balancer_s, own_s = time.monotonic(), balancer.cpu_s(), time.process_time()
        responses, cpu_us = await self._servers.burst(load, iter(prepared), work.rate_per_s)
        self._last_used_s = time.monotonic()
        balancer_s += balancer.idle_cores * (time.monotonic() - started_s)
        self.generator_cpu_us.append((time.process_time() - own_s) * 1e6 / operations)
        self.balancer_cpu_us.append((balancer.cpu_s() - balancer_s) * 1e6 / operations)
        self.cpu_us.append(cpu_us / operations)
        self.took_ms += [took_ms for kind in responses.took_ms.values() for took_ms in kind]
        self.seconds += responses.seconds

    def reset(self) -> None:
        self.cpu_us, self.balancer_cpu_us, self.generator_cpu_us = [], [], []
        self.took_ms, self.seconds = [], 0.0


async def interleave(lanes: Sequence[Lane], rounds: int, requests: int) -> None:
    """Run a warm-up round and up to ``rounds`` measured rounds of ``requests`` per lane."""
    random = Random(1)
    round_s_max = sum(lane.burst_s_max(requests) for lane in lanes)
    deadline_s = time.monotonic() + (rounds + 1) * round_s_max
    try:
        for number in range(rounds + 1):
            if number > ROUNDS_MIN and time.monotonic() > deadline_s:
                break
            for lane in random.sample(lanes, len(lanes)):
                await lane.burst(requests)
                if number == 0:
                    lane.reset()
    finally:
        for lane in lanes:
            await lane.disconnect()


async def measure_idle(groups: Sequence[Sequence[Servers]]) -> None:
    """Wait until all servers are idle, and measure how much CPU time they use then.

    The members of a group, such as two versions of one cluster, get the group's mean. Otherwise the
    noise of these few seconds would favour one member in every burst, however many rounds follow.
    """
    all_servers = [servers for group in groups for servers in group]
    await asyncio.gather(*(servers.settle() for servers in all_servers))
    before_s = {servers: servers.cpu_s() for servers in all_servers}
    await asyncio.sleep(_IDLE_WINDOW_S)
    for group in groups:
        mean = fmean(servers.cpu_s() - before_s[servers] for servers in group) / _IDLE_WINDOW_S
        for servers in group:
            servers.idle_cores = mean


class Ratio(NamedTuple):
    """A median of ratios, and its standard error."""

    value: float
    error: float

    def __str__(self) -> str:
        return f"{self.value:.3f} ± {self.error:.3f}"


def ratio(ours: Sequence[float], theirs: Sequence[float]) -> Ratio:
    """Return the median ratio between two series of per-round costs, with its standard error."""
    quotients = sorted(our / their for our, their in zip(ours, theirs, strict=True))
    spread = min(0.5, 1 / sqrt(len(quotients)))
    below, above = (_interpolated_quantile(quotients, 0.5 + side) for side in (-spread, spread))
    return Ratio(median(quotients), (above - below) / 4)


def _interpolated_quantile(ordered: Sequence[float], share: float) -> float:
    """Return a quantile of sorted values, with linear interpolation."""
    position = share * (len(ordered) - 1)
    lower = int(position)
    upper = min(lower + 1, len(ordered) - 1)
    return ordered[lower] + (position - lower) * (ordered[upper] - ordered[lower])
