"""Measures what a large erasure costs a node: ``make erasure-cost``.

Every replica does the same work, so the cluster has one node. It is filled through the bulk API,
and a random 1 % of its documents are erased, which touches nearly every page of its key files. A
client alternates reads and creates at a fixed rate, before the erasure and until it is complete.
"""

import asyncio
import http.client
import json
import re
import tempfile
import time
from collections.abc import Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing
from itertools import count, takewhile
from pathlib import Path
from random import Random
from typing import Annotated, Any, Final

import typer

from docservice.client import Client
from scripts.bench.erasure.cluster import MeasuredCluster
from scripts.bench.erasure.pacing import paced, quantile_ms
from scripts.bench.servers import fill
from scripts.command import run
from scripts.stage.cluster import ClusterError, LocalCluster, call

_NODE: Final = "a1"
_CONTENT_BYTES: Final = 200
_REQUESTS_PER_S: Final = 400
_CONFIG: Final = "[replication]\ncopies = 1\n[storage]\nballast_bytes = 0\n"


def main(
    documents: Annotated[int, typer.Option(min=1000, help="Number of documents.")] = 2_000_000,
    baseline_s: Annotated[
        float, typer.Option(min=1, help="Seconds of requests before the erasure.")
    ] = 30.0,
) -> None:
    """Erase 1 % of the documents, and report bytes written, time and client latency."""
    with (
        tempfile.TemporaryDirectory(prefix="stele-erasure-") as directory,
        closing(MeasuredCluster(Path(directory, "cluster"), nodes=1, config=_CONFIG)) as cluster,
        ThreadPoolExecutor(1) as thread,
    ):
        cluster.up()
        ids = asyncio.run(_load(cluster, documents))
        erased, kept = ids[: len(ids) // 100], ids[len(ids) // 100 :]
        files = cluster.var.node_directory(_NODE).iterdir()
        stored_bytes = sum(path.stat().st_size for path in files)
        before = _measure_until(cluster, kept, thread.submit(time.sleep, baseline_s))
        erasure = thread.submit(_erase, cluster, erased)
        during = _measure_until(cluster, kept, erasure)
        written_bytes, duration_s = erasure.result()
    typer.echo(f"{len(ids):,} documents in {stored_bytes / 1e6:,.0f} MB, {len(erased):,} erased")
    typer.echo(f"complete {duration_s:.1f} s after the erasure started")
    typer.echo(f"written to destroy the keys: {written_bytes / 1e6:,.2f} MB")
    for first, name in enumerate(("reads", "creates")):
        quantiles = _quantiles(before[first::2]), _quantiles(during[first::2])
        typer.echo(f"{name:<8} before: {quantiles[0]}   during: {quantiles[1]}")


async def _load(cluster: MeasuredCluster, documents: int) -> list[str]:
    """Store documents, wait for the compactions that they cause, and return their shuffled ids."""
    chance = Random(0)
    contents = (chance.randbytes(_CONTENT_BYTES // 2).hex() for _ in range(documents))
    ids = await fill(cluster.serving()[1], contents, keyed=False)
    await cluster.settle()
    chance.shuffle(ids)
    return ids


def _erase(cluster: MeasuredCluster, ids: Sequence[str]) -> tuple[float, float]:
    """Erase documents, and return the bytes written and the seconds until a receipt is complete."""
    before_bytes, started_s = _written_bytes(cluster), time.monotonic()
    with Client(cluster.http_urls) as client:
        if errors := [*filter(None, client.delete_many(ids, erase=True, concurrency=1))]:
            raise ClusterError(f"an erasing delete failed: {errors[0]}")
    # A receipt waits for everything that the node has dropped before.
    cluster.erase(ids[-1])
    return _written_bytes(cluster) - before_bytes, time.monotonic() - started_s


def _written_bytes(cluster: LocalCluster) -> float:
    metrics = call("GET", f"{cluster.ops_url(_NODE)}/metrics").body.decode()
    (value,) = re.findall(r"(?m)^stele_erasure_rewritten_bytes_total (\S+)$", metrics)
    return float(value)


def _measure_until(cluster: LocalCluster, ids: list[str], end: Future[Any]) -> list[float]:
    """Return the latencies of a read, a create, a read and so on."""
    body = json.dumps({"content": "x" * _CONTENT_BYTES})

    def send(number: int) -> None:
        if number % 2:
            connection.request("POST", "/documents", body, {"Content-Type": "application/json"})
        else:
            connection.request("GET", f"/documents/{ids[number // 2 % len(ids)]}")
        response = connection.getresponse()
        if (text := response.read()) and response.status not in (200, 201):
            raise ClusterError(f"a request failed: {text!r}")

    address = cluster.http_url(_NODE).removeprefix("http://")
    with closing(http.client.HTTPConnection(address, timeout=30)) as connection:
        return [*paced(takewhile(lambda _: not end.done(), count()), _REQUESTS_PER_S, send)]


def _quantiles(latencies_s: list[float]) -> str:
    if not latencies_s:
        return "no requests"
    return (
        f"p50 {quantile_ms(latencies_s, 0.5):.1f} ms, p99 {quantile_ms(latencies_s, 0.99):.1f} ms"
    )


if __name__ == "__main__":
    run("erasure-cost", main)
