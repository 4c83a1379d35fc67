"""Runs a sequence of steps under load, and reports what the clients observed during each.

The clients are those of ``load.py``. They run in separate processes: on this machine, on test
hosts, or in containers.
"""

import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, TypeVar

import msgspec
from rich.console import Console

from cluster.commands.tables import AutoFitTable
from scripts.stage import load as program
from scripts.stage.cluster import ClusterError
from scripts.stage.load import STOP, Tally, Verification

_STARTED_S: Final = time.monotonic()
#: Without -P, the modules beside load.py would shadow installed packages.
LOAD_COMMAND: Final = (sys.executable, "-P", program.__file__)
_FAILURES_SHOWN_MAX: Final = 20
#: A step's effects on clients may appear up to this long after it ends.
_AFTERMATH_S: Final = 3.0
_Message = TypeVar("_Message", Tally, Verification)


def say(text: str) -> None:
    """Print a progress message, with the seconds since the program started."""
    print_raw(f"{time.monotonic() - _STARTED_S:6.1f} s  {text}")


def print_raw(text: str) -> None:
    """Print text without wrapping or markup, so that commands can be copied."""
    Console(highlight=False).print(text, markup=False, soft_wrap=True)


class Load:
    """A handle for a load generator that runs in another process."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self._process = process

    def take(self, command_line: str = "") -> Tally:
        """Return the counters since the previous call. Passing STOP also ends the load."""
        assert self._process.stdin is not None
        # If the process has exited, the read below reports that.
        with suppress(BrokenPipeError):
            self._process.stdin.write(f"{command_line}\n")
            self._process.stdin.flush()
        return self._read(Tally)

    def end(self) -> Verification:
        """Make the clients read all documents back, and return the result."""
        assert self._process.stdin is not None
        self._process.stdin.close()
        return self._read(Verification)

    def _read(self, kind: type[_Message]) -> _Message:
        assert self._process.stdout is not None
        line = self._process.stdout.readline()
        if not line:
            raise ClusterError("the load generator exited unexpectedly; see its output above.")
        return msgspec.json.decode(line, type=kind)


@contextmanager
def running_load(
    command: Sequence[str], cwd: Path | None = None, env: Mapping[str, str] | None = None
) -> Iterator[Load]:
    """Run a load generator for the duration of a ``with`` block."""
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, cwd=cwd, env=env
    ) as process:
        try:
            yield Load(process)
        finally:
            process.kill()


class LoadMonitor:
    """Runs steps under load, and records each step's duration and its effect on clients.

    Args:
        loads: The load generators, by name.
        status_text: Returns extra status text. If given, a status line is printed every second.
    """

    def __init__(
        self, loads: Mapping[str, Load], status_text: Callable[[], str] | None = None
    ) -> None:
        self._loads = loads
        self._status_text = status_text
        numbers = ("seconds", "requests", "failed", "slowest", "stale reads")
        self._table = AutoFitTable(("while", *numbers), numbers=numbers)
        #: The count of failed requests, by step and error message.
        self.failures: Counter[str] = Counter()
        #: The consistency violations. They are errors even during a fault.
        self.violations: list[str] = []

    def run_step(self, step: str, action: Callable[[], object]) -> None:
        """Run one step, and record the clients' counters during it."""
        started_s, total, finished = time.monotonic(), Tally(), threading.Event()
        reporter = threading.Thread(target=self._report_every_second, args=(step, total, finished))
        reporter.start()
        try:
            action()
            duration_s = time.monotonic() - started_s
            time.sleep(_AFTERMATH_S)
        finally:
            finished.set()
            reporter.join()
        self._collect(step, total)
        failed = sum(total.failed.values())
        self._table.add_row(
            step,
            f"{duration_s:.0f}",
            f"{total.requests:,}",
            str(failed),
            f"{total.slowest_s:.1f} s",
            f"{total.stale:,}" if total.stale else "",
        )
        say(f"{step}: {total.requests:,} requests, {failed} failed")

    def _report_every_second(self, step: str, total: Tally, finished: threading.Event) -> None:
        while self._status_text is not None and not finished.wait(1.0):
            tally = self._collect(step, total)
            say(
                f"{tally.requests:4} requests {sum(tally.failed.values()):2} failed "
                f"{tally.slowest_s * 1000:5.0f} ms {tally.stale:3} stale  {self._status_text()}"
            )

    def _collect(self, step: str, total: Tally, command_line: str = "") -> Tally:
        """Collect the clients' latest counters, add them to ``total``, and return them."""
        latest = Tally()
        for name, load in self._loads.items():
            tally = load.take(command_line)
            latest.add(tally)
            for error, count in tally.failed.items():
                self.failures[f"{step}, {name}: {error}"] += count
            if tally.broken:
                self.violations.append(
                    f"{step}, {name}: {tally.broken} reads violated their session"
                )
        total.add(latest)
        return latest

    def end(self, settle: Callable[[], object] = lambda: None) -> bool:
        """Verify all documents, and print the report. Returns True if there was no violation.

        Args:
            settle: Waits until the clients' writes have reached all replicas.
        """
        self._collect("the last requests", Tally(), STOP)
        settle()
        for name, load in self._loads.items():
            found = load.end()
            say(f"{found.documents:,} documents read back, {found.wrong} wrong")
            if found.wrong:
                self.violations.append(
                    f"{name}: {found.wrong} documents differ from what was acknowledged"
                )
        Console().print(self._table)
        for failure, count in self.failures.most_common(_FAILURES_SHOWN_MAX):
            print_raw(f"{count} x {failure}")
        for violation in self.violations:
            print_raw(f"WRONG: {violation}")
        return not self.violations
