"""Measures failover through the load balancer: ``python -m scripts.failover``.

The load is open-loop: requests are sent at a fixed rate, without waiting for responses. A stall
therefore affects every request that is sent during it, which avoids coordinated omission.
"""

import asyncio
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import closing
from enum import Enum
from itertools import count, cycle, product
from pathlib import Path
from typing import Annotated, Final

import aiohttp
import msgspec
import typer
from rich.console import Console

from cluster.commands.tables import AutoFitTable
from scripts import availability, failback
from scripts.command import run
from scripts.logins import events, recipes, regions, sick
from scripts.stage.balancers import ENVOY, HAPROXY, Balancer, balancer_for, missing
from scripts.stage.cluster import LocalCluster
from scripts.stage.faults import Fault, Faults, Kind
from scripts.stage.report import say

_CONTENT: Final = {"content": "what clients of the edge write " * 8}
#: Documents that are created before the fault, for reads.
_DOCUMENTS: Final = 50
#: The client timeout, which is longer than the load balancer's timeout for a node.
_TIMEOUT_S: Final = 15.0
#: A busy machine may need several tries to create the documents.
_PREPARE_TIMEOUT_S: Final = 60.0
_RETRY_S: Final = 0.2
#: The kinds of requests, sent in rotation. All but the keyless create are safe to retry.
MIX: Final = ("read", "keyed", "read", "keyed", "delete", "read", "keyed", "keyless")
REPEATABLE: Final = ("read", "keyed", "delete")
_PER_SECOND: Final = 200
#: A request that takes longer than this counts as disrupted.
_SLOW_S: Final = 0.1
_WARMUP_S: Final = 0.5
#: The faults and their durations. A kill or a drain affects clients immediately or not at all, but
#: a hang takes longer to show.
FAULTS: Final = {"kill": (Kind.KILL, 1.0), "drain": (Kind.RESTART, 0.3), "hang": (Kind.PAUSE, 2.0)}


class RequestResult(msgspec.Struct, frozen=True):
    """A request and its result."""

    kind: str
    #: Seconds since the first request.
    at_s: float
    latency_s: float
    #: None if there was no response within the client's timeout.
    status: int | None
    text: str


class RunResult(msgspec.Struct, frozen=True):
    """All requests of a run, in the order in which they were sent."""

    requests: list[RequestResult]

    def failures(self, *kinds: str) -> list[RequestResult]:
        """Return the failed requests of these kinds."""
        return [
            request
            for request in self.requests
            if request.kind in kinds and request.status not in {200, 201, 204}
        ]

    def slowest_s(self, *kinds: str) -> float:
        """Return the highest latency among requests of these kinds."""
        return max(
            (request.latency_s for request in self.requests if request.kind in kinds), default=0.0
        )

    def disruption_s(self) -> float:
        """Return the time from the first failed or slow request to the end of the last."""
        failed = self.failures(*REPEATABLE)
        bad = [
            request
            for request in self.requests
            if request.kind in REPEATABLE and (request in failed or request.latency_s > _SLOW_S)
        ]
        return max((request.at_s + request.latency_s for request in bad), default=0.0) - min(
            (request.at_s for request in bad), default=0.0
        )


async def prepare(url: str) -> list[str]:
    """Create the documents that are read and deleted later."""
    async with asyncio.timeout(_PREPARE_TIMEOUT_S), _session(url) as session:
        return list(await asyncio.gather(*(_create(session) for _ in range(2 * _DOCUMENTS))))


async def watch(
    url: str, documents: list[str], *, per_second: int, meanwhile: asyncio.Future[None]
) -> RunResult:
    """Send requests to ``url`` until ``meanwhile`` is done, and wait for all responses."""
    requests = _requests(documents[:_DOCUMENTS], documents[_DOCUMENTS:])
    in_flight: list[asyncio.Task[RequestResult]] = []
    async with _session(url) as session:
        started_s = time.monotonic()
        for number in count():
            due_s = started_s + number / per_second
            await asyncio.sleep(max(0.0, due_s - time.monotonic()))
            if meanwhile.done():
                break
            in_flight.append(asyncio.ensure_future(_send(session, *next(requests), started_s)))
        await meanwhile
        return RunResult(list(await asyncio.gather(*in_flight)))


def _session(url: str) -> aiohttp.ClientSession:
    return aiohttp.ClientSession(
        url,
        timeout=aiohttp.ClientTimeout(total=_TIMEOUT_S),
        connector=aiohttp.TCPConnector(limit=0),
    )


def _requests(
    documents: list[str], to_delete: list[str]
) -> Iterator[tuple[str, str, str, dict[str, str]]]:
    """Yield an endless mix of requests: kind, method, path and headers."""
    reads, deletes, keys = cycle(documents), cycle(to_delete), count()
    run = time.monotonic_ns()
    for kind in cycle(MIX):
        if kind == "read":
            yield kind, "GET", next(reads), {}
        elif kind == "delete":
            yield kind, "DELETE", next(deletes), {}
        else:
            key = {"Idempotency-Key": f"{run}-{next(keys)}"} if kind == "keyed" else {}
            yield kind, "POST", "/documents", key


async def _create(session: aiohttp.ClientSession) -> str:
    while True:
        async with session.post("/documents?w=quorum", json=_CONTENT) as response:
            if response.ok:
                return response.headers["Location"]
        await asyncio.sleep(_RETRY_S)


async def _send(
    session: aiohttp.ClientSession,
    kind: str,
    method: str,
    path: str,
    headers: dict[str, str],
    started_s: float,
) -> RequestResult:
    body = _CONTENT if method == "POST" else None
    sent_s = time.monotonic()
    status = None
    try:
        async with session.request(method, path, headers=headers, json=body) as response:
            text = await response.text()
            status = response.status
    except (aiohttp.ClientError, TimeoutError) as error:
        text = repr(error)
    return RequestResult(kind, sent_s - started_s, time.monotonic() - sent_s, status, text)


def inject_fault(
    fault: str, nodes: Sequence[str], cluster: LocalCluster, balancer: Balancer, *, per_second: int
) -> RunResult:
    """Inject one of FAULTS into some nodes under load, and return the clients' requests.

    The load continues until the load balancer has all nodes in rotation again.
    """
    kind, lasts_s = FAULTS[fault]

    def inject() -> None:
        time.sleep(_WARMUP_S)
        Faults(cluster).inject_fault(Fault(0.0, kind, tuple(nodes), lasts_s))
        balancer.wait_for(cluster.nodes)
        cluster.wait_connected()

    async def run_load() -> RunResult:
        documents = await prepare(balancer.url)
        await asyncio.to_thread(cluster.wait_replicated)
        injecting = asyncio.ensure_future(asyncio.to_thread(inject))
        return await watch(balancer.url, documents, per_second=per_second, meanwhile=injecting)

    return asyncio.run(run_load())


def measure_faults() -> None:
    """Inject faults behind each installed load balancer, and print the effect on clients."""
    numbers = ("requests", "failed", "keyless failed", "slowest", "disrupted")
    table = AutoFitTable(("edge", "fault", *numbers), numbers=numbers)
    with (
        tempfile.TemporaryDirectory() as directory,
        closing(LocalCluster(Path(directory), regions=2, edge=True)) as cluster,
    ):
        targets = {"a node": ["a2"], "the region": cluster.regions["a"]}
        cluster.up()
        for name in (ENVOY, HAPROXY):
            if reason := missing(name):
                say(reason)
                continue
            with balancer_for(cluster, name) as balancer:
                for (label, nodes), fault in product(targets.items(), FAULTS):
                    say(f"{name}: {fault} {label}")
                    result = inject_fault(fault, nodes, cluster, balancer, per_second=_PER_SECOND)
                    table.add_row(
                        name,
                        f"{fault} {label}",
                        f"{len(result.requests):,}",
                        str(len(result.failures(*REPEATABLE))),
                        str(len(result.failures("keyless"))),
                        f"{result.slowest_s(*REPEATABLE) * 1000:.0f} ms",
                        f"{result.disruption_s():.2f} s",
                    )
    Console().print(table)


class Part(Enum):
    """The measurements that ``--only`` can select."""

    FAULTS = "faults"
    FAILBACK = "failback"
    LOGINS = "logins"
    CLIENTS = "clients"
    SICK = "sick"
    RECIPES = "recipes"
    AVAILABILITY = "availability"


def measure(
    only: Annotated[Part | None, typer.Option(help="Run only this measurement.")] = None,
    backlog: Annotated[
        int, typer.Option(min=0, help="The writes that are queued for the returning region.")
    ] = 100_000,
    event: Annotated[
        list[str] | None, typer.Option(help="Run the clients only through this event.")
    ] = None,
    case: Annotated[
        list[str] | None, typer.Option(help="Run only this case of a sick node.")
    ] = None,
    seconds: Annotated[
        float, typer.Option(min=1, help="How long the calls of each such case go on.")
    ] = 15.0,
    rounds: Annotated[int, typer.Option(min=1, help="How often the recipes meet each fault.")] = 2,
) -> None:
    """Measure what clients notice when a node is sick, or a node or a region fails or returns."""
    if not events.EVENTS.keys() >= set(event or ()):
        raise typer.BadParameter(f"choose from {', '.join(events.EVENTS)}", param_hint="--event")
    if event and only is not Part.CLIENTS:
        raise typer.BadParameter("it needs --only clients", param_hint="--event")
    if not {*sick.NAMES} >= set(case or ()):
        raise typer.BadParameter(f"choose from {', '.join(sick.NAMES)}", param_hint="--case")
    if case and only is not Part.SICK:
        raise typer.BadParameter("it needs --only sick", param_hint="--case")
    if only in (None, Part.FAULTS):
        measure_faults()
    is_correct = only not in (None, Part.FAILBACK) or failback.measure(backlog)
    is_correct &= only not in (None, Part.LOGINS) or regions.measure()
    is_correct &= only not in (None, Part.CLIENTS) or events.measure(event or [*events.EVENTS])
    is_correct &= only not in (None, Part.SICK) or sick.measure(case or sick.NAMES, seconds)
    is_correct &= only not in (None, Part.RECIPES) or recipes.measure(seconds, rounds)
    if only in (None, Part.AVAILABILITY):
        availability.measure()
    if not is_correct:
        raise typer.Exit(1)


if __name__ == "__main__":
    run("failover", measure)
