"""Measures a backup's follower: ``python -m scripts.recovery.cost``.

updates  the CPU time and bytes of an update at two sizes, when idle, and for the node
lag      the longest lag through the clean-up of a large backup
soak     memory, layers and log lines over many updates and clean-ups

Exit codes: 0 all targets are met; 1 a target is missed, or a command failed; 130 interrupted.
"""

import asyncio
import signal
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from enum import StrEnum
from functools import partial
from pathlib import Path
from typing import Annotated, Final, NamedTuple

import typer

from cluster.backup.format.writing import UNMERGED_LAYERS_MAX
from cluster.errors import CommandError
from docservice.client.errors import SteleError
from scripts.bench.results import Line, Table, machine
from scripts.bench.rounds import ratio
from scripts.command import run
from scripts.recovery.measured import CONTENT_BYTES, RATE, MeasuredHost
from scripts.recovery.probe import CLEAN_UP_SIGNAL
from scripts.stage.cluster import ClusterError
from scripts.stage.expect import expect
from scripts.stage.report import print_raw, say

_GROWTH_MAX: Final = 1.5
_NODE_RATIO_MAX: Final = 1.3
_LAG_MAX_S: Final = 30
_INTERVAL_S: Final = 5
_HOUR_S: Final = 3_600
_SIZE_FACTOR: Final = 10
_UPDATES_PER_ROUND: Final = 2
#: One update exceeds the limit of layers, and the sample of the next one includes their merge.
_UPDATES_WITH_MERGE: Final = UNMERGED_LAYERS_MAX + 2
_LAG_POLL_S: Final = 0.2
_SOAK_INTERVAL_S: Final = 0.1
_SOAK_ROWS: Final = 6


class Part(StrEnum):
    """The measurements, which the module's docstring describes."""

    UPDATES = "updates"
    LAG = "lag"
    SOAK = "soak"


class _Result(NamedTuple):
    name: str
    value: float
    target: float


class _UpdateCost(NamedTuple):
    cpu_ms: float
    written_bytes: float
    idle_bytes: int
    idle_changed_files: int
    node_ratio: float
    line: Line


def _print_table(rows: list[Line], *notes: str) -> None:
    print_raw(f"\n{Table('follower', rows, [*notes])}\n")


def _node_ms_per_s(host: MeasuredHost, wait: Callable[[], object]) -> float:
    """Return the node's CPU time during a wait, for each second's worth of the load."""
    node = host.node_process()
    creates, cpu_s = host.load_creates, node.cpu_s()
    wait()
    expect(host.load_creates > creates, "the node serves its clients")
    return 1000 * (node.cpu_s() - cpu_s) * RATE / (host.load_creates - creates)


def _measure_size(host: MeasuredHost, documents: int, rounds: int) -> _UpdateCost:
    before, change_times = host.wait_caught_up(), host.backup_change_times()
    idle_bytes = host.wait_for_updates(_UPDATES_PER_ROUND).written_bytes - before.written_bytes
    changed_files = len(dict(change_times.items() ^ host.backup_change_times().items()))
    alone, followed = [], []
    with host.under_load():
        before, after = host.sample(), host.wait_for_updates(_UPDATES_WITH_MERGE)
        for _ in range(rounds):
            host.signal_follower(signal.SIGSTOP)
            alone.append(_node_ms_per_s(host, lambda: time.sleep(_UPDATES_PER_ROUND * _INTERVAL_S)))
            host.signal_follower(signal.SIGCONT)
            # This update has the changes of the pause, so it is not counted.
            host.wait_for_updates(1)
            followed.append(_node_ms_per_s(host, lambda: host.wait_for_updates(_UPDATES_PER_ROUND)))
    updates = after.updates - before.updates
    cpu_ms = 1000 * (after.cpu_s - before.cpu_s) / updates
    size_bytes = (after.written_bytes - before.written_bytes) / updates
    node_ratio = ratio(followed, alone)
    line: Line = {
        "documents": documents,
        "update, CPU ms": cpu_ms,
        "update, kB": size_bytes / 1000,
        "node, CPU ms/s": sum(alone) / rounds,
        "if followed": f"x {node_ratio}",
    }
    return _UpdateCost(cpu_ms, size_bytes, idle_bytes, changed_files, node_ratio.value, line)


def _measure_updates(root: Path, documents: int, rounds: int) -> Iterator[_Result]:
    sizes = documents // _SIZE_FACTOR, documents
    # On average, the current bucket has the tombstones of half an hour's logins.
    tombstones = min(RATE * _HOUR_S // 2, documents)

    def prepare(host: MeasuredHost, size: int) -> None:
        host.start_with(size)
        host.add_tombstones(tombstones)
        host.follow(_INTERVAL_S)
        asyncio.run(host.node_process().settle())

    # The hosts are closed first, which ends the threads after an interrupt.
    with (
        ThreadPoolExecutor() as threads,
        closing(MeasuredHost(root / "small")) as first,
        closing(MeasuredHost(root / "large")) as second,
    ):
        list(threads.map(prepare, (first, second), sizes))
        say(f"backed up {sizes[0]:,} and {sizes[1]:,} documents")
        small, large = threads.map(partial(_measure_size, rounds=rounds), (first, second), sizes)
    _print_table(
        [small.line, large.line],
        f"Both nodes ran at the same time, and started with {tombstones:,} recent tombstones.",
        f"An update's cost is the mean of {_UPDATES_WITH_MERGE}, with the merge of their layers.",
        f"The node's is from {rounds} rounds of {_UPDATES_PER_ROUND} updates and an equal pause.",
    )
    name = f"an update at {sizes[1]:,} documents to {sizes[0]:,}"
    yield _Result(f"{name}, CPU time", large.cpu_ms / small.cpu_ms, _GROWTH_MAX)
    yield _Result(f"{name}, bytes", large.written_bytes / small.written_bytes, _GROWTH_MAX)
    yield _Result("bytes that idle updates write", small.idle_bytes + large.idle_bytes, 0)
    changed_files = small.idle_changed_files + large.idle_changed_files
    yield _Result("files that idle updates change", changed_files, 0)
    node_ratio = max(small.node_ratio, large.node_ratio)
    yield _Result("the node's CPU time, with a follower to without", node_ratio, _NODE_RATIO_MAX)


def _measure_lag(root: Path, records: int) -> Iterator[_Result]:
    erasures = min(_HOUR_S, records // (4 * RATE))
    with closing(MeasuredHost(root / "lag")) as host:
        host.start_with(records - 2 * RATE * erasures)
        say("filled the node")
        host.follow(_INTERVAL_S)
        say(f"the first copy has {host.sample().records:,} records")
        host.add_documents(RATE * erasures)
        host.add_tombstones(RATE * erasures)
        host.erase_documents(erasures)
        host.wait_caught_up()
        with host.under_load():
            before, lags_s = host.wait_for_updates(1), []
            samples = []
            say("starting a clean-up")
            started_s, creates = time.monotonic(), host.load_creates
            host.signal_follower(CLEAN_UP_SIGNAL)
            # The sample that counts a clean-up is that of the update after it.
            while (after := host.sample()).clean_ups == before.clean_ups:
                lags_s.append(host.followed_backup("a1")["lag_s"])
                samples.append(after)
                expect(time.monotonic() < started_s + _HOUR_S, "a clean-up ends within its hour")
                time.sleep(_LAG_POLL_S)
            seconds, creates = time.monotonic() - started_s, host.load_creates - creates
        samples.append(after)
        removed = after.removed_documents - before.removed_documents
        expect(removed >= erasures // 2, f"the clean-up removes more documents than {removed}")
        line: Line = {
            "clean-up, s": seconds,
            "CPU s": after.cpu_s - before.cpu_s,
            "written, MB": (after.written_bytes - before.written_bytes) / 1e6,
            "removed": removed,
            "updates": after.updates - before.updates,
            "peak RSS, MB": host.follower_memory_mb("VmHWM"),
        }
    _print_table(
        [line],
        f"The changes of {erasures:,} s were sent in bulk. A signal then made the clean-up due.",
        f"Meanwhile, the load reached {creates / seconds:.1f} creates a second.",
        f"The longest update took {max(sample.update_s for sample in samples):.1f} s, and the "
        f"clean-up delayed one by up to {max(sample.clean_up_s for sample in samples):.1f} s.",
    )
    yield _Result(f"longest lag at {before.records:,} records, s", max(lags_s), _LAG_MAX_S)


def _soak(root: Path, documents: int, updates: int) -> None:
    rows: list[Line] = []
    with closing(MeasuredHost(root / "soak")) as host:
        host.start_with(documents)
        host.follow(_SOAK_INTERVAL_S)
        with host.under_load():
            for number in range(1, _SOAK_ROWS + 1):
                lines, layers, before = host.count_log_lines(), 0, host.sample()
                host.signal_follower(CLEAN_UP_SIGNAL)
                wanted, sample = updates * number // _SOAK_ROWS, before
                deadline_s = time.monotonic() + _HOUR_S
                while sample.clean_ups == before.clean_ups or sample.updates < wanted:
                    expect(time.monotonic() < deadline_s, "a row takes less than an hour")
                    sample = host.wait_for_updates(1)
                    layers = max(layers, sample.layers)
                row: Line = {"updates": sample.updates, "RSS, MB": host.follower_memory_mb("VmRSS")}
                row["layers"] = layers
                for name, total in host.count_log_lines().items():
                    row[name] = total - lines[name]
                rows.append(row)
    _print_table(
        rows,
        f"{documents:,} documents, an interval of {_SOAK_INTERVAL_S} s, and one clean-up per row.",
        "A row has the most layers and the new log lines since the row before it.",
        "Clients' requests are left out. The access log has a line for each copied document.",
    )


def cost(
    only: Annotated[list[Part] | None, typer.Option(help="Run only these parts.")] = None,
    documents: Annotated[
        int, typer.Option(min=1_000, help="The larger size of `updates`; `soak` has a tenth.")
    ] = 200_000,
    rounds: Annotated[int, typer.Option(min=2, help="Rounds of `updates`, of 20 s each.")] = 4,
    records: Annotated[int, typer.Option(min=1_000, help="The size of `lag`.")] = 2_000_000,
    updates: Annotated[int, typer.Option(min=_SOAK_ROWS, help="The length of `soak`.")] = 360,
) -> None:
    """Measure what following a temporary node costs, and compare that with the targets."""
    parts, results = only or [*Part], list[_Result]()
    with tempfile.TemporaryDirectory(prefix="stele-follower-") as name:
        root = Path(name)
        notes = [*machine(root)]
        try:
            if Part.UPDATES in parts:
                results += _measure_updates(root, documents, rounds)
            if Part.LAG in parts:
                results += _measure_lag(root, records)
            if Part.SOAK in parts:
                _soak(root, documents // _SIZE_FACTOR, updates)
        except (ClusterError, CommandError, SteleError, OSError) as error:
            typer.echo(f"follow-cost: {error}", err=True)
            raise typer.Exit(1) from error
    if results:
        _print_table(
            [{"": name, "measured": value, "target": target} for name, value, target in results],
            f"One secure node, an access log, encryption, and documents of {CONTENT_BYTES} bytes.",
            f"Each second has {RATE} creates, {RATE} logins and one erasing delete.",
            *notes,
        )
    if missed := [result.name for result in results if result.value > result.target]:
        print_raw("\n".join(f"MISSED: {name}" for name in missed))
        raise typer.Exit(1)


def main() -> None:
    run("follow-cost", cost)


if __name__ == "__main__":
    main()
