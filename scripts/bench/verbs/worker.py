"""Runs the bursts of one client: ``python worker.py CALLER``.

The first line of input is the target. Each further line is a burst, and gets one line of output.
This file is run by its path, so that PYTHONPATH can select the client of another version.
"""

import asyncio
import json
import sys
import time
from collections.abc import Callable, Sequence
from importlib import import_module
from inspect import isawaitable
from random import randbytes
from resource import RUSAGE_CHILDREN, getrusage
from typing import Any

import uvloop


def _cpu_s() -> float:
    children = getrusage(RUSAGE_CHILDREN)
    return time.process_time() + children.ru_utime + children.ru_stime


async def _call_for_each(call: Callable[[Any], Any], items: Sequence[Any], tasks: int) -> list[Any]:
    results, numbered = [None] * len(items), enumerate(items)

    async def work() -> None:
        for number, item in numbered:
            result = call(item)
            results[number] = await result if isawaitable(result) else result

    await asyncio.gather(*(work() for _ in range(tasks)))
    return results


async def main() -> None:
    connect = getattr(import_module("callers"), sys.argv[1])
    calls = await connect(json.loads(sys.stdin.readline()))
    print(json.dumps([*calls]), flush=True)
    names: list[Any] = []
    # The event loop must run between bursts, or a client's heartbeats time out.
    while line := await asyncio.to_thread(sys.stdin.readline):
        burst = json.loads(line)
        operation, items = burst["operation"], names
        if creates := operation.endswith(("create", "put")):
            items = [randbytes(burst["size"] // 2).hex() for _ in range(burst["count"])]
        is_bulk, started = operation.startswith("bulk"), (_cpu_s(), time.perf_counter())
        results = await _call_for_each(
            calls[operation], [items] if is_bulk else items, burst["in_flight"]
        )
        print(json.dumps([_cpu_s() - started[0], time.perf_counter() - started[1]]), flush=True)
        if creates:
            names = results[0] if is_bulk else results


if __name__ == "__main__":
    uvloop.run(main())
