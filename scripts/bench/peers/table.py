"""Measures the CPU time of each operation in each store, under three loads."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from random import Random
from statistics import fmean
from typing import Final, NamedTuple

from scripts.bench.clusters import Stele
from scripts.bench.peers import etcd, floor, postgres, valkey
from scripts.bench.peers.hosting import Host, Store
from scripts.bench.requests import DELETE_2, KEYED_2, ROWS, TAKE, Material, contents
from scripts.bench.results import Line, Table, machine
from scripts.bench.rounds import CONNECTIONS, Lane, interleave, measure_idle, ratio
from scripts.bench.servers import Work
from scripts.bench.versions import THIS_TREE

_STORES: Final = (postgres, valkey, etcd, floor)
_BASELINE: Final = "PostgreSQL"
#: Reads come first, and deletes and takes last, because they use the same documents.
OPERATIONS: Final = (
    *(row for row in ROWS if row.name in {"read-1", "read-2", "create-1", "create-2"}),
    KEYED_2,
    DELETE_2,
    TAKE,
)


class Pace(NamedTuple):
    """A load pattern: saturated, a single client, or a fixed rate."""

    name: str
    title: str
    requests: int
    #: Adapts a store's ``Work`` (its connections and request rate) to this load pattern.
    shape: Callable[[Work], Work]


PACES: Final = (
    Pace("saturated", "saturated", 1000, lambda work: work),
    Pace(
        "one",
        "one client",
        200,
        lambda work: work._replace(endpoints=work.endpoints[:1], connections=1),
    ),
    # More connections would only make PostgreSQL switch between more processes.
    Pace("500", "500/s", 200, lambda work: work._replace(connections=2, rate_per_s=500.0)),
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
    for module in _STORES:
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
    notes, rows = (
        list(machine(directory)),
        [row for name, row in ROWS_BY_NAME.items() if name in names],
    )
    # Load enough documents that none is removed twice, counting warm-up and new connections.
    deleted = 2 * (rounds + 1) * sum(pace.requests + 3 * CONNECTIONS for pace in PACES)
    texts = list(contents(max(documents or 0, deleted), Random(1)))
    with ExitStack() as running:
        say(f"loading {len(texts):,} documents into each store ...")
        ours = [
            await _start_stele(name, Stele(directory / f"cluster-{number}", source), texts, running)
            for number, (name, source) in enumerate(versions.items())
        ]
        peers = await start_peers(Host(directory, texts, running), [row.name for row, _ in rows])
        await measure_idle(
            [[store.servers for store in ours], *([store.servers] for store in peers)]
        )
        lines = []
        for row, pace in rows:
            say(f"{row.title}, {pace.title} ...")
            lanes = [
                Lane(store.name, store.servers, pace.shape(store.works[row.name]))
                for store in (*ours, *peers)
                if row.name in store.works
            ]
            await interleave(lanes, rounds, pace.requests)
            lines.append(_line(f"{row.title}, {pace.title}", lanes, list(versions)[1:]))
    method = (
        "Microseconds of CPU time per operation, summed over all server processes, minus their "
        f"idle use; the mean of {rounds} rounds. x {_BASELINE}: Stele's relative to it, as the "
        "median of the ratios within a round, ± its standard error.",
        f"3 copies, every write synced before it is acknowledged; {len(texts):,} documents of 1 KB "
        f"loaded. Saturated: {3 * CONNECTIONS} connections that send as fast as they are served.",
    )
    compared = [column for name in list(versions)[1:] for column in (name, f"x {name}")]
    return Table("peers", lines, [*method, *missing(), *notes], terminal_only=compared)


async def _start_stele(
    name: str, cluster: Stele, texts: Sequence[str], running: ExitStack
) -> Store:
    running.callback(cluster.close)
    cluster.up()
    servers, nodes = cluster.serving()
    material = await cluster.load(nodes, texts)
    works = stele_works(Work(nodes, iter(())), material)
    return Store("Stele" if name == THIS_TREE else name, servers, works)


def stele_works(route: Work, material: Material) -> dict[str, Work]:
    """Return the work for each operation, which is sent in the same way as ``route``."""
    shares = dict(zip((DELETE_2, TAKE), material.split(2), strict=True))
    return {
        row.name: route._replace(requests=row.sent(shares.get(row, material))) for row in OPERATIONS
    }


def _line(title: str, lanes: Sequence[Lane], versions: Sequence[str]) -> Line:
    line: Line = {"": title, **{lane.name: round(fmean(lane.cpu_us)) for lane in lanes}}
    for lane in lanes:
        if lane.name.startswith(_BASELINE) or lane.name in versions:
            line[f"x {lane.name.split()[0]}"] = str(ratio(lanes[0].cpu_us, lane.cpu_us))
    return line
