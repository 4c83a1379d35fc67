"""Measures each operation of the API next to a bare HTTP handler and other versions.

The cost of an operation is the mean of all rounds, so it includes compactions.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from random import Random
from statistics import fmean
from typing import Final

from scripts.bench.clusters import SecureStele, Stele
from scripts.bench.requests import Row, contents
from scripts.bench.results import Line, Table, machine
from scripts.bench.rounds import (
    BULK_WEIGHT,
    CONNECTIONS,
    DOCUMENTS,
    Lane,
    interleave,
    measure_idle,
    ratio,
)
from scripts.bench.servers import Side, Work, bare_handler
from scripts.bench.versions import THIS_TREE
from scripts.stage.quantile import quantile

_NOTES: Final = (
    "CPU: microseconds per operation, summed over all server processes, minus their idle use. An "
    "operation is one document, also in a bulk request; latencies are per request.",
    "x bare: relative to one aiohttp + uvloop process that responds with the same bytes and does "
    "nothing else. Creates are compared with its POST, all other rows with its GET.",
)
_COMPARISON_NOTE: Final = (
    "This tree: its CPU time relative to that row's, as the median of the ratios within a round, ± "
    "its standard error."
)


def lines(row: Row, bare: Lane, here: Lane, others: Sequence[Lane]) -> Iterator[Line]:
    """Yield the table rows of one operation, for this tree first and then the other versions."""
    for lane in (here, *others):
        took_ms, ours = sorted(lane.took_ms), lane is here
        yield {
            "": row.title if ours else f"… {lane.name}",
            "per second": row.documents * len(took_ms) / lane.seconds,
            "p50 ms": quantile(took_ms, 0.5) or 0.0,
            "p99 ms": quantile(took_ms, 0.99) or 0.0,
            "CPU us": fmean(lane.cpu_us),
            "x bare": sum(lane.cpu_us) / sum(bare.cpu_us),
            **(
                {"this tree": "" if ours else str(ratio(here.cpu_us, lane.cpu_us))}
                if others
                else {}
            ),
        }


async def measure_operations(
    directory: Path,
    documents: int | None,
    *,
    rows: Sequence[Row],
    say: Callable[[str], None],
    versions: Mapping[str, Path],
    secure: bool = False,
    rounds: int,
    requests: int,
) -> Table:
    """Start all servers, measure row by row, and stop them.

    Args:
        directory: An empty directory for all files.
        documents: The minimum number of documents to load, or None for DOCUMENTS.
        versions: Source trees by name, this tree first.
        secure: Whether to measure this tree with TLS and tokens as well.
        requests: The number of requests per burst.

    Raises:
        ClusterError: The measurement failed. All started processes have been stopped.
    """
    notes, documents = list(machine(directory)), documents or DOCUMENTS
    clusters = {
        name: Stele(directory / f"cluster-{number}", source)
        for number, (name, source) in enumerate(versions.items())
    }
    if secure:
        clusters["secure"] = SecureStele(directory / "secure")
    # Load enough documents that no burst of a row uses a document twice.
    texts = list(contents(max(documents, requests * (rounds + 2)), Random(1)))
    with ExitStack() as running:
        ours = []
        for name, cluster in clusters.items():
            say(f"starting {name} ...")
            running.callback(cluster.close)
            ours.append(await _start_and_load(name, cluster, texts))
        bare = running.enter_context(bare_handler(clusters[THIS_TREE].http_url("a1"), texts))
        await measure_idle([[side.servers for side in ours]])
        found: list[Line] = []
        for row in rows:
            say(f"{row.title} ...")
            found += await _measure_row(row, [bare, *ours], rounds, requests)
    notes.insert(
        0,
        f"3 nodes, 3 copies, every write synced before it is acknowledged; {len(texts):,} "
        f"documents of 1 KB loaded. {rounds} rounds of {requests:,} requests over "
        f"{3 * CONNECTIONS} connections; a bulk request counts as {BULK_WEIGHT}.",
    )
    notes[1:1] = [*_NOTES, *([_COMPARISON_NOTE] if len(ours) > 1 else [])]
    return Table("rows", found, notes)


async def _start_and_load(name: str, cluster: Stele, texts: Sequence[str]) -> Side:
    cluster.up()
    servers, nodes = cluster.serving()
    material = await cluster.load(nodes, texts)
    return Side(name, servers, lambda row: Work(nodes, row.sent(material), row.documents))


async def _measure_row(row: Row, sides: Sequence[Side], rounds: int, requests: int) -> list[Line]:
    lanes = [Lane(side.name, side.servers, work) for side in sides if (work := side.work(row))]
    await interleave(lanes, rounds, requests)
    bare, here, *others = lanes
    return list(lines(row, bare, here, others))
