"""Measures the project's performance targets, each of which is a ratio between two workloads.

The two workloads of a target, in all versions, run in the same interleaved rounds. Only the systems
that the selected targets need are started.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing
from enum import Enum, auto
from itertools import cycle
from pathlib import Path
from random import Random
from statistics import median
from typing import Final, NamedTuple

from scripts.bench.clusters import SecureStele, Stele
from scripts.bench.kinds import KEY_PREFIX
from scripts.bench.peers import postgres, valkey
from scripts.bench.peers.hosting import Host, Store
from scripts.bench.peers.table import stele_works
from scripts.bench.requests import Request, contents
from scripts.bench.results import Line, Table, machine
from scripts.bench.rounds import CONNECTIONS, Lane, interleave, measure_idle, ratio
from scripts.bench.servers import Work
from scripts.bench.traffic import Plan
from scripts.bench.versions import THIS_TREE
from scripts.stage import balancers
from scripts.stage.cluster import redis_config
from scripts.stage.quantile import quantile

_RATE_PER_S: Final = 500.0
#: A burst at that rate is this many times smaller than a saturated one, unless it measures a p99.
_PACED_BURST_DIVISOR: Final = 5
_P50, _P99 = 0.5, 0.99


class System(Enum):
    """The servers that a workload is sent to."""

    THREE_NODES = auto()
    SECURE = auto()
    SIX_NODES = auto()
    #: Two regions behind the load balancer, as ``make up`` starts them.
    DEFAULT = auto()
    POSTGRES = auto()


_THREE, _SECURE, _SIX, _DEFAULT, _POSTGRES = System


class Target(NamedTuple):
    """A limit on the cost of one workload relative to another."""

    title: str
    limit: float
    #: Each workload is a system, and the name of an operation.
    measured: tuple[System, str]
    baseline: tuple[System, str]
    is_paced: bool = False
    #: The quantile of the latency that is compared, or None for CPU time.
    latency_quantile: float | None = None

    @property
    def workloads(self) -> tuple[tuple[System, str], ...]:
        return self.measured, self.baseline


def _to_postgres(title: str, limit: float, operation: str) -> Target:
    return Target(f"{title}, to PostgreSQL", limit, (_THREE, operation), (_POSTGRES, operation))


def _paced(title: str, limit: float, operation: str) -> Target:
    return _to_postgres(f"500/s: {title}", limit, operation)._replace(is_paced=True)


def _on_six_nodes(title: str, limit: float, operation: str) -> Target:
    return Target(f"{title} on six nodes, to three", limit, (_SIX, operation), (_THREE, operation))


#: Reads come first, because deletes and takes remove their documents.
TARGETS: Final = {
    "target-redis": Target(
        "Redis GET, to an HTTP read at R=2", 1.1, (_THREE, "get"), (_THREE, "read-2")
    ),
    "target-tls": Target(
        "read with TLS and a token, to a plain read", 1.6, (_SECURE, "read-1"), (_THREE, "read-1")
    ),
    "target-balancer": Target(
        "`make up`: read, to PostgreSQL", 2.0, (_DEFAULT, "read-1"), (_POSTGRES, "read-1")
    ),
    "target-six-read": _on_six_nodes("read", 2.5, "read-1"),
    "target-six-keyed": _on_six_nodes("keyed create", 2.0, "keyed-2"),
    "target-keyed": _to_postgres("keyed create", 1.1, "keyed-2"),
    "target-delete": _to_postgres("delete", 1.1, "delete-2"),
    "target-take": Target("take, to a delete", 1.5, (_THREE, "take"), (_THREE, "delete-2")),
    "target-create-500": _paced("create", 1.3, "create-1"),
    "target-keyed-500": _paced("keyed create", 1.5, "keyed-2"),
    "target-delete-500": _paced("delete", 1.5, "delete-2"),
    "target-take-500": _paced("take", 2.0, "take"),
    "target-keyed-p50": _paced("p50 of a keyed create", 2.0, "keyed-2")._replace(
        latency_quantile=_P50
    ),
    "target-take-p99": Target(
        "`make up`, 500/s: p99 of a take, to a delete",
        2.0,
        (_DEFAULT, "take"),
        (_DEFAULT, "delete-2"),
        is_paced=True,
        latency_quantile=_P99,
    ),
}


async def measure_targets(
    directory: Path,
    documents: int | None,
    *,
    names: Sequence[str],
    say: Callable[[str], None],
    plan: Plan,
) -> Table:
    """Measure the named targets in an empty directory. Raises ClusterError."""
    notes = list(machine(directory))
    wanted = [target for name, target in TARGETS.items() if name in names]
    targets = [target for target in wanted if not _missing(target)]
    systems = {system for target in targets for system, _ in target.workloads}
    count = max(documents or plan.requests, _documents_needed(targets, plan))
    texts, lines = list(contents(count, Random(1))), {}
    with ExitStack() as running:
        say(f"loading {count:,} documents into each store ...")
        stores = {
            system: await _start(system, Host(directory, texts, running), plan.versions, running)
            for system in System
            if system in systems
        }
        groups = [[store.servers for store in group] for group in stores.values()]
        fronts = (store.works["read-1"].balancer for store in stores.get(_DEFAULT, ()))
        await measure_idle([*groups, *([front] for front in fronts if front)])
        for target in targets:
            say(f"{target.title} ...")
            lines[target] = await _measure(target, stores, plan)
    method = (
        "Costs are microseconds of CPU time per operation, summed over all servers and the load "
        "balancer, at saturation unless a rate is given. Latencies are in milliseconds. The ratio "
        f"is the median of up to {plan.rounds} interleaved rounds, ± its standard error.",
        f"{count:,} documents of 1 KB loaded, with keys. Keyed creates and deletes have W=2, and "
        "other creates W=1. Requests go to any node, and in `make up` through the load balancer.",
    )
    skipped = sorted({f"{reason}." for reason in map(_missing, wanted) if reason})
    rows = [lines.get(target, {"": target.title, "met": "skipped"}) for target in wanted]
    terminal_only = ["target", "met", *list(plan.versions)[1:]]
    return Table("targets", rows, [*method, *skipped, *notes], terminal_only=terminal_only)


def _missing(target: Target) -> str:
    """Return why a target cannot be measured on this machine, or "" if it can."""
    systems = {system for system, _ in target.workloads}
    if _POSTGRES in systems and postgres.missing():
        return postgres.missing()
    return balancers.missing(balancers.ENVOY) if _DEFAULT in systems else ""


def _burst_size(target: Target, plan: Plan) -> int:
    is_short = target.is_paced and target.latency_quantile != _P99
    return plan.requests // _PACED_BURST_DIVISOR if is_short else plan.requests


def _documents_needed(targets: Sequence[Target], plan: Plan) -> int:
    """Return enough documents that none is removed twice. Deletes and takes each get half."""
    per_round = max(
        sum(
            _burst_size(target, plan) + 3 * CONNECTIONS
            for target in targets
            if (system, operation) in target.workloads
        )
        for system in System
        for operation in ("delete-2", "take")
    )
    return 2 * (plan.rounds + 1) * per_round


async def _start(
    system: System, host: Host, versions: Mapping[str, Path], running: ExitStack
) -> list[Store]:
    """Start and fill a system: PostgreSQL once, and Stele once for each version."""
    if system is _POSTGRES:
        return await postgres.start(host)
    stores = []
    for number, (version, source) in enumerate(versions.items()):
        cluster = _new_cluster(system, host.directory / f"{system.name.lower()}-{number}", source)
        running.enter_context(closing(cluster)).up()
        servers, nodes = cluster.serving()
        material = await cluster.load(nodes, host.texts)
        route = Work(nodes, iter(()))
        if system is _DEFAULT:
            cluster.wait_replicated()
            balancer, front = running.enter_context(cluster.balancer(balancers.ENVOY))
            route = route._replace(endpoints=[front] * len(nodes), balancer=balancer)
        elif system is _SIX:
            route = route._replace(connections=(CONNECTIONS + 1) // 2)
        works = stele_works(route, material)
        if system is _THREE:
            offset = cluster.var.settings().redis.port_offset
            ports = [node._replace(port=node.port + offset) for node in nodes]
            works["get"] = Work(ports, _redis_gets(len(host.texts)))
        stores.append(Store(version, servers, works))
    return stores


def _new_cluster(system: System, directory: Path, source: Path) -> Stele:
    if system is _SECURE:
        return SecureStele(directory, source)
    if system is _SIX:
        return Stele(directory, source, nodes=6)
    if system is _DEFAULT:
        return Stele(directory, source, regions=2, edge=True)
    return Stele(directory, source, config=redis_config(3))


def _redis_gets(count: int) -> Iterator[Request]:
    numbers, judge = Random(1).sample(range(count), count), valkey.redis(1)
    while True:
        yield from (Request(valkey.resp("GET", f"{KEY_PREFIX}{n}"), judge) for n in numbers)


async def _measure(target: Target, stores: Mapping[System, Sequence[Store]], plan: Plan) -> Line:
    measured, baselines = (
        [
            Lane(store.name, store.servers, _shaped(target, store.works[name]))
            for store in stores[at]
        ]
        for at, name in target.workloads
    )
    await interleave([*measured, *baselines], plan.rounds, _burst_size(target, plan))
    return target_line(target, measured, baselines)


def _shaped(target: Target, work: Work) -> Work:
    if not target.is_paced:
        return work
    # More connections would only make PostgreSQL switch between more processes.
    connections = 2 if target.baseline[0] is _POSTGRES else 0
    return work._replace(rate_per_s=_RATE_PER_S, connections=connections)


def target_line(target: Target, measured: Sequence[Lane], baselines: Sequence[Lane]) -> Line:
    """Return a target's row, given a lane for each version. Versions may share one baseline."""
    line: Line = {"": target.title}
    for lane, baseline in zip(measured, cycle(baselines)):
        ours, theirs = _by_round(target, lane), _by_round(target, baseline)
        found = ratio(ours, theirs)
        if lane.name == THIS_TREE:
            line |= {"cost": median(ours), "baseline": median(theirs), "ratio": str(found)}
            line |= {"target": target.limit, "met": "yes" if found.value <= target.limit else "no"}
        else:
            line[lane.name] = str(found)
    return line


def _by_round(target: Target, lane: Lane) -> list[float]:
    if target.latency_quantile is None:
        return list(map(sum, zip(lane.cpu_us, lane.balancer_cpu_us, strict=True)))
    size = len(lane.took_ms) // len(lane.cpu_us)
    return [
        quantile(sorted(lane.took_ms[first : first + size]), target.latency_quantile) or 0.0
        for first in range(0, len(lane.took_ms), size)
    ]
