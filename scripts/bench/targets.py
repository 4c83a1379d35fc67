"""Measures the project's performance targets, each of which is a limit on a ratio of two costs.

Rules
-----
1. The workloads of a ratio, in all versions, run in the same interleaved rounds.
2. The rows on six and twelve nodes have clusters of their own. The idle CPU use of those nodes
   would disturb the other rows, and the other rows' documents would make the three-node baseline
   more expensive.
3. A row's documents are loaded right before it is measured, and keyed creates start on empty
   clusters. So a row can be measured alone, and no document is removed twice.
4. Requests go to any node, as a load balancer sends them.
"""

import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing
from itertools import cycle, groupby, islice
from pathlib import Path
from random import Random
from statistics import median
from typing import Final, NamedTuple

from scripts.bench.clusters import Stele
from scripts.bench.load import Endpoint, high_priority, priority_note
from scripts.bench.peers import postgres
from scripts.bench.peers.hosting import Host
from scripts.bench.requests import (
    CREATE_1,
    DELETE_2,
    KEYED_2,
    READ_1,
    READ_BY_KEY,
    TAKE,
    Material,
    Row,
    contents,
)
from scripts.bench.results import Line, Table, machine
from scripts.bench.rounds import Lane, burst_size, interleave, measure_idle, ratio
from scripts.bench.servers import Servers, Work, fill
from scripts.bench.versions import THIS_TREE

#: The commit to which the targets of "no slower than before" refer: release 0.3.0.
REFERENCE_COMMIT: Final = "398e5d28"
#: The default number of requests per burst, which ``burst_size`` raises for twelve nodes.
REQUESTS: Final = 2_000
#: The number of different contents that creates send.
_TEXTS: Final = 256
#: A single client's burst is this many times smaller, because its requests are not batched.
_ONE_CLIENT_DIVISOR: Final = 20
#: The size of the smallest cluster, and of PostgreSQL's.
_THREE: Final = 3


class Workload(NamedTuple):
    """An operation, and the servers and connections that it is sent to."""

    operation: Row
    nodes: int = _THREE
    #: The connections to all nodes together.
    connections: int = 33
    is_postgres: bool = False


class Target(NamedTuple):
    """One row of the table."""

    title: str
    #: The highest ratio that meets the target, or None if the row only informs.
    limit: float | None
    rounds: int
    measured: Workload
    #: None stands for the same workload in the first version that this tree is compared with.
    baseline: Workload | None = None

    @property
    def is_latency(self) -> bool:
        """Whether the row compares median latencies instead of CPU time."""
        return self.measured.connections == 1


def _busy(operation: Row, nodes: int) -> Workload:
    return Workload(operation, nodes, 33 * nodes)


def _keyed(title: str, limit: float, nodes: int) -> Target:
    return Target(
        f"keyed create, {title} to three", limit, 7, _busy(KEYED_2, nodes), _busy(KEYED_2, _THREE)
    )


def _one_client(title: str, operation: Row) -> Target:
    return Target(f"one client's median ms, {title}", 1.05, 12, Workload(operation, connections=1))


_TAKES: Final = Workload(TAKE, connections=96)

#: Reads come before writes, because a read costs more until LevelDB has compacted recent writes.
TARGETS: Final = {
    "target-keyed-6": _keyed("six nodes", 1.8, 6),
    "target-keyed-12": _keyed("twelve nodes", 3.0, 12),
    "target-delete-6": Target("delete on six nodes", None, 3, _busy(DELETE_2, 6)),
    "target-delete-12": Target("delete on twelve nodes", None, 3, _busy(DELETE_2, 12)),
    "target-take-6": Target("take on six nodes", None, 3, _busy(TAKE, 6)),
    "target-take-12": Target("take on twelve nodes", None, 3, _busy(TAKE, 12)),
    "target-read": Target("read by id", 1.05, 30, Workload(READ_1)),
    "target-read-key": Target("read by key", 1.05, 30, Workload(READ_BY_KEY)),
    "target-latency-read": _one_client("read", READ_1),
    "target-create": Target("plain create", 1.05, 20, Workload(CREATE_1)),
    "target-delete": Target("delete", 0.85, 12, Workload(DELETE_2)),
    "target-take": Target(
        "take, 96 connections, to PostgreSQL", 1.0, 12, _TAKES, _TAKES._replace(is_postgres=True)
    ),
    "target-latency-create": _one_client("plain create", CREATE_1),
    "target-latency-keyed": _one_client("keyed create", KEYED_2),
    "target-latency-delete": _one_client("delete", DELETE_2),
    "target-latency-take": _one_client("take", TAKE),
}
#: The names of the rows on six and twelve nodes.
SCALING: Final = [name for name, target in TARGETS.items() if target.measured.nodes > _THREE]


class Plan(NamedTuple):
    """The versions to measure, and the size of the measurement."""

    #: Source trees by name, this tree first.
    versions: Mapping[str, Path]
    #: Replaces the number of rounds of every row.
    rounds: int | None = None
    requests: int = REQUESTS
    #: The number of documents among which reads choose.
    documents: int = 10_000


class _Cluster(NamedTuple):
    """A running cluster of one version."""

    version: str
    servers: Servers
    nodes: Sequence[Endpoint]


#: A lane for each version, or only one for PostgreSQL.
_Lanes = Mapping[Workload, Sequence[Lane]]


async def measure_targets(
    directory: Path,
    documents: int | None,
    *,
    names: Sequence[str],
    say: Callable[[str], None],
    plan: Plan,
) -> Table:
    """Measure the named rows in an empty directory. Raises ClusterError."""
    notes = list(machine(directory))
    wanted = {name: target for name, target in TARGETS.items() if name in names}
    lines: dict[Target, Line] = {}
    idle_cores, texts = 0.0, contents(sys.maxsize, Random(1))
    plan = plan._replace(documents=documents or plan.documents)
    for is_large, targets in groupby(
        wanted.values(), lambda target: target.measured.nodes > _THREE
    ):
        runnable = [target for target in targets if not _missing(target)]
        with ExitStack() as running:
            say("starting the clusters ...")
            prefix = directory / ("large" if is_large else "small")
            clusters = await _start(runnable, prefix, plan, running)
            idle = (cluster.servers.idle_cores for group in clusters.values() for cluster in group)
            idle_cores = max(idle_cores, sum(idle))
            for _, group in groupby(runnable, lambda target: target.baseline or target.measured):
                together = list(group)
                lanes = await _measure(together, clusters, directory, texts, plan)
                for target in together:
                    lines[target] = target_line(target, lanes, plan.versions)
                say(str(Table("", [lines[target] for target in together])))
    method = [
        "Costs are microseconds of CPU time per operation, summed over all servers, minus their "
        "idle use. A ratio is the median of the ratios within a round, ± its standard error.",
        "Three nodes and 33 connections, unless the row differs. The rows with six and twelve "
        "nodes have 33 connections per node, also in their baseline. Keyed creates and deletes "
        "have W=2, plain creates W=1 and reads R=1. Deleted and taken documents have keys.",
        f"A burst has {plan.requests:,} requests; {burst_size(plan.requests, 33 * 12):,} on twelve "
        f"nodes, and {plan.requests // _ONE_CLIENT_DIVISOR:,} from one client. When idle, all "
        f"running clusters together used up to {idle_cores:.2f} cores. {priority_note()}",
    ]
    if any(target.baseline and target.baseline.is_postgres for target in lines):
        method.append(f"The take in {postgres.name()} is `DELETE ... RETURNING`.")
    skipped = sorted({f"{reason}." for reason in map(_missing, wanted.values()) if reason})
    rows = [lines.get(target, {"": target.title, "met": "skipped"}) for target in wanted.values()]
    return Table("targets", rows, [*method, *skipped, *notes])


def _missing(target: Target) -> str:
    """Return why a target cannot be measured on this machine, or "" if it can."""
    return postgres.missing() if target.baseline and target.baseline.is_postgres else ""


def _workloads(targets: Sequence[Target]) -> list[Workload]:
    pairs = ((target.measured, target.baseline) for target in targets)
    return list(dict.fromkeys(workload for pair in pairs for workload in pair if workload))


async def _start(
    targets: Sequence[Target], prefix: Path, plan: Plan, running: ExitStack
) -> dict[int, list[_Cluster]]:
    """Start an empty cluster of each version and size, and return them by size."""
    clusters: dict[int, list[_Cluster]] = {}
    for size in sorted({workload.nodes for workload in _workloads(targets)}):
        for number, (version, source) in enumerate(plan.versions.items()):
            cluster = Stele(Path(f"{prefix}-{size}-{number}"), source, nodes=size)
            running.enter_context(closing(cluster)).up()
            clusters.setdefault(size, []).append(_Cluster(version, *cluster.serving()))
    await measure_idle([[cluster.servers for cluster in group] for group in clusters.values()])
    return clusters


async def _measure(
    targets: Sequence[Target],
    clusters: Mapping[int, Sequence[_Cluster]],
    directory: Path,
    all_texts: Iterator[str],
    plan: Plan,
) -> _Lanes:
    """Measure the workloads of some rows in the same rounds."""
    rounds = plan.rounds or targets[0].rounds
    requests = plan.requests // (_ONE_CLIENT_DIVISOR if targets[0].is_latency else 1)
    lanes: dict[Workload, list[Lane]] = {}
    with ExitStack() as running:
        for workload in _workloads(targets):
            count = _documents_needed(workload, rounds, requests, plan.documents)
            if workload.is_postgres:
                host = Host(directory, list(islice(all_texts, count)), running)
                (store,) = await postgres.start(host)
                await measure_idle([[store.servers]])
                work = _spread(store.works[workload.operation.name], workload)
                lanes[workload] = [Lane(store.name, store.servers, work)]
            else:
                texts = list(islice(all_texts, max(count, _TEXTS)))
                lanes[workload] = [
                    await _lane(cluster, workload, texts, count)
                    for cluster in clusters[workload.nodes]
                ]
        with high_priority():
            await interleave([lane for group in lanes.values() for lane in group], rounds, requests)
    return lanes


def _documents_needed(workload: Workload, rounds: int, requests: int, to_read: int) -> int:
    """Return how many documents to load. A new connection and the warm-up round remove some too."""
    if workload.operation in (DELETE_2, TAKE):
        return (rounds + 1) * (burst_size(requests, workload.connections) + workload.connections)
    return 0 if workload.operation in (CREATE_1, KEYED_2) else to_read


async def _lane(cluster: _Cluster, workload: Workload, texts: Sequence[str], count: int) -> Lane:
    material = Material([], texts, key_prefix=f"{workload.operation.name}-{workload.connections}-")
    if count:
        # Bulk requests to all nodes of a large cluster would time out on a small machine.
        through = cluster.nodes[: _THREE if workload.nodes == _THREE else 1]
        ids = await fill(through, texts[:count], key_prefix=material.key_prefix)
        material = material._replace(ids=ids)
        await cluster.servers.settle()
    work = Work(cluster.nodes, workload.operation.sent(material))
    return Lane(cluster.version, cluster.servers, _spread(work, workload))


def _spread(work: Work, workload: Workload) -> Work:
    """Divide a workload's connections among the servers."""
    endpoints = work.endpoints[: workload.connections]
    return work._replace(endpoints=endpoints, connections=workload.connections // len(endpoints))


def target_line(target: Target, lanes: _Lanes, versions: Mapping[str, Path]) -> Line:
    """Return a row, with the cost and the ratio of each version."""
    measured, others = lanes[target.measured], list(versions)[1:]
    baselines = lanes[target.baseline] if target.baseline else measured[1:2]
    title = target.title if target.baseline or not others else f"{target.title}, to {others[0]}"
    costs = {lane.name: _by_round(target, lane) for lane in measured}
    ratios = {
        lane.name: ratio(costs[lane.name], _by_round(target, baseline))
        for lane, baseline in zip(measured, cycle(baselines), strict=False)
        if lane is not baseline
    }
    line: Line = {"": title, "rounds": len(costs[THIS_TREE]), "cost": median(costs[THIS_TREE])}
    line |= {f"{version} cost": median(costs[version]) for version in others}
    line["ratio"] = str(ratios.get(THIS_TREE, ""))
    line |= {f"{version} ratio": str(ratios.get(version, 1)) for version in others}
    if target.limit is None:
        return line | {"target": "", "met": ""}
    # A checkout's directory is named after its commit.
    if target.baseline or (others and versions[others[0]].name.startswith(REFERENCE_COMMIT)):
        met = "yes" if ratios[THIS_TREE].value <= target.limit else "no"
    else:
        met = f"needs AGAINST={REFERENCE_COMMIT}"
    return line | {"target": target.limit, "met": met}


def _by_round(target: Target, lane: Lane) -> list[float]:
    if not target.is_latency:
        return lane.cpu_us
    size = len(lane.took_ms) // len(lane.cpu_us)
    return [median(lane.took_ms[at : at + size]) for at in range(0, len(lane.took_ms), size)]
