"""Measures the CPU time of each operation in each store, under several loads, and with TLS."""

from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from random import Random
from statistics import fmean
from typing import Final, NamedTuple

from scripts.bench.clusters import SecureStele, Stele
from scripts.bench.load import high_priority, priority_note
from scripts.bench.peers import etcd, floor, postgres, valkey
from scripts.bench.peers.hosting import Host, Store
from scripts.bench.requests import DELETE_2, KEYED_2, ROWS, TAKE, contents
from scripts.bench.results import Line, Table, machine
from scripts.bench.rounds import CONNECTIONS, Lane, interleave, measure_idle, ratio
from scripts.bench.servers import Work
from scripts.bench.versions import THIS_TREE

_STORES: Final = (postgres, valkey, etcd, floor)
_STORES_WITH_TLS: Final = (postgres, valkey)
#: The stores that get a column of ratios.
_BASELINES: Final = ("PostgreSQL", "Valkey", "Redis")
#: Reads come first, and deletes and takes last, because they use the same documents.
OPERATIONS: Final = (
    *(row for row in ROWS if row.name in {"read-1", "read-2", "create-1", "create-2"}),
    KEYED_2,
    DELETE_2,
    TAKE,
)


class Pace(NamedTuple):
    """A load pattern: a number of busy connections, or a fixed rate."""

    name: str
    title: str
    requests: int
    #: Connections to each of the three endpoints.
    connections: int = CONNECTIONS
    rate_per_s: float | None = None
    is_secure: bool = False

    def shape(self, work: Work) -> Work:
        return work._replace(connections=self.connections, rate_per_s=self.rate_per_s)


PACES: Final = (
    Pace("saturated", "33 connections", 1000),
    Pace("96", "96 connections", 1000, 32),
    # More connections would only make PostgreSQL switch between more processes.
    Pace("500", "500/s", 120, 2, 500.0),
    Pace("tls", "33 with TLS", 1000, is_secure=True),
)
#: The rows of the table by name.
ROWS_BY_NAME: Final = {
    f"peers-{row.name}-{pace.name}": (row, pace) for row in OPERATIONS for pace in PACES
}


def missing() -> Iterator[str]:
    """Yield a sentence for each store that is not installed."""
    return (f"{reason}." for store in _STORES if (reason := store.missing()))


async def start_peers(host: Host, operations: Sequence[str]) -> list[Store]:
    """Start and fill the stores that are installed. Raises LoadError."""
    stores: list[Store] = []
    for module in _STORES_WITH_TLS if host.tls else _STORES:
        if not module.missing():
            stores += await module.start(host)
    return [store for store in stores if store.works.keys() & operations]


async def measure_peers(
    directory: Path,
    documents: int | None,
    *,
    names: Sequence[str],
    say: Callable[[str], None],
    versions: Mapping[str, Path],
    rounds: int,
) -> Table:
    """Start all stores in an empty directory, measure the named rows, and stop them.

    Raises:
        ClusterError: The measurement failed. All started processes have been stopped.
    """
    notes = list(machine(directory))
    rows = [row for name, row in ROWS_BY_NAME.items() if name in names]
    lines, loaded = {}, []
    for is_secure in sorted({pace.is_secure for _, pace in rows}):
        group = [(row, pace) for row, pace in rows if pace.is_secure == is_secure]
        # Load enough documents that none is removed twice, counting warm-up and new connections.
        per_round = sum(pace.requests + 3 * pace.connections for pace in {p for _, p in group})
        texts = list(contents(max(documents or 0, 2 * (rounds + 1) * per_round), Random(1)))
        loaded.append(f"{len(texts):,}{' with TLS' * is_secure}")
        with ExitStack() as running:
            say(f"loading {len(texts):,} documents into each store ...")
            host = Host(directory, texts, running, is_secure=is_secure)
            ours = [
                await _start_stele(host, number, *version, running)
                for number, version in enumerate(versions.items())
            ]
            peers = await start_peers(host, [row.name for row, _ in group])
            await measure_idle(
                [[store.servers for store in ours], *([store.servers] for store in peers)]
            )
            for row, pace in group:
                say(f"{row.title}, {pace.title} ...")
                lanes = [
                    Lane(store.name, store.servers, pace.shape(store.works[row.name]))
                    for store in (*ours, *peers)
                    if row.name in store.works
                ]
                with high_priority():
                    await interleave(lanes, rounds, pace.requests)
                lines[row, pace] = peers_line(f"{row.title}, {pace.title}", lanes, versions)
    method = (
        "Microseconds of CPU time per operation, summed over all server processes, minus their "
        f"idle use; the mean of up to {rounds} rounds. x: Stele's cost relative to that store's, "
        "as the median of the ratios within a round, ± its standard error. Stele loses where that "
        "ratio is above 1.",
        f"Documents of 1 KB loaded: {', and '.join(loaded)}. {priority_note()}",
    )
    compared = [column for name in list(versions)[1:] for column in (name, f"x {name}")]
    return Table("peers", [lines[row] for row in rows], [*method, *notes], terminal_only=compared)


async def _start_stele(
    host: Host, number: int, version: str, source: Path, running: ExitStack
) -> Store:
    if host.tls:
        cluster: Stele = SecureStele(host.directory / f"secure-{number}", source)
    else:
        cluster = Stele(host.directory / f"cluster-{number}", source)
    running.callback(cluster.close)
    cluster.up()
    servers, nodes = cluster.serving()
    material = await cluster.load(nodes, host.texts)
    shares = dict(zip((DELETE_2, TAKE), material.split(2), strict=True))
    works = {row.name: Work(nodes, row.sent(shares.get(row, material))) for row in OPERATIONS}
    return Store("Stele" if version == THIS_TREE else version, servers, works)


def peers_line(title: str, lanes: Sequence[Lane], versions: Container[str]) -> Line:
    """Return a row, given the lane of this tree first."""
    line: Line = {"": title, **{lane.name: round(fmean(lane.cpu_us)) for lane in lanes}}
    cheaper = []
    for lane in lanes:
        if lane.name.startswith(_BASELINES) or lane.name in versions:
            name, found = lane.name.split()[0], ratio(lanes[0].cpu_us, lane.cpu_us)
            line[f"x {name}"] = str(found)
            if name in _BASELINES and found.value > 1:
                cheaper.append(name)
    return line | {"Stele loses to": ", ".join(cheaper)}
