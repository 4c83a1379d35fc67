"""Turns the measurements of logins into tables."""

from collections.abc import Iterator, Sequence
from itertools import pairwise
from statistics import median
from typing import Final, NamedTuple

import msgspec

from kvnode.topology.settings import LifecycleSettings
from scripts.bench.peers.hosting import COPIES
from scripts.bench.results import Line, Table, above_noise
from scripts.bench.rounds import ratio
from scripts.bench.secrets.clients import Login
from scripts.stage.quantile import quantile

#: The load under which a server is killed, and which ``stele capacity`` assumes.
TYPICAL_CLIENTS: Final = 12
_RATE: Final = "logins a second"
_PAUSE, _SLOWEST = "killed server: pause, ms", "killed server: slowest login, ms"
_DEFERRED: Final = "of that, deferred work"


class Burst(NamedTuple):
    """One store's share of a round."""

    #: Per login, summed over the servers.
    cpu_ms: float
    seconds: float
    took_ms: Sequence[float]


class Failover(NamedTuple):
    """What clients noticed when a server was killed."""

    pause_ms: float
    slowest_ms: float
    lost_count: int


class Figures(msgspec.Struct):
    """The measurements of one store. None means not measured."""

    name: str
    #: Whether the benchmark replaced the killed leader, with no time to detect the failure.
    is_promoted: bool = False
    #: By number of clients, a burst for each round.
    bursts: dict[int, list[Burst]] = {}
    deferred_ms: float | None = None
    purged_count: int = 0
    memory_mb: float | None = None
    failover: Failover | None = None

    def requests_ms(self, clients: int) -> list[float]:
        return [burst.cpu_ms for burst in self.bursts[clients]]

    def total_ms(self, clients: int) -> list[float]:
        return [cpu_ms + (self.deferred_ms or 0) for cpu_ms in self.requests_ms(clients)]


def failover_of(logins: Sequence[Login], killed_s: float, until_s: float, lost: int) -> Failover:
    """Summarise a run whose clients stopped at the first success after ``until_s``.

    A gap that starts later is no pause, because most clients have stopped by then.
    """
    later = [login for login in logins if login.ended_s > killed_s]
    times_s = [killed_s, *(login.ended_s for login in later), float("inf")]
    pause_s = max(end - start for start, end in pairwise(times_s) if start <= until_s)
    slowest_s = max((login.took_s for login in later), default=pause_s)
    return Failover(1000 * pause_s, 1000 * slowest_s, lost)


def _load(clients: int) -> str:
    return "1 client" if clients == 1 else f"{clients} clients"


def _column(store: Figures) -> Iterator[tuple[str, float | None]]:
    for clients in store.bursts:
        yield f"CPU ms, {_load(clients)}", median(store.total_ms(clients))
    yield _DEFERRED, store.deferred_ms
    for clients, bursts in store.bursts.items():
        rates = (len(burst.took_ms) / burst.seconds for burst in bursts)
        yield f"{_RATE}, {_load(clients)}", median(rates)
    for clients, bursts in store.bursts.items():
        took_ms = sorted(took_ms for burst in bursts for took_ms in burst.took_ms)
        yield f"p99 ms, {_load(clients)}", quantile(took_ms, 0.99)
    yield "memory, MB", store.memory_mb
    if store.failover:
        yield from zip((_PAUSE, _SLOWEST, "killed server: lost codes"), store.failover, strict=True)


def stores_table(
    own: Figures, versions: Sequence[Figures], peers: Sequence[Figures], notes: Sequence[str]
) -> Table:
    """Build the table with a column for each store, which names the peers that beat Stele."""
    columns = {store.name: dict(_column(store)) for store in (own, *versions, *peers)}
    lines = []
    for row, ours in columns[own.name].items():
        if ours is None:
            continue
        values = {name: of[row] for name, of in columns.items()}
        line: Line = {"": row}
        line |= {name: "" if cell is None else above_noise(cell) for name, cell in values.items()}
        ahead = []
        for peer in peers:
            if (theirs := values[peer.name]) is None:
                continue
            if peer.is_promoted and row in {_PAUSE, _SLOWEST}:
                line[peer.name] = f"{theirs:,.0f} + detection"
            if theirs > ours if row.startswith(_RATE) else theirs < ours:
                ahead.append(peer.name.split()[0])
        lines.append(line | {"Stele is behind": ", ".join(ahead)} if peers else line)
    method = []
    if own.bursts:
        most = max(own.bursts)
        method.append(
            "CPU time is per login, summed over three servers, minus their idle use. CPU times "
            f"and rates are medians of {len(own.bursts[most])} interleaved rounds. Memory is the "
            f"proportional set size of all servers after the rounds, with {_load(most)} connected."
        )
    if own.purged_count:
        rate = own.purged_count / LifecycleSettings().purge_bucket_s
        method.append(
            f"Stele's deferred work is one purge of {own.purged_count:,} tombstones, whose buckets "
            f"were as full as at {rate:.2f} logins a second."
        )
    return Table("secrets", lines, [*method, *notes], terminal_only=[v.name for v in versions])


def ratios_table(own: Figures, versions: Sequence[Figures], peers: Sequence[Figures]) -> Table:
    """Build the table of Stele's CPU time relative to each other version and store."""
    lines: list[Line] = [
        {
            "a login's CPU time, relative to": other.name,
            **{_load(n): str(ratio(cost(own, n), cost(other, n))) for n in own.bursts},
        }
        for cost, others in ((Figures.requests_ms, versions), (Figures.total_ms, peers))
        for other in others
        if own.bursts
    ]
    note = (
        "The median of the ratios within a round, ± its standard error. Deferred work, if it was "
        "measured, counts against other stores, but not against other versions."
    )
    return Table("secrets-ratios", lines, [note])


def capacity_coefficients(own: Figures) -> dict[str, int]:
    """Return the measured coefficients of ``cluster.sizing``, in microseconds per replica."""
    costs_ms = {}
    if TYPICAL_CLIENTS in own.bursts:
        costs_ms["secret"] = median(own.requests_ms(TYPICAL_CLIENTS))
    if own.deferred_ms is not None:
        costs_ms["secret removal"] = own.deferred_ms
    return {name: round(1000 * cost_ms / COPIES) for name, cost_ms in costs_ms.items()}
