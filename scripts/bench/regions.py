"""Measures cross-region replication: the lag under load, and the speed of catching up.

Rules
-----
1. A closed-loop phase first measures the create capacity of region a. The measured load is
   open-loop at half that rate.
2. Meanwhile, probes create a document in region a, and poll region b until it appears. Half of them
   send their session token, and must find it on the first read. All probes read by key, because
   region b would look up a missing id in region a.
3. The lag that nodes report is higher than the real lag, because it is based on watermarks, which
   are sent only periodically.
4. A backlog is written while all nodes of region b are stopped. The catch-up time runs from the
   first batch until the outboxes are empty.
"""

import asyncio
import time
from collections.abc import Iterator, Sequence
from contextlib import closing
from itertools import cycle, islice, takewhile
from math import ceil
from pathlib import Path
from random import Random
from secrets import token_hex
from typing import Final, NamedTuple

import aiohttp

from scripts.bench.load import connected
from scripts.bench.requests import BARE, Material, contents
from scripts.bench.results import Line, Table, machine
from scripts.bench.servers import endpoints, fill
from scripts.stage.cluster import ClusterError, LocalCluster, wait_until
from scripts.stage.quantile import quantile

#: The backlog of one hour at 50 creates a second.
BACKLOG: Final = 180_000
_SECONDS: Final = 24.0
_CONNECTIONS: Final = 5
_CLIENTS: Final = 8
_POLL_S: Final = 0.005
_SAMPLE_S: Final = 0.05
_CATCH_UP_TIMEOUT_S: Final = 1_800.0


class Probe(NamedTuple):
    """A document that was created in one region, and read in the other one."""

    with_token: bool
    #: Whether the first read found it.
    at_once: bool
    #: The time from the create's response until a read found the document.
    took_ms: float


async def probe(cluster: LocalCluster, seconds: float) -> list[Probe]:
    """Repeatedly create a document in region a and read it in region b. Raises ClusterError."""
    source, target = (cycle(map(cluster.http_url, cluster.regions[region])) for region in "ab")
    until_s, found = time.monotonic() + seconds, list[Probe]()

    async def client(http: aiohttp.ClientSession, *, with_token: bool) -> None:
        while time.monotonic() < until_s:
            path = f"/objects/{token_hex(8)}"
            async with http.put(f"{next(source)}{path}", data="a probe") as response:
                if response.status != 201:
                    raise ClusterError(f"a create returned status {response.status}.")
                session = response.headers["Stele-Session"]
            headers, started_s = {"Stele-Session": session} if with_token else {}, time.monotonic()
            url, reads = f"{next(target)}{path}", 1
            while (await _status(http, url, headers)) != 200:
                reads += 1
                await asyncio.sleep(_POLL_S)
            found.append(Probe(with_token, reads == 1, (time.monotonic() - started_s) * 1000))

    async with aiohttp.ClientSession() as http:
        clients = (client(http, with_token=number % 2 == 1) for number in range(_CLIENTS))
        await asyncio.gather(*clients)
    return found


async def _status(http: aiohttp.ClientSession, url: str, headers: dict[str, str]) -> int:
    async with http.get(url, headers=headers) as response:
        await response.read()
        return response.status


async def _lags(cluster: LocalCluster, seconds: float) -> list[float]:
    """Sample the replication lag that the nodes of region b report, in milliseconds."""
    found, until_s = list[float](), time.monotonic() + seconds
    for node in cycle(cluster.regions["b"]):
        if time.monotonic() > until_s:
            return found
        view = await asyncio.to_thread(cluster.view, node, "regions")
        found.append(view["regions"]["a"]["lag_s"] * 1000)
        await asyncio.sleep(_SAMPLE_S)
    return found


def lines(probes: Sequence[Probe]) -> Iterator[Line]:
    """Yield the table rows for the probes, without and with a session token."""
    for with_token, title in enumerate(("without a token", "with the session's token")):
        group = [sample for sample in probes if sample.with_token == bool(with_token)]
        at_once = sum(sample.at_once for sample in group)
        counts = {"reads": len(group), "found at once": at_once}
        yield (
            _line(f"read in the other region {title}", [sample.took_ms for sample in group])
            | counts
        )


def _line(title: str, took_ms: Sequence[float]) -> Line:
    ordered = sorted(took_ms)
    p50, p99 = (quantile(ordered, share) or 0.0 for share in (0.5, 0.99))
    return {"between two regions": title, "p50 ms": p50, "p99 ms": p99}


async def measure_regions(directory: Path, documents: int | None, *, behind: bool = True) -> Table:
    """Measure a new two-region cluster with default settings. Raises ClusterError.

    Args:
        documents: The size of the backlog, or None for BACKLOG.
        behind: Whether to measure catching up after an outage too.
    """
    seconds = _SECONDS / (1 if documents is None else 4)
    notes = list(machine(directory))
    with closing(LocalCluster(directory, regions=2)) as cluster:
        cluster.up()
        source = endpoints(cluster, cluster.regions["a"])
        texts = list(contents(20_000, Random(1)))
        creates = BARE[1].sent(Material([], texts))
        async with connected(source, _CONNECTIONS) as load:
            until_s = time.monotonic() + seconds / 3
            saturated = await load.send(takewhile(lambda _: time.monotonic() < until_s, creates))
            per_s = saturated.require_success().count / saturated.seconds / 2
            await asyncio.to_thread(cluster.wait_replicated)
            responses, probes, lags = await asyncio.gather(
                load.send(islice(creates, ceil(per_s * seconds)), per_s),
                probe(cluster, seconds),
                _lags(cluster, seconds),
            )
            responses.require_success()
        found = [*lines(probes), _line("replication lag that the nodes report", lags)]
        notes.insert(
            0,
            f"3 nodes in each region, default settings. {per_s:,.0f} creates per second in one "
            f"region for {seconds:.0f} s, half of its capacity with the other region and the "
            "generator on the same cores.",
        )
        if behind:
            cluster.wait_replicated()
            notes.insert(1, await _catch_up(cluster, cycle(texts), documents or BACKLOG))
    if any(sample.with_token and not sample.at_once for sample in probes):
        raise ClusterError("read-your-writes was violated: a read with a token found nothing.")
    return Table("regions" if behind else "sessions", found, notes)


async def _catch_up(cluster: LocalCluster, texts: Iterator[str], documents: int) -> str:
    """Build a backlog while region b is down, and report how long it takes to catch up."""
    source, target = cluster.regions["a"], cluster.regions["b"]

    def outbox_totals() -> tuple[int, int]:
        views = [cluster.view(node, "regions")["regions"]["b"] for node in source]
        return sum(view["waiting"] for view in views), sum(view["shipped_bytes"] for view in views)

    cluster.stele("stop", *target)
    await fill(endpoints(cluster, source), islice(texts, documents))
    waiting, before_bytes = outbox_totals()
    for node in target:
        cluster.start_in_background(node)
    wait_until(lambda: outbox_totals()[1] > before_bytes)
    started_s = time.monotonic()
    wait_until(lambda: not outbox_totals()[0], _CATCH_UP_TIMEOUT_S)
    seconds, sent = time.monotonic() - started_s, (outbox_totals()[1] - before_bytes) / 2**20
    return (
        f"Catching up with {waiting:,} documents of 1 KB: {seconds:.1f} s, "
        f"{waiting / seconds:,.0f} documents and {sent / seconds:.1f} MiB per second, "
        f"{sent:,.0f} MiB in all."
    )
