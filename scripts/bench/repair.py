"""Measures the cost of anti-entropy repair.

A node is stopped, misses some documents for which no hints are kept, and is restarted. The
benchmark measures the bytes that all nodes exchange for the repair, and the time until the node has
caught up, including its start. The first row is a repair without any difference. The cost must
depend on the number of differences, not on the amount of stored data.
"""

import re
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from random import Random
from typing import Final

from scripts.bench.results import Line, Table, machine
from scripts.bench.servers import endpoints, fill
from scripts.stage.cluster import LocalCluster, call, wait_until

_CONFIG: Final = """\
[storage]
ballast_bytes = 0
[hints]
total_bytes_max = 0
[antientropy]
interval_s = 1000000
[gossip]
interval_s = 0.5
"""
_DOCUMENTS: Final = 1_000_000
_DIFFERING: Final = (10, 1_000, 100_000)
_TIMEOUT_S: Final = 1_800.0


async def measure_repair(directory: Path, documents: int | None) -> Table:
    """Measure repair in a new cluster with documents of 200 bytes. Raises ClusterError."""
    documents, notes = documents or _DOCUMENTS, list(machine(directory))
    with closing(LocalCluster(directory, config=_CONFIG)) as cluster:
        cluster.up()
        *others, last = cluster.nodes
        query = "?w={}&sloppy=false"
        await fill(endpoints(cluster), _texts(documents), query=query.format(3), keyed=False)
        rows = [_measure_cost(cluster, 0, lambda: cluster.stele("repair"))]
        for differing in _DIFFERING:
            if differing > documents:
                break
            cluster.stele("stop", last)
            wait_until(lambda: all(cluster.status(node)["ready"] for node in others))
            live_endpoints = endpoints(cluster, others)
            await fill(live_endpoints, _texts(differing), query=query.format(2), keyed=False)
            wanted = max(_records(cluster, node) for node in others)

            def repair(wanted: int = wanted) -> None:
                cluster.start(last)
                wait_until(lambda: _has_caught_up(cluster, wanted), _TIMEOUT_S)

            rows.append(_measure_cost(cluster, differing, repair))
    return Table("repair", rows, [f"{documents:,} documents of 200 bytes.", *notes])


def _texts(count: int) -> Iterator[str]:
    rng = Random(count)
    return (f"{rng.getrandbits(800):0200x}" for _ in range(count))


def _records(cluster: LocalCluster, node: str) -> int:
    return int(cluster.view(node, "lifecycle")["records"])


def _has_caught_up(cluster: LocalCluster, wanted: int) -> bool:
    pending = [cluster.view(node, "hints")["comparisons_owed"] for node in cluster.nodes]
    return not any(pending) and _records(cluster, cluster.nodes[-1]) == wanted


def _measure_cost(cluster: LocalCluster, differing: int, repair: Callable[[], object]) -> Line:
    before, started_s = _sent_bytes(cluster), time.monotonic()
    repair()
    return {
        "differing": differing,
        "bytes sent and received": _sent_bytes(cluster) - before,
        "seconds": time.monotonic() - started_s,
    }


def _sent_bytes(cluster: LocalCluster) -> int:
    """Return the anti-entropy bytes that all running nodes have sent and received."""
    texts = [call("GET", f"{cluster.ops_url(node)}/metrics").body for node in cluster.running()]
    found = re.findall(rb"^stele_antientropy_bytes_total\S* (\S+)$", b"".join(texts), re.MULTILINE)
    return int(sum(map(float, found)))
