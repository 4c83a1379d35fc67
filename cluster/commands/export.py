"""``stele export``: writes the live documents of a cluster or a backup to files."""

import tempfile
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated

import typer

from cluster.backup.exporting import ExportFormat, live_documents, open_export
from cluster.backup.reading import Backup, open_backup
from cluster.backup.storage import DirectoryStorage
from cluster.commands.backup import (
    TEMP_FILE_WRITE_ERROR_ADVICE,
    explain_write_errors,
    now_ms,
    run_backup,
    warn_if_incomplete,
)
from cluster.commands.options import Invocation, path
from cluster.commands.restore import STDIN_OR_STDOUT_PATH, location, open_backup_source
from cluster.errors import EXIT_DEGRADED, UsageError
from cluster.terminal import create_console, print_stderr
from kvnode.views.formatting import format_count


def _parse_time_ms(text: str) -> int:
    at = datetime.fromisoformat(text)
    return round((at if at.tzinfo else at.replace(tzinfo=UTC)).timestamp() * 1000)


SinceOption = Annotated[
    int | None,
    typer.Option(
        metavar="TIME",
        help="Export only documents created at or after this UTC time, such as 2026-12-31T23:59.",
        parser=_parse_time_ms,
    ),
]
UntilOption = Annotated[
    int | None,
    typer.Option(
        metavar="TIME",
        help="Export only documents created before this UTC time, such as 2026-12-31.",
        parser=_parse_time_ms,
    ),
]


def export(
    call: Invocation,
    target: Annotated[
        Path,
        typer.Argument(
            metavar="TARGET", help="A new file or directory, or - for standard output.", parser=path
        ),
    ],
    source: Annotated[
        str | None,
        typer.Option(
            "--from",
            metavar="BACKUP",
            help="Read this backup instead of the cluster.",
            parser=location,
        ),
    ] = None,
    file_format: Annotated[
        ExportFormat | None,
        typer.Option("--format", help="Output format (default: from TARGET's extension)."),
    ] = None,
    with_ids: Annotated[
        bool,
        typer.Option(
            "--with-ids",
            help="Include each document's id and timestamps, so that `stele load` can preserve "
            "them.",
        ),
    ] = False,
    excel: Annotated[
        bool,
        typer.Option(
            "--excel",
            help="Start the CSV file with a byte-order mark, so that Excel recognises it as UTF-8.",
        ),
    ] = False,
    since: SinceOption = None,
    until: UntilOption = None,
) -> None:
    """Export documents to files.

    The formats are JSON lines, CSV, and one text file per document. Deleted and expired documents
    are not exported.
    """
    export_format = file_format or _export_format_from_file_extension(target)
    if with_ids and export_format is not ExportFormat.JSONL:
        raise UsageError(
            "--with-ids needs --format jsonl, because the other formats cannot hold ids."
        )
    if excel and export_format is not ExportFormat.CSV:
        raise UsageError(f"--excel applies only to CSV, not to {export_format}. Add --format csv.")
    if target != STDIN_OR_STDOUT_PATH and target.exists():
        raise UsageError(f"{target} already exists. Choose a new name.")
    if target == STDIN_OR_STDOUT_PATH and export_format is ExportFormat.TEXT:
        raise UsageError(
            "--format text writes one file per document. Pass a new directory instead of -."
        )
    at_ms = now_ms()
    # Standard output may carry the documents, so messages go to standard error.
    call.console = create_console(stderr=True)
    with (
        _open_given_or_temporary_backup(call, source) as backup,
        open_export(target, export_format, at_ms, with_ids=with_ids, with_bom=excel) as write,
    ):
        counts = Counter(
            map(write, live_documents(backup.newest_records(), at_ms, since or 0, until))
        )
        written, left_out = counts[True], counts[False]
        incomplete = warn_if_incomplete(backup.manifest.newest_layer_of_each_kind, call.console)
    if call.is_json and target != STDIN_OR_STDOUT_PATH:
        call.print_final_result({"target": str(target), "written": written, "left_out": left_out})
    else:
        print_stderr(f"{format_count(written, 'document')} written")
    if left_out:
        print_stderr(
            f"stele: left out {format_count(left_out, 'document')} that {export_format} cannot "
            "hold: blank or binary content, or unsupported characters or attributes. Use "
            "--format jsonl to export all."
        )
    if left_out or incomplete:
        raise typer.Exit(EXIT_DEGRADED)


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
def _open_given_or_temporary_backup(call: Invocation, source: str | None) -> Iterator[Backup]:
    """Open the backup at ``source``, or take a temporary backup of the cluster if it is None."""
    if source is not None:
        with open_backup_source(source) as backup:
            yield backup
        return
    with tempfile.TemporaryDirectory(prefix="stele-export-") as directory:
        with explain_write_errors(Path(directory), TEMP_FILE_WRITE_ERROR_ADVICE):
            result = run_backup(call.settings, DirectoryStorage(Path(directory)), call.console)
        if result.new_layer.doubtful:
            raise UsageError(
                "cannot export, because too few replicas of some documents are available. Try "
                "again once `stele status` shows all nodes as ready, or export a backup with "
                "--from."
            )
        yield open_backup(Path(directory))
