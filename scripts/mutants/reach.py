"""Per-test coverage: records which tests run which block of code.

A block is a part of a function without a branch. During recording, each block starts with a
statement that sets a flag in a byte array, which costs almost nothing. A test file is recorded
again when it changes. When the code under test changes, the slightly outdated record is kept,
because recording is expensive.
"""

import ast
import builtins
import signal
import time
from bisect import bisect_right
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from hashlib import sha256
from itertools import takewhile
from pathlib import Path
from typing import Final

import msgspec
import pytest
import typer

from scripts.mutants.forks import run_in_forks
from scripts.mutants.mistakes import Function, Functions, functions_of

#: The name of the flag array in ``builtins``, where all modules can see it.
_REACHED: Final = "__reached__"
#: A test is considered to loop forever after this multiple of its usual CPU time, plus a margin.
_HANG_FACTOR: Final = 3
_HANG_MARGIN_S: Final = 10.0
#: The CPU time that is assumed for a test that has not been recorded.
_UNKNOWN_CPU_S: Final = 20.0


class Suite:
    """The collected tests, which can be run individually by name."""

    def __init__(self, items: Iterable[pytest.Item]) -> None:
        self._items = {item.nodeid: item for item in items}
        self._failure = ""
        self.by_file: dict[str, list[str]] = {}
        for name in self._items:
            self.by_file.setdefault(name.partition("::")[0], []).append(name)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed and not self._failure:
            self._failure = str(report.longrepr).rpartition("\n")[2] or str(report.when)

    def run(self, name: str, usual_cpu_s: float = _UNKNOWN_CPU_S) -> str:
        """Run a test, and return its failure message, or "".

        Call this only in a forked child, because a timer kills the process if the test hangs.
        """
        limit_s = _HANG_FACTOR * usual_cpu_s + _HANG_MARGIN_S
        signal.setitimer(signal.ITIMER_PROF, limit_s)
        # The wall-clock limit is much higher, because the machine may be busy.
        signal.setitimer(signal.ITIMER_REAL, 20 * limit_s)
        self._failure, item = "", self._items[name]
        item.config.pluginmanager.register(self)
        item.config.hook.pytest_runtest_protocol(item=item, nextitem=None)
        item.config.pluginmanager.unregister(self)
        return self._failure


#: A test's CPU seconds, and the numbers of the blocks that it covers. A failing test covers none,
#: so it is never chosen.
_Test = tuple[float, list[int]]
#: The block names by number, and the digest and tests of each test file.
_Record = tuple[list[str], dict[str, tuple[str, dict[str, _Test]]]]


class Coverage:
    """The per-test coverage of some modules, cached in ``cache_file``."""

    def __init__(self, root: Path, sources: Mapping[str, bytes], cache_file: Path) -> None:
        self._root, self._cache_file = root, cache_file
        text = cache_file.read_bytes() if cache_file.exists() else b"[[], {}]"
        self._blocks, self._known = msgspec.json.decode(text, type=_Record)
        #: By path, the line where each block begins, and the block's number.
        self._lines: dict[str, list[tuple[int, int]]] = {}
        numbers = {name: number for number, name in enumerate(self._blocks)}
        self._instrumented = [
            self._instrument(path, text, numbers) for path, text in sources.items()
        ]
        self._blocks = [*numbers]

    def _instrument(self, path: str, source: bytes, numbers: dict[str, int]) -> ast.Module:
        tree, lines = ast.parse(source), self._lines.setdefault(path, [])
        for name, function in functions_of(tree):
            for count, (block, statement) in enumerate([*_block_starts(function)]):
                number = numbers.setdefault(f"{path}:{name}:{count}", len(numbers))
                (mark,) = ast.parse(f"{_REACHED}[{number}] = 1").body
                for node in ast.walk(mark):
                    ast.copy_location(node, statement)
                block.insert(block.index(statement), mark)
                lines.append((statement.lineno, number))
        lines.sort()
        return tree

    def record(self, suite: Suite, functions: Functions, end_s: float) -> bool:
        """Record the coverage of all new or changed test files, and print the progress.

        No further file is started after ``end_s`` on the monotonic clock. Returns False if that
        left files unrecorded. The next run continues with them.
        """
        instrumented = [
            pair
            for path, tree in zip(self._lines, self._instrumented, strict=True)
            for pair in functions.changed_in(compile(tree, str(self._root / path), "exec"))
        ]
        files = suite.by_file
        # Drop the files that were deleted or are not part of this run.
        known = self._known = {path: entry for path, entry in self._known.items() if path in files}
        digests = {path: sha256((self._root / path).read_bytes()).hexdigest() for path in files}
        missing = [path for path in files if known.get(path, ("",))[0] != digests[path]]

        def run(path: str) -> bytes:
            functions.replace_code(instrumented)
            reached = bytearray(len(self._blocks))
            setattr(builtins, _REACHED, reached)
            tests, started_s = dict[str, _Test](), time.process_time()
            for name in files[path]:
                failure = suite.run(name)
                covered = (
                    [] if failure else [number for number, is_set in enumerate(reached) if is_set]
                )
                tests[name] = round(time.process_time() - started_s, 4), covered
                reached[:] = bytes(len(reached))
                started_s = time.process_time()
            return msgspec.json.encode((digests[path], tests))

        left = len(missing)
        in_time = takewhile(lambda _: time.monotonic() < end_s, missing)
        for path, result in run_in_forks(in_time, run):
            left -= 1
            # There is no result if a test hangs. The next run tries again.
            if result is not None:
                known[path] = msgspec.json.decode(result, type=tuple[str, dict[str, _Test]])
                self._cache_file.parent.mkdir(exist_ok=True)
                self._cache_file.write_bytes(msgspec.json.encode((self._blocks, known)))
            typer.echo(f"recording coverage: {left} test files are left", err=True)
        return not left

    def tests_of(self, path: str, line: int, within_s: float) -> dict[str, float]:
        """Return the tests that cover a line with their CPU seconds, up to ``within_s`` in total.

        Fast tests that reach the module's rarely covered blocks come first, because they were
        probably written for it. If no test covers the line's block, the record may be outdated, so
        a tenth of the time goes to the tests that cover any part of the module.
        """
        lines = self._lines[path]
        _, block = lines[max(0, bisect_right(lines, (line, len(self._blocks))) - 1)]
        module = {number for _, number in lines}
        tests = [
            (name, cpu_s, covered)
            for _, file_tests in self._known.values()
            for name, (cpu_s, blocks) in file_tests.items()
            if (covered := module.intersection(blocks))
        ]
        test_counts = Counter(number for *_, covered in tests for number in covered)
        tests.sort(key=lambda test: test[1] / sum(1 / test_counts[number] for number in test[2]))
        for wanted, share in (({block}, 1), (module, 0.1)):
            chosen, left_s = {}, share * within_s
            for name, cpu_s, covered in tests:
                if cpu_s <= left_s and not wanted.isdisjoint(covered):
                    left_s -= cpu_s
                    chosen[name] = cpu_s
            if chosen:
                break
        return chosen


def _block_starts(function: Function) -> Iterator[tuple[list[ast.stmt], ast.stmt]]:
    """Yield the first statement of each block, with the statement list that contains it."""
    for node in ast.walk(function):
        for name in ("body", "orelse", "finalbody"):
            block = getattr(node, name, None)
            for index, statement in enumerate(block if isinstance(block, list) else ()):
                # A statement after a branch starts a new block, because it may not be reached.
                if block and (index == 0 or hasattr(block[index - 1], "body")):
                    yield block, statement
