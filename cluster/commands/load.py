"""``stele load``: stores documents from files in a cluster.

All files are scanned before anything is stored, so a wrong format or encoding does no harm. Invalid
input is skipped and listed.
"""

import asyncio
import json
import sys
import time
from collections import Counter, deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Annotated, Final

import typer

from cluster.commands.access import client_options, find_usable_nodes, parse_consistency
from cluster.commands.options import EncodingOption, Invocation, TenantOption, path
from cluster.commands.put import MediaTypeOption, attributes_for_media_type, content_limit_bytes
from cluster.commands.restore import load_exported_documents_with_ids
from cluster.errors import (
    EXIT_DEGRADED,
    EXIT_USAGE,
    Interrupted,
    UsageError,
    translate_keyboard_interrupt,
)
from cluster.loading import sending
from cluster.loading.documents import RejectedInputs
from cluster.loading.files import find_input_files
from cluster.loading.formats import InputFormat, InputOptions
from cluster.loading.sending import InputFileScanner
from cluster.terminal import print_stderr, progress_bars
from kvnode.record import CONTENT_BYTES_MAX
from kvnode.views.formatting import LISTED_NAMES_MAX, format_count

_SEPARATORS_BY_NAME: Final = {"tab": "\t", "\\t": "\t", "comma": ",", "semicolon": ";"}
#: The explanations that are printed next to the counts.
_RESULT_COUNTER_EXPLANATIONS: Final = {
    "duplicates": "pass --keep-equal to store them separately",
    "expired": "their TTL has passed",
    "refused": "listed above",
    "read_back": "and verified byte for byte",
}


def _parse_separator(argument: str | None) -> str | None:
    character = None if argument is None else _SEPARATORS_BY_NAME.get(argument.lower(), argument)
    if character is not None and (
        len(character) != 1 or character in '"\r\n' or character.isalnum()
    ):
        raise UsageError(
            f"--separator {argument} is not a valid separator. Use ',', ';', '|' or tab."
        )
    return character


SeparatorOption = Annotated[
    str | None,
    typer.Option(
        help="Column separator of CSV files, such as ';' or tab.", callback=_parse_separator
    ),
]
ContentColumnOption = Annotated[
    str | None,
    typer.Option(
        help="Name of the CSV column or JSON field that holds the content. With this option, "
        "unknown columns are ignored instead of rejected."
    ),
]
#: The file to which the ids of the stored documents are written.
IdsOutputFileOption = Annotated[
    Path | None,
    typer.Option(
        "--ids",
        help="Write a list of the stored documents to FILE, with each one's id, key, source file "
        "and line number.",
        metavar="FILE",
    ),
]
PreserveIdsOption = Annotated[
    bool,
    typer.Option(
        "--with-ids",
        help="Load the output of `stele export --with-ids`, and preserve the documents' ids and "
        "timestamps.",
    ),
]


def load(
    call: Invocation,
    files: Annotated[
        list[Path],
        typer.Argument(
            metavar="FILE...", help="Files or directories; - is standard input.", parser=path
        ),
    ],
    url: Annotated[
        list[str] | None,
        typer.Option(help="URL of a node; may be repeated (default: all nodes)."),
    ] = None,
    file_format: Annotated[
        InputFormat | None, typer.Option("--format", help="Input format (default: detected).")
    ] = None,
    encoding: EncodingOption = None,
    separator: SeparatorOption = None,
    column: ContentColumnOption = None,
    media_type: MediaTypeOption = None,
    max_bytes: Annotated[
        int | None,
        typer.Option(
            min=1,
            max=CONTENT_BYTES_MAX,
            help="Reject documents larger than this many bytes (default: the cluster's size "
            "limit).",
        ),
    ] = None,
    keep_equal: Annotated[
        bool,
        typer.Option(
            "--keep-equal",
            help="Store identical documents separately. By default they are stored only once.",
        ),
    ] = False,
    ids: IdsOutputFileOption = None,
    dry_run: Annotated[
        bool,
        typer.Option(
            "--dry-run", help="Print the documents as JSON lines instead of storing them."
        ),
    ] = False,
    tenant: TenantOption = "",
    with_ids: PreserveIdsOption = False,
    patience_s: Annotated[
        float, typer.Option(help="Give up after this many seconds without progress.")
    ] = 60.0,
    consistency: Annotated[
        str,
        typer.Option(
            help="How many replicas must acknowledge each write: one, two, quorum or all."
        ),
    ] = "quorum",
    strict: Annotated[bool, typer.Option("--strict", hidden=True)] = False,  # noqa: ARG001
) -> None:
    """Load documents from files and verify them. Safe to repeat.

    A JSON file holds an array of objects, or one object per line. Each object has the field
    "content", and optionally "idempotency_key" (or "key") and "ttl_seconds" (or "ttl"). A CSV or
    TSV file has columns with these names. In a file for the Unix program fortune, documents are
    separated by lines that contain only %.

    With --format text or --format binary, each file is one document. With --format lines, each line
    is one document.

    Files compressed with gzip or zstd are decompressed, except with --format binary. Directories
    are loaded recursively, and their hidden files are skipped.

    Exits with code 1 if some documents could not be stored or verified, and lists them. Exits with
    code 2 if there was nothing to store, or if an option is invalid.
    """
    if with_ids and (url or ids or dry_run or keep_equal):
        raise UsageError(
            "--with-ids cannot be combined with --url, --ids, --dry-run or --keep-equal."
        )
    _check_ids_file_writable(ids, dry_run=dry_run)
    if media_type is not None and file_format not in (InputFormat.TEXT, InputFormat.BINARY):
        raise UsageError(
            "--media-type applies only if each file is loaded as one document. Add --format text "
            "or --format binary."
        )
    if encoding and file_format is InputFormat.BINARY:
        raise UsageError(
            "--encoding cannot be combined with --format binary, which stores the bytes "
            "unchanged. Omit --encoding."
        )
    limit = max_bytes or content_limit_bytes(call.var)
    input_options = InputOptions(
        file_format,
        encoding,
        separator,
        column,
        keep_equal,
        limit,
        attributes_for_media_type(media_type),
    )
    with translate_keyboard_interrupt("nothing was stored"), ExitStack() as opened:
        sources = find_input_files(files, getattr(sys.stdin, "buffer", None))
        for source in sources:
            opened.callback(source.close)
        scan = InputFileScanner(sources, input_options, print_stderr)
        if with_ids:
            code = load_exported_documents_with_ids(call, sources, retry_for_s=patience_s)
        elif dry_run:
            code = _dry_run(call, scan)
        else:
            level = parse_consistency(consistency, sloppy=False)
            if url and not call.var.is_remote:
                options = client_options(patience_s)
            else:
                nodes, options = find_usable_nodes(call.var, tenant, patience_s)
                url = url or list(nodes)
            senders = sending.create_clients(url, options)
            deque(scan.read_and_count_documents(), maxlen=0)
            loader = sending.Loader(level, patience_s)
            code = _store_documents(call, scan, loader, senders, ids)
    raise typer.Exit(code)


def _check_ids_file_writable(ids: Path | None, *, dry_run: bool) -> None:
    """Check that the ``--ids`` file is writable before anything is stored. Raises UsageError."""
    if ids is None:
        return
    if dry_run:
        raise UsageError("--dry-run stores nothing, so there are no ids to write. Omit --ids.")
    try:
        ids.open("a").close()
    except OSError as error:
        raise UsageError(f"cannot write --ids {ids} ({error.strerror}).") from error


def _dry_run(call: Invocation, scan: InputFileScanner) -> int:
    """Print the documents for ``--dry-run`` without storing them. Returns the exit code."""
    escape = sys.stdout.encoding.lower() != "utf-8"
    for document in scan.read_and_count_documents():
        if not call.is_json:
            sys.stdout.write(json.dumps(document.as_json(), ensure_ascii=escape) + "\n")
    if call.is_json:
        counts = {"documents": scan.document_count, "duplicates": scan.duplicate_count}
        call.print_final_result(counts | _rejected_input_as_json(refused=scan.rejections))
    else:
        _print_rejected_input("refused", scan.rejections, print_stderr)
        print_stderr(
            f"{format_count(scan.document_count, 'document')}, "
            f"{format_count(scan.duplicate_count, 'duplicate')}, "
            f"{scan.rejections.count:,} refused; nothing was stored"
        )
    return _report_failures_and_get_exit_code(scan, scan.document_count, scan.rejections.count)


def _store_documents(
    call: Invocation,
    scan: InputFileScanner,
    loader: sending.Loader,
    clients: sending.Clients,
    ids: Path | None,
) -> int:
    """Store the scanned documents, and print the result. Returns the exit code."""
    started_s = time.monotonic()
    failure, code = "", 0
    try:
        if scan.document_count:
            with progress_bars(call.console) as start_bar:
                advance = start_bar("loading", scan.document_count)
                asyncio.run(loader.store(clients, scan.reread_documents(), advance))
        if ids:
            with ids.open("w") as listing:
                listing.writelines(f"{line}\n" for line in _stored_id_json_lines(scan, loader))
    except KeyboardInterrupt:
        failure, code = "interrupted", Interrupted.default_exit_code
    except sending.LoadError as error:
        failure = str(error).rstrip(".")
        code = error.exit_code
    except OSError as error:
        failure, code = f"cannot write --ids {ids} ({error.strerror})", EXIT_DEGRADED
    _print_result(call, scan, loader, time.monotonic() - started_s, failure)
    if failure:
        stored = loader.created_count + loader.already_stored_count
        print_stderr(
            f"stele: {failure}; {stored:,} of {scan.document_count:,} documents are stored. Run "
            "the same command to continue."
        )
        return code
    missing = scan.rejections.count + loader.rejections.count + loader.read_back_failures.count
    return _report_failures_and_get_exit_code(
        scan, loader.verified_count + loader.expired_count, missing
    )


def _report_failures_and_get_exit_code(scan: InputFileScanner, stored: int, missing: int) -> int:
    """Return the exit code, and print advice if any input was rejected."""
    if not scan.document_count and scan.rejections.count == scan.unreadable_file_count:
        print_stderr("stele: there is no document to store" + (", see above." if missing else "."))
        return EXIT_USAGE
    if not missing:
        return 0
    print_stderr(
        f"stele: {missing:,} refused for the reasons above, {stored:,} accepted. Correct the "
        "input and load it again; stored documents are not duplicated."
    )
    return EXIT_DEGRADED


def _print_rejected_input(
    prefix: str, rejections: RejectedInputs, print_line: Callable[[str], None]
) -> None:
    """Print the first few rejections for each reason, starting each line with ``prefix``."""
    more, by_reason = rejections.count, Counter[str]()
    for rejection in rejections.examples:
        # All lines of a file often fail for the same reason.
        by_reason[rejection.reason] += 1
        if by_reason[rejection.reason] <= LISTED_NAMES_MAX:
            print_line(f"{prefix} {rejection.position}: {rejection.reason}")
            more -= 1
    if more:
        print_line(f"{prefix} {more:,} more")


def _stored_id_json_lines(scan: InputFileScanner, loader: sending.Loader) -> Iterator[str]:
    """Yield a JSON line with the id, position and key of each stored document."""
    for document in scan.reread_with_duplicates():
        if document_id := loader.id_for_key(document.idempotency_key):
            file, line, item = document.position
            row = {"id": document_id, "file": file, "line": line or None, "object": item or None}
            yield json.dumps(row | {"idempotency_key": document.idempotency_key})


def _print_result(
    call: Invocation, scan: InputFileScanner, loader: sending.Loader, seconds: float, failure: str
) -> None:
    """Print how many documents were loaded.

    ``failure`` is the error that stopped the load early, if there was one.
    """
    counts = {
        "created": loader.created_count,
        "already_there": loader.already_stored_count,
        "duplicates": scan.duplicate_count,
        "expired": loader.expired_count,
        "read_back": loader.verified_count,
    }
    rejections = {"refused": scan.rejections, "refused_by_cluster": loader.rejections}
    if call.is_json:
        value = {
            **counts,
            "seconds": round(seconds, 3),
            **_rejected_input_as_json(**rejections, lost=loader.read_back_failures),
        }
        value |= {"error": failure} if failure else {}
        # Stream the ids, because there may be millions.
        typer.echo(json.dumps(value, indent=2).removesuffix("\n}"), nl=False)
        between = ',\n  "stored": ['
        for line in () if failure else _stored_id_json_lines(scan, loader):
            typer.echo(f"{between}\n    {line}", nl=False)
            between = ","
        typer.echo("\n  ]\n}" if between == "," else f"{between}]\n}}")
        return
    if failure:
        return
    for group in rejections.values():
        _print_rejected_input("refused", group, call.report)
    _print_rejected_input("NOT STORED", loader.read_back_failures, call.report)
    if not scan.document_count:
        return
    counts["refused"] = scan.rejections.count + loader.rejections.count
    for name, count in counts.items():
        remark = _RESULT_COUNTER_EXPLANATIONS.get(name, "") if count else ""
        if count or name != "expired":
            call.report(f"{name.replace('_', ' '):<14}{count:>9,}  {remark}".rstrip())
    rate = (loader.created_count + loader.already_stored_count) / seconds
    call.report(f"in {seconds:.1f} s, {rate:,.0f} documents/s created and read back")


def _rejected_input_as_json(**rejections: RejectedInputs) -> dict[str, object]:
    """Summarise rejected input for JSON output.

    Each keyword argument is one category of rejections. The result maps its name to the number of
    rejections and the first few examples.
    """
    return {
        name: {
            "count": group.count,
            "first": [
                {
                    "file": rejection.position.file,
                    "line": rejection.position.line or None,
                    "reason": rejection.reason,
                }
                for rejection in group.examples
            ],
        }
        for name, group in rejections.items()
    }
