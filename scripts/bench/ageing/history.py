"""Measures each kind of background work with a short history, and with one ten times as long.

Work that follows its job has a ratio near 1. The intervals of periodic services are shortened, and
their CPU time is scaled back to the default settings. The sizes take turns in each round.
"""

import asyncio
import resource
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, closing
from functools import partial
from itertools import product
from operator import truediv
from pathlib import Path
from statistics import median
from typing import Final

import msgspec

from docservice.client import Client
from kvnode.model.erasure_order import ErasureOrder
from kvnode.replica.erasure_orders import OrderState
from kvnode.storage.keys import ERASURE_ORDER_PREFIX, SEALING_PROGRESS_KEY
from kvnode.topology.settings import SCRUB_INTERVAL_S
from scripts.bench.ageing.cluster import (
    HOUR_MS,
    RETAINED_BUCKETS,
    TIMEOUT_S,
    AgedCluster,
    Usage,
    documents,
    now_ms,
    taken_codes,
)
from scripts.bench.results import Line, Table, machine
from scripts.bench.servers import Servers
from scripts.stage.cluster import ClusterError, wait_until

_TOMBSTONES: Final = 1_000_000
_SHARES: Final = {"none": 0.0, "a tenth": 0.1, "all": 1.0}
_ROUNDS: Final = 3
_BUCKET_RECORDS_MAX: Final = 14_000
#: With one partition, the benchmark would miss the cost of alternating between partitions.
_SWEPT_PARTITIONS: Final = 2
_ORDERS_MAX: Final = 50_000
_BACKED_UP_CHANGES: Final = 100
_RETENTION_MS: Final = RETAINED_BUCKETS * HOUR_MS
_POLL_S: Final = 0.5
_DAY_S: Final = 86_400
#: The periodic services run this many times as often as by default.
_SPEED_UP: Final = 60
_REPAIR_INTERVAL_S: Final = 10
_REST_S: Final = 2 * _REPAIR_INTERVAL_S
_CONFIG: Final = f"""\
[lifecycle]
sweep_interval_s = 1
[antientropy]
interval_s = {_REPAIR_INTERVAL_S}
scrub_interval_s = {SCRUB_INTERVAL_S}
rate_bytes_per_s = 4_000_000_000
"""
_PERIODIC_SERVICES: Final = ("sweep", "purge", "verify", "reclaim", "window", "anti-entropy")
#: These read every row, once in each scrub interval.
_WEEKLY_SERVICES: Final = ("scrub", "sealing")
#: This row dates the last check of the sealing keys in 1970, so the next one is due.
_OVERDUE_KEY_CHECK: Final = SEALING_PROGRESS_KEY, (1).to_bytes(8)


class _Results:
    """The costs of each round, and the longest step of any background service."""

    def __init__(self) -> None:
        #: By row, and then by column.
        self.costs = defaultdict[str, defaultdict[str, list[float]]](lambda: defaultdict(list))
        self.longest_step = 0.0, ""

    def usage(self, cluster: AgedCluster) -> Usage:
        used = cluster.usage()
        self.longest_step = max(self.longest_step, used.longest_step)
        return used

    def lines(self) -> Iterator[Line]:
        for name, costs in self.costs.items():
            line: Line = {"CPU time": name}
            line |= {size: median(costs[size]) if costs[size] else "" for size in _SHARES}
            yield line | {
                "all to a tenth": median(map(truediv, costs["all"], costs["a tenth"], strict=True))
            }


async def measure_history(directory: Path, tombstones: int | None) -> Table:
    """Measure all rows in new clusters. Raises ClusterError."""
    notes, tombstones, results = list(machine(directory)), tombstones or _TOMBSTONES, _Results()
    in_bucket, orders = min(tombstones // 4, _BUCKET_RECORDS_MAX), min(tombstones, _ORDERS_MAX)
    await _with_tombstones(directory, tombstones, results)
    await _removals(directory, in_bucket, results)
    for number, size in product(range(_ROUNDS), ("a tenth", "all")):
        place = directory / f"orders-{number}-{size[-3:]}"
        await _with_orders(place, round(_SHARES[size] * orders), size, results)
    step_s, service = results.longest_step
    method = [
        f"All is {tombstones:,} tombstones of taken codes over 30 days, {in_bucket:,} records in "
        f"each bucket that is removed, or {orders:,} erasure orders. The backup's figure covers "
        "the command and two nodes, and every other figure one node. Except for the scrub, each "
        f"figure and ratio is the median of {_ROUNDS} interleaved rounds.",
        f"A day at rest is extrapolated from {_REST_S} s in which the periodic services run "
        f"{_SPEED_UP} times as often as by default. It has a seventh of the weekly scrub and check "
        "of the sealing keys. A start-up is a restart between two scrubs.",
        f"The longest step of a background service took {1000 * step_s:.0f} ms (`{service}`).",
    ]
    return Table("history", [*results.lines()], [*method, *notes])


async def _with_tombstones(directory: Path, count: int, results: _Results) -> None:
    with ExitStack() as running:
        clusters = {}
        for size, share in _SHARES.items():
            cluster = AgedCluster(directory / f"tombstones-{share}", 2, _CONFIG)
            clusters[size] = running.enter_context(closing(cluster))
            await _fill_and_scrub(cluster, round(share * count))
        for _ in range(_ROUNDS):
            await _measure_rest(clusters, results)
        for size, cluster in clusters.items():
            weekly_s = results.usage(cluster).service_s(*_WEEKLY_SERVICES) / len(cluster.nodes)
            results.costs["one scrub and key check, s"][size].append(weekly_s)
        for _, (size, cluster) in product(range(_ROUNDS), clusters.items()):
            cluster.stop(*cluster.nodes)
            cluster.up()
            await Servers(cluster.running().values()).settle()
            start_s = results.usage(cluster).cpu_s / len(cluster.nodes)
            results.costs["start-up until quiet, s"][size].append(start_s)
        for cluster in clusters.values():
            _back_up_completely(cluster)
        for number, (size, cluster) in product(range(_ROUNDS), clusters.items()):
            backup_s = _incremental_backup_s(cluster, f"code/{number}")
            results.costs[f"backup of {_BACKED_UP_CHANGES} changes, s"][size].append(backup_s)
            results.usage(cluster)


async def _fill_and_scrub(cluster: AgedCluster, count: int) -> None:
    first_ms, span_ms = now_ms() + 2 * HOUR_MS, _RETENTION_MS - 3 * HOUR_MS
    tombstones = partial(taken_codes, count, first_ms, span_ms, _RETENTION_MS)
    await cluster.start_with(tombstones, [_OVERDUE_KEY_CHECK])
    for node in cluster.nodes:
        await asyncio.to_thread(wait_until, partial(_has_scrubbed, cluster, node), TIMEOUT_S)
    await Servers(cluster.running().values()).settle(within_s=TIMEOUT_S)


async def _measure_rest(clusters: Mapping[str, AgedCluster], results: _Results) -> None:
    earlier = {size: results.usage(cluster) for size, cluster in clusters.items()}
    await asyncio.sleep(_REST_S)
    for size, cluster in clusters.items():
        before, after, nodes = earlier[size], results.usage(cluster), len(cluster.nodes)
        days = _DAY_S / (after.at_s - before.at_s) / nodes
        daily_s = {
            name: (after.service_s(name) - before.service_s(name)) * days / _SPEED_UP
            for name in _PERIODIC_SERVICES
        }
        periodic_s = sum(daily_s.values())
        other_s = (after.cpu_s - before.cpu_s) * days - periodic_s * _SPEED_UP
        weekly_s = before.service_s(*_WEEKLY_SERVICES) / nodes * _DAY_S / SCRUB_INTERVAL_S
        for name, cost_s in (
            ("a day at rest, s", other_s + periodic_s + weekly_s),
            ("of that, anti-entropy", daily_s["anti-entropy"]),
            ("of that, sweep and purge", daily_s["sweep"] + daily_s["purge"]),
        ):
            results.costs[name][size].append(cost_s)


def _has_scrubbed(cluster: AgedCluster, node: str) -> bool:
    time.sleep(_POLL_S)
    return bool(cluster.view(node, "lifecycle")["scrub"]["passes"])


def _back_up_completely(cluster: AgedCluster) -> None:
    with cluster.start_command("backup", "./backup") as first:
        if first.wait(TIMEOUT_S):
            raise ClusterError(f"the first backup exited with code {first.returncode}")


def _incremental_backup_s(cluster: AgedCluster, key_prefix: str) -> float:
    def cpu_s() -> float:
        commands, nodes = resource.getrusage(resource.RUSAGE_CHILDREN), cluster.usage()
        background_s = sum(nodes.cpu_s_by_service.values())
        return commands.ru_utime + commands.ru_stime + nodes.cpu_s - background_s

    with Client(cluster.http_url(cluster.nodes[0])) as client:
        for number in range(_BACKED_UP_CHANGES):
            client.put("12345678", key=f"{key_prefix}/{number}", ttl_seconds=300)
            client.take(key=f"{key_prefix}/{number}")
    before_s = cpu_s()
    cluster.stele("backup", "./backup")
    return cpu_s() - before_s


async def _removals(directory: Path, in_bucket: int, results: _Results) -> None:
    for number, size in product(range(_ROUNDS), ("a tenth", "all")):
        place = directory / f"removal-{number}-{size[-3:]}"
        place.mkdir()
        count = _SWEPT_PARTITIONS * in_bucket
        await _removal(place, round(_SHARES[size] * in_bucket), count, size, results)


async def _removal(
    directory: Path, in_bucket: int, count: int, size: str, results: _Results
) -> None:
    """Measure the removal of ``count`` expired documents, and then of as many tombstones."""
    ended_ms = (now_ms() // HOUR_MS - 2) * HOUR_MS
    span_ms = count // (_SWEPT_PARTITIONS * in_bucket) * HOUR_MS
    times_ms = [ended_ms - span_ms + span_ms * number // count for number in range(count)]
    expired = partial(documents, times_ms, 8, ttl_ms=1)
    purged = partial(taken_codes, count, ended_ms - span_ms, span_ms, _RETENTION_MS)
    for name, records in (("sweep per document", expired), ("purge per tombstone", purged)):
        place = directory / name.split()[0]
        with closing(AgedCluster(place, 1, _CONFIG, _SWEPT_PARTITIONS)) as cluster:
            await cluster.start_with(records)
            wait_until(partial(_is_empty, cluster), TIMEOUT_S)
            used_s = results.usage(cluster).service_s("sweep", "purge")
        results.costs[f"{name}, us"][size].append(1e6 * used_s / count)


def _is_empty(cluster: AgedCluster) -> bool:
    time.sleep(_POLL_S)
    return not cluster.view(cluster.nodes[0], "lifecycle")["records"]


async def _with_orders(directory: Path, count: int, size: str, results: _Results) -> None:
    """Measure a start of two nodes that offer each other all orders, and expire a day's orders."""
    rows, newest_ms = [], now_ms() - HOUR_MS
    for number in range(count):
        at_ms = newest_ms - (_RETENTION_MS + 24 * HOUR_MS) * number // count
        name = (number * 0x9E3779B97F4A7C15F39CC0605CEDC835 % (1 << 128)).to_bytes(16)
        order = ErasureOrder(name, "", at_ms, at_ms).for_subject(name)
        state = OrderState(order, at_ms + 1000, spared_counts={})
        rows.append((ERASURE_ORDER_PREFIX + order.id, msgspec.msgpack.encode(state)))
    with closing(AgedCluster(directory, 2, "")) as cluster:
        await cluster.start_with(rows=rows)
        # The expiry waits until each node has offered all its orders.
        await Servers(cluster.running().values()).settle(window_s=3.0)
        used_s = results.usage(cluster).service_s("order-sync") / len(cluster.nodes)
    results.costs["gossip and expiry per order, us"][size].append(1e6 * used_s / count)
