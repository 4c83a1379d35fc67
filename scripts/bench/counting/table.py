"""Sends one request at a time to three nodes, and reports how much Python each node has run."""

import asyncio
import os
import shutil
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from itertools import islice
from pathlib import Path
from platform import python_version
from random import Random
from typing import Final, NamedTuple

from scripts.bench.clusters import Stele
from scripts.bench.counting import hook
from scripts.bench.load import Load, connected
from scripts.bench.requests import DELETE_2, KEYED_2, ROWS, TAKE, Request, Row, contents
from scripts.bench.results import Line, Table, machine
from scripts.stage.cluster import wait_until

ROWS_BY_NAME: Final = {
    "calls-create": next(row for row in ROWS if row.name == "create-1"),
    "calls-keyed": KEYED_2,
    "calls-delete": DELETE_2,
    "calls-take": TAKE,
}
_SAMPLES: Final = 60
#: A request is finished once no node has run any code for this long. It exceeds all batch delays.
_QUIET_S: Final = 0.015
_QUIET_POLLS_MAX: Final = 40
#: Under load few requests are logged or traced. Few partitions keep the cached placements warm.
_CONFIG: Final = (
    "[log]\ndocuments_per_s = 0\n[trace]\nsample_ratio = 0.0\n[replication]\npartitions = 4\n"
)
_ROLES: Final = ("coordinator", "busier replica", "other replica")


class Count(NamedTuple):
    """The Python code that one node has run."""

    calls: int
    bytecodes: int


async def measure_calls(
    directory: Path, _documents: int | None, *, names: Sequence[str], versions: Mapping[str, Path]
) -> Table:
    """Count the named rows in each version. Raises ClusterError."""
    notes = list(machine(directory))
    rows = [row for name, row in ROWS_BY_NAME.items() if name in names]
    counts = {
        version: await _count_version(directory / f"cluster-{number}", source, rows)
        for number, (version, source) in enumerate(versions.items())
    }
    lines = [
        _line(f"{row.title}, {version}" if len(versions) > 1 else row.title, counts[version][row])
        for row in rows
        for version in versions
    ]
    method = (
        f"Python calls / bytecodes for one request on 3 idle nodes, in Python {python_version()}. "
        "Resuming a coroutine or a generator counts as a call. Background work only adds to a "
        f"count, so each is the minimum of {_SAMPLES} requests."
    )
    return Table("calls", lines, [method, *notes])


async def _count_version(
    directory: Path, source: Path, rows: Sequence[Row]
) -> dict[Row, list[Count]]:
    with closing(Stele(directory, source, config=_CONFIG)) as cluster:
        hooks = directory / "hooks"
        hooks.mkdir()
        shutil.copy(hook.__file__, hooks / "sitecustomize.py")
        cluster.python_path.append(hooks)
        cluster.up()
        cluster.wait_settled()
        _, nodes = cluster.serving()
        material = await cluster.load(nodes, list(contents(_SAMPLES * len(rows), Random(1))))
        pids = [cluster.running()[node] for node in cluster.nodes]
        for pid in pids:
            os.kill(pid, hook.START_SIGNAL)
        files = [hooks / str(pid) for pid in pids]
        wait_until(lambda: all(file.exists() and file.stat().st_size for file in files))
        async with connected(nodes[:1], 1) as load:
            return {
                row: await _count_requests(load, row.sent(share), files)
                for row, share in zip(rows, material.split(len(rows)), strict=True)
            }


async def _count_requests(
    load: Load, requests: Iterator[Request], files: Sequence[Path]
) -> list[Count]:
    samples = []
    before = await _read_when_quiet(files)
    for request in islice(requests, _SAMPLES):
        (await load.send(iter([request]))).require_success()
        after = await _read_when_quiet(files)
        samples.append(
            [
                Count(new.calls - old.calls, new.bytecodes - old.bytecodes)
                for old, new in zip(before, after, strict=True)
            ]
        )
        before = after
    return typical_counts(samples)


def typical_counts(samples: Sequence[Sequence[Count]]) -> list[Count]:
    """Return the minimum for each role, given each request's counts, coordinator first."""
    by_role = [(first, *sorted(replicas, reverse=True)) for first, *replicas in samples]
    return [min(counts) for counts in zip(*by_role, strict=True)]


async def _read_when_quiet(files: Sequence[Path]) -> list[Count]:
    counts: list[Count] = []
    for _ in range(_QUIET_POLLS_MAX):
        before, counts = counts, [Count(*hook.COUNTERS.unpack(file.read_bytes())) for file in files]
        if counts == before:
            break
        await asyncio.sleep(_QUIET_S)
    return counts


def _line(title: str, counts: Sequence[Count]) -> Line:
    cells = (f"{count.calls:,} / {count.bytecodes:,}" for count in counts)
    return {"request": title, **dict(zip(_ROLES, cells, strict=True))}
