"""Checks that a region returns to a backlog without serving anything stale (``scripts.failover``).

Region a is killed, and region b accepts the backlog. Clients of the load balancer then keep setting
and erasing keys, before, during and after the return of region a. Each client checks that its next
request reflects its last one, which is stricter than the common workload's checker: between
regions, that is promised only for a failback.
"""

import asyncio
import tempfile
import time
from collections import Counter
from contextlib import closing
from itertools import count
from pathlib import Path
from typing import Final

import aiohttp
from rich.console import Console

from cluster.commands.tables import AutoFitTable
from scripts.stage.balancers import ENVOY, HAPROXY, Balancer, balancer_for, missing
from scripts.stage.cluster import LocalCluster, call, wait_until
from scripts.stage.expect import expect
from scripts.stage.report import say

_CLIENTS: Final = 4
_PAUSE_S: Final = 0.02
_BULK_DOCUMENTS: Final = 500
#: Keys that both regions have, and that are erased while region a is down.
_OLD_KEYS: Final = 200
#: How long the load runs before region a starts, and after it has got the traffic back.
_LOAD_MARGIN_S: Final = 6.0
_RETURN_TIMEOUT_S: Final = 300.0
_REQUEST_TIMEOUT_S: Final = 15.0
_ERASED_SERVED: Final = "erased served"
_ACKED_MISSING: Final = "keys missing"
_PUT_DISCARDED: Final = "puts discarded"
_VIOLATIONS: Final = (_ERASED_SERVED, _ACKED_MISSING, _PUT_DISCARDED)


class _Clients:
    """Clients of one URL, and what they know from its responses."""

    def __init__(self, session: aiohttp.ClientSession) -> None:
        self._session = session
        self._numbers = count()
        #: Every acknowledged value of each live key. Only a discarded put gives a key two.
        self.values: dict[str, list[str]] = {}
        self.erased: list[str] = []
        self.counts: Counter[str] = Counter()

    async def _send(self, method: str, key: str, value: str | None = None) -> tuple[int, str]:
        self.counts["requests"] += 1
        try:
            async with self._session.request(method, f"/objects/{key}", data=value) as response:
                status, text = response.status, await response.text()
        except aiohttp.ClientError, TimeoutError:
            status, text = 0, ""
        self.counts["failed"] += not 0 < status < 500
        return status, text

    async def put(self, key: str, value: str) -> None:
        # A put that names no level needs every region, and so could not join the backlog.
        if (await self._send("PUT", f"{key}?consistency=quorum", value))[0] in (200, 201):
            self.values.setdefault(key, []).append(value)

    async def erase(self, key: str) -> None:
        """Erase a key. If the outcome is unknown, the key is not checked any more."""
        self.counts[_PUT_DISCARDED] += len(self.values.pop(key, [""])) - 1
        if (await self._send("DELETE", f"{key}?erase=true"))[0] == 204:
            self.erased.append(key)

    async def check_erased(self, key: str) -> None:
        self.counts[_ERASED_SERVED] += (await self._send("GET", key))[0] == 200

    async def check_live(self, key: str) -> None:
        """Read an acknowledged key, and try to give it a second value."""
        if key in self.values:
            self.counts[_ACKED_MISSING] += (await self._send("GET", key))[0] == 404
            await self.put(key, "second")

    async def run(self, stop: asyncio.Event) -> None:
        """Set, check and erase new keys, and check earlier ones, until ``stop`` is set."""
        while not stop.is_set():
            number = next(self._numbers)
            await self.put(key := f"new-{number}", "first")
            await self.check_live(key)
            await self.check_live(f"new-{number // 4 * 2}")
            if number % 2 and key in self.values:
                await self.erase(key)
                await self.check_erased(key)
            await self.check_erased(self.erased[number % len(self.erased)])
            await asyncio.sleep(_PAUSE_S)

    async def check_final_state(self) -> None:
        """Check every key, once all writes have been replicated."""
        for key in self.erased:
            await self.check_erased(key)
        for key, values in self.values.items():
            _, held = await self._send("GET", key)
            self.counts[_PUT_DISCARDED] += sum(value != held for value in values)


def _queue_backlog(cluster: LocalCluster, backlog: int) -> None:
    nodes = cluster.regions["b"]
    for number, first in enumerate(range(0, backlog, _BULK_DOCUMENTS)):
        size = min(_BULK_DOCUMENTS, backlog - first)
        body = {"operations": [{"op": "create", "content": "x" * 500}] * size}
        url = cluster.http_url(nodes[number % len(nodes)])
        expect(call("POST", f"{url}/documents/_bulk", body).status == 200, "a bulk create succeeds")


def _bring_back(cluster: LocalCluster, balancer: Balancer) -> float:
    """Start region a, and return the seconds until the load balancer uses all its nodes."""
    time.sleep(_LOAD_MARGIN_S)
    started_s = time.monotonic()
    cluster.start_in_background(*cluster.regions["a"])

    def is_back() -> bool:
        time.sleep(0.2)
        return not cluster.unready_reasons() and len(balancer.rotation()) == len(cluster.nodes)

    wait_until(is_back, _RETURN_TIMEOUT_S)
    ready_s = time.monotonic() - started_s
    time.sleep(_LOAD_MARGIN_S)
    return ready_s


async def fail_back(
    cluster: LocalCluster, balancer: Balancer, backlog: int
) -> tuple[float, Counter[str]]:
    """Return the seconds until region a was ready again, and the counts of the clients' results."""
    timeout = aiohttp.ClientTimeout(total=_REQUEST_TIMEOUT_S)
    async with aiohttp.ClientSession(balancer.url, timeout=timeout) as session:
        clients, stop = _Clients(session), asyncio.Event()
        for number in range(_OLD_KEYS):
            await clients.put(f"old-{number}", "personal")
        await asyncio.to_thread(cluster.wait_replicated)
        await asyncio.to_thread(cluster.kill, *cluster.regions["a"])
        await asyncio.to_thread(balancer.wait_for, cluster.regions["b"])
        await asyncio.to_thread(_queue_backlog, cluster, backlog)
        for key in list(clients.values):
            await clients.erase(key)
        load = asyncio.gather(*(clients.run(stop) for _ in range(_CLIENTS)))
        try:
            ready_s = await asyncio.to_thread(_bring_back, cluster, balancer)
        finally:
            stop.set()
            await load
        counts = clients.counts
        counts["puts in a"] = sum(
            cluster.view(node, "regions")["regions"]["b"].get("shipped", 0)
            for node in cluster.regions["a"]
        )
        await asyncio.to_thread(cluster.wait_replicated, _RETURN_TIMEOUT_S)
        await clients.check_final_state()
    return ready_s, counts


def measure(backlog: int) -> bool:
    """Fail back behind each installed load balancer, and return whether nothing was stale."""
    columns = ("requests", "failed", *_VIOLATIONS)
    table = AutoFitTable(("edge", "ready after", *columns), numbers=("ready after", *columns))
    is_correct = True
    for name in (ENVOY, HAPROXY):
        if reason := missing(name):
            say(reason)
            continue
        say(f"{name}: a region returns to {backlog:,} queued writes")
        with (
            tempfile.TemporaryDirectory() as directory,
            closing(LocalCluster(Path(directory), regions=2, edge=name == ENVOY)) as cluster,
        ):
            cluster.up()
            with balancer_for(cluster, name) as balancer:
                ready_s, counts = asyncio.run(fail_back(cluster, balancer, backlog))
        expect(counts["puts in a"], f"{name} sends writes to the region that returned")
        table.add_row(name, f"{ready_s:.1f} s", *(f"{counts[column]:,}" for column in columns))
        is_correct &= not any(counts[violation] for violation in _VIOLATIONS)
    Console().print(table)
    return is_correct
