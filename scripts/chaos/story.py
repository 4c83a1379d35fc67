"""Prints the end of ``make chaos``: what clients saw of each fault, and what was checked."""

from collections import Counter
from collections.abc import Callable, Sequence
from typing import Final

from rich.console import Console

from cluster.commands.tables import AutoFitTable
from scripts.chaos.runner import Injected
from scripts.stage import checker
from scripts.stage.checker import Judgement
from scripts.stage.disruptions import RECOVERY_S, Disruption
from scripts.stage.play import Tally
from scripts.stage.report import print_raw
from scripts.stage.workload.history import FAILED, Operation

_GUARANTEES: Final = {
    **{rule.__name__: guarantee for rule, guarantee in checker.RULES.items()},
    checker.check_erasure.__name__: "Erased content and secrets are in no node's files",
}
_LEGEND: Final = """\
errors: requests that were sent once, and failed. gave up: calls that Stele's
client retried in vain. stale: reads that missed an acknowledged write."""


def print_faults(
    faults: Sequence[Injected], history: Sequence[Operation], stale_reads: Sequence[Operation]
) -> None:
    """Print each fault, with the requests that were in flight during it."""
    clients = [operation for operation in history if not operation.is_final]
    started_s = min(operation.started_s for operation in clients)
    numbers = ("requests", "errors", "gave up", "stale", "slowest")
    table = AutoFitTable(("second", "fault", *numbers), numbers=("second", *numbers))

    def add_row(seconds: str, text: str, is_met: Callable[[Operation], bool]) -> None:
        met = list(filter(is_met, clients))
        gave_up = Tally.of(met).failed.total()
        errors = sum(operation.result in FAILED for operation in met) - gave_up
        counts = len(met), errors, gave_up, sum(map(is_met, stale_reads))
        slowest_s = max((done.ended_s - done.started_s for done in met), default=0.0)
        table.add_row(seconds, text, *(f"{count:,}" for count in counts), f"{slowest_s:.1f} s")

    for done in sorted(faults, key=lambda done: done.from_s):
        seconds = f"{done.from_s - started_s:.0f}-{done.until_s - started_s:.0f}"
        add_row(seconds, done.fault.describe(), done.overlaps)
    add_row("", "between faults", lambda sent: not any(done.overlaps(sent) for done in faults))
    print_raw("\nWhat the clients saw:\n")
    Console().print(table)
    print_raw(_LEGEND)


def print_stalls(stalls: Sequence[Disruption], history: Sequence[Operation]) -> None:
    """Report the stalls that excused stale reads, because the plan does not show them."""
    met = [
        stall
        for stall in stalls
        if any(stall.counts_during(sent.started_s, sent.ended_s) for sent in history)
    ]
    if met:
        total_s = sum(stall.until_s - stall.from_s for stall in met)
        print_raw(
            f"\nThis machine stalled the proxies for {total_s:.1f} s in all. Each stall counts as\n"
            f"a network fault, so it allows stale reads at level one for {RECOVERY_S:g} s more."
        )


def print_guarantees(judgement: Judgement) -> None:
    """Print each guarantee, with the number of operations on which it was checked."""
    broken = Counter(violation.rule for violation in judgement.violations)
    table = AutoFitTable(("guarantee", "operations", "result"), numbers=("operations", "result"))
    for rule, guarantee in _GUARANTEES.items():
        checked = judgement.checked[rule]
        result = "BROKEN" if broken[rule] else "held" if checked else "no case"
        table.add_row(guarantee, f"{checked:,}", result)
    print_raw("\nWhat was checked:\n")
    Console().print(table)
