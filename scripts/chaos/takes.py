"""Checks read-once under faults, with eight racing takes per document: ``make faults NAME=takes``.

The cluster has real nodes in two regions. No document may ever have two winners. In a healthy
cluster, and with one node down, each must have exactly one. After the last fault, all documents are
taken again, to detect a late second winner. The workload's checker judges all responses.

Exit codes: 0 if these conditions hold; 1 otherwise; 2 bad arguments; 130 interrupted.
"""

import shutil
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Annotated, Final, NamedTuple

import msgspec
import typer

from scripts.chaos.runner import RECOVERY_TIMEOUT_S
from scripts.command import run
from scripts.stage.checker import Violation
from scripts.stage.cluster import ClusterError
from scripts.stage.faults import Fault, Faults, Kind
from scripts.stage.final import Files, final_checks
from scripts.stage.load import Load, idle_load
from scripts.stage.proxied import ProxiedCluster
from scripts.stage.report import print_violations
from scripts.stage.workload.history import Operation, Result, by_document
from scripts.stage.workload.process import RaceTakes

_RACERS: Final = 8
_ERASURE_DEADLINE_S: Final = 10.0
_CONFIG: Final = f"[lifecycle]\nerasure_deadline_s = {_ERASURE_DEADLINE_S}\n"


class Phase(NamedTuple):
    """One part of the run, with its own documents and faults."""

    name: str
    #: The fraction of all documents that this phase uses.
    share: float
    #: Runs while the clients race.
    inject_faults: Callable[[], object] | None = None
    #: The races are spread over at least this time, so that they overlap the whole fault.
    lasts_s: float = 0.0
    #: A node that is down from before the first race until after the last.
    down: str | None = None


class Races:
    """Runs the phases on a cluster."""

    def __init__(self, cluster: ProxiedCluster, load: Load) -> None:
        self._cluster = cluster
        self._load = load
        self._faults = Faults(cluster)

    def phases(self) -> list[Phase]:
        kills = [(Kind.KILL, node) for node in ("a2", "b3", "a1", "b1 b2", "a3")]
        cuts = [
            (Kind.ISOLATE, "a2"),
            (Kind.HALVES, "a1 a2 b1 b2"),
            (Kind.ONE_WAY, "a3 b2"),
            (Kind.CUT_REGION, "b1 b2 b3 b4"),
        ]
        return [
            Phase("healthy", 0.2),
            Phase("one node down", 0.2, down="a2"),
            Phase("kills", 0.15, partial(self._inject, kills, 1.0), 25.0),
            Phase("partitions", 0.15, partial(self._inject, cuts, 5.0), 30.0),
            Phase("rebuilt disk", 0.15, self._rebuild, 25.0),
            Phase("layout change", 0.15, self._change_layout, 35.0),
        ]

    def run_phase(self, phase: Phase, count: int) -> list[Violation]:
        """Run a phase, and check what the workload's checker cannot know about it."""
        cluster, documents = self._cluster, self._load.fill(count)
        cluster.wait_replicated(RECOVERY_TIMEOUT_S)
        if phase.down:
            cluster.kill(phase.down)
        with ThreadPoolExecutor() as threads:
            injecting = threads.submit(phase.inject_faults or (lambda: None))
            takes = self._load.run(RaceTakes(documents, _RACERS, phase.lasts_s))
            injecting.result()
        if phase.down:
            cluster.start_in_background(phase.down)
        winners = _count_documents_by_winners(takes)
        results = Counter(take.result for take in takes)
        counts = count, winners[1], winners[0], winners[2]
        _print_row(phase.name, *counts, results[Result.NOT_APPLIED], results[Result.UNKNOWN])
        cluster.wait_settled(RECOVERY_TIMEOUT_S)
        problems = []
        if phase.inject_faults is None and winners[0]:
            problems.append(f"{winners[0]:,} documents have no winner")
        if results[Result.NOT_FOUND]:
            problems.append(f"{results[Result.NOT_FOUND]:,} takes did not find their document")
        return [Violation("races", f"{phase.name}: {problem}") for problem in problems]

    def finish(self) -> list[Violation]:
        """Take every document again after all faults have ended, and judge the whole history."""
        cluster = self._cluster
        cluster.wait_converged(RECOVERY_TIMEOUT_S)
        directories = [*map(cluster.var.node_directory, cluster.nodes)]
        return final_checks(self._load, Files(lambda: directories, _ERASURE_DEADLINE_S)).violations

    def _inject(self, faults: Sequence[tuple[Kind, str]], lasts_s: float) -> None:
        for kind, nodes in faults:
            time.sleep(2.0)
            self._faults.inject_fault(Fault(0.0, kind, tuple(nodes.split()), lasts_s))

    def _rebuild(self) -> None:
        """Rebuild a1 while a3, which has missed takes, is its only source in the region."""
        cluster = self._cluster
        cluster.kill("a3")
        time.sleep(5.0)
        cluster.kill("a2")
        cluster.start_in_background("a3")
        self._faults.inject_fault(Fault(0.0, Kind.WIPE, ("a1",), 0.0))
        time.sleep(5.0)
        cluster.start_in_background("a2")

    def _change_layout(self) -> None:
        self._cluster.stele("leave", "a4")
        self._cluster.nodes.remove("a4")


def _count_documents_by_winners(takes: Sequence[Operation]) -> Counter[int]:
    """Count the documents with no winner, with one, and with two or more."""
    return Counter(
        min(2, sum(take.result is Result.OK for take in race)) for race in by_document(takes)
    )


def _print_row(name: str, *cells: int | str) -> None:
    texts = (f"{cell:,}" if isinstance(cell, int) else cell for cell in cells)
    typer.echo(f"{name:<15}" + "".join(f"{text:>10}" for text in texts))


def _run_phases(cluster: ProxiedCluster, documents: int) -> list[Violation]:
    cluster.start_all()
    # Phases destroy a replica, so the documents must be on a majority.
    target = msgspec.structs.replace(cluster.target(), consistency="quorum")
    with idle_load(target, save_in=cluster.directory) as load:
        races, violations = Races(cluster, load), []
        typer.echo(f"{'':<25}{'documents by winners':>30}{'failed takes':>20}")
        _print_row("", "total", "one", "none", "several", "rejected", "unknown")
        for phase in races.phases():
            violations += races.run_phase(phase, round(phase.share * documents))
        return violations + races.finish()


def takes(
    documents: Annotated[int, typer.Option(min=20, help="Number of documents.")] = 10_000,
    seed: Annotated[int, typer.Option(help="Seed for the network's random choices.")] = 0,
) -> None:
    """Race eight takes for each document in a two-region cluster under faults."""
    directory = Path(tempfile.mkdtemp(prefix="stele-takes-"))
    with closing(ProxiedCluster(directory, seed, nodes=4, regions=2, config=_CONFIG)) as cluster:
        try:
            passed = print_violations(_run_phases(cluster, documents))
        except ClusterError as error:
            passed = False
            typer.echo(f"takes: {error}", err=True)
    if not passed:
        typer.echo(f"The history and the nodes' logs are in {directory}.", err=True)
        raise typer.Exit(1)
    shutil.rmtree(directory)
    typer.echo("No document had two winners.")


if __name__ == "__main__":
    run("takes", takes)
