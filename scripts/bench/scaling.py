"""Measures how the cost of a write grows with the number of nodes.

Rules
-----
1. The workloads of a ratio, in all versions, run in the same interleaved rounds.
2. A row's documents are loaded right before it is measured, and keyed creates start on empty
   clusters. So a row can be measured alone, and no document is removed twice.
3. Requests go to any node, as a load balancer sends them.
"""

import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing
from itertools import groupby, islice
from pathlib import Path
from random import Random
from statistics import median
from typing import Final, NamedTuple

from scripts.bench.clusters import Stele
from scripts.bench.load import Endpoint, high_priority, priority_note
from scripts.bench.requests import DELETE_2, KEYED_2, TAKE, Material, Row, contents
from scripts.bench.results import Line, Table, machine
from scripts.bench.rounds import Lane, burst_size, interleave, measure_idle, ratio
from scripts.bench.servers import Servers, Work, fill
from scripts.bench.versions import THIS_TREE

#: The default number of requests per burst, which ``burst_size`` raises for twelve nodes.
REQUESTS: Final = 2_000
#: The number of different contents that creates send.
_TEXTS: Final = 256
_CONNECTIONS_PER_NODE: Final = 33
_SMALLEST_CLUSTER: Final = 3


class Workload(NamedTuple):
    """An operation, and the size of the cluster that it is sent to."""

    operation: Row
    nodes: int

    @property
    def connections(self) -> int:
        return _CONNECTIONS_PER_NODE * self.nodes


class ScalingRow(NamedTuple):
    """One row of the table."""

    title: str
    rounds: int
    measured: Workload
    baseline: Workload | None = None


_KEYED_BASELINE: Final = Workload(KEYED_2, _SMALLEST_CLUSTER)
ROWS_BY_NAME: Final = {
    "keyed-6": ScalingRow("keyed create, six nodes", 7, Workload(KEYED_2, 6), _KEYED_BASELINE),
    "keyed-12": ScalingRow("keyed create, twelve nodes", 7, Workload(KEYED_2, 12), _KEYED_BASELINE),
    "delete-6": ScalingRow("delete, six nodes", 3, Workload(DELETE_2, 6)),
    "delete-12": ScalingRow("delete, twelve nodes", 3, Workload(DELETE_2, 12)),
    "take-6": ScalingRow("take, six nodes", 3, Workload(TAKE, 6)),
    "take-12": ScalingRow("take, twelve nodes", 3, Workload(TAKE, 12)),
}


class Plan(NamedTuple):
    """The versions to measure, and the size of the measurement."""

    #: Source trees by name, this tree first.
    versions: Mapping[str, Path]
    #: Replaces the number of rounds of every row.
    rounds: int | None = None
    requests: int = REQUESTS


class _Cluster(NamedTuple):
    """A running cluster of one version."""

    version: str
    servers: Servers
    nodes: Sequence[Endpoint]


#: A lane for each version.
_Lanes = Mapping[Workload, Sequence[Lane]]


async def measure_scaling(
    directory: Path,
    _documents: int | None,
    *,
    names: Sequence[str],
    say: Callable[[str], None],
    plan: Plan,
) -> Table:
    """Measure the named rows in an empty directory. Raises ClusterError."""
    notes = list(machine(directory))
    wanted = [row for name, row in ROWS_BY_NAME.items() if name in names]
    lines: list[Line] = []
    texts = contents(sys.maxsize, Random(1))
    with ExitStack() as running:
        say("starting the clusters ...")
        clusters = await _start(wanted, directory, plan, running)
        idle_cores = sum(
            cluster.servers.idle_cores for group in clusters.values() for cluster in group
        )
        for _, group in groupby(wanted, lambda row: row.baseline or row.measured):
            together = list(group)
            lanes = await _measure(together, clusters, texts, plan)
            lines += [scaling_line(row, lanes) for row in together]
            say(str(Table("", lines[-len(together) :])))
    method = [
        "Costs are microseconds of CPU time per operation, summed over all servers, minus their "
        "idle use. A ratio is the median of the ratios within a round, ± its standard error.",
        f"{_CONNECTIONS_PER_NODE} connections per node. Keyed creates and deletes have W=2. "
        "Deleted and taken documents have keys.",
        f"A burst has {plan.requests:,} requests, or "
        f"{burst_size(plan.requests, _CONNECTIONS_PER_NODE * 12):,} on twelve nodes. When idle, "
        f"all running clusters together used up to {idle_cores:.2f} cores. {priority_note()}",
    ]
    others = [version for version in plan.versions if version != THIS_TREE]
    comparisons = [f"{version} {column}" for version in others for column in ("cost", "ratio")]
    return Table("scaling", lines, [*method, *notes], terminal_only=comparisons)


def _workloads(rows: Sequence[ScalingRow]) -> list[Workload]:
    pairs = ((row.measured, row.baseline) for row in rows)
    return list(dict.fromkeys(workload for pair in pairs for workload in pair if workload))


async def _start(
    rows: Sequence[ScalingRow], directory: Path, plan: Plan, running: ExitStack
) -> dict[int, list[_Cluster]]:
    """Start an empty cluster of each version and size, and return them by size."""
    clusters: dict[int, list[_Cluster]] = {}
    for size in sorted({workload.nodes for workload in _workloads(rows)}):
        for number, (version, source) in enumerate(plan.versions.items()):
            cluster = Stele(directory / f"{size}-{number}", source, nodes=size)
            running.enter_context(closing(cluster)).up()
            clusters.setdefault(size, []).append(_Cluster(version, *cluster.serving()))
    await measure_idle([[cluster.servers for cluster in group] for group in clusters.values()])
    return clusters


async def _measure(
    rows: Sequence[ScalingRow],
    clusters: Mapping[int, Sequence[_Cluster]],
    all_texts: Iterator[str],
    plan: Plan,
) -> _Lanes:
    """Measure the workloads of some rows in the same rounds."""
    rounds = plan.rounds or rows[0].rounds
    lanes: dict[Workload, list[Lane]] = {}
    for workload in _workloads(rows):
        count = _documents_needed(workload, rounds, plan.requests)
        texts = list(islice(all_texts, max(count, _TEXTS)))
        lanes[workload] = [
            await _lane(cluster, workload, texts, count) for cluster in clusters[workload.nodes]
        ]
    all_lanes = [lane for group in lanes.values() for lane in group]
    with high_priority():
        await interleave(all_lanes, rounds, plan.requests)
    return lanes


def _documents_needed(workload: Workload, rounds: int, requests: int) -> int:
    """Return how many documents to load. A new connection and the warm-up round remove some too."""
    if workload.operation is KEYED_2:
        return 0
    return (rounds + 1) * (burst_size(requests, workload.connections) + workload.connections)


async def _lane(cluster: _Cluster, workload: Workload, texts: Sequence[str], count: int) -> Lane:
    material = Material([], texts, key_prefix=f"{workload.operation.name}-{workload.connections}-")
    if count:
        # Bulk requests to all nodes of a large cluster would time out on a small machine.
        ids = await fill(cluster.nodes[:1], texts[:count], key_prefix=material.key_prefix)
        material = material._replace(ids=ids)
        await cluster.servers.settle()
    work = Work(cluster.nodes, workload.operation.sent(material), connections=_CONNECTIONS_PER_NODE)
    return Lane(cluster.version, cluster.servers, work)


def scaling_line(row: ScalingRow, lanes: _Lanes) -> Line:
    """Return a row, with each version's cost, and its ratio to the same version on three nodes."""
    line: Line = {"": row.title, "rounds": len(lanes[row.measured][0].cpu_us)}
    for number, lane in enumerate(lanes[row.measured]):
        is_ours = lane.name == THIS_TREE
        line["cost" if is_ours else f"{lane.name} cost"] = median(lane.cpu_us)
        line["ratio to three nodes" if is_ours else f"{lane.name} ratio"] = (
            str(ratio(lane.cpu_us, lanes[row.baseline][number].cpu_us)) if row.baseline else ""
        )
    return line
