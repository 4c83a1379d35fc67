"""``stele recover --since``: shows what a period's deletes have removed, asks, and recovers it."""

import getpass
import json
import sys
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Final

import msgspec
import typer

from cluster.commands.options import Invocation
from cluster.commands.times import Period
from cluster.errors import EXIT_DEGRADED, translate_keyboard_interrupt
from cluster.recovery.driver import PeriodRecovery
from cluster.recovery.misses import explain_miss
from cluster.terminal import confirm, escape_control_characters, progress_bars
from kvnode.views.formatting import format_count, format_duration, format_time
from kvnode.views.recovery import DocumentRecovery, RecoveryResult, RecoverySelection

_BAR_WIDTH: Final = 40
#: The text lists this many of the documents that were not recovered. JSON has all.
_LISTED_MAX: Final = 10
_LABELS: Final[dict[RecoveryResult, str]] = {
    "recoverable": "can be recovered",
    "recovered": "recovered",
    "already_recovered": "already recovered",
    "key_reused": "left alone: the key has a newer document",
    "gone": "erased or expired since the search",
    "failed": "failed",
}
REUSE_KEYS_COMMAND: Final = "stele config set documents.reuse_deleted_keys true"


def recover_period(
    call: Invocation, selection: RecoverySelection, period: Period, *, dry_run: bool, yes: bool
) -> None:
    """Run the command. Exits with 1 if it could not look everywhere, or a document has failed."""
    # A relative period would have moved on by then.
    same = f" with {period.as_options()}" if period.is_relative else ""
    repeat = f"run the same command again{same}; it creates no document twice"
    with (
        translate_keyboard_interrupt(repeat),
        PeriodRecovery(call.cluster, selection, getpass.getuser()) as recovery,
    ):
        output = _Output(call, recovery, selection, period, dry_run)
        output.warn(*period.list_warnings(recovery.now_ms))
        with progress_bars(call.console) as start_bar:
            recovery.search(start_bar("searching", recovery.partitions))
        output.print_plan()
        if not (dry_run or yes):
            _confirm(recovery)
        documents = recovery.planned() if dry_run else _recover_with_progress(call, recovery)
        output.print_documents(documents)
    for node, reason in recovery.unsearched.items():
        call.warn(f"stele: {node} was not searched completely: {reason}.")
    if recovery.unsearched or output.counts["failed"]:
        call.warn(
            "stele: further documents may be recoverable. Once `stele status` shows all nodes as "
            f"ready and without hints, {repeat}."
        )
        raise typer.Exit(EXIT_DEGRADED)


def _confirm(recovery: PeriodRecovery) -> None:
    """Ask before a document is recovered, or a copy is erased."""
    count, copies = recovery.planned_counts["recoverable"], recovery.copy_count
    if not (count or copies):
        return
    erase = f", and erase {format_count(copies, 'copy', 'copies')}" * bool(copies)
    confirm(f"Recover {format_count(count, 'document')}{erase}?", "nothing was recovered")


def _recover_with_progress(
    call: Invocation, recovery: PeriodRecovery
) -> Iterator[DocumentRecovery]:
    with progress_bars(call.console) as start_bar:
        advance = start_bar("recovering", recovery.planned_counts.total())
        for document in recovery.recover():
            advance(1)
            yield document


@dataclass
class _Output:
    """Prints the plan and the results of one run."""

    call: Invocation
    recovery: PeriodRecovery
    selection: RecoverySelection
    period: Period
    dry_run: bool
    counts: Counter[RecoveryResult] = field(default_factory=Counter)
    _warnings: list[str] = field(default_factory=list)

    def warn(self, *warnings: str) -> None:
        """Print the new ones of some warnings, and keep them for the JSON."""
        for warning in warnings:
            if warning not in self._warnings:
                self.call.warn(f"stele: {warning}")
                self._warnings.append(warning)

    def print_plan(self) -> None:
        call, recovery = self.call, self.recovery
        count, rows = recovery.planned_counts["recoverable"], recovery.timeline.rows()
        call.report(f"found {format_count(count, 'deleted document')} to recover")
        if rows:
            interval = f"in {format_duration(recovery.timeline.width_s)}"
            call.report(f"{'deleted at (UTC)':19}  {interval:>11}")
        for start_ms, deletes in rows:
            bar = "#" * max(1, _BAR_WIDTH * deletes // max(most for _, most in rows))
            call.report(f"{format_time(start_ms)}  {deletes:>11,}  {bar}")
        if recovery.key_count and not self.selection.with_keys:
            keyed = format_count(recovery.key_count, "document had a key", "documents had keys")
            self.warn(
                f"{keyed}. A copy has a new id and no key, so an application that reads by key "
                f"will not find it. To keep the keys, run `{REUSE_KEYS_COMMAND}`, and add "
                "--with-keys."
            )
        if recovery.copy_count:
            copies = format_count(recovery.copy_count, "copy", "copies")
            self.warn(
                f"--with-keys erases {copies} from an earlier run, so that each document exists "
                "only under its key. The id of a copy then stops working."
            )
        if recovery.planned_counts.keys() <= {"key_reused"}:
            zone_advice = self.period.advise_on_zone()
            self.warn(*explain_miss(call.cluster, self.selection, recovery.now_ms, zone_advice))

    def print_documents(self, documents: Iterable[DocumentRecovery]) -> None:
        """Print the results. JSON is written as they arrive, and is valid even after an error."""
        call, counts, listed = self.call, self.counts, list[str]()
        # A progress bar redirects ``sys.stdout`` to its own stream.
        write, erased_count = sys.stdout.write, 0
        is_finished = has_copies = False
        if call.is_json:
            write('{"documents": [')
        try:
            for document in documents:
                if call.is_json:
                    write(f"{',' * bool(counts)}\n{json.dumps(msgspec.to_builtins(document))}")
                counts[document.result] += 1
                has_copies |= document.new_id not in (None, document.id)
                erased_count += len(document.erased_copies or ())
                if document.detail and len(listed) < _LISTED_MAX:
                    name = escape_control_characters(document.key or document.id)
                    listed.append(f"{name}: {document.detail}")
            is_finished = True
        finally:
            if call.is_json:
                write(f"\n], {json.dumps(self._summarise(is_finished)).removeprefix('{')}\n")
        if call.is_json:
            return
        for result in filter(counts.get, _LABELS):
            call.report(f"{counts[result]:>11,}  {_LABELS[result]}")
        if erased_count and not self.dry_run:
            call.report(f"{erased_count:>11,}  erased: a copy from an earlier run")
        for line in listed:
            call.report(line)
        if has_copies or sum(counts[key] for key in ("key_reused", "gone", "failed")) > len(listed):
            same = f" {self.period.as_options()}" if self.period.is_relative else ""
            call.report(f"To list every old and new id, repeat the command with{same} -o json.")

    def _summarise(self, is_finished: bool) -> dict[str, object]:
        recovery = self.recovery
        return {
            "dry_run": self.dry_run,
            "complete": is_finished and not (recovery.unsearched or self.counts["failed"]),
            "counts": {result: self.counts[result] for result in _LABELS},
            "unsearched": recovery.unsearched,
            "timeline": {
                "interval_s": recovery.timeline.width_s,
                "counts": recovery.timeline.rows(),
            },
            "period": self.period.as_json(),
            "warnings": [*map(self.call.var.advice.rewrite_text, self._warnings)],
        }
