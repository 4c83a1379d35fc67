"""Measures the whole life of logins, on three nodes with cold documents and old tombstones.

A login follows docs/recipes.md. The retention, the buckets and the erasure deadline are shortened,
and the measurement lasts until every code and session has left the disks.
"""

import asyncio
import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Final

from docservice.client import Client, How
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
from scripts.stage.cluster import call

_TOMBSTONES: Final = 1_000_000
_TOMBSTONES_PER_COLD_DOCUMENT: Final = 20
_TOMBSTONES_PER_LOGIN: Final = 200
_CLIENTS: Final = 6
#: One in this many codes is never used, and expires.
_UNUSED_CODE_PERIOD: Final = 5
_BUCKET_S: Final = 10
_TTL_S: Final = 15
_ERASURE_DEADLINE_S: Final = 40
_POLL_S: Final = 4.0
SHORT_LIFE_CONFIG: Final = f"""\
[lifecycle]
tombstone_retention_s = 20
purge_bucket_s = {_BUCKET_S}
erasure_deadline_s = {_ERASURE_DEADLINE_S}
sweep_interval_s = 2
clock_skew_max_s = 1
[antientropy]
scrub_interval_s = {SCRUB_INTERVAL_S}
"""
_UNERASED_AGE: Final = re.compile(rb"(?m)^stele_erasure_pending_seconds\S* (\S+)")
_QUORUM: Final = How("quorum", sloppy=False)


async def measure_logins(directory: Path, tombstones: int | None) -> Table:
    """Measure the requests of logins, and the work that they leave. Raises ClusterError."""
    notes, tombstones = list(machine(directory)), tombstones or _TOMBSTONES
    cold = tombstones // _TOMBSTONES_PER_COLD_DOCUMENT
    logins = max(_CLIENTS, tombstones // _TOMBSTONES_PER_LOGIN)
    started_ms, span_ms = now_ms(), RETAINED_BUCKETS * _BUCKET_S * 1000
    with closing(AgedCluster(directory / "logins", 3, SHORT_LIFE_CONFIG)) as cluster:
        await cluster.start_with(
            lambda: chain(
                documents(range(started_ms - HOUR_MS - cold, started_ms - HOUR_MS), 1000),
                taken_codes(tombstones, started_ms + HOUR_MS, span_ms, span_ms + 2 * HOUR_MS),
            )
        )
        await _wait_for_record_count(cluster, cold + tombstones)
        rest = cluster.usage()
        for _ in range(3):
            await _wait_for_record_count(cluster, cold + tombstones)
        start = cluster.usage()
        with ThreadPoolExecutor(_CLIENTS) as pool:
            [*pool.map(partial(_send_logins, cluster, logins), range(_CLIENTS))]
        served = cluster.usage()
        await _wait_for_record_count(cluster, cold + tombstones)
        end = cluster.usage()

    def line(name: str, before: Usage, after: Usage) -> Line:
        idle_share = (after.at_s - before.at_s) / (start.at_s - rest.at_s)
        cpu_s = after.cpu_s - before.cpu_s - idle_share * (start.cpu_s - rest.cpu_s)
        size_bytes = after.written_bytes - before.written_bytes
        idle_bytes = idle_share * (start.written_bytes - rest.written_bytes)
        return {
            "per login, on three nodes": name,
            "CPU ms": 1000 * cpu_s / logins,
            "KB written": (size_bytes - idle_bytes) / 1000 / logins,
        }

    rows = [line("requests", start, served), line("deferred work", served, end)]
    method = [
        f"{logins:,} logins by {_CLIENTS} clients, beside {cold:,} documents of 1 KB and "
        f"{tombstones:,} tombstones. A login stores a code. Four in five "
        "take it, and create and read a session; half of those log out.",
        "Deferred work is the expiry, the purge and the erasure from the files. The deadline of "
        f"{_ERASURE_DEADLINE_S} s makes the nodes rewrite the cold data far more often than by "
        "default. The bytes include those sent to sockets. Idle use is subtracted.",
    ]
    return Table("logins", rows, [*method, *notes])


def _send_logins(cluster: AgedCluster, logins: int, worker: int) -> None:
    with Client(cluster.http_url(cluster.nodes[worker % len(cluster.nodes)])) as store:
        for number in range(worker, logins, _CLIENTS):
            log_in(store, number)


def log_in(store: Client, number: int) -> None:
    """Send the requests of one login."""
    user, code, session = (f"{kind}/{number}" for kind in ("user", "code", "session"))
    store.create(f"12345678 {user}", key=code, ttl_seconds=_TTL_S, subjects=[user], home="a")
    if number % _UNUSED_CODE_PERIOD:
        store.take(key=code)
        subjects = [user, f"sessions/{user}"]
        store.create(user, key=session, ttl_seconds=_TTL_S, subjects=subjects, how=_QUORUM)
        store.get(key=session, how=_QUORUM)
        if number % 2:
            store.delete(key=session, if_match="*", erase=True, how=_QUORUM)


async def _wait_for_record_count(cluster: AgedCluster, count: int) -> None:
    """Poll at least once, until each node has ``count`` records and nothing left to erase."""
    async with asyncio.timeout(TIMEOUT_S):
        while True:
            await asyncio.sleep(_POLL_S)
            if not sum(_has_work(cluster, node, count) for node in cluster.nodes):
                return


def _has_work(cluster: AgedCluster, node: str, count: int) -> bool:
    records = cluster.view(node, "lifecycle")["records"]
    metrics = call("GET", f"{cluster.ops_url(node)}/metrics").body
    (age_s,) = _UNERASED_AGE.findall(metrics)
    return bool(records > count or float(age_s))
