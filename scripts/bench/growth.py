"""Measures the per-node cost of clusters of several sizes, idle and under load.

The load per node is the same at every size, so any difference is the cost of scale. CPU time comes
from the kernel's process clocks, and traffic from ``ss``. ``tests.simulate.growth`` measures
clusters that are too large for one machine.
"""

import asyncio
import re
import subprocess
from collections.abc import Sequence
from contextlib import closing
from itertools import islice
from pathlib import Path
from random import Random
from statistics import median
from typing import Final

from scripts.bench.load import Load, connected
from scripts.bench.requests import BARE, Material, contents, mixed
from scripts.bench.results import Line, Table, machine
from scripts.bench.servers import Servers, endpoints, fill
from scripts.stage.cluster import LocalCluster

#: The cluster sizes, as (regions, nodes per region).
_SIZES: Final = ((1, 3), (2, 3), (3, 4), (3, 10))
#: The creates per node and second. Each create comes with four reads.
CREATES_PER_S: Final = 5
MIX: Final = ("create", "read", "read", "read", "read")
#: Background work that is triggered by a start or a bulk load has finished after this time.
_SETTLE_S: Final = 5.0
_IDLE_WINDOW_S: Final = 10.0
#: The median of several windows leaves out a round of anti-entropy, which may fall into any one.
_LOAD_WINDOW_S, _LOAD_WINDOWS = 3.0, 3
#: Requests per burst. Every document is read only once, so that no cache can serve it.
_REQUESTS: Final = 2_000
#: Connections per node, as in the other benchmarks, so that a node can batch requests.
_CONNECTIONS: Final = 11
_SENT: Final = re.compile(r"bytes_sent:(\d+).* data_segs_out:(\d+)")


async def measure_growth(directory: Path, documents: int | None) -> Table:
    """Measure one cluster of each size in turn. Raises ClusterError.

    Args:
        documents: If given, only the smallest cluster is measured.
    """
    notes = list(machine(directory))
    rows = []
    for regions, nodes in _SIZES[: None if documents is None else 1]:
        cluster_directory = directory / f"{regions}x{nodes}"
        cluster_directory.mkdir()
        with closing(LocalCluster(cluster_directory, nodes=nodes, regions=regions)) as cluster:
            cluster.up()
            rows.append(await _measure_cluster(cluster))
    return Table("processes", rows, notes)


async def _measure_cluster(cluster: LocalCluster) -> Line:
    servers, nodes = Servers(cluster.running().values()), endpoints(cluster)
    size, texts = len(nodes), list(contents(3 * _REQUESTS, Random(1)))
    await asyncio.sleep(_SETTLE_S)
    idle = await _measure_rates(cluster, servers, _IDLE_WINDOW_S)
    servers.idle_cores = idle["CPU %"] / 100 * size
    memory = sum(map(_memory_bytes, servers.pids)) / size / 2**20
    ids = await fill(nodes, texts[_REQUESTS:])
    await asyncio.sleep(_SETTLE_S)
    material = Material(ids[:_REQUESTS], texts)
    async with connected(nodes, _CONNECTIONS) as load:
        # A node's first read lease needs a repair, which would count as the cost of the reads.
        warm_up = islice(BARE[0].sent(Material(ids[_REQUESTS:], texts)), _REQUESTS)
        await load.send(warm_up, _REQUESTS / _SETTLE_S)
        busy = [await _busy_us(servers, load, number, material) for number in range(2)]
        per_s = CREATES_PER_S * len(MIX) * size
        count = int(per_s * (_LOAD_WINDOWS * _LOAD_WINDOW_S + 1))
        sending = load.send(islice(mixed(MIX, material), count), per_s)
        _, used = await asyncio.gather(sending, _median_rates(cluster, servers))
    return {
        "nodes": size,
        "regions": len(cluster.regions),
        **idle,
        **{f"used: {column}": value for column, value in used.items()},
        "a read, us": busy[0],
        "a create, us": busy[1],
        "MiB": memory,
    }


async def _busy_us(servers: Servers, load: Load, number: int, material: Material) -> float:
    """Return the CPU microseconds of all nodes per request at saturation.

    Args:
        number: 0 to measure reads, 1 to measure creates.
    """
    _, cpu_us = await servers.burst(load, islice(BARE[number].sent(material), _REQUESTS))
    return cpu_us / _REQUESTS


async def _median_rates(cluster: LocalCluster, servers: Servers) -> dict[str, float]:
    windows = [await _measure_rates(cluster, servers, _LOAD_WINDOW_S) for _ in range(_LOAD_WINDOWS)]
    return {column: median(window[column] for window in windows) for column in windows[0]}


async def _measure_rates(
    cluster: LocalCluster, servers: Servers, seconds: float
) -> dict[str, float]:
    """Measure the mean frames, bytes and CPU use of a node per second."""
    before = _counts(cluster, servers)
    await asyncio.sleep(seconds)
    share = seconds * len(servers.pids)
    frames, size_bytes, cpu_s = (
        (now - then) / share for now, then in zip(_counts(cluster, servers), before, strict=True)
    )
    return {"frames/s": frames, "KB/s": size_bytes / 1000, "CPU %": 100 * cpu_s}


def _counts(cluster: LocalCluster, servers: Servers) -> Sequence[float]:
    """Return the total TCP data segments (about one per frame), their bytes, and CPU time."""
    ports = [node.rpc_port for node in cluster.var.settings().node]
    port_filter = " or ".join(f"sport = :{port} or dport = :{port}" for port in ports)
    ss = ["ss", "-tinHO", "state", "established", f"( {port_filter} )"]
    listed = subprocess.run(ss, check=True, capture_output=True, text=True).stdout
    sent = [tuple(map(int, found)) for found in _SENT.findall(listed)]
    return (
        sum(frames for _, frames in sent),
        sum(size_bytes for size_bytes, _ in sent),
        servers.cpu_s(),
    )


def _memory_bytes(pid: int) -> int:
    status = Path(f"/proc/{pid}/status").read_text(encoding="utf-8")
    return int(status.partition("VmRSS:")[2].split()[0]) * 1024
