"""Measures how long clients wait at half load, while a cluster is busy with itself.

Rules
-----
1. First, clients that each wait for their answer find out how much the cluster takes, for long
   enough that LevelDB has to write out and compact what they create. The load is then half of that,
   at fixed times. If a rate is given, that is the load.
2. One node serves no clients. Again and again it is killed, misses writes, and is repaired when it
   is back: by hints, which may hold little, and by comparisons.
3. A bare handler, which needs no disk and no other process, is asked now and then. It shows how
   long whoever shares these cores has to wait for one.
4. Documents are deleted all the time and purged soon after, since deletions are remembered for
   seconds. LevelDB compacts what is written.
5. Versions are measured one after the other at the same rate, because each needs the whole machine.
"""

import asyncio
import gc
import os
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from itertools import islice, takewhile
from math import ceil
from pathlib import Path
from random import Random
from typing import Final

from scripts.bench.clusters import Stele
from scripts.bench.load import Answers, Endpoint, connected
from scripts.bench.requests import BARE, ROWS, Material, contents, mixed
from scripts.bench.results import Line, Table, machine, two_digits
from scripts.bench.servers import bare_handler, endpoints, fill
from scripts.bench.versions import THIS_TREE
from scripts.stage.cluster import LocalCluster
from scripts.stage.quantile import quantile

#: Of ten requests.
_MIX: Final = ("read", "create") * 4 + ("read", "delete")
_DOCUMENTS: Final = 20_000
#: To each node that serves clients, while the cluster is saturated.
_CONNECTIONS: Final = 32
#: The same afterwards. With 32, reads would often wait until creates leave them a connection.
_CONNECTIONS_MANY: Final = 256
#: How often the bare handler is asked.
_BARE_PER_S: Final = 100
#: How many times the node is killed, and for which part of the time between it is down.
_KILLS: Final = 5
_DOWN: Final = 0.15
#: The share of the time for which deletions are remembered: longer than the node is down, or it
#: would have to be rebuilt.
_REMEMBERED: Final = 0.5
#: How long the cluster is saturated, as a share of the time that is measured.
_SATURATED: Final = 0.1
_REST_S: Final = 1.0
#: Of the generator, where the system allows it: before all others.
_PRIORITY: Final = -15
_SESSION: Final = Path("/proc/self/autogroup")


def _settings(between_s: float) -> str:
    """A cluster file in which days last seconds."""
    return f"""\
[storage]
ballast_bytes = 0
[hints]
target_bytes_max = 1_000_000
[antientropy]
interval_s = {between_s / 2}
[lifecycle]
tombstone_retention_s = {_REMEMBERED * between_s}
purge_bucket_s = {between_s / 4}
sweep_interval_s = {between_s / 8}
clock_skew_max_s = 0.2
"""


async def measure_latency(
    directory: Path, minutes: float, per_s: float | None, versions: Mapping[str, Path]
) -> Table:
    """Measure a cluster of each version, this tree first. Raises ClusterError."""
    notes, between_s, tables = list(machine(directory)), 60 * minutes / _KILLS, {}
    texts = list(contents(_DOCUMENTS, Random(1)))
    for number, (name, source) in enumerate(versions.items()):
        cluster = Stele(directory / f"cluster-{number}", source, config=_settings(between_s))
        with closing(cluster):
            cluster.up()
            nodes = endpoints(cluster)
            material = Material(await fill(nodes, texts), texts)
            with bare_handler(cluster.http_url("a1"), texts) as bare, _preferred():
                work = bare.work(ROWS[0])
                assert work is not None
                per_s = per_s or await _half_load(nodes[:-1], material, 60 * minutes)
                tables[name] = await _measured(
                    cluster, nodes[:-1], work.endpoints[0], material, between_s, per_s
                )
    ours = tables.pop(THIS_TREE)
    for name, table in tables.items():
        ours.rows.extend(row | {"request": f"{row['request']}, {name}"} for row in table.rows)
        ours.notes.extend(f"{name}: {note}" for note in table.notes)
    ours.notes.extend(notes)
    return ours


async def _half_load(serving: Sequence[Endpoint], material: Material, seconds: float) -> float:
    async with connected(serving, _CONNECTIONS) as few:
        until_s, requests = time.monotonic() + _SATURATED * seconds, mixed(_MIX, material)
        most = await few.send(takewhile(lambda _: time.monotonic() < until_s, requests))
    return most.count / most.seconds / 2


async def _measured(
    cluster: LocalCluster,
    serving: Sequence[Endpoint],
    bare: Endpoint,
    material: Material,
    between_s: float,
    per_s: float,
) -> Table:
    requests, seconds = mixed(_MIX, material), between_s * _KILLS
    await asyncio.sleep(_REST_S)
    async with connected(serving, _CONNECTIONS_MANY) as many, connected([bare], 1) as one:
        asked = islice(BARE[0].sent(material), ceil(_BARE_PER_S * seconds))
        answers, beside, _ = await asyncio.gather(
            many.send(islice(requests, ceil(per_s * seconds)), per_s),
            one.send(asked, _BARE_PER_S),
            _kill_again_and_again(cluster, between_s),
        )
    lifecycles = [cluster.view(node, "lifecycle") for node in cluster.nodes[:-1]]
    delivered = sum(cluster.view(node, "hints")["delivered"] for node in cluster.nodes[:-1])
    repaired = sum(sum(view["repaired"].values()) for view in lifecycles)
    rows = [_line(kind, answers, kind) for kind in ("read", "create")]
    limits = [two_digits(float(line["p99 ms"]), ceil) for line in rows]
    return Table(
        "latency",
        [*rows, _line("a bare handler", beside, "read")],
        [
            f"{per_s:,.0f} requests a second at fixed times: five reads, four creates and a delete "
            f"in ten; {answers.refused:,} failed.",
            f"Meanwhile a third node was killed {_KILLS} times, and got {delivered:,} copies by "
            f"hinted handoff and {repaired:,} by anti-entropy; each node purged "
            f"{lifecycles[0]['purged']:,} tombstones.",
            f"99 % of the generator's ticks were less than "
            f"{quantile(sorted(answers.late_ms), 0.99):.1f} ms late.",
        ],
        f"At {per_s:,.0f} requests a second, 99 % of reads take less than {limits[0]} ms, and of "
        f"creates less than {limits[1]} ms.",
    )


def _line(title: str, answers: Answers, kind: str) -> Line:
    took_ms = sorted(answers.took_ms[kind])
    shares = {"p50 ms": 0.5, "p99 ms": 0.99, "p999 ms": 0.999, "slowest": 1.0}
    found = {name: quantile(took_ms, share) or 0.0 for name, share in shares.items()}
    return {"request": title, **found, "p999 / p50": found["p999 ms"] / found["p50 ms"]}


async def _kill_again_and_again(cluster: LocalCluster, between_s: float) -> None:
    victim = cluster.nodes[-1]
    for _ in range(_KILLS):
        await asyncio.sleep(0.25 * between_s)
        await asyncio.to_thread(cluster.kill, victim)
        await asyncio.sleep(_DOWN * between_s)
        await asyncio.to_thread(cluster.start_at_once, victim)
        await asyncio.sleep((0.75 - _DOWN) * between_s)


@contextmanager
def _preferred() -> Iterator[None]:
    """Run this process before others, where that is allowed.

    What delays the generator would count as latency of the servers. Linux may schedule whole
    sessions as groups, so the session must be preferred too. It may be that of a terminal, and gets
    its priority back.
    """
    gc.freeze()
    gc.disable()
    with suppress(PermissionError):
        os.setpriority(os.PRIO_PROCESS, 0, _PRIORITY)
    with suppress(OSError):
        _SESSION.write_text(str(_PRIORITY), encoding="ascii")
    try:
        yield
    finally:
        with suppress(OSError):
            _SESSION.write_text("0", encoding="ascii")
        gc.enable()
