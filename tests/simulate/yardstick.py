"""Measures how soon a search finds real bugs again: ``make faults NAME=yardstick``.

Each ablation in ``tests.simulation.ablations.fixes`` undoes one fix. The result for a fix is the
CPU time of all histories until the first one fails with that ablation.

Rules
-----
1. To save time, each history is played once, with the ablations of all fixes that are still to be
   found. Each of these fixes is charged the CPU time of that run.
2. A failure finds a fix only if the history fails with that ablation alone, and passes without any.
   So ablations that disturb each other can delay a find, but never cause one. Failures that find no
   fix are reported, because they show how often that happens.
3. A fix that is not found within the cap has no time, only a lower bound.
4. Every second fix is held out. Tune a generator on the others only.
"""

from math import inf
from statistics import median
from typing import Annotated

import msgspec
import pytest
import typer

from scripts.mutants.forks import run_in_forks
from tests.simulate import corpus
from tests.simulate.case import KINDS, Outcome, exit_if_hung, new_seed, play
from tests.simulate.search import Search
from tests.simulate.shadows import shadowed
from tests.simulation.ablations.fixes import FIXES

HALVES = {"tuning": list(FIXES)[::2], "held-out": list(FIXES)[1::2]}


def measure(search, patches, cap_s, tell):
    """Return the CPU seconds until each ablation is found, or inf if that exceeds the cap."""
    left, spent_s, found_s = dict(patches), 0.0, dict.fromkeys(patches, inf)
    while left:
        case = next(search)
        outcome, _ = _play_apart(case, left, {})
        search.learn(outcome)
        spent_s += outcome.cpu_s
        if spent_s > cap_s:
            break
        for fix in _causes(case, left, tell) if outcome.failure else ():
            found_s[fix] = spent_s
            del left[fix]
            tell(f"{case} finds {fix} after {spent_s:.0f} s")
    return found_s


def _causes(case, patches, tell):
    """Return the ablations that each make a history fail, if it passes without them."""
    clean, differed = _play_apart(case, {}, patches)
    if clean.failure is not None:
        path = corpus.keep(case, clean.failure.broken)
        tell(f"{case} fails without an ablation: {clean.failure.broken}; saved as {path}")
        return []
    causes = [f for f in sorted(differed) if _play_apart(case, {f: patches[f]}, {})[0].failure]
    if not causes:
        tell(f"{case} fails only with several ablations together")
    return causes


def _play_apart(case, applied, shadows):
    """Play a case in its own process. Returns its outcome, and the shadows that have differed."""

    def work(_):
        exit_if_hung()
        with pytest.MonkeyPatch.context() as patch, shadowed(shadows) as differed:
            for ablate in applied.values():
                ablate(patch)
            return msgspec.json.encode((play(case), differed))

    ((_, result),) = run_in_forks([case], work, 1)
    if result is None:
        raise ChildProcessError(f"{case} has crashed or hung, with the ablations {list(applied)}")
    return msgspec.json.decode(result, type=tuple[Outcome, set[str]])


def table(found_s, cap_s):
    """Format the times of each half, and their medians."""

    def shown(times_s):
        # A time beyond the cap is unknown, so a median that depends on it is only a lower bound.
        at_least_s = median(min(time_s, cap_s) for time_s in times_s)
        return f"{'>' * (median(times_s) == inf)}{at_least_s:.0f}".rjust(6)

    lines = []
    for half, fixes in HALVES.items():
        if measured := [fix for fix in fixes if fix in found_s]:
            lines += [f"{shown([found_s[fix]])}  {fix} {FIXES[fix].__name__}" for fix in measured]
            lines += [f"{shown([found_s[fix] for fix in measured])}  median of {half}", ""]
    return "\n".join([" CPU s  fix", *lines, f"{shown(found_s.values())}  median of all"])


def command(
    kind: Annotated[str, typer.Option(help=f"{', '.join(KINDS)}.")] = "staged",
    cpu_s: Annotated[float, typer.Option(min=1, help="The cap on CPU seconds per fix.")] = 120,
    seed: Annotated[
        int | None, typer.Option(min=0, help="The first seed; otherwise a new one.")
    ] = None,
    only: Annotated[
        str | None, typer.Option(help=f"{', '.join(HALVES)}, or the commit of one fix.")
    ] = None,
) -> None:
    """Measure the CPU time until random histories find each reverted fix."""
    choices = {None: list(FIXES)} | HALVES | {fix: [fix] for fix in FIXES}
    if kind not in KINDS:
        raise typer.BadParameter(f"unknown kind {kind!r}; choose from {', '.join(KINDS)}")
    if only not in choices:
        raise typer.BadParameter(f"unknown fix {only!r}; choose from {', '.join(HALVES | FIXES)}")
    seed = new_seed() if seed is None else seed
    typer.echo(f"KIND={kind} SEED={seed} CPU_S={cpu_s:g}")
    patches = {fix: FIXES[fix] for fix in choices[only]}
    typer.echo(table(measure(Search(kind, seed), patches, cpu_s, typer.echo), cpu_s))


_app = typer.Typer(add_completion=False, pretty_exceptions_enable=False, rich_markup_mode=None)
_app.command()(command)

if __name__ == "__main__":
    _app()
