"""Measures ``stele add`` of a region: its time, memory and traffic, and what clients notice.

Rules
-----
1. The clients' load is open-loop, and has the same rate before and during the copy.
2. A *crossing* is a record that a repair moves between the regions. The nodes log those.
"""

import asyncio
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from itertools import count, cycle, islice, takewhile
from pathlib import Path
from random import Random
from typing import Final

from scripts.bench.load import Responses, connected
from scripts.bench.requests import Request, contents, http, read, succeeds
from scripts.bench.results import Line, Table, machine
from scripts.bench.servers import Servers, anonymous_bytes, endpoints, fill
from scripts.stage.cluster import ClusterError, LocalCluster
from scripts.stage.quantile import quantile

_DOCUMENTS: Final = 100_000
_RATE_PER_S: Final = 100
_READS_PER_CREATE: Final = 4
_CONNECTIONS: Final = 4
_BASELINE_S: Final = 15.0
_SAMPLE_S: Final = 0.5
_MIB: Final = 2**20


def _requests(ids: Sequence[str], texts: Sequence[str]) -> Iterator[Request]:
    chance = Random(1)
    for number, text in zip(count(), cycle(texts)):
        yield Request(http("POST", "/documents", {"content": text}, key=f"k{number}"), succeeds)
        yield from map(read, chance.choices(ids, k=_READS_PER_CREATE))


async def _sample_memory(cluster: LocalCluster, is_running: Callable[[], bool]) -> dict[str, int]:
    """Return the most memory that a node of each region has had, in bytes."""
    peaks = dict.fromkeys(cluster.regions, 0)
    while is_running():
        for node, pid in cluster.running().items():
            peaks[node[0]] = max(peaks[node[0]], anonymous_bytes(pid))
        await asyncio.sleep(_SAMPLE_S)
    return peaks


def _count_crossings(cluster: LocalCluster) -> int:
    return sum(
        event["pushed"] + event["pulled"]
        for node in cluster.nodes
        for event in cluster.events(node, "replica.repaired")
        if event["peer"][0] != node[0]
    )


def _p99_ms(responses: Responses) -> float:
    took_ms = sorted(each for kind in responses.took_ms.values() for each in kind)
    return quantile(took_ms, 0.99) or 0.0


async def measure_new_region(directory: Path, documents: int | None) -> Table:
    """Add a region to a cluster of three nodes with default settings. Raises ClusterError."""
    documents, notes = documents or _DOCUMENTS, list(machine(directory))
    texts = list(contents(20_000, Random(1)))
    with closing(LocalCluster(directory, regions=2)) as cluster:
        old, new = cluster.regions.values()
        cluster.stele("up", *cluster.up_options, "--regions", "1")
        ids = await fill(endpoints(cluster, old), islice(cycle(texts), documents))
        await Servers(cluster.running().values()).settle()
        requests = _requests(ids, texts)
        async with connected(endpoints(cluster, old), _CONNECTIONS) as load:
            before = await load.send(islice(requests, int(_RATE_PER_S * _BASELINE_S)), _RATE_PER_S)
            used_s, started_s = Servers(cluster.running().values()).cpu_s(), time.monotonic()
            with cluster.start_command("add", *(f"{n}=127.0.0.1,region=b" for n in new)) as command:
                during, peaks = await asyncio.gather(
                    load.send(takewhile(lambda _: command.poll() is None, requests), _RATE_PER_S),
                    _sample_memory(cluster, lambda: command.poll() is None),
                )
        seconds = time.monotonic() - started_s
        if command.returncode:
            raise ClusterError(f"`stele add` exited with code {command.returncode}.")
        if min(cluster.status(node)["documents_estimate"] for node in new) < documents:
            raise ClusterError("the new region serves, but lacks documents.")
        line: Line = {
            "documents": documents,
            "seconds": seconds,
            "CPU s": Servers(cluster.running().values()).cpu_s() - used_s,
            "crossings": _count_crossings(cluster) / documents,
            "old MiB": peaks["a"] / _MIB,
            "new MiB": peaks["b"] / _MIB,
            "p99 ms before": _p99_ms(before.require_success()),
            "p99 ms during": _p99_ms(during.require_success()),
        }
    method = (
        f"Three nodes gain a region of three, with documents of 1 KB and default settings, while "
        f"clients send {_RATE_PER_S} requests a second, {_READS_PER_CREATE} reads for each create. "
        "No request may fail. Crossings are per document, and MiB is the peak of one node's memory "
        "without mapped files."
    )
    return Table("new-region", [line], [method, *notes])
