"""Judges the history that a failed ``make chaos``, or run of ``keys`` or ``takes``, has saved.

Exit codes: 0 no violation; 1 a violation; 2 bad arguments.
"""

from pathlib import Path
from typing import Annotated

import msgspec
import typer

from scripts.command import run
from scripts.stage import checker
from scripts.stage.load import HISTORY_FILE, SavedHistory
from scripts.stage.report import print_history, print_raw, print_violations


def main(
    directory: Annotated[Path, typer.Argument(help="The directory that the failed run has named.")],
    document: Annotated[
        str | None, typer.Option(help="Check only this document, and print all its operations.")
    ] = None,
) -> None:
    """Check a saved history again."""
    try:
        saved = msgspec.json.decode((directory / HISTORY_FILE).read_bytes(), type=SavedHistory)
    except (OSError, msgspec.DecodeError) as error:
        raise typer.BadParameter(f"no history can be read from {directory}: {error}") from error
    operations = [done for done in saved.operations if document in (None, done.document.name)]
    if not operations:
        raise typer.BadParameter(f"the history has no operation on {document or 'any document'}")
    if document is not None:
        print_history(operations, operations[0])
    judgement = checker.judge(operations, saved.target, saved.disruptions)
    if not print_violations(judgement.violations):
        raise typer.Exit(1)
    print_raw(f"no violation in {len(operations):,} operations")


if __name__ == "__main__":
    run("recheck", main)
