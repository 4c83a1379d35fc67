"""Make mistakes in the code, and see who notices: ``python -m scripts.mutants``, ``make mutants``.

Exit codes are those of pytest: 0 when all were tried, or as many as there was time for.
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
from scripts.mutants.forks import in_forks
from scripts.mutants.mistakes import Functions, Mistake, mistakes_in
from scripts.mutants.reach import Reach, Suite

#: Processor time of the tests that a mistake has to survive.
TRIED_S: Final = 60.0
_OWNERS: Final = "claim watching layout membership ring rings"
#: Files and folders where a mistake would cost documents, or answer with wrong ones.
_MODULES: Final = (
    *("kvnode/record.py", "kvnode/codec.py", "kvnode/coordinator", "kvnode/replica"),
    *("kvnode/services", "docservice/session.py", "docservice/client"),
    *(f"kvnode/topology/{name}.py" for name in _OWNERS.split()),
)
#: All that run in one process, but for those that take safeguards out of the code themselves, or so
#: long that they would be taken for hanging.
_TESTS: Final = (
    *("tests/simulation", "tests/unit", "tests/http", "tests/contract"),
    *("-m", "not cluster and not long"),
    *("--ignore-glob=*/test_ablations*.py", "--ignore-glob=*/test_crash_points.py"),
)


class Run(msgspec.Struct):
    """A plugin of pytest that makes mistakes where pytest would run the tests."""

    seed: int = 0
    count: int = 100
    #: Only mistakes in this folder or file, or on this line of it.
    at: str = ""
    minutes: float = 30.0
    root: Path = Path(__file__).parents[2]
    modules: Sequence[str] = _MODULES
    tests: Sequence[str] = _TESTS

    def play(self) -> int:
        """Try mistakes, and report. Returns the exit code."""
        quiet = ("-qs", "--no-header", "--no-summary", "-p", "no:cacheprovider")
        return int(pytest.main([*quiet, *self.tests], plugins=[self]))

    def pytest_configure(self) -> None:
        """Let property tests stop at the first example that fails; it need not be simple."""
        import hypothesis  # noqa: PLC0415 - pytest must import it first, to rewrite its assertions

        # On a busy machine, a test that is slow would seem to have noticed something.
        phases = (hypothesis.Phase.explicit, hypothesis.Phase.generate)
        first = hypothesis.settings(phases=phases, suppress_health_check=[*hypothesis.HealthCheck])
        hypothesis.settings.register_profile("first", first)
        hypothesis.settings.load_profile("first")

    def pytest_runtestloop(self, session: pytest.Session) -> bool | None:
        """Try the mistakes, and report. Without all tests, pytest itself says what is wrong."""
        if session.testsfailed:
            return None
        tried, noticed, end_s = 0, 0, time.monotonic() + self.minutes * 60
        for mistake, by in self._tried(Suite(session.items)):
            tried, noticed = tried + 1, noticed + bool(by)
            typer.echo(f"{mistake}: {f'noticed by {by}' if by else 'NOT NOTICED'}")
            if time.monotonic() > end_s:
                break
        typer.echo(f"\n{noticed} of {tried} mistakes were noticed")
        return True

    def _tried(self, suite: Suite) -> Iterator[tuple[Mistake, str]]:
        """Each mistake, and which test has noticed it, if any."""
        functions, root = Functions(), self.root
        # The copies share this memory, and their garbage collector need not look at it: simulated
        # clusters call it often.
        gc.collect()
        gc.freeze()
        tops = [root / name for name in self.modules]
        paths = [one for top in tops for one in (top, *top.rglob("*.py"))]
        sources = {str(one.relative_to(root)): one.read_bytes() for one in paths if one.is_file()}
        reach = Reach(root, sources, root / "mutants" / "reach.json")
        reach.record(suite, functions)

        def attempt(mistake: Mistake) -> bytes:
            mistaken = [*functions.rewritten(mistake.made(root))]
            right = [(function, function.__code__) for function, _ in mistaken]
            functions.give(mistaken)
            tests = reach.tests_of(mistake.path, mistake.right.lineno, TRIED_S)
            for name, failure in suite.run(tests):
                if failure:
                    # A test that fails without the mistake too has noticed nothing.
                    functions.give(right)
                    if not any(again for _, again in suite.run([name])):
                        return f"{name}: {failure}".encode()
                    functions.give(mistaken)
            return b""

        possible = [
            mistake
            for path, source in sorted(sources.items())
            for mistake in mistakes_in(path, source, functions)
            if path.startswith(self.at) or self.at == f"{path}:{mistake.right.lineno}"
        ]
        random.Random(self.seed).shuffle(possible)
        # Some change nothing, as when a default is left out that is the default.
        drawn = (one for one in possible if any(functions.rewritten(one.made(root))))
        for mistake, result in in_forks(islice(drawn, self.count), attempt):
            yield mistake, "a test that hangs" if result is None else result.decode()


def command(
    seed: Annotated[int, typer.Option(min=0, help="Determines which mistakes.")] = 0,
    count: Annotated[int, typer.Option(min=1, help="How many mistakes.")] = 100,
    minutes: Annotated[float, typer.Option(min=0.01, help="Stop after so many.")] = 30.0,
    at: Annotated[
        str,
        typer.Option(
            metavar="PATH[:LINE]",
            help=f"Only in this folder, file or line. The C++ core is mutated only if this is in "
            f"{native.NATIVE}; separate several places there with commas.",
        ),
    ] = "",
) -> None:
    """Make small mistakes in the code, one at a time, and list those that no test notices."""
    os.chdir(Path(__file__).parents[2])
    if at.startswith(native.NATIVE):
        native.play(seed, count, at.split(","), minutes)
        return
    # One seed of each scenario: many scenarios notice more than many seeds of one.
    os.environ.setdefault("STELE_SEEDS", "1")
    raise typer.Exit(Run(seed, count, at, minutes).play())


if __name__ == "__main__":
    typer.run(command)
