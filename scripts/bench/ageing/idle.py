"""Measures the CPU time and the wake-ups of three nodes that get no requests.

The clusters of all versions run at the same time, so that a change in the machine's speed affects
them equally.
"""

import asyncio
import time
from collections.abc import Mapping
from contextlib import ExitStack, closing
from operator import truediv
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple

from scripts.bench.clusters import Stele
from scripts.bench.results import Line, Table, machine
from scripts.bench.servers import Servers
from scripts.bench.versions import THIS_TREE

ROUNDS: Final = 6
#: A round includes the work that a node does every five seconds. The first one is not counted.
_ROUND_S: Final = 5.0
_CONFIG: Final = "[storage]\nballast_bytes = 0\n"


class _Used(NamedTuple):
    at_s: float
    cpu_s: float
    wake_ups: int


def _used(servers: Servers) -> _Used:
    statuses = [
        (thread / "status").read_text(encoding="utf-8")
        for pid in servers.pids
        for thread in Path(f"/proc/{pid}/task").iterdir()
    ]
    counts = (status.partition("\nvoluntary_ctxt_switches:")[2].split()[0] for status in statuses)
    return _Used(time.monotonic(), servers.cpu_s(), sum(map(int, counts)))


async def measure_idle(
    directory: Path, _documents: int | None, *, versions: Mapping[str, Path], rounds: int
) -> Table:
    """Measure an idle cluster of each version. Raises ClusterError."""
    notes, servers = list(machine(directory)), dict[str, Servers]()
    cpu_ms: dict[str, list[float]] = {name: [] for name in versions}
    wake_ups: dict[str, list[float]] = {name: [] for name in versions}
    with ExitStack() as running:
        for number, (name, source) in enumerate(versions.items()):
            cluster = Stele(directory / str(number), source, config=_CONFIG)
            running.enter_context(closing(cluster)).up()
            servers[name] = Servers(cluster.running().values())
        await asyncio.sleep(_ROUND_S)
        for _ in range(rounds):
            earlier = {name: _used(nodes) for name, nodes in servers.items()}
            await asyncio.sleep(_ROUND_S)
            for name, nodes in servers.items():
                before, after = earlier[name], _used(nodes)
                node_s = (after.at_s - before.at_s) * len(nodes.pids)
                cpu_ms[name].append(1000 * (after.cpu_s - before.cpu_s) / node_s)
                wake_ups[name].append((after.wake_ups - before.wake_ups) / node_s)
    rows: list[Line] = [
        {
            "version": name,
            "CPU ms a second": median(cpu_ms[name]),
            "wake-ups a second": median(wake_ups[name]),
            "CPU time of this tree to it": median(
                map(truediv, cpu_ms[THIS_TREE], cpu_ms[name], strict=True)
            ),
        }
        for name in versions
    ]
    method = f"For one of three nodes: the medians of {rounds} rounds of {_ROUND_S:g} s."
    return Table("idle", rows, [method, *notes])
