"""Measures each kind of background work with a short history, and with one ten times as long.

Work that follows its job has a ratio near 1. The intervals of periodic services are shortened, and
their CPU time is scaled back to the default settings.
"""

import asyncio
import resource
import time
from collections import defaultdict
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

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
    documents,
    now_ms,
    taken_codes,
)
from scripts.bench.results import Line, Table, machine
from scripts.bench.servers import Servers
from scripts.stage.cluster import ClusterError, wait_until

_TOMBSTONES: Final = 1_000_000
_BUCKET_RECORDS_MAX: Final = 14_000
_ORDERS_MAX: Final = 50_000
_BACKED_UP_CHANGES: Final = 100
_RETENTION_MS: Final = RETAINED_BUCKETS * HOUR_MS
_POLL_S: Final = 0.5
_DAY_S: Final = 86_400
#: The periodic services run this many times as often as by default.
_SPEED_UP: Final = 60
_REPAIR_INTERVAL_S: Final = 10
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


class _Result(NamedTuple):
    """The costs by row, and the longest step of any background service in those clusters."""

    costs: dict[str, float]
    longest_step: tuple[float, str]


async def measure_history(directory: Path, tombstones: int | None) -> Table:
    """Measure all rows in new clusters. Raises ClusterError."""
    notes, tombstones = list(machine(directory)), tombstones or _TOMBSTONES
    in_bucket, orders = min(tombstones // 4, _BUCKET_RECORDS_MAX), min(tombstones, _ORDERS_MAX)
    costs: defaultdict[str, list[float]] = defaultdict(list)
    longest_steps = []
    for divisor in (10, 1):
        results = [
            await _with_tombstones(directory / f"tombstones-{divisor}", tombstones // divisor),
            await _removal(directory / f"removal-{divisor}", in_bucket // divisor, 2 * in_bucket),
            await _with_orders(directory / f"orders-{divisor}", orders // divisor),
        ]
        longest_steps.append(max(result.longest_step for result in results))
        for result in results:
            for name, cost in result.costs.items():
                costs[name].append(cost)
    empty = await _with_tombstones(directory / "empty", 0)
    rows: list[Line] = [
        {"CPU time": name, "none": empty.costs.get(name, ""), "a tenth": few, "all": many}
        | {"all to a tenth": many / few}
        for name, (few, many) in costs.items()
    ]
    step_s, service = max(longest_steps)
    method = [
        f"All is {tombstones:,} tombstones of taken codes over 30 days, {in_bucket:,} records in "
        f"each bucket that is removed, or {orders:,} erasure orders. The backup's figure covers "
        "the command and two nodes, and every other figure one node.",
        f"A day at rest is extrapolated from {2 * _REPAIR_INTERVAL_S} s in which the periodic "
        f"services run {_SPEED_UP} times as often as by default. It has a seventh of the weekly "
        "scrub and check of the sealing keys, which the start-up does not include.",
        f"The longest step of a background service took {1000 * step_s:.0f} ms (`{service}`).",
    ]
    return Table("history", rows, [*method, *notes])


async def _with_tombstones(directory: Path, count: int) -> _Result:
    with closing(AgedCluster(directory, 2, _CONFIG)) as cluster:
        span_ms = _RETENTION_MS - 3 * HOUR_MS
        first_ms, nodes = now_ms() + 2 * HOUR_MS, cluster.nodes
        tombstones = partial(taken_codes, count, first_ms, span_ms, _RETENTION_MS)
        await cluster.start_with(tombstones, [_OVERDUE_KEY_CHECK])
        await Servers(cluster.running().values()).settle(within_s=TIMEOUT_S)
        started = cluster.usage()
        for node in nodes:
            await asyncio.to_thread(wait_until, partial(_has_scrubbed, cluster, node), TIMEOUT_S)
        before = cluster.usage()
        await asyncio.sleep(2 * _REPAIR_INTERVAL_S)
        after = cluster.usage()

        def daily_s(*services: str) -> float:
            used_s = after.service_s(*services) - before.service_s(*services)
            return used_s * days / _SPEED_UP

        days = _DAY_S / (after.at_s - before.at_s) / len(nodes)
        periodic_s = daily_s(*_PERIODIC_SERVICES)
        scrub_s = after.service_s(*_WEEKLY_SERVICES) / len(nodes)
        start_s = (started.cpu_s - started.service_s(*_WEEKLY_SERVICES)) / len(nodes)
        other_s = (after.cpu_s - before.cpu_s) * days - periodic_s * _SPEED_UP
        costs = {
            "a day at rest, s": other_s + periodic_s + scrub_s * _DAY_S / SCRUB_INTERVAL_S,
            "of that, anti-entropy": daily_s("anti-entropy"),
            "of that, sweep and purge": daily_s("sweep", "purge"),
            "one scrub and key check, s": scrub_s,
            "start-up until quiet, s": start_s,
            f"backup of {_BACKED_UP_CHANGES} changes, s": _incremental_backup_s(cluster),
        }
        return _Result(costs, cluster.usage().longest_step)


def _has_scrubbed(cluster: AgedCluster, node: str) -> bool:
    time.sleep(_POLL_S)
    return bool(cluster.view(node, "lifecycle")["scrub"]["passes"])


def _incremental_backup_s(cluster: AgedCluster) -> float:
    def cpu_s() -> float:
        commands, nodes = resource.getrusage(resource.RUSAGE_CHILDREN), cluster.usage()
        background_s = sum(nodes.cpu_s_by_service.values())
        return commands.ru_utime + commands.ru_stime + nodes.cpu_s - background_s

    with cluster.start_command("backup", "backup") as first:
        if first.wait(TIMEOUT_S):
            raise ClusterError(f"the first backup exited with code {first.returncode}")
    with Client(cluster.http_url(cluster.nodes[0])) as client:
        for number in range(_BACKED_UP_CHANGES):
            client.put("12345678", key=f"code/{number}", ttl_seconds=300)
            client.take(key=f"code/{number}")
    before_s = cpu_s()
    cluster.stele("backup", "backup")
    return cpu_s() - before_s


async def _removal(directory: Path, in_bucket: int, count: int) -> _Result:
    """Measure the removal of ``count`` expired documents, and then of as many tombstones."""
    ended_ms = (now_ms() // HOUR_MS - 2) * HOUR_MS
    span_ms = count // in_bucket * HOUR_MS
    times_ms = [ended_ms - span_ms + span_ms * number // count for number in range(count)]
    expired = partial(documents, times_ms, 8, ttl_ms=1)
    purged = partial(taken_codes, count, ended_ms - span_ms, span_ms, _RETENTION_MS)
    costs, longest_step = {}, (0.0, "")
    for name, records in (("sweep per document", expired), ("purge per tombstone", purged)):
        with closing(AgedCluster(Path(f"{directory}-{name.split()[0]}"), 1, _CONFIG, 1)) as cluster:
            await cluster.start_with(records)
            wait_until(partial(_is_empty, cluster), TIMEOUT_S)
            used = cluster.usage()
        costs[f"{name}, us"] = 1e6 * used.service_s("sweep", "purge") / count
        longest_step = max(longest_step, used.longest_step)
    return _Result(costs, longest_step)


def _is_empty(cluster: AgedCluster) -> bool:
    time.sleep(_POLL_S)
    return not cluster.view(cluster.nodes[0], "lifecycle")["records"]


async def _with_orders(directory: Path, count: int) -> _Result:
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
        used = cluster.usage()
    per_order_us = 1e6 * used.service_s("order-sync") / len(cluster.nodes) / count
    return _Result({"gossip and expiry per order, us": per_order_us}, used.longest_step)
