"""``stele recover --since``: shows what a period's deletes have removed, asks, and recovers it."""

import getpass
import json
import sys
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Final

import msgspec
import typer

from cluster.commands.options import Invocation
from cluster.errors import EXIT_DEGRADED, CommandError, UsageError, translate_keyboard_interrupt
from cluster.recovery.driver import PeriodRecovery
from cluster.terminal import escape_control_characters, progress_bars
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
_REPEAT_ADVICE: Final = "run the same command again; it creates no document twice"


def recover_period(
    call: Invocation, selection: RecoverySelection, *, dry_run: bool, yes: bool
) -> None:
    """Run the command. Exits with 1 if it could not look everywhere, or a document has failed."""
    with (
        translate_keyboard_interrupt(_REPEAT_ADVICE),
        PeriodRecovery(call.cluster, selection, getpass.getuser()) as recovery,
    ):
        with progress_bars(call.console) as start_bar:
            recovery.search(start_bar("searching", recovery.partitions))
        _print_plan(call, recovery, selection)
        if (count := recovery.planned_counts["recoverable"]) and not (dry_run or yes):
            _confirm(count)
        documents = recovery.planned() if dry_run else _recover_with_progress(call, recovery)
        counts = _print_documents(call, recovery, documents, dry_run=dry_run)
    for node, reason in recovery.unsearched.items():
        call.warn(f"stele: {node} was not searched completely: {reason}.")
    if recovery.unsearched or counts["failed"]:
        call.warn(
            "stele: further documents may be recoverable. Once `stele status` shows all nodes as "
            f"ready and without hints, {_REPEAT_ADVICE}."
        )
        raise typer.Exit(EXIT_DEGRADED)


def _print_plan(call: Invocation, recovery: PeriodRecovery, selection: RecoverySelection) -> None:
    count, rows = recovery.planned_counts["recoverable"], recovery.timeline.rows()
    call.report(f"found {format_count(count, 'deleted document')} to recover")
    if rows:
        interval = f"in {format_duration(recovery.timeline.width_s)}"
        call.report(f"{'deleted at (UTC)':19}  {interval:>11}")
    for start_ms, deletes in rows:
        bar = "#" * max(1, _BAR_WIDTH * deletes // max(most for _, most in rows))
        call.report(f"{format_time(start_ms)}  {deletes:>11,}  {bar}")
    if recovery.key_count and not selection.with_keys:
        keyed = format_count(recovery.key_count, "document has a key", "documents have keys")
        call.report(f"{keyed}. Without --with-keys, a document returns only under a new id.")


def _has_terminal() -> bool:
    return sys.stdin is not None and sys.stdin.isatty()


def _confirm(count: int) -> None:
    if not _has_terminal():
        raise UsageError("nothing was recovered, because there is no terminal to ask. Pass --yes.")
    if not typer.confirm(f"Recover {format_count(count, 'document')}?", err=True):
        raise CommandError("nothing was recovered.")


def _recover_with_progress(
    call: Invocation, recovery: PeriodRecovery
) -> Iterator[DocumentRecovery]:
    with progress_bars(call.console) as start_bar:
        advance = start_bar("recovering", recovery.planned_counts.total())
        for document in recovery.recover():
            advance(1)
            yield document


def _print_documents(
    call: Invocation,
    recovery: PeriodRecovery,
    documents: Iterable[DocumentRecovery],
    *,
    dry_run: bool,
) -> Counter[RecoveryResult]:
    """Print the results. JSON is written as they arrive, and is valid even after an error."""
    counts, listed = Counter[RecoveryResult](), list[str]()
    # A progress bar redirects ``sys.stdout`` to its own stream.
    write, is_finished, has_copies = sys.stdout.write, False, False
    if call.is_json:
        write('{"documents": [')
    try:
        for document in documents:
            if call.is_json:
                write(f"{',' * bool(counts)}\n{json.dumps(msgspec.to_builtins(document))}")
            counts[document.result] += 1
            has_copies |= document.new_id not in (None, document.id)
            if document.detail and len(listed) < _LISTED_MAX:
                name = escape_control_characters(document.key or document.id)
                listed.append(f"{name}: {document.detail}")
        is_finished = True
    finally:
        if call.is_json:
            summary = {
                "dry_run": dry_run,
                "complete": is_finished and not (recovery.unsearched or counts["failed"]),
                "counts": {result: counts[result] for result in _LABELS},
                "unsearched": recovery.unsearched,
                "timeline": {
                    "interval_s": recovery.timeline.width_s,
                    "counts": recovery.timeline.rows(),
                },
            }
            write(f"\n], {json.dumps(summary).removeprefix('{')}\n")
    if not call.is_json:
        for result in filter(counts.get, _LABELS):
            call.report(f"{counts[result]:>11,}  {_LABELS[result]}")
        for line in listed:
            call.report(line)
        if has_copies or sum(counts[key] for key in ("key_reused", "gone", "failed")) > len(listed):
            call.report("To list every old and new id, repeat the command with -o json.")
    return counts
