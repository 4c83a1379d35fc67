"""Measures what the loss of one of twelve nodes costs: its peers' extra load, and its rebuild.

Both depend on how many peers share the node's partitions (``kvnode.topology.claim``). In each
round, each version's cluster serves the same bursts with all nodes and without the last one. That
node then starts on an empty disk.
"""

import asyncio
import shutil
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from itertools import count, cycle, islice
from pathlib import Path
from random import Random
from statistics import fmean, median
from typing import Final

from scripts.bench.clusters import Stele
from scripts.bench.load import connected
from scripts.bench.requests import Request, contents, http, read, succeeds
from scripts.bench.results import Line, Table, machine
from scripts.bench.rounds import measure_idle
from scripts.bench.servers import Servers, endpoints, fill
from scripts.bench.versions import THIS_TREE
from scripts.stage.cluster import wait_until

_NODES: Final = 12
_DOCUMENTS: Final = 60_000
_ROUNDS: Final = 3
_CONNECTIONS: Final = 11
_TEXTS: Final = 256
_READ, _CREATE = "read, R=1", "keyed create, W=2"
#: The number of requests in a burst.
_REQUESTS: Final = {_READ: 8_000, _CREATE: 2_000}
_CONFIG: Final = "[storage]\nballast_bytes = 0\n"
_TIMEOUT_S: Final = 600.0
#: Polling a node more often would slow its rebuild.
_POLL_S: Final = 0.1


class _Trial:
    """One version's running cluster, and its measurements so far."""

    def __init__(self, cluster: Stele, ids: Sequence[str], texts: Sequence[str]) -> None:
        self._cluster = cluster
        *self._peers, self._lost = cluster.nodes
        pids = cluster.running()
        self.servers = {node: Servers([pids[node]]) for node in self._peers}
        self._requests: dict[str, Iterator[Request]] = {
            _READ: cycle(map(read, Random(1).choices(ids, k=_REQUESTS[_READ]))),
            _CREATE: (
                Request(http("POST", "/documents?w=2", {"content": text}, key=f"k{n}"), succeeds)
                for n, text in zip(count(), cycle(texts))
            ),
        }
        #: Microseconds per request in each round, by kind, peer and whether the node was down.
        self._cpu_us = defaultdict[tuple[str, str, bool], list[float]](list)
        self._rebuild_s: list[float] = []

    async def play_round(self) -> None:
        cluster, lost = self._cluster, self._lost
        await self._send_bursts(is_down=False)
        records = cluster.view(lost, "lifecycle")["records"]
        cluster.stele("stop", lost, "--kill")
        wait_until(lambda: all(map(self._has_noticed_loss, self._peers)))
        await self._send_bursts(is_down=True)
        shutil.rmtree(cluster.var.node_directory(lost))
        cluster.initialise(lost)
        with cluster.start_command("start", lost):
            wait_until(lambda: self._is_rebuilt(records) is not None, _TIMEOUT_S)
            started_s = time.monotonic()
            wait_until(lambda: self._is_rebuilt(records), _TIMEOUT_S)
            self._rebuild_s.append(time.monotonic() - started_s)
        cluster.wait_settled(_TIMEOUT_S)

    def _has_noticed_loss(self, peer: str) -> bool:
        members = self._cluster.status(peer)["members"]
        return not any(member["connected"] for member in members if member["id"] == self._lost)

    def _is_rebuilt(self, records: int) -> bool | None:
        """Return whether the lost node serves this many records; None if it does not respond."""
        time.sleep(_POLL_S)
        with suppress(OSError):
            view = self._cluster.view(self._lost, "lifecycle")
            return "records" in view and view["records"] >= records and not view["fenced"]
        return None

    async def _send_bursts(self, *, is_down: bool) -> None:
        """Spread a burst of each kind over the running nodes, and record each peer's CPU time."""
        nodes = self._peers if is_down else self._cluster.nodes
        await self._settle()
        async with connected(endpoints(self._cluster, nodes), _CONNECTIONS) as load:
            for kind, size in _REQUESTS.items():
                requests = list(islice(self._requests[kind], size))
                started_s = time.monotonic()
                before_s = {node: servers.cpu_s() for node, servers in self.servers.items()}
                (await load.send(iter(requests))).require_success()
                await self._settle()
                for node, servers in self.servers.items():
                    idle_s = servers.idle_cores * (time.monotonic() - started_s)
                    used_s = servers.cpu_s() - before_s[node] - idle_s
                    self._cpu_us[kind, node, is_down].append(used_s * 1e6 / size)

    async def _settle(self) -> None:
        await asyncio.gather(*(servers.settle(0.1, 3.0) for servers in self.servers.values()))

    def line(self, version: str, kind: str) -> Line:
        before, down = (
            {node: median(self._cpu_us[kind, node, is_down]) for node in self._peers}
            for is_down in (False, True)
        )
        busiest = max(down, key=down.__getitem__)
        return {
            "version": version,
            "request": kind,
            "mean us before": fmean(before.values()),
            "busiest us": down[busiest],
            "x its load before": down[busiest] / before[busiest],
            "x the mean": down[busiest] / fmean(down.values()),
            "rebuild s": median(self._rebuild_s) if kind == _READ else "",
        }


async def measure_node_loss(
    directory: Path, documents: int | None, *, versions: Mapping[str, Path]
) -> Table:
    """Create a cluster of twelve nodes with each version, and alternate. Raises ClusterError."""
    documents, notes = documents or _DOCUMENTS, list(machine(directory))
    texts, trials = list(contents(_TEXTS, Random(1))), dict[str, _Trial]()
    with ExitStack() as running:
        for number, (version, source) in enumerate(versions.items()):
            cluster = Stele(directory / f"cluster-{number}", source, nodes=_NODES, config=_CONFIG)
            running.enter_context(closing(cluster)).up()
            stored = islice(cycle(texts), documents)
            ids = await fill(endpoints(cluster), stored, query="?w=all", keyed=False)
            trials[version] = _Trial(cluster, ids, texts)
        await measure_idle([list(trial.servers.values()) for trial in trials.values()])
        for _ in range(_ROUNDS):
            for trial in trials.values():
                await trial.play_round()
    lines = [trial.line(version, kind) for kind in _REQUESTS for version, trial in trials.items()]
    method = [
        (
            f"{_NODES} nodes in three zones, with {documents:,} documents of 1 KB. Requests go to "
            f"all running nodes, over {_CONNECTIONS} connections each. The figures are medians of "
            f"{_ROUNDS} rounds."
        ),
        (
            "us: one node's CPU time in microseconds per request to the cluster, minus its idle "
            "use. The busiest peer uses the most while the node is down, and is compared with the "
            "mean of all peers at that time."
        ),
        (
            "rebuild s: from the node's first response on an empty disk until it serves all its "
            "records again, without clients, at the default `antientropy.rate_bytes_per_s`."
        ),
    ]
    others = [version for version in versions if version != THIS_TREE]
    return Table("node-loss", lines, [*method, *notes], terminal_only=["version", *others])
