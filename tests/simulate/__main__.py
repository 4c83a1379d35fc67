"""Play seeded histories of whole clusters: ``python -m tests.simulate``, ``make simulate``.

Exit codes: 0 when no history broke a promise, and every rare path was met;
1 otherwise; 2 bad arguments; 130 interrupted. Whatever the code, no process is left running.
"""

import os
import signal
import sys
import time
from contextlib import closing
from itertools import islice, takewhile
from pathlib import Path
from typing import Annotated

import msgspec
import typer

from tests.simulate import corpus
from tests.simulate.case import KINDS, Case, new_seed, parse, play, play_apart
from tests.simulate.reduction import reduced
from tests.simulate.search import Search
from tests.simulate.tally import TOLD_WHOLE, Tally, duration

_DEFAULT_SEEDS = 100
#: How often a line of progress is written where it can't overwrite the last one.
_LINE_EVERY_S = 10.0
INTERRUPTED = 130


class Teller:
    """Reports on a run. Progress goes to one stream, and results to another."""

    def __init__(self, tally, progress):
        self.tally = tally
        self._progress = progress
        self._next_line_s = 0.0

    def done(self, outcome):
        self.tally.add(outcome)
        if outcome.failure is not None:
            self._clear()
            if len(self.tally.failures) <= TOLD_WHOLE:
                typer.echo(f"{outcome.failure.report}\n")
            else:
                typer.echo(f"{outcome.case} FAILED too: {outcome.failure.broken}")
            corpus.keep(outcome.case, outcome.failure.broken)
        now_s = time.monotonic()
        if self._progress.isatty():
            self._progress.write(f"\r\x1b[K{self.tally.progress()}")
        elif now_s >= self._next_line_s:
            self._next_line_s = now_s + _LINE_EVERY_S
            self._progress.write(f"{self.tally.progress()}\n")
        self._progress.flush()

    def smaller(self, failed):
        """Look for the same failure with fewer faults, and report it."""
        typer.echo(f"{failed.case}: leaving out faults ...")
        smallest = reduced(failed, lambda case: next(play_apart([case])))
        assert failed.failure is not None
        assert smallest.failure is not None
        of = f"{len(smallest.failure.faults)} of {len(failed.failure.faults)}"
        typer.echo(f"{of} faults are enough:\n\n{smallest.failure.report}\n")
        kept = corpus.keep(smallest.case, smallest.failure.broken)
        typer.echo(f"kept as {kept}: once it is mended, say in it what was found")
        typer.echo("and what mended it, and move it to tests/simulation/corpus\n")

    def end(self, *, interrupted):
        self._clear()
        verdict = self.tally.verdict(interrupted=interrupted)
        typer.echo("\n".join([*self.tally.counters(), self.tally.bug_rate(), verdict]))

    def _clear(self):
        if self._progress.isatty():
            self._progress.write("\r\x1b[K")


def simulate(chosen, at_once, resume=None):
    """Play cases, and report on them. Returns the exit code.

    If the run is interrupted, ``resume`` gets the first seed that is left, and how many there are.
    """
    tell = Teller(Tally(len(chosen)), sys.stderr)
    code = _report(play_apart(chosen, at_once), tell)
    if code == INTERRUPTED:
        left = [case.seed for case in chosen if case.seed not in tell.tally.digests]
        if left:
            count = chosen[-1].seed + 1 - left[0]
            typer.echo(f"to go on: --seed {left[0]} --seeds {count}")
            if resume is not None:
                resume.write_text(f"{left[0]} {count}\n")
    return code


def simulate_for(budget_s, search, at_once, seeds_max=None):
    """Play a search's cases until they have used a CPU budget. Returns the exit code."""
    tell = Teller(Tally(seeds_max, budget_s=budget_s), sys.stderr)
    cases = takewhile(lambda _: not tell.tally.is_complete, islice(search, seeds_max))

    def outcomes():
        for outcome in play_apart(cases, at_once):
            search.learn(outcome)
            yield outcome

    return _report(outcomes(), tell)


def _report(outcomes, tell):
    """Report each outcome, shrink the failures, and return the exit code."""
    try:
        with closing(outcomes):
            for outcome in outcomes:
                tell.done(outcome)
        for failed in tell.tally.first_of_each():
            tell.smaller(failed)
    except KeyboardInterrupt:
        tell.end(interrupted=True)
        return INTERRUPTED
    tell.end(interrupted=False)
    return 0 if tell.tally.passed else 1


def _replay(text):
    try:
        case = corpus.read(Path(text)).case if text.endswith(".toml") else parse(text)
    except (OSError, ValueError, msgspec.ValidationError) as error:
        raise typer.BadParameter(str(error)) from None
    outcome = play(case)
    if outcome.failure is not None:
        typer.echo(outcome.failure.report)
        return 1
    for name, count in outcome.exempted.items():
        typer.echo(f"documents with the exemption {name}: {count}")
    typer.echo(f"{case} passed: {duration(outcome.simulated_s)} simulated")
    return 0


def command(
    seeds: Annotated[
        int | None, typer.Option(min=1, help=f"How many seeds; {_DEFAULT_SEEDS} without --cpu-s.")
    ] = None,
    cpu_s: Annotated[
        float | None,
        typer.Option(min=1, help="Search for this many CPU seconds."),
    ] = None,
    seed: Annotated[
        int | None, typer.Option(min=0, help="The first of them; otherwise a new one.")
    ] = None,
    kind: Annotated[str, typer.Option(help=f"{', '.join(KINDS)}.")] = "all",
    workers: Annotated[
        int | None, typer.Option(min=1, help="Processes at once; otherwise one per core.")
    ] = None,
    resume: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE", dir_okay=False, help="Go on with the run that was interrupted with it."
        ),
    ] = None,
    replay: Annotated[
        str | None,
        typer.Option(metavar="KIND:SEED|FILE", help="Replay one case."),
    ] = None,
) -> None:
    """Play seeded histories of whole simulated clusters, and judge each."""
    if replay is not None:
        raise typer.Exit(_replay(replay))
    if kind not in KINDS:
        raise typer.BadParameter(f"{kind!r}: there are {', '.join(KINDS)}.")
    if resume is not None and cpu_s is not None:
        raise typer.BadParameter("a run with --cpu-s cannot be resumed; use --seeds with --resume")
    if resume is not None and resume.exists():
        try:
            seed, seeds = map(int, resume.read_text().split())
        except ValueError:
            raise typer.BadParameter(f"{resume} has no run; remove it to begin one") from None
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    seed = new_seed() if seed is None else seed
    workers = workers or len(os.sched_getaffinity(0))
    if cpu_s is not None:
        typer.echo(f"searching for {duration(cpu_s)} of CPU time: KIND={kind} SEED={seed}")
        raise typer.Exit(simulate_for(cpu_s, Search(kind, seed), workers, seeds))
    seeds = seeds or _DEFAULT_SEEDS
    typer.echo(f"to repeat this run: make simulate KIND={kind} SEED={seed} SEEDS={seeds}")
    chosen = [Case(kind, each) for each in range(seed, seed + seeds)]
    code = simulate(chosen, workers, resume)
    if resume is not None and code != INTERRUPTED:
        resume.unlink(missing_ok=True)
    raise typer.Exit(code)


_app = typer.Typer(add_completion=False, pretty_exceptions_enable=False, rich_markup_mode=None)
_app.command()(command)

if __name__ == "__main__":
    _app()
