"""Times every feature through every interface, with small, typical and large documents."""

import shutil
from collections.abc import Iterator
from contextlib import ExitStack
from importlib.util import find_spec
from pathlib import Path
from random import Random
from statistics import median
from typing import Final

from scripts.bench.clusters import Stele
from scripts.bench.load import high_priority, priority_note
from scripts.bench.results import Line, Table, machine
from scripts.bench.rounds import measure_idle
from scripts.bench.verbs.workers import JAVASCRIPT, Burst, Worker, stele_target
from scripts.stage.cluster import redis_config

_ROUNDS: Final = 3
#: A secret's encryption counts towards the limit, so each size leaves room for it.
_SIZES: Final = {"100 bytes": 100, "2 KB": 1900, "1 MB": 999_000}
_OPERATIONS: Final = (
    *("create", "read", "quorum read", "delete", "keyed create", "take", "put", "erase"),
    *("secret create", "secret take"),
    *("bulk create", "bulk read", "bulk quorum read", "bulk delete"),
)
_COMMAND: Final = "stele"
_METHOD: Final = (
    "Microseconds of CPU time for each document, in the client and all three nodes, minus their "
    "idle use; the median of {rounds} interleaved rounds, with one call in flight. The cluster "
    "accepts documents of 1 MB. Redis has no ids, so its creates are puts."
)


def _bursts(worker: Worker) -> Iterator[tuple[str, Burst]]:
    """Yield each row's title with its burst."""
    for label, size in _SIZES.items():
        for operation in filter(worker.operations.__contains__, _OPERATIONS):
            calls = 400 if operation.startswith("bulk") else 50
            calls = 1 if worker.name == _COMMAND else 4 if size > 100_000 else calls
            yield f"{operation}, {label}", Burst(operation, calls, size, 1)


async def measure_breadth(directory: Path, _documents: int | None) -> Table:
    """Start a cluster in an empty directory, measure it, and stop it. Raises ClusterError."""
    notes = [_METHOD.format(rounds=_ROUNDS), *machine(directory)]
    callers = {"asyncio": "asyncio_client", "blocking": "blocking_client", "HTTP": "http"}
    callers |= {"JavaScript": JAVASCRIPT} if shutil.which("node") else {}
    callers |= {"Redis": "redis"} if find_spec("redis") else {}
    config = f"[documents]\ncontent_bytes_max = 1000000\n{redis_config(3)}"
    with ExitStack() as running:
        cluster = Stele(directory / "cluster", config=config)
        running.callback(cluster.close)
        cluster.up()
        servers, nodes = cluster.serving()
        port = cluster.var.settings().redis.port(nodes[0].port)
        target = stele_target(nodes) | {"redis": f"redis://{nodes[0].host}:{port}"}
        target["directory"] = str(cluster.var.root)
        workers = [
            Worker(name, caller, target, [servers], running)
            for name, caller in (callers | {_COMMAND: "command"}).items()
        ]
        await measure_idle([[servers]])
        random = Random(1)
        with high_priority():
            for number in range(_ROUNDS + 1):
                for worker in random.sample(workers, len(workers)):
                    for _, burst in _bursts(worker):
                        await worker.measure(burst, is_warm_up=not number)
    lines: dict[str, Line] = {}
    for worker in workers:
        for title, burst in _bursts(worker):
            cpu_us = median(cost.cpu_us for cost in worker.costs[burst])
            lines.setdefault(title, {"": title})[worker.name] = round(cpu_us)
    return Table("breadth", [*lines.values()], [*notes, priority_note()])
