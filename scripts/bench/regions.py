"""Measures two regions: how far one is behind under load, and how fast it catches up.

Rules
-----
1. First, clients that each wait for their answer find out how many creates region a takes. The load
   is then half as many, at fixed times.
2. Meanwhile others create a document in region a, and read it in region b until it is there. Half
   of them bring their session's token, and must find it at once. All documents have a key: their
   ids tell no time, so no node asks region a for them of itself.
3. What a node knows is older than what has arrived: watermarks are sent now and then, and say that
   everything from before is there.
4. A backlog is written while all nodes of the other region are stopped. Catching up lasts from the
   first batch until nothing waits any more.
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

#: What an hour leaves at 50 creates a second.
BACKLOG: Final = 180_000
_SECONDS: Final = 24.0
_CONNECTIONS: Final = 5
_CLIENTS: Final = 8
_AGAIN_S: Final = 0.005
_WATCH_S: Final = 0.05
_CAUGHT_UP_WITHIN_S: Final = 1_800.0


class Probe(NamedTuple):
    """A document that was created in one region, and read in the other one."""

    with_token: bool
    #: Whether the first read found it.
    at_once: bool
    #: From the answer to the create until it was found.
    took_ms: float


async def probe(cluster: LocalCluster, seconds: float) -> list[Probe]:
    """Create in region a and read in region b, again and again. Raises ClusterError."""
    near, far = (cycle(map(cluster.http_url, cluster.regions[region])) for region in "ab")
    until_s, found = time.monotonic() + seconds, list[Probe]()

    async def client(http: aiohttp.ClientSession, *, with_token: bool) -> None:
        while time.monotonic() < until_s:
            key, body = {"Idempotency-Key": token_hex(8)}, {"content": "a probe"}
            async with http.post(f"{next(near)}/documents", json=body, headers=key) as answer:
                if answer.status != 201:
                    raise ClusterError(f"a create was answered {answer.status}.")
                path, session = answer.headers["Location"], answer.headers["Stele-Session"]
            headers, began_s = {"Stele-Session": session} if with_token else {}, time.monotonic()
            url, reads = f"{next(far)}{path}", 1
            while (await _status(http, url, headers)) != 200:
                reads += 1
                await asyncio.sleep(_AGAIN_S)
            found.append(Probe(with_token, reads == 1, (time.monotonic() - began_s) * 1000))

    async with aiohttp.ClientSession() as http:
        clients = (client(http, with_token=number % 2 == 1) for number in range(_CLIENTS))
        await asyncio.gather(*clients)
    return found


async def _status(http: aiohttp.ClientSession, url: str, headers: dict[str, str]) -> int:
    async with http.get(url, headers=headers) as answer:
        await answer.read()
        return answer.status


async def _lags(cluster: LocalCluster, seconds: float) -> list[float]:
    """Milliseconds by which the knowledge of nodes in region b is old, again and again."""
    found, until_s = list[float](), time.monotonic() + seconds
    for node in cycle(cluster.regions["b"]):
        if time.monotonic() > until_s:
            return found
        view = await asyncio.to_thread(cluster.view, node, "regions")
        found.append(view["regions"]["a"]["lag_s"] * 1000)
        await asyncio.sleep(_WATCH_S)
    return found


def lines(probes: Sequence[Probe]) -> Iterator[Line]:
    """What reads in the other region have found."""
    for with_token, title in enumerate(("without a token", "with the session's token")):
        some = [one for one in probes if one.with_token == bool(with_token)]
        at_once = sum(one.at_once for one in some)
        told = {"reads": len(some), "found at once": at_once}
        yield _line(f"read in the other region {title}", [one.took_ms for one in some]) | told


def _line(title: str, took_ms: Sequence[float]) -> Line:
    ordered = sorted(took_ms)
    p50, p99 = (quantile(ordered, share) or 0.0 for share in (0.5, 0.99))
    return {"between two regions": title, "p50 ms": p50, "p99 ms": p99}


async def measure_regions(directory: Path, documents: int | None, *, behind: bool = True) -> Table:
    """Measure a cluster of its own, with default settings. Raises ClusterError.

    Args:
        documents: In the backlog; None: those of an hour.
        behind: Whether it is also measured how fast a region catches up.
    """
    seconds = _SECONDS / (1 if documents is None else 4)
    notes = list(machine(directory))
    with closing(LocalCluster(directory, regions=2)) as cluster:
        cluster.up()
        near = endpoints(cluster, cluster.regions["a"])
        texts = list(contents(20_000, Random(1)))
        creates = BARE[1].sent(Material([], texts))
        async with connected(near, _CONNECTIONS) as load:
            until_s = time.monotonic() + seconds / 3
            most = await load.send(takewhile(lambda _: time.monotonic() < until_s, creates))
            per_s = most.all_good().count / most.seconds / 2
            await asyncio.to_thread(cluster.wait_level)
            answers, probes, lags = await asyncio.gather(
                load.send(islice(creates, ceil(per_s * seconds)), per_s),
                probe(cluster, seconds),
                _lags(cluster, seconds),
            )
            answers.all_good()
        found = [*lines(probes), _line("replication lag that the nodes report", lags)]
        notes.insert(
            0,
            f"3 nodes in each region, default settings. {per_s:,.0f} creates per second in one "
            f"region for {seconds:.0f} s, half of what it takes beside the other one and the "
            "generator.",
        )
        if behind:
            cluster.wait_level()
            notes.insert(1, await _catch_up(cluster, cycle(texts), documents or BACKLOG))
    if any(one.with_token and not one.at_once for one in probes):
        raise ClusterError("a session's token did not keep its promise: a read found nothing.")
    return Table("regions" if behind else "sessions", found, notes)


async def _catch_up(cluster: LocalCluster, texts: Iterator[str], documents: int) -> str:
    """Let region b miss documents, and say how long it takes to get them."""
    near, far = cluster.regions["a"], cluster.regions["b"]

    def sums() -> tuple[int, int]:
        views = [cluster.view(node, "regions")["regions"]["b"] for node in near]
        return sum(view["waiting"] for view in views), sum(view["shipped_bytes"] for view in views)

    cluster.stele("stop", *far)
    await fill(endpoints(cluster, near), islice(texts, documents))
    waiting, before_bytes = sums()
    for node in far:
        cluster.start_at_once(node)
    wait_until(lambda: sums()[1] > before_bytes)
    began_s = time.monotonic()
    wait_until(lambda: not sums()[0], _CAUGHT_UP_WITHIN_S)
    seconds, sent = time.monotonic() - began_s, (sums()[1] - before_bytes) / 2**20
    return (
        f"Catching up with {waiting:,} documents of 1 KB: {seconds:.1f} s, "
        f"{waiting / seconds:,.0f} documents and {sent / seconds:.1f} MiB per second, "
        f"{sent:,.0f} MiB in all."
    )
