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
5. Versions are measured one after the other at the same rate, because each needs the whole machine.
"""

import asyncio
import time
from collections.abc import Mapping, Sequence
from contextlib import closing
from itertools import islice, takewhile
from math import ceil
from pathlib import Path
from random import Random
from typing import Final

from scripts.bench.clusters import Stele
from scripts.bench.load import Endpoint, Responses, connected, high_priority
from scripts.bench.requests import BARE, ROWS, Material, contents, mixed
from scripts.bench.results import Line, Table, machine, two_digits
from scripts.bench.servers import bare_handler, endpoints, fill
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
            with bare_handler(cluster.http_url("a1"), texts) as bare, high_priority():
                work = bare.work(ROWS[0])
                assert work is not None
                per_s = per_s or await _half_load(nodes[:-1], material, 60 * minutes)
                tables[name] = await _measure_cluster(
                    cluster, nodes[:-1], work.endpoints[0], material, between_s, per_s
                )
    ours = tables.pop(THIS_TREE)
    for name, table in tables.items():
        ours.rows.extend(row | {"request": f"{row['request']}, {name}"} for row in table.rows)
        ours.notes.extend(f"{name}: {note}" for note in table.notes)
    ours.notes.extend(notes)
    return ours


async def _half_load(serving: Sequence[Endpoint], material: Material, seconds: float) -> float:
    async with connected(serving, _CONNECTIONS) as load:
        until_s, requests = time.monotonic() + _SATURATION_FRACTION * seconds, mixed(_MIX, material)
        saturated = await load.send(takewhile(lambda _: time.monotonic() < until_s, requests))
    return saturated.count / saturated.seconds / 2


async def _measure_cluster(
    cluster: LocalCluster,
    serving: Sequence[Endpoint],
    bare: Endpoint,
    material: Material,
    between_s: float,
    per_s: float,
) -> Table:
    requests, seconds = mixed(_MIX, material), between_s * _KILLS
    await asyncio.sleep(_REST_S)
    async with (
        connected(serving, _CONNECTIONS_MANY) as node_load,
        connected([bare], 1) as bare_load,
    ):
        bare_requests = islice(BARE[0].sent(material), ceil(_BARE_PER_S * seconds))
        responses, bare_answers, _ = await asyncio.gather(
            node_load.send(islice(requests, ceil(per_s * seconds)), per_s),
            bare_load.send(bare_requests, _BARE_PER_S),
            _kill_repeatedly(cluster, between_s),
        )
    lifecycles = [cluster.view(node, "lifecycle") for node in cluster.nodes[:-1]]
    delivered = sum(cluster.view(node, "hints")["delivered"] for node in cluster.nodes[:-1])
    repaired = sum(sum(view["repaired"].values()) for view in lifecycles)
    rows = [_line(kind, responses, kind) for kind in ("read", "create")]
    limits = [two_digits(float(line["p99 ms"]), ceil) for line in rows]
    return Table(
        "latency",
        [*rows, _line("a bare handler", bare_answers, "read")],
        [
            f"{per_s:,.0f} requests a second at fixed times: five reads, four creates and a delete "
            f"in ten; {responses.refused:,} failed.",
            f"Meanwhile a third node was killed {_KILLS} times, and got {delivered:,} copies by "
            f"hinted handoff and {repaired:,} by anti-entropy; each node purged "
            f"{lifecycles[0]['purged']:,} tombstones.",
            f"99 % of the generator's ticks were less than "
            f"{quantile(sorted(responses.late_ms), 0.99):.1f} ms late.",
        ],
        f"At {per_s:,.0f} requests a second, 99 % of reads take less than {limits[0]} ms, and 99 % "
        f"of creates take less than {limits[1]} ms.",
    )


def _line(title: str, responses: Responses, kind: str) -> Line:
    took_ms = sorted(responses.took_ms[kind])
    shares = {"p50 ms": 0.5, "p99 ms": 0.99, "p999 ms": 0.999, "slowest": 1.0}
    found = {name: quantile(took_ms, share) or 0.0 for name, share in shares.items()}
    return {"request": title, **found, "p999 / p50": found["p999 ms"] / found["p50 ms"]}


async def _kill_repeatedly(cluster: LocalCluster, between_s: float) -> None:
    victim = cluster.nodes[-1]
    for _ in range(_KILLS):
        await asyncio.sleep(0.25 * between_s)
        await asyncio.to_thread(cluster.kill, victim)
        await asyncio.sleep(_DOWN_FRACTION * between_s)
        await asyncio.to_thread(cluster.start_in_background, victim)
        await asyncio.sleep((0.75 - _DOWN_FRACTION) * between_s)
