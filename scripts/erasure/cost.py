"""Measures what a large erasure costs a node: ``make erasure-cost``.

Every replica does the same work, so the cluster has one node. It is filled through the bulk API,
and a random 1 % of its documents are erased, which touches nearly every page of its key files. A
client alternates reads and creates at a fixed rate, before the erasure and until it is complete.
Latency counts from when a request was due, so a stall counts for every request that it delays.
"""

import http.client
import json
import re
import tempfile
import time
from collections.abc import Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from random import Random
from typing import Annotated, Any, Final

import typer

from scripts.command import run
from scripts.stage.cluster import ClusterError, LocalCluster, call

_NODE: Final = "a1"
_BULK: Final = 500
_CONTENT_BYTES: Final = 200
_REQUESTS_PER_S: Final = 400


def main(
    documents: Annotated[int, typer.Option(min=1000, help="Number of documents.")] = 2_000_000,
    baseline_s: Annotated[
        float, typer.Option(min=1, help="Seconds of requests before the erasure.")
    ] = 30.0,
) -> None:
    """Erase 1 % of the documents, and report bytes written, time and client latency."""
    config = "[replication]\ncopies = 1\n[storage]\nballast_bytes = 0\n"
    with (
        tempfile.TemporaryDirectory(prefix="stele-erasure-") as directory,
        closing(LocalCluster(Path(directory), nodes=1, config=config)) as cluster,
        ThreadPoolExecutor(1) as thread,
    ):
        cluster.up()
        rng, ids = Random(0), list[str]()
        for _ in range(documents // _BULK):
            contents = (rng.randbytes(_CONTENT_BYTES // 2).hex() for _ in range(_BULK))
            results = _bulk(cluster, [{"op": "create", "content": text} for text in contents])
            ids += [result["id"] for result in results]
        rng.shuffle(ids)
        erased, kept = ids[: len(ids) // 100], ids[len(ids) // 100 :]
        # LevelDB finishes the compactions that the load has caused.
        time.sleep(baseline_s)
        files = cluster.var.node_directory(_NODE).iterdir()
        stored_bytes = sum(path.stat().st_size for path in files)
        before = _measure_until(cluster, kept, thread.submit(time.sleep, baseline_s))
        erasure = thread.submit(_erase, cluster, erased)
        during = _measure_until(cluster, kept, erasure)
        written_bytes, duration_s = erasure.result()
    typer.echo(f"{len(ids):,} documents in {stored_bytes / 1e6:,.0f} MB, {len(erased):,} erased")
    typer.echo(f"complete {duration_s:.1f} s after the erasure started")
    typer.echo(f"written to destroy the keys: {written_bytes / 1e6:,.2f} MB")
    for method, name in (("GET", "reads"), ("POST", "creates")):
        quantiles = _quantiles(before[method]), _quantiles(during[method])
        typer.echo(f"{name:<8} before: {quantiles[0]}   during: {quantiles[1]}")


def _erase(cluster: LocalCluster, ids: Sequence[str]) -> tuple[float, float]:
    """Erase documents, and return the bytes written and the seconds until a receipt is complete."""
    before_bytes, started_s = _written_bytes(cluster), time.monotonic()
    for at in range(0, len(ids), _BULK):
        page = ids[at : at + _BULK]
        _bulk(cluster, [{"op": "delete", "id": document_id, "erase": True} for document_id in page])
    # A receipt waits for everything that the node has dropped before.
    cluster.stele("erase", ids[-1])
    return _written_bytes(cluster) - before_bytes, time.monotonic() - started_s


def _written_bytes(cluster: LocalCluster) -> float:
    metrics = call("GET", f"{cluster.ops_url(_NODE)}/metrics").body.decode()
    (value,) = re.findall(r"(?m)^stele_erasure_rewritten_bytes_total (\S+)$", metrics)
    return float(value)


def _bulk(cluster: LocalCluster, operations: Sequence[object]) -> list[dict[str, Any]]:
    response = call(
        "POST", f"{cluster.http_url(_NODE)}/documents/_bulk", {"operations": operations}
    )
    results: list[dict[str, Any]] = response.json.get("results", [])
    if not results or any(result["status"] not in (201, 204) for result in results):
        raise ClusterError(f"a bulk request failed: {response.body[:300]!r}")
    return results


def _measure_until(
    cluster: LocalCluster, ids: list[str], end: "Future[Any]"
) -> dict[str, list[float]]:
    """Return the latencies in seconds, by method."""
    samples: dict[str, list[float]] = {"GET": [], "POST": []}
    body = json.dumps({"content": "x" * _CONTENT_BYTES})
    address = cluster.http_url(_NODE).removeprefix("http://")
    with closing(http.client.HTTPConnection(address, timeout=30)) as connection:
        while not end.done():
            second_s = time.monotonic()
            for number in range(_REQUESTS_PER_S):
                due_s = second_s + number / _REQUESTS_PER_S
                time.sleep(max(0.0, due_s - time.monotonic()))
                if number % 2:
                    method = "POST"
                    connection.request(
                        method, "/documents", body, {"Content-Type": "application/json"}
                    )
                else:
                    method = "GET"
                    connection.request(method, f"/documents/{ids[len(samples[method]) % len(ids)]}")
                response = connection.getresponse()
                if (text := response.read()) and response.status not in (200, 201):
                    raise ClusterError(f"a {method} failed: {text!r}")
                samples[method].append(time.monotonic() - due_s)
    return samples


def _quantiles(latencies_s: list[float]) -> str:
    if not latencies_s:
        return "no requests"
    ordered = sorted(latencies_s)
    p50, p99 = (1000 * ordered[int(len(ordered) * share)] for share in (0.5, 0.99))
    return f"p50 {p50:.1f} ms, p99 {p99:.1f} ms"


if __name__ == "__main__":
    run("erasure-cost", main)
