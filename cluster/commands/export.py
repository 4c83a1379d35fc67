"""``stele export``: writes the live documents of a cluster or a backup to files."""

import tempfile
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Annotated

import msgspec
import typer

from cluster.backup.format.integrity import check_backup_intact
from cluster.backup.format.manifest import require_keys
from cluster.backup.format.origin import Origin
from cluster.backup.format.reading import TEMP_FILE_WRITE_ERROR_ADVICE, Backup, open_backup
from cluster.backup.nodes.client import BackupClient
from cluster.backup.restore.completeness import describe_completeness, warn_if_incomplete
from cluster.backup.restore.exporting import ExportFormat, live_documents, loses_key, open_export
from cluster.backup.storage.backends import DirectoryStorage
from cluster.backup.writer.running import now_ms, run_backup
from cluster.commands.backup import location
from cluster.commands.backup_keys import BackupKeyOption, find_keys
from cluster.commands.export_selection import Selection
from cluster.commands.options import Invocation, path
from cluster.commands.privileges import Privilege, needs
from cluster.commands.restore import STDIN_OR_STDOUT_PATH, open_backup_source
from cluster.commands.selection import decode_as_utf_8
from cluster.commands.times import TIME_EXAMPLES, Period, past_time
from cluster.errors import EXIT_DEGRADED, UsageError, explain_write_errors
from cluster.keys.key_file import generate_key, parse_keys
from cluster.loading.documents import EXPORT_KEY_PREFIX, UNKNOWN_TENANT
from cluster.terminal import create_console, print_stderr
from cluster.times import Time
from kvnode.model.subjects import SUBJECT_BYTES_MAX
from kvnode.runtime.paths import exists
from kvnode.views.backup import BackupLine
from kvnode.views.formatting import format_count

SinceOption = Annotated[
    Time | None,
    typer.Option(
        metavar="TIME",
        help=f"Export only documents created at or after this time, {TIME_EXAMPLES}.",
        parser=past_time,
    ),
]
UntilOption = Annotated[
    Time | None,
    typer.Option(
        metavar="TIME", help="Export only documents created before this time.", parser=past_time
    ),
]
_ReadRecords = Callable[[], Iterable[BackupLine]]


class _ExportCounts(msgspec.Struct):
    """The numbers of documents in the result of an export."""

    written: int = 0
    left_out: int = 0
    #: Written without their original key.
    keys_lost: int = 0
    #: Written with an unknown tenant.
    tenants_lost: int = 0


_TargetArgument = Annotated[
    Path,
    typer.Argument(
        metavar="TARGET", help="A new file or directory, or - for standard output.", parser=path
    ),
]
_FromOption = Annotated[
    str | None,
    typer.Option(
        "--from",
        metavar="BACKUP",
        help="Read this backup instead of the cluster.",
        parser=location,
    ),
]
_FormatOption = Annotated[
    ExportFormat | None,
    typer.Option("--format", help="Output format (default: from TARGET's extension)."),
]
_WithIdsOption = Annotated[
    bool,
    typer.Option(
        "--with-ids",
        help="Include each document's id and timestamps, so that `stele load` can preserve them.",
    ),
]
_ExcelOption = Annotated[
    bool,
    typer.Option(
        "--excel",
        help="Write CSV for a spreadsheet: with a byte-order mark, and an apostrophe before "
        "each cell that could become a number or a date. Formulas always get one.",
    ),
]
_TenantOption = Annotated[
    list[str] | None,
    typer.Option(
        "--tenant",
        metavar="NAME",
        help="Export only this tenant's documents; '' is the default tenant (default: all "
        "tenants, or with --subject the default tenant).",
    ),
]
_SubjectOption = Annotated[
    list[str] | None,
    typer.Option(
        "--subject",
        metavar="SUBJECT",
        help="Export only the documents of this person, such as user:42.",
    ),
]


@needs(Privilege.ROOT)
def export(
    call: Invocation,
    target: _TargetArgument,
    source: _FromOption = None,
    key_file: BackupKeyOption = None,
    file_format: _FormatOption = None,
    with_ids: _WithIdsOption = False,
    excel: _ExcelOption = False,
    since: SinceOption = None,
    until: UntilOption = None,
    tenants: _TenantOption = None,
    subjects: _SubjectOption = None,
) -> None:
    """Export documents to files.

    The formats are JSON lines, CSV, and one text file per document. JSON lines and CSV keep keys,
    attributes, tenants, subjects and expiry times. Deleted and expired documents are not exported.
    Neither are secrets, but with --subject, a running cluster's waiting secrets are listed.
    """
    export_format = file_format or _export_format_from_file_extension(target)
    _check_output(target, export_format, with_ids=with_ids, excel=excel)
    period = Period(since, until)
    selection = _parse_selection(tenants or [], subjects or [], period)
    period.show(call)
    # Standard output may carry the documents, so messages go to standard error.
    call.console = create_console(stderr=True)
    counts = _ExportCounts()
    with _open_records(call, source, key_file, selection) as (origin, at_ms, read, warn_of_gaps):
        if selection.tenant and origin.secure is False:
            raise UsageError("the cluster is not secure, so it has no tenants. Omit --tenant.")
        subject_hash = selection.hash_subject(origin, lambda: call.cluster)
        live = live_documents(read(), at_ms)
        with open_export(
            target, export_format, at_ms, origin, with_ids=with_ids, for_excel=excel
        ) as write:
            for line in selection.filter(live, origin, subject_hash):
                if not write(line):
                    counts.left_out += 1
                    continue
                counts.written += 1
                if not with_ids:
                    counts.keys_lost += loses_key(line, export_format)
                    counts.tenants_lost += origin.tenant_of(line) == UNKNOWN_TENANT
        incomplete = warn_of_gaps() or bool(selection.warnings)
        warnings = [*selection.warnings, *period.list_warnings()]
        if not (counts.written or counts.left_out or selection.secrets):
            backup = None if source is None else live_documents(read(), at_ms)
            misses = selection.explain_miss(origin, lambda: call.cluster, backup)
            warnings += [warning for warning in misses if warning not in warnings]
    if call.is_json and target != STDIN_OR_STDOUT_PATH:
        result = {"target": str(target), **msgspec.structs.asdict(counts)}
        result |= {"period": period.as_json()} if any(period) else {}
        result |= {"warnings": warnings} if warnings else {}
        is_selective = selection.tenant is not None
        result |= {"complete": not incomplete} if is_selective else {}
        call.print_final_result(
            result | ({"secrets": selection.secrets} if selection.secrets else {})
        )
    else:
        print_stderr(f"{format_count(counts.written, 'document')} written")
        _print_omitted_secrets(selection)
    _warn_of_losses(counts, export_format)
    for warning in warnings:
        print_stderr(f"stele: {warning}")
    if counts.left_out or incomplete:
        raise typer.Exit(EXIT_DEGRADED)


def _check_output(
    target: Path, export_format: ExportFormat, *, with_ids: bool, excel: bool
) -> None:
    """Raise UsageError if the target exists, or does not suit the format and its options."""
    if with_ids and export_format is not ExportFormat.JSONL:
        raise UsageError(
            "--with-ids needs --format jsonl, because the other formats cannot hold ids."
        )
    if excel and export_format is not ExportFormat.CSV:
        raise UsageError(f"--excel applies only to CSV, not to {export_format}. Add --format csv.")
    if target != STDIN_OR_STDOUT_PATH and exists(target):
        raise UsageError(f"{target} already exists. Choose a new name.")
    if target == STDIN_OR_STDOUT_PATH and export_format is ExportFormat.TEXT:
        raise UsageError(
            "--format text writes one file per document. Pass a new directory instead of -."
        )


def _parse_selection(tenants: list[str], subjects: list[str], period: Period) -> Selection:
    """Validate the values of ``--tenant`` and ``--subject``. Raises UsageError."""
    for option, values in (("--tenant", tenants), ("--subject", subjects)):
        if len(values) > 1:
            raise UsageError(f"{option} is given more than once. Run one export for each.")
    tenant = decode_as_utf_8(tenants[0], "--tenant") if tenants else None
    if not subjects:
        return Selection(tenant, None, period)
    subject = decode_as_utf_8(subjects[0], "--subject")
    if not 0 < (size := len(subject.encode())) <= SUBJECT_BYTES_MAX:
        raise UsageError(f"--subject has {size:,} bytes. Pass 1 to {SUBJECT_BYTES_MAX} bytes.")
    return Selection(tenant or "", subject, period)


def _print_omitted_secrets(selection: Selection) -> None:
    print_stderr("Secrets are never exported, because only their tickets open them.")
    for secret in selection.secrets:
        print_stderr(
            f"A secret for {secret.purpose!r} has been waiting since "
            f"{secret.created_at:%Y-%m-%d %H:%M:%S} UTC, and expires at "
            f"{secret.expires_at:%Y-%m-%d %H:%M:%S} UTC."
        )


def _warn_of_losses(counts: _ExportCounts, export_format: ExportFormat) -> None:
    """Print what the export lacks, and how to get it."""
    is_text = export_format is ExportFormat.TEXT
    if counts.left_out:
        print_stderr(
            f"stele: left out {format_count(counts.left_out, 'document')} that {export_format} "
            f"cannot hold: {'attributes, a tenant, subjects, a TTL, ' if is_text else ''}blank or "
            "binary content, or unsupported characters. Use --format jsonl to export all."
        )
    if counts.keys_lost:
        cause = (
            "text files hold no keys. Use --format jsonl to keep them"
            if is_text
            else "small texts did not record their keys before cluster format 6. They are "
            f"exported with the key {EXPORT_KEY_PREFIX}ID. To keep their keys, pass --with-ids, "
            "and load into a cluster that you create with --like"
        )
        print_stderr(f"stele: lost {format_count(counts.keys_lost, 'key')}, because {cause}.")
    if counts.tenants_lost:
        print_stderr(
            f"stele: the tenant of {format_count(counts.tenants_lost, 'document')} is unknown, "
            "because tenants were not recorded before cluster format 6. It is exported as "
            f'"{UNKNOWN_TENANT}", and `stele load` stores such documents only with --tenant.'
        )


def _export_format_from_file_extension(target: Path) -> ExportFormat:
    if target == STDIN_OR_STDOUT_PATH:
        return ExportFormat.JSONL
    try:
        return ExportFormat(target.suffix.removeprefix("."))
    except ValueError:
        raise UsageError(
            f"cannot infer the export format from the file name {target}. Use the extension "
            ".jsonl or .csv, or add --format."
        ) from None


@contextmanager
def _open_records(
    call: Invocation, source: str | None, key_file: Path | None, selection: Selection
) -> Iterator[tuple[Origin, int, _ReadRecords, Callable[[], bool]]]:
    """Yield the origin, the time, a reader of at least the selected records, and a check for gaps.

    The time decides which documents have expired. It is this host's only if no cluster is read.
    """
    at_ms = 0
    if source is None:
        with BackupClient(call.cluster) as nodes:
            info = nodes.cluster_info
            at_ms = info.latest_possible_now_ms
            if jump_s := (info.now_ms - info.likely_now_ms) // 1000:
                selection.warnings.append(
                    "documents with a TTL may be missing, because the clocks have jumped ahead by "
                    f"{jump_s:,} s. Correct the clocks, or run `stele clocks --confirm` if the "
                    "time is right. Then export again."
                )
            if selection.subject is not None:
                origin = Origin(info.cluster_id, info.secret_id, info.secure)
                yield (
                    origin,
                    at_ms,
                    partial(selection.fetch_subject, nodes, call.cluster),
                    lambda: False,
                )
                return
    with _open_given_or_temporary_backup(call, source, key_file) as backup:
        at_ms = at_ms or backup.manifest.time_for_expiry_ms(now_ms())
        layers = backup.manifest.newest_layer_of_each_kind
        warn_of_gaps = partial(warn_if_incomplete, layers, call.console)
        yield Origin.of_backup(backup.manifest), at_ms, backup.newest_records, warn_of_gaps


@contextmanager
def _open_given_or_temporary_backup(
    call: Invocation, source: str | None, key_file: Path | None
) -> Iterator[Backup]:
    """Open the backup at ``source``, or take a temporary backup of the cluster if it is None."""
    if source is not None:
        with open_backup_source(source, find_keys(call, key_file)) as backup:
            require_keys(backup.storage, backup.manifest)
            check_backup_intact(backup, "nothing was exported")
            yield backup
            if not call.is_json:
                print_stderr(describe_completeness(backup.manifest))
        return
    with tempfile.TemporaryDirectory(prefix="stele-export-") as directory:
        # The key exists only in memory, so the files are unreadable even if the command is killed.
        storage = DirectoryStorage(Path(directory), parse_keys(generate_key(), "a temporary key"))
        with explain_write_errors(Path(directory), TEMP_FILE_WRITE_ERROR_ADVICE):
            result = run_backup(call.cluster, storage, call.console)
        if result.new_layer.doubtful:
            raise UsageError(
                "cannot export, because too few replicas of some documents are available. Try "
                "again once `stele status` shows all nodes as ready, or export a backup with "
                "--from."
            )
        yield open_backup(storage)
