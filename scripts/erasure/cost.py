"""Measures what meeting the erasure deadline costs a node: ``make erasure-cost``.

Every replica does the same work, so the cluster has one node. It is filled through the bulk API,
and a random 1 % of its documents are erased, which marks nearly every key range. A client then
alternates reads and creates at a fixed rate, before and during the pass that rewrites the files.
Latency counts from when a request was due, so a stall counts for every request that it delays.
"""

import http.client
import json
import tempfile
import time
from collections.abc import Sequence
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

#: When a request was due, its method, and its latency in seconds.
_Sample = tuple[float, str, float]


def main(
    documents: Annotated[int, typer.Option(min=1000, help="Number of documents.")] = 2_000_000,
    deadline_s: Annotated[float, typer.Option(min=10, help="Erasure deadline in seconds.")] = 240.0,
) -> None:
    """Erase 1 % of the documents, and report bytes rewritten, time and client latency."""
    config = "[replication]\ncopies = 1\n[storage]\nballast_bytes = 0\n"
    config += f"[lifecycle]\nerasure_deadline_s = {deadline_s}\nsweep_interval_s = 1\n"
    with (
        tempfile.TemporaryDirectory(prefix="stele-erasure-") as directory,
        closing(LocalCluster(Path(directory), nodes=1, config=config)) as cluster,
    ):
        cluster.up()
        rng, ids = Random(0), list[str]()
        for _ in range(documents // _BULK):
            contents = (rng.randbytes(_CONTENT_BYTES // 2).hex() for _ in range(_BULK))
            results = _bulk(cluster, [{"op": "create", "content": text} for text in contents])
            ids += [result["id"] for result in results]
        rng.shuffle(ids)
        erased, kept = ids[: len(ids) // 100], ids[len(ids) // 100 :]
        erased_s = time.monotonic()
        for at in range(0, len(erased), _BULK):
            page = erased[at : at + _BULK]
            _bulk(
                cluster,
                [{"op": "delete", "id": document_id, "erase": True} for document_id in page],
            )
        # LevelDB finishes the compactions that the load has caused.
        time.sleep(max(0.0, erased_s + deadline_s / 4 - time.monotonic()))
        files = (cluster.var.root / "nodes" / _NODE).iterdir()
        stored_bytes = sum(path.stat().st_size for path in files)
        samples = _measure_until_rewritten(cluster, kept, erased_s + 2 * deadline_s)
        ended_s, (event,) = time.monotonic(), cluster.events(_NODE, "erasure.completed")
    typer.echo(f"{len(ids):,} documents in {stored_bytes / 1e6:,.0f} MB, {len(erased):,} erased")
    typer.echo(
        f"rewritten: {event['rewritten_bytes'] / 1e6:,.0f} MB in {event['duration_s']:.1f} s"
    )
    typer.echo(f"gone {ended_s - erased_s:.0f} s after the erasure; deadline: {deadline_s:g} s")
    started_s = ended_s - event["duration_s"] - 1
    for method, name in (("GET", "reads"), ("POST", "creates")):
        before = [
            latency_s
            for at, sent_method, latency_s in samples
            if sent_method == method and at + latency_s < started_s
        ]
        during = [
            latency_s
            for at, sent_method, latency_s in samples
            if sent_method == method and at + latency_s >= started_s
        ]
        typer.echo(f"{name:<8} before: {_quantiles(before)}   during: {_quantiles(during)}")


def _bulk(cluster: LocalCluster, operations: Sequence[object]) -> list[dict[str, Any]]:
    response = call(
        "POST", f"{cluster.http_url(_NODE)}/documents/_bulk", {"operations": operations}
    )
    results: list[dict[str, Any]] = response.json.get("results", [])
    if not results or any(result["status"] not in (201, 204) for result in results):
        raise ClusterError(f"a bulk request failed: {response.body[:300]!r}")
    return results


def _measure_until_rewritten(
    cluster: LocalCluster, ids: list[str], limit_s: float
) -> list[_Sample]:
    samples: list[_Sample] = []
    body = json.dumps({"content": "x" * _CONTENT_BYTES})
    address = cluster.http_url(_NODE).removeprefix("http://")
    with closing(http.client.HTTPConnection(address, timeout=30)) as connection:
        while not cluster.events(_NODE, "erasure.completed"):
            if (second_s := time.monotonic()) > limit_s:
                raise ClusterError("the files were not rewritten within twice the deadline")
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
                    connection.request(method, f"/documents/{ids[len(samples) % len(ids)]}")
                response = connection.getresponse()
                if (text := response.read()) and response.status not in (200, 201):
                    raise ClusterError(f"a {method} failed: {text!r}")
                samples.append((due_s, method, time.monotonic() - due_s))
    return samples


def _quantiles(latencies_s: list[float]) -> str:
    if not latencies_s:
        return "no requests"
    ordered = sorted(latencies_s)
    p50, p99 = (1000 * ordered[int(len(ordered) * share)] for share in (0.5, 0.99))
    return f"p50 {p50:.1f} ms, p99 {p99:.1f} ms"


if __name__ == "__main__":
    run("erasure-cost", main)
