"""Prints progress, what a workload sent, and what the checker found."""

import time
from collections import Counter
from collections.abc import Sequence
from typing import Final

from rich.console import Console

from cluster.commands.tables import AutoFitTable
from scripts.stage.checker import Violation
from scripts.stage.workload.history import FAILED, MARK_BYTES, Operation, Result
from scripts.stage.workload.kinds import KINDS, TRAITS
from scripts.stage.workload.target import Target

_STARTED_S: Final = time.monotonic()
_VIOLATIONS_SHOWN_MAX: Final = 20
#: How many operations are shown before and after the first operation that broke a rule.
_CONTEXT: Final = 8


def say(text: str) -> None:
    """Print a progress message, with the seconds since the program started."""
    print_raw(f"{time.monotonic() - _STARTED_S:6.1f} s  {text}")


def print_raw(text: str) -> None:
    """Print text without wrapping or markup, so that commands can be copied."""
    Console(highlight=False).print(text, markup=False, soft_wrap=True)


def print_kinds(history: Sequence[Operation], target: Target, *, only_sent: bool = False) -> None:
    """Print the results of each kind of request, and the kinds that the target could not serve.

    The requests of the final checks are not counted.

    Args:
        only_sent: Leave out the kinds that the history does not contain.
    """
    counts = Counter(
        (name, operation.result)
        for operation in history
        if not operation.is_final
        for name in (operation.kind, *operation.traits)
    )
    columns = {
        "succeeded": {Result.OK},
        "absent or in use": set(Result) - FAILED - {Result.OK},
        "not applied": {Result.NOT_APPLIED},
        "unknown": {Result.UNKNOWN, Result.UNEXPECTED},
    }
    table = AutoFitTable(("request", *columns), numbers=tuple(columns))
    not_run: dict[str, list[str]] = {}
    sent = {name for name, _ in counts}
    for entry in (*KINDS, *TRAITS):
        if only_sent and entry.name not in sent:
            continue
        if reason := entry.needs.unmet_by(target):
            not_run.setdefault(reason, []).append(entry.name)
            continue
        sums = (sum(counts[entry.name, result] for result in found) for found in columns.values())
        table.add_row(entry.name, *(f"{count:,}" for count in sums))
    Console().print(table)
    for reason, names in not_run.items():
        print_raw(f"NOT RUN ({reason}): {'; '.join(names)}")


def print_violations(violations: Sequence[Violation]) -> bool:
    """Print the violations. Returns True if there are none."""
    explained = set()
    for violation in violations[:_VIOLATIONS_SHOWN_MAX]:
        print_raw(f"WRONG: {violation}")
        if violation.history and violation.culprit and violation.rule not in explained:
            explained.add(violation.rule)
            operations = violation.history.operations
            index = operations.index(violation.culprit)
            print_history(
                operations[max(0, index - _CONTEXT) : index + _CONTEXT + 1], operations[index]
            )
    if len(violations) > _VIOLATIONS_SHOWN_MAX:
        print_raw(f"WRONG: {len(violations) - _VIOLATIONS_SHOWN_MAX:,} more violations")
    return not violations


def print_history(history: Sequence[Operation], marked: Operation) -> None:
    """Print operations. One of them is marked, and the times are relative to its start."""
    for operation in history:
        start_s, end_s = (at - marked.started_s for at in (operation.started_s, operation.ended_s))
        print_raw(
            f"{'>' if operation is marked else ' '} {start_s:7.3f} {end_s:7.3f} "
            f"{operation.region or '?'} {operation.kind}: {operation.result.value} "
            f"{operation.value[MARK_BYTES + 1 :]}{operation.status} {operation.detail}".rstrip()
        )
