"""The verdicts on mutants, and the report of a run."""

import time
from collections.abc import Iterable
from typing import Final

import typer

from scripts.mutants.harmless import HARMLESS

KILLED_BY: Final = "killed by"
SURVIVED: Final = "SURVIVED"
#: A busy machine can cause this without any mutation, so it does not count as a kill.
UNDECIDED: Final = "UNDECIDED, because a test did not finish"


def with_known_reason(mutant_id: str, verdict: str) -> str:
    """Add to a survivor's verdict why it is harmless, if that is known."""
    if verdict.startswith(SURVIVED) and mutant_id in HARMLESS:
        return f"{verdict}. Harmless: {HARMLESS[mutant_id]}"
    return verdict


def report(verdicts: Iterable[tuple[object, str]], end_s: float) -> None:
    """Print each mutant with its verdict until ``end_s`` on the monotonic clock, then the total."""
    tried = killed = 0
    for mutant, verdict in verdicts:
        tried, killed = tried + 1, killed + verdict.startswith(KILLED_BY)
        typer.echo(f"{mutant}: {verdict}")
        if time.monotonic() > end_s:
            break
    typer.echo(f"\n{killed} of {tried} mutants were killed")
