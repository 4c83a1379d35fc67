"""Builds mutants of the native core in a copy of the project, and runs the tests of each file.

Object files are cached, so a mutant costs one compilation, or one for each file that includes a
mutated header.
"""

import os
import random
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import islice
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

import typer

from scripts.corebuild.build import MODULE
from scripts.corebuild.commands import BuildError
from scripts.corebuild.compiler import Compiler
from scripts.corebuild.options import ROOT, Options
from scripts.corebuild.sources import find_compiler
from scripts.corebuild.toolchain import BUNDLE
from scripts.mutants.cxx import Mutant, mutants_in
from scripts.mutants.verdicts import KILLED_BY, SURVIVED, UNDECIDED, report

NATIVE: Final = "kvnode/native"
_COPIED: Final = ("cluster", "docservice", "kvnode", "scripts", "tests")
#: Tests are stopped after this multiple of their normal time, plus a minute.
_HANG_FACTOR: Final = 3
_BASELINE_MAX_S: Final = 1800.0
#: This program compares the core's classes with a model. It is not a pytest file.
_MODEL: Final = "tests/native/any_calls.py"
_ENV: Final = ("tests/native/test_env.py", "tests/contract/test_unsynced_data.py")
_DATABASE: Final = (
    *(f"tests/contract/test_{name}.py" for name in ("leveldb", "unsynced_data", "full_disk")),
    *("tests/contract/test_salvage.py", "tests/contract/test_compaction.py"),
    *("tests/native/test_reads.py", "tests/native/test_caches.py", _MODEL),
)
_RECORDS: Final = (
    *("tests/native/test_merge.py", "tests/native/test_records.py"),
    *("tests/unit/kvnode/replica/test_id_filter.py", "tests/unit/kvnode/replica/test_hashtree.py"),
    "tests/unit/kvnode/replica/test_replica_batch_merge.py",
    *("tests/native/test_caches.py", _MODEL),
)
_REQUESTS: Final = (
    *(f"tests/native/test_{name}.py" for name in ("http", "reads", "creates", "caches")),
    *("tests/http/test_request_independence.py", "tests/http/test_sessions.py", _MODEL),
)
#: The tests of each source file, by its stem. Files that are not listed handle requests.
TESTS: Final = {
    **dict.fromkeys(("env", "pace"), _ENV),
    **dict.fromkeys(("database", "readonly", "writer"), _DATABASE),
    **dict.fromkeys(("blake2b", "crc32c", "hashtree", "id_filter", "records"), _RECORDS),
    **dict.fromkeys(("bytes", "codec", "keys"), (*_RECORDS, *_REQUESTS)),
    "manifest": ("tests/contract/test_manifest.py", "tests/contract/test_unsynced_data.py"),
    "": _REQUESTS,
}


def tests_of(path: str) -> Sequence[str]:
    return TESTS.get(Path(path).stem, TESTS[""])


def shuffled_mutants(seed: int, places: Sequence[str]) -> list[Mutant]:
    """Return the mutants in some folders, files or lines, in an order that the seed determines."""
    files = sorted([*(ROOT / NATIVE).glob("*.cc"), *(ROOT / NATIVE).glob("*.h")])
    mutants = [
        mutant
        for file in files
        # A core that fails to initialise counts as missing, and its tests are skipped.
        if file.name != "core.cc"
        for mutant in mutants_in(f"{NATIVE}/{file.name}", file.read_text(encoding="utf-8"))
        if any(
            mutant.path.startswith(place) or place == f"{mutant.path}:{mutant.line}"
            for place in places
        )
    ]
    random.Random(seed).shuffle(mutants)
    return mutants


class Workspace:
    """A copy of the project, whose core is rebuilt for each mutant."""

    def __init__(self, root: Path) -> None:
        self._root, self._native = root, root / NATIVE
        for name in _COPIED:
            shutil.copytree(ROOT / name, root / name, ignore=shutil.ignore_patterns("__pycache__"))
        shutil.copy(ROOT / "pyproject.toml", root)
        options = Options.read()
        toolchain = find_compiler(options, typer.echo).toolchain
        flags = (*options.compile_flags, "-O0")
        self._compiler = Compiler(toolchain, replace(options, cache=root, compile_flags=flags))
        #: The time limit of each set of tests that is known to pass without a mutant.
        self._limits_s: dict[Sequence[str], float] = {}

    def test_mutants(self, mutants: Sequence[Mutant]) -> Iterator[tuple[Mutant, str]]:
        """Yield each mutant that compiles, with its verdict."""
        for mutant in mutants:
            tests, file = tests_of(mutant.path), self._root / mutant.path
            if tests not in self._limits_s:
                self._build()
                started_s = time.monotonic()
                if failure := self._first_failure(tests):
                    raise SystemExit(f"{failure} fails without any mutation; fix that first.")
                self._limits_s[tests] = _HANG_FACTOR * (time.monotonic() - started_s) + 60
            file.write_text(mutant.text, encoding="utf-8")
            try:
                self._build()
                failure = self._first_failure(tests)
                verdict = f"{KILLED_BY} {failure}" if failure else SURVIVED
            except subprocess.TimeoutExpired:
                verdict = UNDECIDED
            except BuildError:
                continue
            finally:
                file.write_text(mutant.source, encoding="utf-8")
            yield mutant, verdict

    def _build(self) -> None:
        if (self._native / BUNDLE).exists():
            shutil.rmtree(self._native / BUNDLE)
        objects = self._compiler.compile(list(self._native.glob("*.cc")))
        self._compiler.link(objects, self._native / MODULE)

    def _first_failure(self, tests: Sequence[str]) -> str:
        """Return the first test that fails; empty if all pass. Raises TimeoutExpired."""
        pytest = ("-m", "pytest", "-x", "-q", "-n", "0", "--tb=no", "-rfE", "-k", "not plyvel")
        limit_s = self._limits_s.get(tests, _BASELINE_MAX_S)
        files = [test for test in tests if test != _MODEL]
        code, output = self._run([*pytest, *files], self._root, limit_s)
        if code:
            failed = (line for line in output.splitlines() if line.startswith(("FAILED", "ERROR")))
            return next((line.split()[1] for line in failed), "a test that crashes")
        if _MODEL in tests and self._run([_MODEL, "1"], self._native, limit_s)[0]:
            return _MODEL
        return ""

    def _run(self, arguments: Sequence[str], path: Path, limit_s: float) -> tuple[int, str]:
        """Run Python with modules from ``path``, and return its exit code and output."""
        # Some tests compile with -Werror, and a compiler warning must not count as killing a
        # mutant.
        flags = f"{os.environ.get('CXXFLAGS', '')} -w"
        environment = os.environ | {"PYTHONPATH": str(path), "CXXFLAGS": flags}
        with subprocess.Popen(
            [sys.executable, *arguments],
            cwd=self._root,
            env=environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            text=True,
            errors="replace",
            process_group=0,
        ) as process:
            try:
                output, _ = process.communicate(timeout=limit_s)
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
        return process.returncode, output


def play(seed: int, count: int, places: Sequence[str], minutes: float) -> None:
    """Test mutants of the native core, and print the results."""
    end_s = time.monotonic() + minutes * 60
    with TemporaryDirectory(prefix="stele-mutants-") as root:
        verdicts = Workspace(Path(root)).test_mutants(shuffled_mutants(seed, places))
        report(islice(verdicts, count), end_s)
