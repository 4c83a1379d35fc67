"""Sends logins at a steady rate for a long time, and checks that the nodes level off.

Rules
-----
1. The retention and the TTLs are shortened as in the table ``logins``, so a document's whole life
   takes under a minute. LevelDB's write buffer and cache, the cache of election promises and the
   console's history are shrunk too, because they would take the whole run to fill.
2. The first third of the run is for warming up. A figure has levelled off unless it is higher in
   the last third than in the second, by more than its tolerance.
3. Sizes rise and fall with each purge and compaction, so their peaks are compared.
"""

import asyncio
import sys
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from itertools import count
from pathlib import Path
from random import Random
from statistics import median
from threading import Event
from typing import Final, NamedTuple

from docservice.client import Client, SteleError
from scripts.bench.ageing import hook
from scripts.bench.ageing.cluster import AgedCluster
from scripts.bench.ageing.logins import LIFECYCLE_CONFIG, log_in
from scripts.bench.requests import contents
from scripts.bench.results import Line, Table, machine
from scripts.bench.servers import Servers, anonymous_bytes, endpoints, fill
from scripts.stage.cluster import ClusterError
from scripts.stage.quantile import quantile

LOGINS_PER_S: Final = 6.0
_COLD_DOCUMENTS: Final = 2_000
_CLIENTS: Final = 6
_SAMPLE_INTERVAL_S: Final = 2.0
#: The rows of the table, two for each third.
_PERIODS: Final = 6
_MB: Final = 1e6


class Figure(NamedTuple):
    """A quantity that must level off, and by how much it may grow (rule 2)."""

    name: str
    summarise: Callable[[Iterable[float]], float]
    tolerance_fraction: float
    tolerance_min: float


RECORDS: Final = Figure("records", max, 0.05, 0.0)
MEMORY: Final = Figure("memory MB", max, 0.03, 0.0)
#: LevelDB keeps up to four write buffers in level 0.
DISK: Final = Figure("disk MB", max, 0.1, 4 * hook.SMALL_BUFFER_BYTES / _MB)
LATENCY: Final = Figure("median login ms", median, 0.5, 0.0)
_FIGURES: Final = RECORDS, MEMORY, DISK, LATENCY
#: Values, each with its time as a fraction of the run.
Samples = list[tuple[float, float]]


def growth_error(figure: Figure, samples: Samples) -> str:
    """Return why a figure has not levelled off, or "" if it has."""
    second, last = _in_period(samples, 1, 3), _in_period(samples, 2, 3)
    if not (second and last):
        return f"{figure.name} was not measured in the last two thirds"
    before, after = figure.summarise(second), figure.summarise(last)
    if after - before <= max(figure.tolerance_fraction * before, figure.tolerance_min):
        return ""
    return f"{figure.name} grew from {before:,.1f} to {after:,.1f}"


def _in_period(samples: Samples, number: int, periods: int) -> list[float]:
    return [value for at, value in samples if int(at * periods) == number]


class _Soak:
    """The clients and the samples of one run."""

    def __init__(self, cluster: AgedCluster, duration_s: float, rate_per_s: float) -> None:
        self._cluster, self._duration_s, self._rate_per_s = cluster, duration_s, rate_per_s
        self._pids = cluster.running()
        self._started_s = time.monotonic()
        self._stopped = Event()
        self.samples: dict[Figure, Samples] = {figure: [] for figure in _FIGURES}
        self.errors: list[str] = []

    async def run(self) -> None:
        with ThreadPoolExecutor(_CLIENTS) as pool:
            clients = [pool.submit(self._send_logins, worker) for worker in range(_CLIENTS)]
            try:
                while (at := (time.monotonic() - self._started_s) / self._duration_s) < 1:
                    self._sample_nodes(at)
                    await asyncio.sleep(_SAMPLE_INTERVAL_S)
            finally:
                self._stopped.set()
        for client in clients:
            client.result()

    def _send_logins(self, worker: int) -> None:
        """Start logins at fixed times. A latency includes the wait for the previous login."""
        nodes = self._cluster.nodes
        with Client(self._cluster.http_url(nodes[worker % len(nodes)])) as store:
            for number in count(worker, _CLIENTS):
                due_s = self._started_s + number / self._rate_per_s
                if self._stopped.wait(due_s - time.monotonic()):
                    return
                try:
                    # Consecutive numbers go to different clients, so each sends both kinds.
                    log_in(store, number, with_secret=bool(number // _CLIENTS % 2))
                except SteleError as error:
                    self.errors.append(str(error))
                    print(f"login {number:,} failed: {error}", file=sys.stderr)
                at = (due_s - self._started_s) / self._duration_s
                self.samples[LATENCY].append((at, 1000 * (time.monotonic() - due_s)))

    def _sample_nodes(self, at: float) -> None:
        cluster = self._cluster
        try:
            for node, pid in self._pids.items():
                self.samples[MEMORY].append((at, anonymous_bytes(pid) / _MB))
                self.samples[DISK].append((at, _disk_bytes(cluster.var.node_directory(node)) / _MB))
                self.samples[RECORDS].append((at, cluster.view(node, "lifecycle")["records"]))
        except (OSError, IndexError) as error:
            raise ClusterError(f"{node} has exited or hangs: {error}\n{cluster.logs()}") from error


def _disk_bytes(directory: Path) -> int:
    size_bytes = 0
    for path in directory.rglob("*"):
        with suppress(FileNotFoundError):  # A compaction has just removed it.
            size_bytes += path.stat().st_size
    return size_bytes


async def measure_soak(directory: Path, minutes: float, rate_per_s: float | None) -> Table:
    """Run the soak in a new cluster, and return its trend and verdict. Raises ClusterError."""
    notes, rate_per_s = list(machine(directory)), rate_per_s or LOGINS_PER_S
    with closing(AgedCluster(directory / "soak", 3, LIFECYCLE_CONFIG)) as cluster:
        cluster.use_small_buffers()
        cluster.up()
        await fill(endpoints(cluster), contents(_COLD_DOCUMENTS, Random(1)))
        servers, soak = (
            Servers(cluster.running().values()),
            _Soak(cluster, 60 * minutes, rate_per_s),
        )
        before_s = servers.cpu_s()
        await soak.run()
        cores = (servers.cpu_s() - before_s) / (60 * minutes)
    problems = [growth_error(figure, samples) for figure, samples in soak.samples.items()]
    if soak.errors:
        problems.append(f"{len(soak.errors):,} of the logins failed, first with: {soak.errors[0]}")
    tolerances = ", ".join(f"{figure.name} {figure.tolerance_fraction:.0%}" for figure in _FIGURES)
    method = [
        f"{len(soak.samples[LATENCY]):,} logins at {rate_per_s:g} a second, half of them with a "
        "secret, beside "
        f"{_COLD_DOCUMENTS:,} documents of 1 KB. The three nodes used {cores:.2f} cores together. "
        "Records, anonymous memory and disk are the peaks of any node.",
        f"The tolerated growth from the second third to the last is: {tolerances}. The disk may "
        f"always grow by {DISK.tolerance_min:.1f} MB.",
    ]
    failure = "; ".join(filter(None, problems))
    method.append(f"FAILED: {failure}." if failure else "PASSED: every figure has levelled off.")
    rows = [_line(soak.samples, number, minutes) for number in range(_PERIODS)]
    return Table("soak", rows, [*notes, *method], failure=failure)


def _line(samples: dict[Figure, Samples], number: int, minutes: float) -> Line:
    line: Line = {"until minute": minutes * (number + 1) / _PERIODS}
    for figure in _FIGURES:
        if values := _in_period(samples[figure], number, _PERIODS):
            line[figure.name] = figure.summarise(values)
    latencies_ms = sorted(_in_period(samples[LATENCY], number, _PERIODS))
    return line | {"p99 ms": quantile(latencies_ms, 0.99) or ""}
