"""Uploads 10 GB of 1 MB objects as fast as three nodes accept them, beside small requests.

LevelDB's compaction cannot keep up with that, so the nodes must slow the uploads down. No request
is retried. The uploads come from a second process, so that they do not delay the small requests.
"""

import asyncio
import shutil
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing
from itertools import cycle, islice, takewhile
from multiprocessing import get_context
from pathlib import Path
from random import Random
from typing import Final, NamedTuple

import uvloop

from kvnode.model.record import CONTENT_BYTES_MAX
from scripts.bench.clusters import Stele
from scripts.bench.load import Endpoint, Responses, connected
from scripts.bench.requests import BARE, Material, Request, Row, contents, http, succeeds
from scripts.bench.results import Line, Table, machine
from scripts.stage.cluster import ClusterError
from scripts.stage.quantile import quantile

_UPLOADS: Final = 10_000
_CLIENTS: Final = 8
_SMALL_DOCUMENTS: Final = 2_000
_READS_PER_S: Final = 100
_CREATES_PER_S: Final = 10
#: Three copies, and the tables that compaction has yet to merge.
_DISK_BYTES_PER_BYTE: Final = 4


class _Result(NamedTuple):
    sorted_ms: list[float]
    failed: int
    seconds: float


async def measure_uploads(directory: Path, documents: int | None) -> Table:
    """Upload ``documents`` objects to a new cluster. Raises ClusterError if any request fails."""
    notes, count = list(machine(directory)), documents or _UPLOADS
    needed_bytes = _DISK_BYTES_PER_BYTE * count * CONTENT_BYTES_MAX
    if shutil.disk_usage(directory).free < needed_bytes:
        raise ClusterError(
            f"{count:,} uploads need {needed_bytes / 1e9:.0f} GB of free space in {directory}; "
            "pass a lower --documents, or another --directory."
        )
    config = f"[documents]\ncontent_bytes_max = {CONTENT_BYTES_MAX}\n"
    # The cluster is closed first, which also ends the uploads after an error.
    with (
        ProcessPoolExecutor(1, get_context("spawn")) as sender,
        closing(Stele(directory / "cluster", config=config)) as cluster,
    ):
        cluster.up()
        _, nodes = cluster.serving()
        material = await cluster.load(nodes, list(contents(_SMALL_DOCUMENTS, Random(1))))
        uploading = asyncio.get_running_loop().run_in_executor(sender, _upload, nodes, count)
        read, create = BARE
        uploads, reads, creates = await asyncio.gather(
            uploading,
            _send_until(uploading, nodes, read, material, _READS_PER_S),
            _send_until(uploading, nodes, create, material, _CREATES_PER_S),
        )
    results = {"upload of 1 MB": uploads, "small read": reads, "small create": creates}
    megabytes = count * CONTENT_BYTES_MAX / 1e6
    method = (
        f"{_CLIENTS} clients uploaded {megabytes:,.0f} MB to 3 nodes with 3 copies in "
        f"{uploads.seconds:,.0f} s, at {megabytes / uploads.seconds:.1f} MB/s. Meanwhile "
        f"{_READS_PER_S} reads and {_CREATES_PER_S} creates of 1 KB a second were sent at fixed "
        "times."
    )
    table = Table("uploads", [_line(*named) for named in results.items()], [method, *notes])
    if any(result.failed for result in results.values()):
        raise ClusterError(f"requests failed during the uploads.\n{table}")
    return table


async def _send_until(
    uploading: asyncio.Future[_Result],
    nodes: Sequence[Endpoint],
    row: Row,
    material: Material,
    rate_per_s: float,
) -> _Result:
    async with connected(nodes, 4) as load:
        requests = takewhile(lambda _: not uploading.done(), row.sent(material))
        return _result_of(await load.send(requests, rate_per_s))


def _upload(nodes: Sequence[Endpoint], count: int) -> _Result:
    content = Random(1).randbytes(CONTENT_BYTES_MAX)
    requests = (Request(http("PUT", f"/objects/{key}", content), succeeds) for key in range(count))

    async def send() -> Responses:
        async with connected(list(islice(cycle(nodes), _CLIENTS)), 1) as load:
            return await load.send(requests)

    return _result_of(uvloop.run(send()))


def _result_of(responses: Responses) -> _Result:
    took_ms = sorted(took for kind in responses.took_ms.values() for took in kind)
    return _Result(took_ms, responses.refused, responses.seconds)


def _line(title: str, result: _Result) -> Line:
    shares = {"p50 ms": 0.5, "p99 ms": 0.99}
    return {
        "request": title,
        "sent": len(result.sorted_ms),
        "failed": result.failed,
        **{name: quantile(result.sorted_ms, share) or 0.0 for name, share in shares.items()},
        "slowest": max(result.sorted_ms, default=0.0),
    }
