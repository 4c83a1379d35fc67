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

from cluster.commands.documents import (
    MediaTypeOption,
    attributes_of,
    client_options,
    content_limit,
    how,
    reached,
)
from cluster.commands.options import EncodingOption, Invocation, TenantOption, bars, note, path
from cluster.commands.restore import load_with_ids
from cluster.errors import EXIT_DEGRADED, EXIT_USAGE, Interrupted, UsageError, interruptible
from cluster.loading import sending
from cluster.loading.documents import Refusals
from cluster.loading.files import find_sources
from cluster.loading.forms import Asked, Form
from cluster.loading.sending import Survey
from kvnode.record import CONTENT_BYTES_MAX
from kvnode.views.formatting import LISTED_MAX

_SEPARATORS: Final = {"tab": "\t", "\\t": "\t", "comma": ",", "semicolon": ";"}
#: The explanations that are printed next to the counts.
_REMARKS: Final = {
    "duplicates": "pass --keep-equal to store them separately",
    "expired": "their TTL has passed",
    "refused": "listed above",
    "read_back": "and verified byte for byte",
}


def _separator(given: str | None) -> str | None:
    sign = None if given is None else _SEPARATORS.get(given.lower(), given)
    if sign is not None and (len(sign) != 1 or sign in '"\r\n' or sign.isalnum()):
        raise UsageError(f"--separator {given} is not a valid separator. Use ',', ';', '|' or tab.")
    return sign


SeparatorOption = Annotated[
    str | None,
    typer.Option(help="Column separator of CSV files, such as ';' or tab.", callback=_separator),
]
ColumnOption = Annotated[
    str | None,
    typer.Option(help="Column or field with the content. Unknown columns are then ignored."),
]
IdsOption = Annotated[
    Path | None,
    typer.Option(
        "--ids", help="Write each document's id, file, line and key to FILE.", metavar="FILE"
    ),
]
WithIdsOption = Annotated[
    bool,
    typer.Option(
        "--with-ids", help="Load the output of `stele export --with-ids`, keeping ids and times."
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
    form: Annotated[
        Form | None, typer.Option("--format", help="Input format (default: detected).")
    ] = None,
    encoding: EncodingOption = None,
    separator: SeparatorOption = None,
    column: ColumnOption = None,
    media_type: MediaTypeOption = None,
    max_bytes: Annotated[
        int | None,
        typer.Option(
            min=1, max=CONTENT_BYTES_MAX, help="Size limit of a document (default: the cluster's)."
        ),
    ] = None,
    keep_equal: Annotated[
        bool, typer.Option("--keep-equal", help="Store duplicates as separate documents.")
    ] = False,
    ids: IdsOption = None,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Print what would be stored, as JSON lines.")
    ] = False,
    tenant: TenantOption = "",
    with_ids: WithIdsOption = False,
    patience_s: Annotated[
        float, typer.Option(help="Seconds without progress before giving up.")
    ] = 60.0,
    consistency: Annotated[
        str, typer.Option(help="Write consistency: one, two, quorum or all.")
    ] = "quorum",
    strict: Annotated[bool, typer.Option("--strict", hidden=True)] = False,  # noqa: ARG001
) -> None:
    """Load documents from files and verify them. Safe to repeat.

    JSON: an array of objects, or one object per line, such as {"content": "...", "idempotency_key":
    "...", "ttl_seconds": 60}. The last two fields are optional, and may be named "key" and "ttl".
    CSV and TSV: columns with the same names. Fortune: texts separated by lines of %. With --format
    text or binary each file is one document, and with --format lines each line is.

    Files compressed with gzip or zstd are decompressed, except with --format binary. Directories
    are loaded recursively, without hidden files.

    Exit code 0: all documents were stored and read back. 1: some were not, and they are listed. 2:
    there was nothing to store, or an option is invalid.
    """
    if with_ids and (url or ids or dry_run or keep_equal):
        raise UsageError(
            "--with-ids cannot be combined with --url, --ids, --dry-run or --keep-equal."
        )
    _check_writable(ids, dry_run=dry_run)
    if media_type is not None and form not in (Form.TEXT, Form.BINARY):
        raise UsageError("--media-type applies only to whole files. Add --format text or binary.")
    if encoding and form is Form.BINARY:
        raise UsageError("--format binary never converts files. Omit --encoding.")
    limit = max_bytes or content_limit(call.var)
    asked = Asked(form, encoding, separator, column, keep_equal, limit, attributes_of(media_type))
    with interruptible("nothing was stored"), ExitStack() as opened:
        sources = find_sources(files, getattr(sys.stdin, "buffer", None))
        for source in sources:
            opened.callback(source.close)
        survey = Survey(sources, asked, note)
        if with_ids:
            code = load_with_ids(call, sources, patience_s=patience_s)
        elif dry_run:
            code = _show(call, survey)
        else:
            level = how(consistency, sloppy=False)
            if url and not call.var.remote:
                options = client_options(patience_s)
            else:
                nodes, options = reached(call.var, tenant, patience_s)
                url = url or list(nodes)
            senders = sending.clients(url, options)
            deque(survey.look(), maxlen=0)
            loaded = sending.Load(level, patience_s)
            code = _store(call, survey, loaded, senders, ids)
    raise typer.Exit(code)


def _check_writable(ids: Path | None, *, dry_run: bool) -> None:
    """Check that the ``--ids`` file is writable before anything is stored. Raises UsageError."""
    if ids is None:
        return
    if dry_run:
        raise UsageError("--dry-run stores nothing, so there are no ids to write. Omit --ids.")
    try:
        ids.open("a").close()
    except OSError as error:
        raise UsageError(f"cannot write --ids {ids} ({error.strerror}).") from error


def _show(call: Invocation, survey: Survey) -> int:
    """Print the documents for ``--dry-run`` without storing them. Returns the exit code."""
    escape = sys.stdout.encoding.lower() != "utf-8"
    for document in survey.look():
        if not call.is_json:
            sys.stdout.write(json.dumps(document.as_json(), ensure_ascii=escape) + "\n")
    if call.is_json:
        counts = {"documents": survey.documents, "duplicates": survey.duplicates}
        call.finish(counts | _as_json(refused=survey.refused))
    else:
        _tell("refused", survey.refused, note)
        note(
            f"{survey.documents:,} documents, {survey.duplicates:,} duplicates, "
            f"{survey.refused.count:,} refused; nothing was stored"
        )
    return _exit_code(survey, survey.documents, survey.refused.count)


def _store(
    call: Invocation,
    survey: Survey,
    loaded: sending.Load,
    clients: sending.Clients,
    ids: Path | None,
) -> int:
    """Store the scanned documents, and print the result. Returns the exit code."""
    began_s = time.monotonic()
    why, code = "", 0
    try:
        if survey.documents:
            with bars(call.screen) as begin:
                advance = begin("loading", survey.documents)
                asyncio.run(loaded.store(clients, survey.read(), advance))
        if ids:
            with ids.open("w") as listing:
                listing.writelines(f"{line}\n" for line in _ids(survey, loaded))
    except KeyboardInterrupt:
        why, code = "interrupted", Interrupted.code
    except sending.LoadError as error:
        why = str(error).rstrip(".")
        code = error.exit_code
    except OSError as error:
        why, code = f"cannot write --ids {ids} ({error.strerror})", EXIT_DEGRADED
    _print_result(call, survey, loaded, time.monotonic() - began_s, why)
    if why:
        stored = loaded.created + loaded.replayed
        note(
            f"stele: {why}; {stored:,} of {survey.documents:,} documents are stored. Run the same "
            "command to continue."
        )
        return code
    missing = survey.refused.count + loaded.refused.count + loaded.lost.count
    return _exit_code(survey, loaded.verified + loaded.expired, missing)


def _exit_code(survey: Survey, stored: int, missing: int) -> int:
    """Return the exit code, and print advice if any input was rejected."""
    if not survey.documents and survey.refused.count == survey.unread:
        note("stele: there is no document to store" + (", see above." if missing else "."))
        return EXIT_USAGE
    if not missing:
        return 0
    note(
        f"stele: {missing:,} refused for the reasons above, {stored:,} accepted. Correct the "
        "input and load it again; stored documents are not duplicated."
    )
    return EXIT_DEGRADED


def _tell(what: str, refusals: Refusals, tell: Callable[[str], None]) -> None:
    """Print rejections with the prefix ``what``, listing only the first few for each reason."""
    more, alike = refusals.count, Counter[str]()
    for refusal in refusals.first:
        # All lines of a file often fail for the same reason.
        alike[refusal.reason] += 1
        if alike[refusal.reason] <= LISTED_MAX:
            tell(f"{what} {refusal.place}: {refusal.reason}")
            more -= 1
    if more:
        tell(f"{what} {more:,} more")


def _ids(survey: Survey, loaded: sending.Load) -> Iterator[str]:
    """Yield a JSON line with the id, position and key of each stored document."""
    for document in survey.read_all():
        if document_id := loaded.id_of(document.idempotency_key):
            file, line, item = document.place
            row = {"id": document_id, "file": file, "line": line or None, "object": item or None}
            yield json.dumps(row | {"idempotency_key": document.idempotency_key})


def _print_result(
    call: Invocation, survey: Survey, loaded: sending.Load, seconds: float, why: str
) -> None:
    """Print the counts of a load. ``why`` is the error if it was aborted."""
    counts = {
        "created": loaded.created,
        "already_there": loaded.replayed,
        "duplicates": survey.duplicates,
        "expired": loaded.expired,
        "read_back": loaded.verified,
    }
    refusals = {"refused": survey.refused, "refused_by_cluster": loaded.refused}
    if call.is_json:
        value = {**counts, "seconds": round(seconds, 3), **_as_json(**refusals, lost=loaded.lost)}
        value |= {"error": why} if why else {}
        # Stream the ids, because there may be millions.
        typer.echo(json.dumps(value, indent=2).removesuffix("\n}"), nl=False)
        between = ',\n  "stored": ['
        for line in () if why else _ids(survey, loaded):
            typer.echo(f"{between}\n    {line}", nl=False)
            between = ","
        typer.echo("\n  ]\n}" if between == "," else f"{between}]\n}}")
        return
    if why:
        return
    for of_kind in refusals.values():
        _tell("refused", of_kind, call.say)
    _tell("NOT STORED", loaded.lost, call.say)
    if not survey.documents:
        return
    counts["refused"] = survey.refused.count + loaded.refused.count
    for name, count in counts.items():
        remark = _REMARKS.get(name, "") if count else ""
        if count or name != "expired":
            call.say(f"{name.replace('_', ' '):<14}{count:>9,}  {remark}".rstrip())
    rate = (loaded.created + loaded.replayed) / seconds
    call.say(f"in {seconds:.1f} s, {rate:,.0f} documents/s created and read back")


def _as_json(**refusals: Refusals) -> dict[str, object]:
    """Return the count and the first rejections of each kind, for JSON output."""
    return {
        name: {
            "count": of_kind.count,
            "first": [
                {"file": one.place.file, "line": one.place.line or None, "reason": one.reason}
                for one in of_kind.first
            ],
        }
        for name, of_kind in refusals.items()
    }
