"""``stele erase`` erases documents, a subject or a tenant from every node, and prints a receipt."""

from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Annotated, Final

import typer

from cluster.admin.tenants import check_tenant_names, describe_matches_in, find_tenants_of_subjects
from cluster.backup.format.scope import ErasedItem
from cluster.backup.writer.forgetting import BackupErasure
from cluster.commands.backup import location
from cluster.commands.backup_keys import BackupKeyOption, find_keys
from cluster.commands.erase_backup import check_backup_target, erase_from_backup
from cluster.commands.erase_selection import Selection
from cluster.commands.options import EncodingOption, Invocation, TenantOption, path
from cluster.commands.privileges import Privilege, needs
from cluster.commands.selection import MissingOkOption
from cluster.commands.tables import Printable
from cluster.erasure import advice, output
from cluster.erasure.driver import INTERRUPTED, Erasure
from cluster.erasure.lists import ListFormat
from cluster.erasure.receipt import Receipt
from cluster.errors import EXIT_DEGRADED, CommandError, Interrupted
from cluster.keys.key_file import NO_KEYS, BackupKeys
from cluster.terminal import print_stderr, step_progress_bar
from kvnode.views.erasure import DocumentToErase
from kvnode.views.erasure_targets import TenantTarget
from kvnode.views.verdict import documents_for_backups

_DEFAULT_TIMEOUT_S: Final = 600.0


_IdsArgument = Annotated[list[str] | None, typer.Argument(metavar="[ID]...", help="Document ids.")]
_KeyOption = Annotated[
    list[str] | None,
    typer.Option(
        "--key",
        metavar="KEY",
        help="Select a document by its key (as in `stele put --key`). May be repeated.",
    ),
]
_IdsFromOption = Annotated[
    list[Path] | None,
    typer.Option(
        parser=path,
        metavar="FILE",
        help="Read ids from a file, or from standard input if FILE is -. The file may have one "
        "id per line, or be CSV or JSON.",
    ),
]
_KeysFromOption = Annotated[
    list[Path] | None,
    typer.Option(parser=path, metavar="FILE", help="Like --ids-from, but read keys."),
]
_SubjectOption = Annotated[
    list[str] | None,
    typer.Option(
        "--subject",
        metavar="SUBJECT",
        help="Erase all documents that name this subject, such as user:42. May be repeated.",
    ),
]
_SubjectsFromOption = Annotated[
    list[Path] | None,
    typer.Option(parser=path, metavar="FILE", help="Like --ids-from, but read subjects."),
]
_AllOption = Annotated[
    bool, typer.Option("--all", help="Erase all documents of the tenant. Needs --yes.")
]
_ReceiptOption = Annotated[
    list[Path] | None,
    typer.Option(
        "--receipt",
        parser=path,
        metavar="FILE",
        help="Repeat the erasures in this file or directory of receipts, from this command or "
        "the HTTP API. Later documents are spared. May be repeated.",
    ),
]
_BackupOption = Annotated[
    list[str] | None,
    typer.Option(
        "--backup",
        parser=location,
        metavar="TARGET",
        help="Then update this existing backup, which removes the content from it. May be "
        "repeated.",
    ),
]
_DryRunOption = Annotated[bool, typer.Option("--dry-run", help="Only show what would be erased.")]
_UnattributedOkOption = Annotated[
    bool,
    typer.Option(
        "--unattributed-ok",
        help="With --all, accept that documents which name no tenant are not erased.",
    ),
]
_GenerationOption = Annotated[
    int | None,
    typer.Option(
        min=0,
        metavar="NUMBER",
        help="For a single key, erase only this generation and earlier ones. Use it to repeat "
        "an erasure, because the key may have a new document by then.",
    ),
]
_TimeoutSOption = Annotated[
    float,
    typer.Option(
        min=0,
        metavar="SECONDS",
        help="How long to wait for the nodes to finish erasing, and for a followed backup.",
    ),
]
_FormatOption = Annotated[
    ListFormat | None,
    typer.Option("--format", help="Format of the lists (default: detect it where possible)."),
]
_ColumnOption = Annotated[
    str | None,
    typer.Option(
        metavar="NAME", help="Column or field of the lists (default: id, key or subject)."
    ),
]


@needs(Privilege.ROOT)
def erase(
    call: Invocation,
    ids: _IdsArgument = None,
    keys: _KeyOption = None,
    ids_from: _IdsFromOption = None,
    keys_from: _KeysFromOption = None,
    subjects: _SubjectOption = None,
    subjects_from: _SubjectsFromOption = None,
    tenant: TenantOption = "",
    whole_tenant: _AllOption = False,
    receipts: _ReceiptOption = None,
    backups: _BackupOption = None,
    key_file: BackupKeyOption = None,
    dry_run: _DryRunOption = False,
    yes: Annotated[bool, typer.Option("--yes", help="Confirm --all.")] = False,
    missing_ok: MissingOkOption = False,
    unattributed_ok: _UnattributedOkOption = False,
    generation: _GenerationOption = None,
    timeout_s: _TimeoutSOption = _DEFAULT_TIMEOUT_S,
    file_format: _FormatOption = None,
    column: _ColumnOption = None,
    encoding: EncodingOption = None,
) -> None:
    """Erase documents, a subject or a tenant from every node's files now, and print a receipt.

    The nodes destroy the key of each copy, and rewrite the files of any copy that had no key. This
    cannot be undone. It also works for documents that are already deleted. Each result is erased,
    already erased or not found.

    Exits with code 1 unless the receipt is complete: everything was found, every node has
    confirmed, a followed backup has the erasure, and every --backup is clean. Documents with a
    later date are not erased, and are counted as remaining. Save the receipt with -o json. You can
    then pass it to --receipt, to finish the erasure or to repeat it after a restore.
    """
    selection = Selection(
        ids=ids or (),
        keys=keys or (),
        id_lists=ids_from or (),
        key_lists=keys_from or (),
        subjects=subjects or (),
        subject_lists=subjects_from or (),
        is_whole_tenant=whole_tenant,
        receipts=receipts or (),
        tenant=tenant,
        generation=generation,
        file_format=file_format,
        column=column,
        encoding=encoding,
    )
    selection.check(call)
    if whole_tenant and not (yes or dry_run):
        raise CommandError(
            f"this would erase all documents of tenant {tenant} in every region, and cannot be "
            f"undone. To count them, run `stele erase --tenant {tenant} --all --dry-run`. To "
            "proceed, repeat the command with --yes."
        )
    erasure = selection.prepare(call)
    erasure.observations.dry_run = dry_run
    for target in erasure.observations.targets:
        target.missing_ok |= missing_ok
        if isinstance(target, TenantTarget):
            target.unattributed_ok |= unattributed_ok
    backup_keys = find_keys(call, key_file) if backups else NO_KEYS
    for backup in backups or ():
        check_backup_target(call.cluster, backup, backup_keys)
        if not dry_run:
            erasure.backups.append(BackupErasure(backup, [f"{backup} has not been updated."]))
    error = _run(call, erasure, timeout_s) or _clean_backups(call, erasure, backup_keys)
    _print_receipt(call, selection, erasure, error)


def _print_receipt(
    call: Invocation, selection: Selection, erasure: Erasure, error: CommandError | None
) -> None:
    """Print the receipt, and then fail if the erasure has, or is incomplete."""
    receipt = erasure.build_receipt()
    repeat = _advise_on_repeating(call, selection, receipt)
    last_step = repeat if advice.is_worth_repeating(receipt) else ""
    hints = [] if error or selection.receipts else _suggest_tenants(call, receipt)
    value, parts = _present(call, receipt, last_step, hints=hints)
    if selection.is_single_document:
        value |= output.single_document_json(receipt.documents[0], call.cluster.id)
    call.print_final_result(value, *parts)
    if error:
        raise error
    if not receipt.is_successful:
        raise typer.Exit(EXIT_DEGRADED)


def replay(
    call: Invocation, erasure: Erasure, backup: str, remedy: str
) -> tuple[dict[str, object], Sequence[Printable], bool]:
    """Run an erasure from ``read_receipts``, after a restore from ``backup``.

    ``remedy`` is how to remove the content from that backup. Returns the receipt as JSON and as
    text, and whether it is complete.
    """
    # The follower resumes only after the restore, and its first update then has these erasures.
    erasure.awaits_follower = False
    _run(call, erasure, _DEFAULT_TIMEOUT_S)
    receipt = erasure.build_receipt()
    repeat = "To repeat only the erasures, pass the receipts to `stele erase --receipt FILE`."
    reminder = _describe_restored_backup(receipt, backup, remedy)
    value, parts = _present(call, receipt, "" if receipt.is_complete else repeat, reminder)
    return value, parts, receipt.is_complete


def _describe_restored_backup(receipt: Receipt, backup: str, remedy: str) -> str:
    """Name the backup that a restore has read, which the replay did not change."""
    is_certain = any(target.result == "erased" for target in receipt.targets)
    name = "on standard input" if backup == "-" else backup
    has = "still has" if is_certain else "may still have"
    return f"The backup {name} {has} the content. {remedy}"


def _run(call: Invocation, erasure: Erasure, timeout_s: float) -> CommandError | None:
    doctor = call.var.advice.rewrite_command("stele doctor")
    notice = f"stele: waiting for the followed backup; check its lag with {doctor}."
    erasure.on_slow_backup = partial(print_stderr, notice)
    with step_progress_bar(call.console) as report:
        return erasure.run(timeout_s, report)


def _clean_backups(call: Invocation, erasure: Erasure, keys: BackupKeys) -> Interrupted | None:
    """Erase the targets from the named backups. Returns the interruption, if there was one."""
    if not erasure.backups:
        return None
    receipt = erasure.build_receipt()
    items: list[ErasedItem] = [
        DocumentToErase(name, None, item.tenant, generation, item.created_until_ms)
        for item in documents_for_backups(erasure.observations)
        for name, generation in [
            (item.id, item.generation if item.is_found else None),
            *((copy, None) for copy in item.recovered_copies),
        ]
    ]
    items += [order.to_request() for order in receipt.orders]
    latest_ms = max(target.created_until_ms or 0 for target in receipt.targets)
    try:
        for index, backup in enumerate(receipt.backups):
            erasure.backups[index] = erase_from_backup(call, backup.target, keys, items, latest_ms)
    except KeyboardInterrupt:
        erasure.observations.backup_error = INTERRUPTED
        return Interrupted("a backup may still have the content")
    return None


def _suggest_tenants(call: Invocation, receipt: Receipt) -> list[str]:
    """Return sentences that name the tenants for which missing subjects or tenants may be meant."""
    subjects = [(one.subject, one.tenant) for one in receipt.subjects if one.result == "not_found"]
    hints: list[str] = []
    if subjects and call.cluster.is_secure:
        tenants, hints = find_tenants_of_subjects(call.cluster, subjects)
        matches = (
            f"documents of {'this subject' if len(receipt.subjects) == 1 else 'missing subjects'}"
        )
        hints += [describe_matches_in(tenants, matches)] if tenants else []
    missing = (one.tenant for one in receipt.targets if one.result == "not_found")
    hints += check_tenant_names(call.cluster, missing)
    return [hint[0].upper() + hint[1:] for hint in hints]


def _present(
    call: Invocation,
    receipt: Receipt,
    last_step: str,
    backup_reminder: str = "",
    hints: Sequence[str] = (),
) -> tuple[dict[str, object], Sequence[Printable]]:
    """Return a receipt as JSON and as text."""
    has_tenants = call.cluster.is_secure
    steps = advice.list_pending_steps(receipt, has_tenants, last_step, backup_reminder)
    pending = [call.var.advice.rewrite_text(step) for step in (*hints, *steps)]
    return (
        output.receipt_as_json(receipt, pending),
        output.format_receipt(receipt, pending, has_tenants),
    )


def _advise_on_repeating(call: Invocation, selection: Selection, receipt: Receipt) -> str:
    """Return how to finish an erasure without erasing later documents, as far as possible."""
    generations = [item.generation for item in receipt.documents if item.generation is not None]
    if selection.receipts or not (generations or receipt.orders):
        return "Then repeat this command."
    if selection.is_single_document:
        return f"Then repeat with --generation {generations[0]}, to spare the key's next document."
    if call.is_json:
        return "Then pass this receipt to `stele erase --receipt FILE`, to spare later documents."
    return "Then repeat this command. That will also erase matching documents that are newer."
