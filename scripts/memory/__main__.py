"""Overloads three nodes under a memory limit with documents of 1 MB, in several ways.

For ten seconds, 250 clients per node read or write slowly, pipeline, request many documents at
once, send at full speed, or take secrets, at each HTTP and Redis consistency level.

A case passes if the nodes reject large requests, no node is killed, every small request succeeds,
and each node accepts large documents within ten seconds after the load ends. The memory column is
the peak of any node: its anonymous memory plus its socket buffers. This needs root, for cgroups.
"""

import argparse
import asyncio
import signal
import sys
import time
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

import uvloop

from kvnode.capacity.limits import raise_open_file_limit
from kvnode.model.record import CONTENT_BYTES_MAX
from scripts.memory import clients
from scripts.memory.clients import BEHAVIOURS, SHARED_KEY, Client, new_keys
from scripts.memory.nodes import Nodes, limited_nodes
from scripts.stage.cluster import ClusterError

_MIB: Final = 1024 * 1024
_CONCURRENT_CONNECTS_MAX: Final = 24
_RECOVERY_S: Final = 10.0
_SAMPLE_INTERVAL_S: Final = 0.05
#: Redis clients cannot choose a level, so each pair of Redis read and write levels needs a cluster.
#: The HTTP levels are divided among the same clusters.
_HTTP_LEVELS_BY_REDIS_LEVELS: Final = {
    ("one", "quorum"): ("one", "all"),
    ("quorum", "each_quorum"): ("quorum", "each_quorum"),
}
_CONFIG: Final = f"""
[documents]
content_bytes_max = {CONTENT_BYTES_MAX}
[redis]
enabled = true
read_consistency = "{{}}"
write_consistency = "{{}}"
"""
_ROW: Final = "{:<16} {:<13} {:>8} {:>8} {:>9} {:>7} {:>8}"


async def _run_case(
    nodes: Nodes, name: str, level: str | None, label: str, arguments: argparse.Namespace
) -> bool:
    """Overload all nodes in one way, print the case's row, and return whether it passed."""
    keys, peak_bytes, rejected_before = new_keys(), 0, _rejection_count(nodes)
    # The small requests get their own event loop, because the other clients keep this one busy.
    small_clients = [Client(target, level, new_keys()) for target in nodes.targets]
    sending = clients.send_small_requests(small_clients, arguments.seconds)
    small_requests = asyncio.create_task(asyncio.to_thread(asyncio.run, sending))
    connecting = asyncio.Semaphore(_CONCURRENT_CONNECTS_MAX)
    tasks = [
        asyncio.create_task(
            clients.overload(BEHAVIOURS[name], Client(target, level, keys, connecting))
        )
        for _ in range(arguments.connections)
        for target in nodes.targets
    ]
    while not small_requests.done():
        peak_bytes = max(peak_bytes, *(cgroup.used_bytes() for cgroup in nodes.cgroups))
        await asyncio.sleep(_SAMPLE_INTERVAL_S)
    for task in tasks:
        task.cancel()
    for result in await asyncio.gather(*tasks, return_exceptions=True):
        if isinstance(result, Exception):
            raise result
    recovery_s = await _time_until_large_documents_work(nodes, level, None)
    if any(cgroup.kill_count() for cgroup in nodes.cgroups):
        raise ClusterError(f"{label}, {name}: the kernel killed a node for exceeding its limit")
    rejected = _rejection_count(nodes) - rejected_before
    outcomes, slowest_s = small_requests.result()
    succeeded = outcomes.pop("", 0)
    small = f"{succeeded}/{succeeded + outcomes.total()}"
    recovery = "never" if recovery_s is None else f"{recovery_s:.1f} s"
    memory, slowest = f"{peak_bytes // _MIB} MiB", f"{slowest_s:.1f} s"
    print(_ROW.format(label, name, memory, f"{rejected:,}", small, slowest, recovery), flush=True)
    for failure, count in outcomes.items():
        print(f"  {count} failed: {failure}")
    if not rejected:
        print("  the clients did not reach the limit; raise --connections or --seconds")
    is_recovered = recovery_s is not None and recovery_s <= _RECOVERY_S
    return rejected > 0 and succeeded > 0 and not outcomes and is_recovered


def _rejection_count(nodes: Nodes) -> int:
    return sum(target.memory_rejection_count() for target in nodes.targets)


def _ignore_connection_errors(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    """Handle the errors that uvloop reports for TLS connections that either side has aborted."""
    if "protocol" not in context and not isinstance(context.get("exception"), ConnectionError):
        loop.default_exception_handler(context)


async def _time_until_large_documents_work(
    nodes: Nodes, level: str | None, key: str | None
) -> float | None:
    """Return when every node had stored and read a large document, or None if that failed."""
    started_s, keys = time.monotonic(), new_keys()
    for target in nodes.targets:
        client = Client(target, level, keys)
        while error := await clients.store_and_read_large_document(client, key or next(keys)):
            if time.monotonic() - started_s > _RECOVERY_S:
                print(f"  a large document still failed after {_RECOVERY_S:g} s: {error}")
                return None
            await asyncio.sleep(_SAMPLE_INTERVAL_S)
    return time.monotonic() - started_s


async def _run_cases(
    nodes: Nodes, cases: list[tuple[str, str | None, str]], arguments: argparse.Namespace
) -> bool:
    asyncio.get_running_loop().set_exception_handler(_ignore_connection_errors)
    if await _time_until_large_documents_work(nodes, "all", SHARED_KEY) is None:
        raise ClusterError("the idle nodes do not accept a large document")
    return all([await _run_case(nodes, *case, arguments) for case in cases])


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m scripts.memory", description=__doc__)
    parser.add_argument("--limit-mib", type=int, default=512, help="Memory limit of each node.")
    parser.add_argument("--connections", type=int, default=250, help="Clients of each node.")
    parser.add_argument("--seconds", type=float, default=10.0, help="Duration of each case.")
    parser.add_argument("--regions", type=int, default=1, help="Regions of three nodes each.")
    parser.add_argument("--secure", action="store_true", help="Use TLS and tokens.")
    parser.add_argument("--only", default="", help="Run the cases whose row contains this text.")
    arguments, passed = parser.parse_args(), []
    raise_open_file_limit()
    # Remove the nodes and their cgroups after SIGTERM too.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    print(
        _ROW.format(
            "protocol, level",
            "clients",
            "memory",
            "rejected",
            "small",
            "slowest",
            "recovery",
        )
    )
    for (reads, writes), http_levels in _HTTP_LEVELS_BY_REDIS_LEVELS.items():
        levels = {f"HTTP {level}": level for level in http_levels}
        cases = [
            (name, level, label)
            for label, level in {**levels, f"Redis {reads}": None}.items()
            for name in clients.behaviours_at(level)
            if arguments.only in f"{label} {name}"
        ]
        if not cases:
            continue
        try:
            with (
                TemporaryDirectory(prefix="stele-memory-") as directory,
                limited_nodes(
                    Path(directory),
                    _CONFIG.format(reads, writes),
                    arguments.limit_mib * _MIB,
                    regions=arguments.regions,
                    secure=arguments.secure,
                ) as nodes,
            ):
                passed.append(uvloop.run(_run_cases(nodes, cases, arguments)))
        except ClusterError as error:
            print(error, file=sys.stderr)
            passed.append(False)
    if not passed:
        parser.error(f"no case matches --only {arguments.only!r}")
    return 0 if all(passed) else 1


if __name__ == "__main__":
    sys.exit(main())
