"""Counts the CPU time of server processes, loads documents, and starts the bare handler.

Rules
-----
1. The bare handler answers with bytes that a cluster gave, so both send the same.
2. Linux has a clock for each process, which counts the nanoseconds of all its threads, also of
   those that have ended (``clock_getcpuclockid(3)``). What the kernel does in threads of its own,
   such as writing back pages, is not included.
"""

import asyncio
import re
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import count, islice
from secrets import token_hex
from typing import Final, NamedTuple
from urllib.parse import urlsplit

from docservice.http.bodies import OPERATIONS_MAX
from scripts.bench.load import Answers, Endpoint, Load, connected
from scripts.bench.requests import BARE, Material, Request, Row, all_succeed, bulk
from scripts.stage.cluster import ClusterError, LocalCluster, call

#: Servers that use so much more than at rest are not idle. Three nodes use 1 % of a core for gossip
#: and deadlines.
_IDLE_CORES: Final = 0.05
_ID: Final = re.compile(rb'"id":"([^"]+)"')


class Servers:
    """Processes that do something together."""

    def __init__(self, pids: Iterable[int], pause_s: float = 0.05) -> None:
        self.pids = list(pids)
        #: After a pause of this length, no work that a burst has caused is still pending.
        self._pause_s = pause_s
        #: How many cores they keep busy when nobody asks them anything.
        self.idle_cores = 0.0

    def cpu_s(self) -> float:
        """Seconds of processor time since they started. Raises ClusterError."""
        return sum(map(_cpu_ns, self.pids)) / 1e9

    async def settle(self, window_s: float = 0.5, within_s: float = 60.0) -> None:
        """Wait until they are idle: late replicas have answered, compactions have ended.

        Who is still busy after ``within_s`` does background work, which is part of what it costs.
        """
        deadline_s, before_s = time.monotonic() + within_s, -1.0
        most_s = (self.idle_cores + _IDLE_CORES) * window_s
        while time.monotonic() < deadline_s and (now_s := self.cpu_s()) > before_s + most_s:
            before_s = now_s
            await asyncio.sleep(window_s)

    async def burst(
        self, load: Load, requests: Iterator[Request], rate_per_s: float | None = None
    ) -> tuple[Answers, float]:
        """Send requests. Returns the answers, and the microseconds of processor time for all.

        It ends when the servers are idle again: late replicas and compactions belong to it.
        """
        began_s, before_s = time.monotonic(), self.cpu_s()
        answers = (await load.send(requests, rate_per_s)).all_good()
        await self.settle(self._pause_s, 5.0)
        idle_s = self.idle_cores * (time.monotonic() - began_s)
        return answers, (self.cpu_s() - before_s - idle_s) * 1e6


def cpu_clock(pid: int) -> int:
    """Return the id of a process's CPU clock, as the kernel's MAKE_PROCESS_CPUCLOCK does."""
    return ~pid << 3 | 2


def _cpu_ns(pid: int) -> int:
    try:
        return time.clock_gettime_ns(cpu_clock(pid))
    except OSError as error:
        raise ClusterError(f"server process {pid} has ended in the middle of it.") from error


class Work(NamedTuple):
    """What a side is asked in a row."""

    #: Each gets as many connections as the others.
    endpoints: Sequence[Endpoint]
    #: Without end.
    requests: Iterator[Request]
    #: Read or created by one request; an operation is one document.
    documents: int = 1
    #: The load balancer that listens at the endpoints, if any.
    balancer: Servers | None = None
    #: To each endpoint; 0 for the default.
    connections: int = 0
    #: None: each connection sends its next request as soon as it has the last response.
    rate_per_s: float | None = None


class Side(NamedTuple):
    """Who takes part in a comparison."""

    name: str
    servers: Servers
    #: None: it has no part in a row.
    work: Callable[[Row], Work | None]


def endpoints(cluster: LocalCluster, nodes: Iterable[str] | None = None) -> list[Endpoint]:
    """Where nodes of a local cluster serve documents; without names all of them."""
    urls = map(cluster.http_url, cluster.nodes if nodes is None else nodes)
    return [Endpoint("127.0.0.1", urlsplit(url).port or 0) for url in urls]


@contextmanager
def bare_handler(url: str, texts: Sequence[str]) -> Iterator[Side]:
    """The bare handler, which answers as the node at ``url`` does, until the block is left."""
    created = call("POST", f"{url}/documents", {"content": texts[0]})
    answers = call("GET", url + created.headers["Location"]), created
    material = Material([created.json["id"]], texts)
    command = [sys.executable, "-m", "scripts.bench.bare", *(one.body.decode() for one in answers)]
    # In a session of its own, so that Ctrl-C reaches only the run, which ends this process itself.
    with subprocess.Popen(command, stdout=subprocess.PIPE, start_new_session=True) as process:
        try:
            assert process.stdout is not None
            port = process.stdout.readline()
            if not port:
                raise ClusterError("the bare handler did not start; what it said is above.")
            # As many connections as nodes get.
            endpoints = [Endpoint("127.0.0.1", int(port))] * 3
            get, post = BARE
            yield Side(
                "bare handler",
                Servers([process.pid]),
                lambda row: Work(endpoints, (post if "create" in row.name else get).sent(material)),
            )
        finally:
            process.kill()


async def fill(
    nodes: Sequence[Endpoint],
    contents: Iterable[str],
    *,
    query: str = "",
    keyed: bool = True,
    token: str = "",
    key_prefix: str = "",
) -> list[str]:
    """Create documents, as the Python client does, and return their ids in any order.

    Args:
        keyed: Whether they have keys, as the client's do. Databases hold votes then, too.
        key_prefix: The keys are this prefix followed by 0, 1, 2 and so on. Random by default.
    """
    ids: list[str] = []
    left = iter(contents)
    keys = map(f"{key_prefix or token_hex(12)}{{}}".format, count())

    def note(received: bytes) -> bool | None:
        good = all_succeed(received)
        if good:
            ids.extend(map(bytes.decode, _ID.findall(received)))
        return good

    def requests() -> Iterator[Request]:
        while some := list(islice(left, OPERATIONS_MAX)):
            creates = [{"op": "create", "content": text} for text in some]
            if keyed:
                creates = [one | {"idempotency_key": next(keys)} for one in creates]
            yield bulk(creates, query, token)._replace(judge=note)

    async with connected(nodes, 1) as load:
        (await load.send(requests())).all_good()
    return ids
