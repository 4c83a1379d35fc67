"""Runs a sequence of steps under load, and reports what the clients observed during each."""

import threading
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from rich.console import Console

from cluster.commands.tables import AutoFitTable
from scripts.stage import checker
from scripts.stage.checker import Violation
from scripts.stage.load import Load
from scripts.stage.report import print_kinds, print_raw, print_violations
from scripts.stage.search import find_in_database
from scripts.stage.workload.history import FAILED, MARK_PATTERN, Operation, documents_of
from scripts.stage.workload.kinds import KINDS
from scripts.stage.workload.process import Command, Poll, Probe, ReadBack, Stop

__all__ = ["Files", "LoadMonitor", "print_raw", "say"]

_STARTED_S: Final = time.monotonic()
_FAILURES_SHOWN_MAX: Final = 20
#: A step's effects on clients may appear up to this long after it ends.
_AFTERMATH_S: Final = 3.0
#: Extra time for erasure, because a busy machine may miss a deadline of a few seconds.
_ERASURE_GRACE_S: Final = 60.0
_SEARCH_INTERVAL_S: Final = 1.0
_RETRIED_KINDS: Final = frozenset(kind.name for kind in KINDS if kind.is_retried)


def say(text: str) -> None:
    """Print a progress message, with the seconds since the program started."""
    print_raw(f"{time.monotonic() - _STARTED_S:6.1f} s  {text}")


class Files(NamedTuple):
    """The nodes' files, if they can be searched for erased content."""

    #: Returns the nodes' data directories.
    directories: Callable[[], Sequence[Path]]
    #: The cluster's ``lifecycle.erasure_deadline_s``.
    deadline_s: float
    #: Returns the number of orphaned copies in a directory's quarantine, which are never erased.
    quarantined: Callable[[Path], int] = lambda _: 0


class Tally(NamedTuple):
    """A summary of the requests that the Python client retries, which should survive a fault."""

    requests: int
    #: The count of each error message. "Not found" and "deleted" are results, not errors.
    failed: Counter[str]
    slowest_s: float
    stale: int

    @classmethod
    def of(cls, operations: Sequence[Operation]) -> "Tally":
        retried = [operation for operation in operations if operation.kind in _RETRIED_KINDS]
        return cls(
            len(retried),
            Counter(operation.detail for operation in retried if operation.result in FAILED),
            max((operation.ended_s - operation.started_s for operation in retried), default=0.0),
            sum(operation.is_stale for operation in retried),
        )


class LoadMonitor:
    """Runs steps under load, and records each step's duration and its effect on clients.

    Args:
        loads: The running workloads, by name.
        status_text: Returns extra status text. If given, a status line is printed every second.
    """

    def __init__(
        self, loads: Mapping[str, Load], status_text: Callable[[], str] | None = None
    ) -> None:
        self._loads = loads
        self._status_text = status_text
        numbers = ("seconds", "requests", "failed", "slowest", "stale reads")
        self._table = AutoFitTable(("while", *numbers), numbers=numbers)
        #: The count of requests that failed despite the client's retries, by step and message.
        self.failures: Counter[str] = Counter()
        #: The violations that ``end`` has found, including those of known defects.
        self.violations: list[Violation] = []

    def run_step(self, step: str, action: Callable[[], object]) -> None:
        """Run one step, and record the clients' requests during it."""
        started_s, operations, finished = time.monotonic(), list[Operation](), threading.Event()
        reporter = threading.Thread(
            target=self._report_every_second, args=(step, operations, finished)
        )
        reporter.start()
        try:
            action()
            duration_s = time.monotonic() - started_s
            time.sleep(_AFTERMATH_S)
        finally:
            finished.set()
            reporter.join()
        total = Tally.of(operations + self._collect(step, Poll()))
        self._table.add_row(
            step,
            f"{duration_s:.0f}",
            f"{total.requests:,}",
            str(total.failed.total()),
            f"{total.slowest_s:.1f} s",
            f"{total.stale:,}" if total.stale else "",
        )
        say(f"{step}: {total.requests:,} requests, {total.failed.total()} failed")

    def _report_every_second(
        self, step: str, operations: list[Operation], finished: threading.Event
    ) -> None:
        while self._status_text is not None and not finished.wait(1.0):
            operations += (latest := self._collect(step, Poll()))
            tally = Tally.of(latest)
            say(
                f"{tally.requests:4} requests {tally.failed.total():2} failed "
                f"{tally.slowest_s * 1000:5.0f} ms {tally.stale:3} stale  {self._status_text()}"
            )

    def _collect(self, step: str, command: Command) -> list[Operation]:
        """Send a command to each workload, count the failures, and return the new operations."""
        operations = []
        for name, load in self._loads.items():
            operations += (latest := load.run(command))
            for error, count in Tally.of(latest).failed.items():
                self.failures[f"{step}, {name}: {error}"] += count
        return operations

    def end(self, settle: Callable[[], object] = lambda: None, files: Files | None = None) -> bool:
        """Run the final checks and print the report. All faults must have ended.

        Returns True if there was no violation, except those of known defects.

        Args:
            settle: Waits until the clients' writes have reached all replicas.
        """
        self._collect("the last requests", Stop())
        settle()
        for load in self._loads.values():
            self.violations += checker.check_coverage(load.history, load.target)
            self.violations += final_checks(load, files)
        for name, load in self._loads.items():
            if len(self._loads) > 1:
                print_raw(f"{name}:")
            print_kinds(load.history, load.target)
        Console().print(self._table)
        for failure, count in self.failures.most_common(_FAILURES_SHOWN_MAX):
            print_raw(f"{count} x {failure}")
        if files is None:
            print_raw("NOT CHECKED: erasure, because the nodes' files were not searched")
        return print_violations(self.violations)


def final_checks(load: Load, files: Files | None) -> list[Violation]:
    """Read back and probe every document of a stopped workload, and judge its history."""
    documents = documents_of(load.history)
    reads = load.run(ReadBack(documents))
    violations = checker.check_search(reads, _marks_in(*files.directories())) if files else []
    load.run(Probe(documents))
    violations += checker.check(load.history, load.target)
    say(f"{len(documents):,} documents read back, {len(load.history):,} operations checked")
    return violations + (_wait_for_erasure(load, files) if files else [])


def _wait_for_erasure(load: Load, files: Files) -> list[Violation]:
    erased, started_s = checker.erased_marks(load.history, load.target), time.monotonic()
    while True:
        waited_s, directories = time.monotonic() - started_s, files.directories()
        violations = [
            violation
            for node in directories
            for violation in checker.check_erasure(
                erased, str(node), _marks_in(node), files.quarantined(node)
            )
        ]
        if not violations or waited_s > files.deadline_s + _ERASURE_GRACE_S:
            break
        time.sleep(_SEARCH_INTERVAL_S)
    say(
        f"{len(erased):,} erased documents are {'still in' if violations else 'gone from'} "
        f"the files of {len(directories)} nodes after {waited_s:.0f} s"
    )
    return violations


def _marks_in(*directories: Path) -> set[str]:
    return {mark.decode() for path in directories for mark in find_in_database(path, MARK_PATTERN)}
