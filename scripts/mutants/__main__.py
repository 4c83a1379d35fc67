"""The mutation testing command: ``python -m scripts.mutants``, ``make mutants``.

The exit codes are pytest's. Surviving mutants and the time limit do not make it fail.
"""

import gc
import os
import random
import time
from collections.abc import Iterator, Sequence
from itertools import islice
from pathlib import Path
from typing import Annotated, Final

import msgspec
import pytest
import typer

from scripts.mutants import native
from scripts.mutants.forks import run_in_forks
from scripts.mutants.mistakes import Functions, Mutation, mutations_in
from scripts.mutants.reach import Coverage, Suite

#: The CPU time budget for the tests of one mutant.
TEST_BUDGET_S: Final = 60.0
_TOPOLOGY_MODULES: Final = "claim watching layout membership ring rings"
#: The files and folders in which a bug could lose documents or return wrong ones.
_MODULES: Final = (
    *("kvnode/record.py", "kvnode/codec.py", "kvnode/coordinator", "kvnode/replica"),
    *("kvnode/services", "docservice/session.py", "docservice/client"),
    *(f"kvnode/topology/{name}.py" for name in _TOPOLOGY_MODULES.split()),
)
#: All single-process tests, except those that patch the code themselves and those that are slow
#: enough to be mistaken for a hang.
_TESTS: Final = (
    *("tests/simulation", "tests/unit", "tests/http", "tests/contract"),
    *("-m", "not cluster and not long"),
    *("--ignore-glob=*/test_ablations*.py", "--ignore-glob=*/test_crash_points.py"),
)


class Run(msgspec.Struct):
    """A pytest plugin that replaces the test loop with mutation testing."""

    seed: int = 0
    count: int = 100
    #: Restricts the mutants to this folder, file or FILE:LINE.
    at: str = ""
    minutes: float = 30.0
    root: Path = Path(__file__).parents[2]
    modules: Sequence[str] = _MODULES
    tests: Sequence[str] = _TESTS

    def play(self) -> int:
        """Test the mutants, print the results, and return the exit code."""
        quiet = ("-qs", "--no-header", "--no-summary", "-p", "no:cacheprovider")
        return int(pytest.main([*quiet, *self.tests], plugins=[self]))

    def pytest_configure(self) -> None:
        """Make property tests stop at the first failing example, without shrinking it."""
        import hypothesis  # noqa: PLC0415 - pytest must import it first, to rewrite its assertions

        # On a busy machine, a failed health check would be mistaken for a killed mutant.
        phases = (hypothesis.Phase.explicit, hypothesis.Phase.generate)
        first = hypothesis.settings(phases=phases, suppress_health_check=[*hypothesis.HealthCheck])
        hypothesis.settings.register_profile("first", first)
        hypothesis.settings.load_profile("first")

    def pytest_runtestloop(self, session: pytest.Session) -> bool | None:
        """Test the mutants and print the results. If collection failed, let pytest report that."""
        if session.testsfailed:
            return None
        tried, killed, end_s = 0, 0, time.monotonic() + self.minutes * 60
        for mutation, killer in self._test_mutants(Suite(session.items), end_s):
            tried, killed = tried + 1, killed + bool(killer)
            typer.echo(f"{mutation}: {f'killed by {killer}' if killer else 'SURVIVED'}")
            if time.monotonic() > end_s:
                break
        typer.echo(f"\n{killed} of {tried} mutants were killed")
        return True

    def _test_mutants(self, suite: Suite, end_s: float) -> Iterator[tuple[Mutation, str]]:
        """Yield each mutant with the test that killed it, or "" if it survived.

        Yields nothing if the coverage is not recorded by ``end_s``, because a mutant whose tests
        are unknown would seem to survive.
        """
        functions, root = Functions(), self.root
        # Forked children share this memory. Freezing it keeps their garbage collector from scanning
        # it, which matters because simulated clusters collect often.
        gc.collect()
        gc.freeze()
        roots = [root / name for name in self.modules]
        paths = [file for top in roots for file in (top, *top.rglob("*.py"))]
        sources = {
            str(file.relative_to(root)): file.read_bytes() for file in paths if file.is_file()
        }
        coverage = Coverage(root, sources, root / "mutants" / "reach.json")
        if not coverage.record(suite, functions, end_s):
            typer.echo(
                f"The time limit (MINUTES={self.minutes:g}) expired while recording which tests "
                "cover which code. Run the command again to continue, or raise MINUTES."
            )
            return

        def attempt(mutation: Mutation) -> bytes:
            mutated_code = [*functions.changed_in(mutation.compiled(root))]
            original_code = [(function, function.__code__) for function, _ in mutated_code]
            functions.replace_code(mutated_code)
            tests = coverage.tests_of(mutation.path, mutation.right.lineno, TEST_BUDGET_S)
            for name, failure in suite.run(tests):
                if failure:
                    # A test that also fails without the mutation has not killed the mutant.
                    functions.replace_code(original_code)
                    if not any(error for _, error in suite.run([name])):
                        return f"{name}: {failure}".encode()
                    functions.replace_code(mutated_code)
            return b""

        candidates = [
            mutation
            for path, source in sorted(sources.items())
            for mutation in mutations_in(path, source, functions)
            if path.startswith(self.at) or self.at == f"{path}:{mutation.right.lineno}"
        ]
        random.Random(self.seed).shuffle(candidates)
        # Skip mutants that compile to the same code as the original.
        effective = (
            mutant for mutant in candidates if any(functions.changed_in(mutant.compiled(root)))
        )
        for mutation, result in run_in_forks(islice(effective, self.count), attempt):
            yield mutation, "a test that hangs" if result is None else result.decode()


def command(
    seed: Annotated[int, typer.Option(min=0, help="Seed for choosing the mutants.")] = 0,
    count: Annotated[int, typer.Option(min=1, help="Number of mutants.")] = 100,
    minutes: Annotated[
        float,
        typer.Option(min=0.01, help="Time limit in minutes. Tests that are running may finish."),
    ] = 30.0,
    at: Annotated[
        str,
        typer.Option(
            metavar="PATH[:LINE]",
            help=f"Mutate only this folder, file or line. To mutate the C++ core, give paths in "
            f"{native.NATIVE}, separated by commas.",
        ),
    ] = "",
) -> None:
    """Make small changes to the code, one at a time, and list those that no test detects."""
    os.chdir(Path(__file__).parents[2])
    if at.startswith(native.NATIVE):
        native.play(seed, count, at.split(","), minutes)
        return
    # Run one seed of each scenario: many scenarios kill more mutants than many seeds of one.
    os.environ.setdefault("STELE_SEEDS", "1")
    raise typer.Exit(Run(seed, count, at, minutes).play())


if __name__ == "__main__":
    typer.run(command)
