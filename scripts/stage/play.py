"""Runs a sequence of steps under load, and reports what the clients observed during each."""

import threading
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Final, NamedTuple

from rich.console import Console

from cluster.commands.tables import AutoFitTable
from scripts.stage import checker
from scripts.stage.checker import Judgement, Violation
from scripts.stage.final import Files, final_checks
from scripts.stage.load import Load
from scripts.stage.report import print_kinds, print_raw, print_violations, say
from scripts.stage.workload.history import FAILED, Operation
from scripts.stage.workload.kinds import KINDS
from scripts.stage.workload.process import Command, Poll, Stop

_FAILURES_SHOWN_MAX: Final = 20
#: A step's effects on clients may appear up to this long after it ends.
_AFTERMATH_S: Final = 3.0
_RETRIED_KINDS: Final = frozenset(kind.name for kind in KINDS if kind.is_retried)


class Tally(NamedTuple):
    """A summary of the requests that the Python client retries, which should survive a fault."""

    requests: int
    #: The count of each error message. "Not found" and "deleted" are results, not errors.
    failed: Counter[str]
    slowest_s: float
    stale: int

    @classmethod
    def of(cls, operations: Sequence[Operation]) -> Tally:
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
        self._counted = {name: len(load.history) for name, load in loads.items()}
        self._status_text = status_text
        numbers = ("seconds", "requests", "failed", "slowest", "stale reads")
        self._table = AutoFitTable(("while", *numbers), numbers=numbers)
        #: The count of requests that failed despite the client's retries, by step and message.
        self.failures: Counter[str] = Counter()
        #: For each workload, the result of the final checks. ``end`` fills it.
        self.judgements: dict[str, Judgement] = {}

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
            stale = f"{tally.stale} stale  " if tally.stale else ""
            say(
                f"{tally.requests:4} requests, {tally.failed.total():2} failed, "
                f"slowest {tally.slowest_s * 1000:4.0f} ms  {stale}{self._status_text()}".rstrip()
            )

    def _collect(self, step: str, command: Command) -> list[Operation]:
        """Send a command to each workload, count the failures, and return the new operations."""
        operations = []
        for name, load in self._loads.items():
            load.run(command)
            # A step may have run commands too, which also add to the history.
            operations += (latest := load.history[self._counted[name] :])
            self._counted[name] += len(latest)
            for error, count in Tally.of(latest).failed.items():
                self.failures[f"{step}, {name}: {error}"] += count
        return operations

    def end(self, settle: Callable[[], object] = lambda: None, files: Files | None = None) -> bool:
        """Run the final checks and print the report. All faults must have ended.

        Returns True if there was no violation.

        Args:
            settle: Waits until the clients' writes have reached all replicas.
        """
        self._collect("the last requests", Stop())
        settle()
        violations: list[Violation] = []
        for name, load in self._loads.items():
            violations += checker.check_coverage(load.history, load.target)
            self.judgements[name] = final_checks(load, files)
            violations += self.judgements[name].violations
        for name, load in self._loads.items():
            if len(self._loads) > 1:
                print_raw(f"{name}:")
            print_kinds(load.history, load.target)
        Console().print(self._table)
        for failure, count in self.failures.most_common(_FAILURES_SHOWN_MAX):
            print_raw(f"{count} x {failure}")
        return print_violations(violations)
