"""Measures tail latency at half load, during node kills, repair, purges and compaction.

Rules
-----
1. A closed-loop phase first measures the cluster's capacity, for long enough that LevelDB has to
   flush and compact. The measured load is open-loop at half that rate, unless a rate is given.
2. One node serves no clients. It is killed repeatedly, and misses writes. The size limit for hints
   is low, so both hinted handoff and anti-entropy are needed to repair it.
3. A bare handler without disk or peers gets a low request rate. Its latency shows how long any
   process on this machine waits for a core.
4. Documents are deleted continuously and purged soon after, because the tombstone retention is only
   seconds. LevelDB compacts throughout.
5. A round lasts from one kill to the next. Each version needs the whole machine, so the versions
   take turns at the same rate, and swap their order in every round.
"""

import asyncio
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing
from itertools import chain, islice, takewhile
from math import ceil
from pathlib import Path
from random import Random
from typing import Final, NamedTuple

from scripts.bench.clusters import Stele
from scripts.bench.load import Endpoint, Responses, connected, high_priority
from scripts.bench.requests import READ_1, Material, Request, contents, mixed
from scripts.bench.results import Line, Table, machine
from scripts.bench.rounds import ratio
from scripts.bench.servers import Work, bare_handler, endpoints, fill
from scripts.bench.versions import THIS_TREE
from scripts.stage.cluster import LocalCluster
from scripts.stage.quantile import quantile

#: The mix of every ten requests.
_MIX: Final = ("read", "create") * 4 + ("read", "delete")
_DOCUMENTS: Final = 20_000
#: Connections per serving node while the capacity is measured.
_CONNECTIONS: Final = 32
#: Connections per node at the fixed rate. With 32, reads would often queue behind creates.
_CONNECTIONS_MANY: Final = 256
#: The request rate of the bare handler.
_BARE_PER_S: Final = 100
#: How often the node is killed, and the fraction of each interval for which it stays down.
_KILLS: Final = 5
_DOWN_FRACTION: Final = 0.15
#: The tombstone retention as a fraction of the interval. It must exceed the downtime, or the node
#: would have to be rebuilt.
_RETENTION_FRACTION: Final = 0.5
#: The length of the closed-loop phase, as a fraction of the measurement's length.
_SATURATION_FRACTION: Final = 0.1
_REST_S: Final = 1.0
_COMPARISON: Final = "this tree's p99"


def _settings(between_s: float) -> str:
    """Return cluster settings whose intervals are scaled to the time between kills."""
    return f"""\
[storage]
ballast_bytes = 0
[hints]
target_bytes_max = 1_000_000
[antientropy]
interval_s = {between_s / 2}
[lifecycle]
tombstone_retention_s = {_RETENTION_FRACTION * between_s}
purge_bucket_s = {between_s / 4}
sweep_interval_s = {between_s / 8}
clock_skew_max_s = 0.2
"""


class _Side(NamedTuple):
    """The running cluster of one version, and its measurements with one entry for each round."""

    cluster: LocalCluster
    #: The nodes that serve clients.
    serving: Sequence[Endpoint]
    requests: Iterator[Request]
    responses: list[Responses]
    #: The bare handler's responses at the same times.
    bare_responses: list[Responses]


async def measure_latency(
    directory: Path, minutes: float, per_s: float | None, versions: Mapping[str, Path]
) -> Table:
    """Measure a cluster of each version for so many minutes. Raises ClusterError."""
    notes, between_s = list(machine(directory)), 60 * minutes / _KILLS
    texts = list(contents(_DOCUMENTS, Random(1)))
    sides: dict[str, _Side] = {}
    with ExitStack() as running:
        for number, (name, source) in enumerate(versions.items()):
            cluster = Stele(directory / f"cluster-{number}", source, config=_settings(between_s))
            running.enter_context(closing(cluster)).up()
            nodes = endpoints(cluster)
            material = Material(await fill(nodes, texts), texts)
            sides[name] = _Side(cluster, nodes[:-1], mixed(_MIX, material), [], [])
        ours = sides[THIS_TREE]
        bare = running.enter_context(bare_handler(ours.cluster.http_url("a1"), texts)).work(READ_1)
        assert bare is not None
        with high_priority():
            # Every version takes this load, so that all have the same amount of data.
            rates = [per_s or await _half_load(side, 60 * minutes) for side in sides.values()]
            for number in range(_KILLS):
                for side in list(sides.values())[:: -1 if number % 2 else 1]:
                    await _measure_round(side, bare, between_s, rates[0])
        rows, method = [], []
        for name, side in sides.items():
            suffix, prefix = ("", "") if side is ours else (f", {name}", f"{name}: ")
            rows += _lines(side, suffix, None if side is ours else ours)
            method += [prefix + note for note in _notes(side, rates[0])]
    if len(sides) > 1:
        method.append(
            f"{_COMPARISON}: this tree's p99 relative to that row's, as the median of the ratios "
            f"within {_KILLS} interleaved rounds, ± its standard error."
        )
    return Table("latency", rows, [*method, *notes])


async def _half_load(side: _Side, seconds: float) -> float:
    async with connected(side.serving, _CONNECTIONS) as load:
        until_s = time.monotonic() + _SATURATION_FRACTION * seconds
        saturated = await load.send(takewhile(lambda _: time.monotonic() < until_s, side.requests))
    return saturated.count / saturated.seconds / 2


async def _measure_round(side: _Side, bare: Work, seconds: float, per_s: float) -> None:
    # Connections are opened for each round, because nodes close idle ones.
    async with (
        connected(side.serving, _CONNECTIONS_MANY) as node_load,
        connected(bare.endpoints[:1], 1) as bare_load,
    ):
        await asyncio.sleep(_REST_S)
        responses, bare_responses, _ = await asyncio.gather(
            node_load.send(islice(side.requests, ceil(per_s * seconds)), per_s),
            bare_load.send(islice(bare.requests, ceil(_BARE_PER_S * seconds)), _BARE_PER_S),
            _kill_and_restart(side.cluster, seconds),
        )
    side.responses.append(responses)
    side.bare_responses.append(bare_responses)


async def _kill_and_restart(cluster: LocalCluster, seconds: float) -> None:
    victim = cluster.nodes[-1]
    await asyncio.sleep(0.25 * seconds)
    await asyncio.to_thread(cluster.kill, victim)
    await asyncio.sleep(_DOWN_FRACTION * seconds)
    await asyncio.to_thread(cluster.start_in_background, victim)
    await asyncio.sleep((0.75 - _DOWN_FRACTION) * seconds)


def _notes(side: _Side, per_s: float) -> list[str]:
    cluster, failed = side.cluster, sum(responses.refused for responses in side.responses)
    lifecycles = [cluster.view(node, "lifecycle") for node in cluster.nodes[:-1]]
    delivered = sum(cluster.view(node, "hints")["delivered"] for node in cluster.nodes[:-1])
    repaired = sum(sum(view["repaired"].values()) for view in lifecycles)
    late_ms = sorted(chain.from_iterable(responses.late_ms for responses in side.responses))
    return [
        f"{per_s:,.0f} requests a second at fixed times: five reads, four creates and a delete in "
        f"ten; {failed:,} failed.",
        f"Meanwhile a third node was killed {_KILLS} times, and got {delivered:,} copies by hinted "
        f"handoff and {repaired:,} by anti-entropy; each node purged "
        f"{lifecycles[0]['purged']:,} tombstones.",
        f"99 % of the generator's ticks were less than {quantile(late_ms, 0.99):.1f} ms late.",
    ]


def _lines(side: _Side, suffix: str, ours: _Side | None) -> list[Line]:
    """Return a version's rows. If ``ours`` is given, they compare this tree with that version."""
    lines = []
    for kind in ("read", "create"):
        line = _line(kind + suffix, side.responses, kind)
        if ours:
            line[_COMPARISON] = str(ratio(_p99_by_round(ours, kind), _p99_by_round(side, kind)))
        lines.append(line)
    return [*lines, _line(f"a bare handler{suffix}", side.bare_responses, "read")]


def _p99_by_round(side: _Side, kind: str) -> list[float]:
    return [quantile(sorted(responses.took_ms[kind]), 0.99) or 0.0 for responses in side.responses]


def _line(title: str, rounds: Sequence[Responses], kind: str) -> Line:
    took_ms = sorted(chain.from_iterable(responses.took_ms[kind] for responses in rounds))
    shares = {"p50 ms": 0.5, "p99 ms": 0.99, "p999 ms": 0.999, "slowest": 1.0}
    found = {name: quantile(took_ms, share) or 0.0 for name, share in shares.items()}
    return {"request": title, **found, "p999 / p50": found["p999 ms"] / found["p50 ms"]}
