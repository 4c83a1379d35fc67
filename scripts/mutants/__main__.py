"""The mutation testing command: ``python -m scripts.mutants``, ``make faults NAME=mutants``.

The exit codes are pytest's. Surviving mutants and the time limit do not make it fail.
"""

import gc
import os
import time
from collections.abc import Iterator, Mapping, Sequence
from itertools import islice
from math import inf
from pathlib import Path
from typing import Annotated, Final

import msgspec
import pytest
import typer

from scripts.mutants import native, selection
from scripts.mutants.forks import run_in_forks
from scripts.mutants.mistakes import Functions, Mutation, mutations_in
from scripts.mutants.reach import Coverage, Suite
from scripts.mutants.verdicts import KILLED_BY, SURVIVED, UNDECIDED, report, with_known_reason

#: The default CPU time budget for the tests of one mutant.
TEST_BUDGET_S: Final = 60.0


class Run(msgspec.Struct):
    """A pytest plugin that replaces the test loop with mutation testing."""

    seed: int = 0
    count: int = 100
    #: Restricts the mutants to this folder, file or FILE:LINE.
    at: str = ""
    minutes: float = 30.0
    budget_s: float = TEST_BUDGET_S
    #: Restricts the mutants to those with these ids.
    only: Sequence[str] = ()
    root: Path = Path(__file__).parents[2]
    modules: Sequence[str] = selection.MODULES
    tests: Sequence[str] = selection.TEST_FOLDERS
    coverage_file: str = "reach.json"

    def play(self) -> int:
        """Test the mutants, print the results, and return the exit code."""
        quiet = ("-qs", "--no-header", "--no-summary", "-p", "no:cacheprovider")
        return int(pytest.main([*quiet, *selection.TEST_OPTIONS, *self.tests], plugins=[self]))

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
        end_s = time.monotonic() + self.minutes * 60
        report(self._test_mutants(Suite(session.items), end_s), end_s)
        return True

    def _test_mutants(self, suite: Suite, end_s: float) -> Iterator[tuple[str, str]]:
        """Yield each mutant with its verdict.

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
        coverage = Coverage(root, sources, root / "mutants" / self.coverage_file)
        if not coverage.record(suite, functions, end_s):
            typer.echo(
                f"The time limit (MINUTES={self.minutes:g}) expired while recording which tests "
                "cover which code. Run the command again to continue, or raise MINUTES."
            )
            return

        def attempt(named: tuple[str, Mutation]) -> bytes:
            return self._verdict(named[1], suite, functions, coverage).encode()

        endless = f"{KILLED_BY} a test that exceeded its CPU time limit".encode()
        sample = self._sample(sources, functions)
        for (name, mutation), result in run_in_forks(sample, attempt, if_out_of_cpu=endless):
            verdict = UNDECIDED if result is None else result.decode()
            yield f"{name} {mutation}", with_known_reason(name, verdict)

    def _sample(
        self, sources: Mapping[str, bytes], functions: Functions
    ) -> Iterator[tuple[str, Mutation]]:
        """Return the mutants to test, with their ids."""
        mutations = (
            mutation
            for path, source in sorted(sources.items())
            if path.startswith(self.at.partition(":")[0])
            for mutation in mutations_in(path, source, functions)
        )
        candidates = [
            (name, mutation)
            for name, mutation in selection.shuffled(mutations, self.seed)
            if ":" not in self.at or self.at == f"{mutation.path}:{mutation.right.lineno}"
            if name in self.only or not self.only
        ]
        if unknown := {*self.only} - {name for name, _ in candidates}:
            raise pytest.UsageError(
                f"no mutant has the id {', '.join(sorted(unknown))}. Check AT, or run without ONLY "
                "if the code has changed."
            )
        # Skip mutants that compile to the same code as the original.
        effective = (
            pair for pair in candidates if any(functions.changed_in(pair[1].compiled(self.root)))
        )
        return islice(effective, self.count)

    def _verdict(
        self, mutation: Mutation, suite: Suite, functions: Functions, coverage: Coverage
    ) -> str:
        """Apply a mutation to this process, and run its tests until the first failure."""
        mutated = [*functions.changed_in(mutation.compiled(self.root))]
        original = [(function, function.__code__) for function, _ in mutated]
        place = mutation.path, mutation.right.lineno
        tests = coverage.tests_of(*place, self.budget_s)
        functions.replace_code(mutated)
        for name, cpu_s in tests.items():
            if suite.run(name, cpu_s):
                # A test can fail for other reasons, such as a timeout on a busy machine. So it
                # must pass without the mutation, and then fail again with it.
                functions.replace_code(original)
                passes = not suite.run(name, cpu_s)
                functions.replace_code(mutated)
                if passes and (failure := suite.run(name, cpu_s)):
                    return f"{KILLED_BY} {name}: {failure}"
        return f"{SURVIVED} {len(tests)} of {len(coverage.tests_of(*place, inf))} tests"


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
            f"{native.NATIVE}, separated by commas. '{selection.GUARANTEES}' selects elections, "
            "takes and erasure.",
        ),
    ] = "",
    budget: Annotated[
        float | None,
        typer.Option(
            min=0.01,
            help="CPU seconds for the tests of one Python mutant.",
            show_default=f"{TEST_BUDGET_S:g}",
        ),
    ] = None,
    only: Annotated[
        str,
        typer.Option(metavar="ID,...", help="Test only these Python mutants of an earlier run."),
    ] = "",
) -> None:
    """Make small changes to the code, one at a time, and list those that no test detects."""
    os.chdir(Path(__file__).parents[2])
    if at.startswith(native.NATIVE):
        if budget or only:
            raise typer.BadParameter("--budget and --only apply only to Python code. Omit them.")
        native.play(seed, count, at.split(","), minutes)
        return
    # Run one seed of each scenario: many scenarios kill more mutants than many seeds of one.
    os.environ.setdefault("STELE_SEEDS", "1")
    run = Run(seed, count, at, minutes, budget or TEST_BUDGET_S, only.replace(",", " ").split())
    if at == selection.GUARANTEES:
        run.at, run.modules = "", selection.GUARANTEE_MODULES
        run.tests, run.coverage_file = selection.guarantee_tests(run.root), f"{at}.json"
    raise typer.Exit(run.play())


if __name__ == "__main__":
    typer.run(command)
