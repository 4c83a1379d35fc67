"""Counts the CPU time of server processes, loads documents, and starts the bare handler.

Rules
-----
1. The bare handler responds with bodies that a real node returned, so both send the same bytes.
2. CPU time comes from Linux's per-process clock, which includes threads that have exited
   (``clock_getcpuclockid(3)``). Work in kernel threads, such as page writeback, is not included.
"""

import asyncio
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from itertools import chain, count, islice
from pathlib import Path
from secrets import token_hex
from typing import Final, NamedTuple
from urllib.parse import urlsplit

from docservice.http.wire.bodies import BULK_OPERATIONS_MAX
from scripts.bench.load import Endpoint, Load, Responses, connected
from scripts.bench.requests import BARE, Material, Request, Row, all_succeed, bulk
from scripts.stage.cluster import ClusterError, LocalCluster, call

#: Servers count as busy if they use this many cores more than when idle, or, if there are many,
#: this many cores more for each process. An idle node uses about 1 % of a core for gossip and
#: deadlines.
_IDLE_CORES: Final = 0.05
_IDLE_CORES_PER_PROCESS: Final = 0.02
_ID: Final = re.compile(rb'"id":"([^"]+)"')


class Servers:
    """A group of server processes whose CPU time is measured together."""

    def __init__(self, pids: Iterable[int], pause_s: float = 0.05) -> None:
        self.pids = list(pids)
        #: Servers that have been idle for this long have finished all work that a burst caused.
        self._pause_s = pause_s
        #: The number of cores that the servers use when idle.
        self.idle_cores = 0.0
        #: How long to wait after a burst, for work that the servers start on a timer.
        self.deferred_s = 0.0

    def cpu_s(self) -> float:
        """Return the total CPU seconds of the processes since they started. Raises ClusterError."""
        return sum(map(_cpu_ns, self.pids)) / 1e9

    def busy_s(self) -> float:
        """Return a clock of CPU seconds that stands still while the servers are idle."""
        return self.cpu_s() - self.idle_cores * time.monotonic()

    def processes_of(self, pid: int) -> list[int]:
        """Return the ids of all processes of the server with this process id."""
        return [pid]

    def proportional_bytes(self) -> int:
        """Return the servers' resident memory, with each shared page divided among its users."""
        total_kib = 0
        for pid in chain.from_iterable(map(self.processes_of, self.pids)):
            with suppress(FileNotFoundError, ProcessLookupError):  # A child has just exited.
                sizes = Path(f"/proc/{pid}/smaps_rollup").read_text(encoding="utf-8")
                total_kib += int(sizes.partition("\nPss:")[2].split()[0])
        return 1024 * total_kib

    def kill(self, index: int) -> None:
        """Send SIGKILL to all processes of one server."""
        for pid in self.processes_of(self.pids.pop(index)):
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)

    async def settle(self, window_s: float = 0.5, within_s: float = 60.0) -> None:
        """Wait until the servers are idle: slow replicas have responded and compactions are done.

        The wait ends after ``within_s``. Work that continues longer is background work, and counts
        towards later measurements.
        """
        deadline_s, before_s = time.monotonic() + within_s, -1.0
        margin = max(_IDLE_CORES, _IDLE_CORES_PER_PROCESS * len(self.pids))
        threshold_s = (self.idle_cores + margin) * window_s
        while time.monotonic() < deadline_s and (now_s := self.cpu_s()) > before_s + threshold_s:
            before_s = now_s
            await asyncio.sleep(window_s)

    async def burst(
        self, load: Load, requests: Iterator[Request], rate_per_s: float | None = None
    ) -> tuple[Responses, float]:
        """Send requests, and return their results and the servers' total CPU microseconds.

        The measurement lasts until the servers are idle again, so it includes slow replicas and
        compactions.
        """
        before_s = self.busy_s()
        responses = (await load.send(requests, rate_per_s)).require_success()
        await asyncio.sleep(self.deferred_s)
        await self.settle(self._pause_s, 5.0)
        return responses, (self.busy_s() - before_s) * 1e6


def anonymous_bytes(pid: int) -> int:
    """Return a process's resident memory without its mapped files. Raises OSError, IndexError."""
    status = Path(f"/proc/{pid}/status").read_text(encoding="utf-8")
    return 1024 * int(status.partition("RssAnon:")[2].split()[0])


def cpu_clock(pid: int) -> int:
    """Return the id of a process's CPU clock, as the kernel's MAKE_PROCESS_CPUCLOCK does."""
    return ~pid << 3 | 2


def _cpu_ns(pid: int) -> int:
    try:
        return time.clock_gettime_ns(cpu_clock(pid))
    except OSError as error:
        raise ClusterError(f"server process {pid} exited during the measurement.") from error


class Work(NamedTuple):
    """The requests for one row of a table, and how to send them to one system."""

    #: The servers to connect to. Each gets the same number of connections.
    endpoints: Sequence[Endpoint]
    #: An endless stream of requests.
    requests: Iterator[Request]
    #: The number of documents per request. An operation is one document.
    documents: int = 1
    #: The load balancer that listens at the endpoints, if any.
    balancer: Servers | None = None
    #: Connections per endpoint, or 0 for the default.
    connections: int = 0
    #: The open-loop request rate, or None for a closed loop.
    rate_per_s: float | None = None
    #: Whether each request of a closed loop goes to its own ``server``.
    is_routed: bool = False


class Side(NamedTuple):
    """One system in a comparison."""

    name: str
    servers: Servers
    #: Returns the work for a row, or None if the system does not support that row.
    work: Callable[[Row], Work | None]


def endpoints(cluster: LocalCluster, nodes: Iterable[str] | None = None) -> list[Endpoint]:
    """Return the document API endpoints of some nodes of a local cluster, by default of all."""
    urls = map(cluster.http_url, cluster.nodes if nodes is None else nodes)
    return [Endpoint("127.0.0.1", urlsplit(url).port or 0) for url in urls]


@contextmanager
def bare_handler(url: str, texts: Sequence[str]) -> Iterator[Side]:
    """Run a bare handler that mimics the responses of the node at ``url``, for a ``with`` block."""
    created = call("POST", f"{url}/documents", {"content": texts[0]})
    responses = call("GET", url + created.headers["Location"]), created
    material = Material([created.json["id"]], texts)
    command = [
        sys.executable,
        "-m",
        "scripts.bench.bare",
        *(item.body.decode() for item in responses),
    ]
    # It gets its own session, so that Ctrl-C reaches only the benchmark, which then kills it.
    with subprocess.Popen(command, stdout=subprocess.PIPE, start_new_session=True) as process:
        try:
            assert process.stdout is not None
            port = process.stdout.readline()
            if not port:
                raise ClusterError("the bare handler did not start; see its output above.")
            # The handler gets as many connections as all nodes together.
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
    attributes: Mapping[str, str] | None = None,
) -> list[str]:
    """Create documents, as the Python client does, and return their ids in any order.

    Args:
        keyed: Whether to send keys, as the client does. Nodes then store votes too.
        key_prefix: The keys are this prefix followed by 0, 1, 2 and so on. Random by default.
    """
    ids: list[str] = []
    remaining = iter(contents)
    fields: dict[str, object] = {"op": "create"}
    if attributes:
        fields["attributes"] = attributes
    keys = map(f"{key_prefix or token_hex(12)}{{}}".format, count())

    def collect_ids(received: bytes) -> bool | None:
        succeeded = all_succeed(received)
        if succeeded:
            ids.extend(map(bytes.decode, _ID.findall(received)))
        return succeeded

    def requests() -> Iterator[Request]:
        while batch := list(islice(remaining, BULK_OPERATIONS_MAX)):
            creates = [fields | {"content": text} for text in batch]
            if keyed:
                creates = [create | {"idempotency_key": next(keys)} for create in creates]
            yield bulk(creates, query, token)._replace(judge=collect_ids)

    async with connected(nodes, 1) as load:
        (await load.send(requests())).require_success()
    return ids
