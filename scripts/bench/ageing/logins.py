"""Measures the whole life of logins, on three nodes with cold documents and old tombstones.

A login keeps its code and its session under keys. The retention, the buckets and the erasure
deadline are shortened, and the measurement lasts until every code and session has left the disks.
"""

import asyncio
import re
import sys
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from itertools import chain, cycle, islice
from operator import add
from pathlib import Path
from typing import Final, NamedTuple

from cluster.sizing import (
    RESOURCE_COST_COEFFICIENTS,
    Cost,
    Workload,
    deferred_cost,
    node_usage,
    request_cost,
)
from docservice.client import Client
from kvnode.topology.settings import LifecycleSettings, ReplicationSettings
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
from scripts.bench.results import Line, Table, above_noise, machine
from scripts.stage.cluster import LocalCluster

_TOMBSTONES: Final = 1_000_000
_TOMBSTONES_PER_COLD_DOCUMENT: Final = 20
_TOMBSTONES_PER_LOGIN: Final = 200
_CLIENTS: Final = 6
#: One in this many codes is never used, and expires.
_UNUSED_CODE_PERIOD: Final = 5
#: Of the sessions, half are logged out and half expire.
_USED_CODES: Final = 1 - 1 / _UNUSED_CODE_PERIOD
_NODES: Final = 3
_CONTENT_BYTES: Final = 16
_BUCKET_S: Final = 10
TTL_S: Final = 15
_ERASURE_DEADLINE_S: Final = 40
_POLL_S: Final = 4.0
#: Much of the deferred work is per bucket, and each partition has its own buckets. With this few
#: partitions, seconds at full speed fill a bucket as an hour does in use.
PARTITIONS: Final = 32
LIFECYCLE_CONFIG: Final = f"""\
[lifecycle]
tombstone_retention_s = 20
purge_bucket_s = {_BUCKET_S}
erasure_deadline_s = {_ERASURE_DEADLINE_S}
sweep_interval_s = 2
clock_skew_max_s = 1
"""
_UNERASED_AGE: Final = re.compile(rb"(?m)^stele_erasure_pending_seconds\S* (\S+)")


class Used(NamedTuple):
    """What all nodes have used for some work."""

    cpu_us: float
    file_bytes: float
    #: To files and sockets.
    written_bytes: float


async def measure_logins(directory: Path, tombstones: int | None) -> Table:
    """Measure the requests of logins, and the work that they leave. Raises ClusterError."""
    notes, tombstones = list(machine(directory)), tombstones or _TOMBSTONES
    cold = tombstones // _TOMBSTONES_PER_COLD_DOCUMENT
    logins = max(_CLIENTS, tombstones // _TOMBSTONES_PER_LOGIN)
    started_ms, span_ms = now_ms(), RETAINED_BUCKETS * _BUCKET_S * 1000
    cluster = AgedCluster(directory / "logins", _NODES, LIFECYCLE_CONFIG, PARTITIONS)
    cluster.is_scrubbed = True
    with closing(cluster):
        await cluster.start_with(
            lambda: chain(
                documents(range(started_ms - HOUR_MS - cold, started_ms - HOUR_MS), 1000),
                taken_codes(tombstones, started_ms + HOUR_MS, span_ms, span_ms + 2 * HOUR_MS),
            )
        )
        await wait_for_record_count([cluster], cold + tombstones)
        rest = cluster.usage()
        for _ in range(3):
            await wait_for_record_count([cluster], cold + tombstones)
        start = cluster.usage()
        with ThreadPoolExecutor(_CLIENTS) as pool, ExitStack() as stack:
            urls = islice(cycle(map(cluster.http_url, cluster.nodes)), _CLIENTS)
            stores = [stack.enter_context(Client(url)) for url in urls]
            [*pool.map(partial(_send_logins, logins), range(_CLIENTS), stores)]
            served = cluster.usage()
        await wait_for_record_count([cluster], cold + tombstones)
        end = cluster.usage()

    def used_per_login(before: Usage, after: Usage) -> Used:
        idle_share = (after.at_s - before.at_s) / (start.at_s - rest.at_s)
        pairs = zip(_used(before, after), _used(rest, start), strict=True)
        return Used(*((total - idle_share * idle) / logins for total, idle in pairs))

    rows, coefficients = compare_with_model(
        logins / (served.at_s - start.at_s),
        used_per_login(start, served),
        used_per_login(served, end),
    )
    fitting = ", ".join(f'"{name}": {value:.0f}' for name, value in coefficients.items())
    method = [
        f"{logins:,} logins by {_CLIENTS} clients, beside {cold:,} documents of 1 KB and "
        f"{tombstones:,} tombstones. A login stores a code. Four in five "
        "take it, and create and read a session; half of those log out.",
        "Deferred work is the expiry, the purge and the erasure from the files, as far as they "
        "follow the last request. The bytes written include those sent to sockets. Idle use is "
        "subtracted.",
        bucket_note(logins, served.at_s - start.at_s),
        "The predictions are those of `stele capacity`. Its total includes later compactions.",
    ]
    print(f"measured coefficients for cluster/sizing.py: {fitting}", file=sys.stderr)
    return Table("logins", rows, [*method, *notes])


def bucket_note(logins: int, seconds: float) -> str:
    """State the rate at which a default cluster's buckets get as full as those of a run."""
    # On average, a run touches one bucket more than fit into it.
    per_bucket = logins / PARTITIONS / (seconds / _BUCKET_S + 1)
    rate = per_bucket * ReplicationSettings().partitions / LifecycleSettings().purge_bucket_s
    return (
        f"With {PARTITIONS} partitions, the buckets were as full as those of a default cluster at "
        f"{rate:.2f} logins a second."
    )


def _used(before: Usage, after: Usage) -> Used:
    written_bytes = after.written_bytes - before.written_bytes
    return Used(1e6 * (after.cpu_s - before.cpu_s), after.file_bytes_since(before), written_bytes)


def compare_with_model(
    logins_per_s: float, requests: Used, deferred: Used
) -> tuple[list[Line], dict[str, float]]:
    """Return the table's rows, and the model's coefficients that would predict these costs."""
    workload, per_login = _workload(logins_per_s), _NODES / logins_per_s

    def line(name: str, used: Used, predicted: Cost) -> Line:
        return {
            "per login, on three nodes": name,
            "CPU ms": above_noise(used.cpu_us / 1000),
            "predicted ms": per_login * predicted.cpu_us / 1000,
            "KB to files": above_noise(used.file_bytes / 1000),
            "predicted KB": per_login * predicted.disk_write_bytes / 1000,
            "KB written": above_noise(used.written_bytes / 1000),
        }

    rows, coefficients = [], {}
    for name, used, model, key, count_per_s in (
        ("requests", requests, request_cost, "keyed write", workload.keyed_writes_per_s),
        ("deferred work", deferred, deferred_cost, "removal", workload.short_lived_per_s),
    ):
        predicted = model(workload, _NODES)
        rows.append(line(name, used, predicted))
        for coefficient, error in (
            (key, used.cpu_us / per_login - predicted.cpu_us),
            (f"{key} bytes", used.file_bytes / per_login - predicted.disk_write_bytes),
        ):
            coefficients[coefficient] = (
                RESOURCE_COST_COEFFICIENTS[coefficient] + error / count_per_s
            )
    busy, idle = node_usage(workload, _NODES), node_usage(_workload(0), _NODES)
    predicted = Cost(1e6 * (busy.cores - idle.cores), busy.disk_write_bytes)
    return [
        *rows,
        line("total", Used(*map(add, requests, deferred, strict=True)), predicted),
    ], coefficients


def _workload(logins_per_s: float) -> Workload:
    """Return what ``log_in`` sends, as it would be passed to ``stele capacity``."""
    sessions_per_s = _USED_CODES * logins_per_s
    return Workload(
        reads_per_s=sessions_per_s,
        writes_per_s=0,
        documents=0,
        regions=1,
        content_bytes=_CONTENT_BYTES,
        taken_per_s=sessions_per_s + sessions_per_s / 2,
        expiring_per_s=logins_per_s - sessions_per_s / 2,
    )


def _send_logins(logins: int, worker: int, store: Client) -> None:
    for number in range(worker, logins, _CLIENTS):
        log_in(store, number)


def is_used(number: int) -> bool:
    """Return whether the code with this number is taken before it expires."""
    return bool(number % _UNUSED_CODE_PERIOD)


def log_in(store: Client, number: int, *, with_secret: bool = False) -> None:
    """Send the requests of one login, whose code is a secret or a document with a key."""
    user, code, session = (f"{kind}/{number}" for kind in ("user", "code", "session"))
    content = f"12345678 {user}"
    take: Callable[[], object]
    if with_secret:
        made = store.secrets.create(content, purpose="login", ttl_seconds=TTL_S, subjects=[user])
        take = partial(store.secrets.take, made.ticket, purpose="login")
    else:
        store.create(content, key=code, ttl_seconds=TTL_S, subjects=[user], home="a")
        take = partial(store.take, key=code)
    if is_used(number):
        take()
        subjects = [user, f"sessions/{user}"]
        store.create(user, key=session, ttl_seconds=TTL_S, subjects=subjects)
        store.get(key=session)
        if number % 2:
            store.delete(key=session, if_match="*", erase=True)


async def wait_for_record_count(clusters: Sequence[LocalCluster], count: int) -> None:
    """Poll at least once, until each node has ``count`` records and nothing left to erase."""
    async with asyncio.timeout(TIMEOUT_S):
        while True:
            await asyncio.sleep(_POLL_S)
            if not sum(_has_work(each, node, count) for each in clusters for node in each.nodes):
                return


def _has_work(cluster: LocalCluster, node: str, count: int) -> bool:
    records = cluster.view(node, "lifecycle")["records"]
    (age_s,) = _UNERASED_AGE.findall(cluster.metrics(node))
    return bool(records > count or float(age_s))
