"""Measures how 1 MB documents affect the latency of small reads, and node memory.

The large documents come from a second process, so that sending them does not delay the generator
that times the small reads. Phases alternate, so that background noise affects them all alike.
"""

import asyncio
import json
import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing
from itertools import islice
from multiprocessing import get_context
from pathlib import Path
from random import Random
from typing import Final

import uvloop

from docservice.http.wire.bodies import BULK_OPERATIONS_MAX
from kvnode.model.record import CONTENT_BYTES_MAX
from kvnode.topology.settings import HttpSettings
from scripts.bench.clusters import Stele
from scripts.bench.load import Endpoint, connected
from scripts.bench.requests import ROWS, Request, contents, http, is_text, succeeds
from scripts.bench.results import Line, Table, machine
from scripts.stage.cluster import call
from scripts.stage.quantile import quantile

_DOCUMENTS: Final = 20_000
_SMALL_PER_S: Final = 1000
_LARGE_PER_S: Final = 20
_PHASE_S: Final = 4
#: Compaction of the large documents may go on for longer than this pause between phases.
_PAUSE_S_MAX: Final = 5.0
_ROUNDS: Final = 3
_PHASES: Final = {"PUT": "20 MB/s of large creates", "GET": "20 MB/s of large reads", "": "nothing"}
_MIB: Final = 1024 * 1024


async def measure_large(directory: Path, documents: int | None) -> Table:
    """Measure a cluster of three nodes in an empty directory. Raises ClusterError."""
    notes = list(machine(directory))
    config = f"[documents]\ncontent_bytes_max = {CONTENT_BYTES_MAX}\n"
    took_ms = defaultdict[str, list[float]](list)
    loop, per_phase = asyncio.get_running_loop(), _PHASE_S * _LARGE_PER_S
    with (
        closing(Stele(directory / "cluster", config=config)) as cluster,
        ProcessPoolExecutor(1, get_context("spawn")) as sender,
    ):
        cluster.up()
        servers, nodes = cluster.serving()
        texts = list(contents(documents or _DOCUMENTS, Random(1)))
        reads = ROWS[0].sent(await cluster.load(nodes, texts))
        await loop.run_in_executor(sender, _send_large, nodes, "GET", range(0))
        async with connected(nodes, 32) as load:
            for number in range(_ROUNDS):
                keys = range(number * per_phase, (number + 1) * per_phase)
                for method in _PHASES:
                    await servers.settle(within_s=_PAUSE_S_MAX)
                    large = loop.run_in_executor(sender, _send_large, nodes, method, keys)
                    small = load.send(islice(reads, _PHASE_S * _SMALL_PER_S), _SMALL_PER_S)
                    responses, _ = await asyncio.gather(small, large)
                    took_ms[method] += responses.require_success().took_ms["read"]
        memory = _bulk_read(cluster, servers.pids, _ROUNDS * per_phase)
    method = (
        f"{_SMALL_PER_S:,} reads of 1 KB a second at fixed times, on 3 nodes with 3 copies; "
        f"{_ROUNDS} rounds of {_PHASE_S} s. Large documents are {CONTENT_BYTES_MAX:,} random bytes "
        "at /objects."
    )
    return Table("large", list(_lines(took_ms)), [method, memory, *notes])


def _send_large(nodes: Sequence[Endpoint], method: str, keys: range) -> None:
    content = Random(keys.start).randbytes(CONTENT_BYTES_MAX)

    def requests() -> Iterator[Request]:
        for key in keys:
            if method == "PUT":
                yield Request(http(method, f"/objects/{key}", content), succeeds)
            else:
                yield Request(http(method, f"/objects/{key}"), is_text)

    async def send() -> None:
        async with connected(nodes, 2) as load:
            (await load.send(requests(), _LARGE_PER_S)).require_success()

    if method and keys:
        uvloop.run(send())


def _lines(took_ms: dict[str, list[float]]) -> Iterator[Line]:
    shares = {"p50 ms": 0.5, "p99 ms": 0.99, "p999 ms": 0.999}
    baseline_p99 = quantile(sorted(took_ms[""]), 0.99) or 0.0
    for method, title in reversed(_PHASES.items()):
        found = {
            name: quantile(sorted(took_ms[method]), index) or 0.0 for name, index in shares.items()
        }
        yield {"small reads beside": title, **found, "x p99": found["p99 ms"] / baseline_p99}


def _bulk_read(cluster: Stele, pids: Sequence[int], stored: int) -> str:
    """Read 1,000 large documents in bulk, and report the growth of the nodes' peak memory."""
    for pid in pids:
        # Resets the peak; see proc_pid_clear_refs(5).
        Path(f"/proc/{pid}/clear_refs").write_text("5", encoding="ascii")
    before = [_memory_bytes(pid) for pid in pids]
    left, requests = (
        [{"op": "get", "key": str(index % stored)} for index in range(BULK_OPERATIONS_MAX)],
        0,
    )
    while left:
        url = f"{cluster.http_url('a1')}/documents/_bulk"
        results = json.loads(call("POST", url, {"operations": left}).body)["results"]
        rest = [get for get, result in zip(left, results, strict=True) if result["status"] != 200]
        assert len(rest) < len(left), results[0]
        left, requests = rest, requests + 1
    growth = max(_memory_bytes(pid) - old for pid, old in zip(pids, before, strict=True))
    return (
        f"A bulk read of {BULK_OPERATIONS_MAX:,} large documents took {requests} requests, and "
        f"raised a node's peak memory by at most {growth // _MIB} MiB; http.memory_bytes_max is "
        f"{HttpSettings().memory_bytes_max // _MIB} MiB."
    )


def _memory_bytes(pid: int) -> int:
    """Return the peak resident memory of a process, which includes the files that it has mapped."""
    found = re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text(encoding="ascii"))
    assert found is not None
    return 1024 * int(found[1])
