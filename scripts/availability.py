"""Measures each kind of request while a node or a region is unreachable (``scripts.failover``).

All requests go to node a1 of two regions with three nodes each, with default settings. A cell has
the statuses of a kind's requests, and their median latency.
"""

import statistics
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext
from itertools import count
from pathlib import Path
from typing import Final, NamedTuple

from rich.console import Console

from cluster.commands.tables import AutoFitTable
from kvnode.services.regions.catchup import HANDOVER_S
from scripts.stage.cluster import call, wait_until
from scripts.stage.expect import expect
from scripts.stage.proxied import ProxiedCluster
from scripts.stage.proxy import Impairment
from scripts.stage.report import say

_REQUESTS_PER_CELL: Final = 11
_TTL_S: Final = 1
_BODY: Final = {"content": "text"}


class _Request(NamedTuple):
    """A kind of request. ``{}`` in its path stands for what ``needs`` has prepared."""

    name: str
    method: str
    path: str
    #: "document", or a key that is "new", "live" or "expired".
    needs: str = "new"
    headers: tuple[tuple[str, str], ...] = ()


_EACH: Final = "consistency=each_quorum"
_REQUESTS: Final = (
    _Request("create", "POST", "/documents"),
    _Request("read", "GET", "{}", "document"),
    _Request("delete", "DELETE", "{}", "document"),
    _Request("take", "POST", "{}/take", "document"),
    _Request("create, each_quorum", "POST", f"/documents?{_EACH}"),
    _Request("read, each_quorum", "GET", f"{{}}?{_EACH}", "document"),
    _Request("first put of a key", "PUT", "{}"),
    _Request("create-only put", "PUT", "{}", headers=(("If-None-Match", "*"),)),
    _Request("get a key", "GET", "{}", "live"),
    _Request("get an unused key", "GET", "{}"),
    _Request("delete a key", "DELETE", "{}", "live"),
    _Request("put an expired key", "PUT", "{}", "expired"),
    _Request("the same, quorum", "PUT", "{}?consistency=quorum", "expired"),
)


def _prepare(url: str, needs: str, number: int) -> str:
    """Return the path of a new document or key that is in the state ``needs``."""
    if needs == "document":
        return call("POST", f"{url}/documents?w=all", _BODY).headers["Location"]
    path = f"/objects/key-{number}"
    if needs != "new":
        headers = {"Stele-TTL": str(_TTL_S)} if needs == "expired" else {}
        expect(call("PUT", url + path, "first", headers).status == 201, f"{path} can be put")
    return path


def _measure_cell(url: str, request: _Request, paths: list[str]) -> str:
    statuses, latencies_s = set(), []
    body = _BODY if request.method == "PUT" or request.path.startswith("/documents") else None
    for path in paths:
        started_s = time.monotonic()
        answer = call(request.method, url + request.path.format(path), body, dict(request.headers))
        latencies_s.append(time.monotonic() - started_s)
        statuses.add(answer.status)
    median_ms = 1000 * statistics.median(latencies_s)
    return f"{'/'.join(map(str, sorted(statuses)))}, {median_ms:.0f} ms"


@contextmanager
def _killed(cluster: ProxiedCluster, *nodes: str) -> Iterator[list[str]]:
    cluster.kill(*nodes)
    yield list(nodes)
    cluster.start(*nodes)


@contextmanager
def _cut_apart(cluster: ProxiedCluster) -> Iterator[list[str]]:
    links, cut = cluster.network.links_crossing(cluster.regions["b"]), Impairment(blocks=True)
    for link in links:
        link.impairments.append(cut)
    yield cluster.regions["b"]
    for link in links:
        link.impairments.remove(cut)


def _measure_column(
    cluster: ProxiedCluster,
    fault: Callable[[], AbstractContextManager[list[str]]],
    numbers: Iterator[int],
) -> list[str]:
    url = cluster.http_url("a1")
    cluster.wait_settled()
    time.sleep(HANDOVER_S + 2)
    paths = [
        [_prepare(url, request.needs, next(numbers)) for _ in range(_REQUESTS_PER_CELL)]
        for request in _REQUESTS
    ]
    cluster.wait_replicated()
    time.sleep(_TTL_S)
    with fault() as lost:
        wait_until(lambda: _has_noticed(cluster, lost))
        return [_measure_cell(url, *cell) for cell in zip(_REQUESTS, paths, strict=True)]


def _has_noticed(cluster: ProxiedCluster, lost: list[str]) -> bool:
    connected: dict[str, bool] = {}
    for event in cluster.log("a1"):
        if event["event"] in ("peer.connected", "peer.disconnected"):
            connected[event["peer"]] = event["event"] == "peer.connected"
    return not any(connected[node] for node in lost)


def measure() -> None:
    """Print the table of statuses and latencies."""
    with (
        tempfile.TemporaryDirectory() as directory,
        closing(ProxiedCluster(Path(directory), seed=0, regions=2)) as cluster,
    ):
        cluster.start_all()
        faults: dict[str, Callable[[], AbstractContextManager[list[str]]]] = {
            "no fault": lambda: nullcontext([]),
            "node down": lambda: _killed(cluster, "a2"),
            "region down": lambda: _killed(cluster, *cluster.regions["b"]),
            "cut apart": lambda: _cut_apart(cluster),
        }
        columns, numbers = [], count()
        for name, fault in faults.items():
            say(f"each kind of request: {name}")
            columns.append(_measure_column(cluster, fault, numbers))
    table = AutoFitTable(("request", *faults), numbers=tuple(faults))
    for request, *cells in zip(_REQUESTS, *columns, strict=True):
        table.add_row(request.name, *cells)
    Console().print(table)
