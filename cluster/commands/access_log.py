"""``stele access-log`` searches access logs for a subject, a document, a token or a tenant."""

import gzip
import shutil
import sys
import tempfile
import zlib
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import IO, Annotated, Final

import typer

from cluster.access_search import FoundLine, Gap, Numbering, Selection, parse_lines
from cluster.commands.options import Invocation, path
from cluster.errors import EXIT_DEGRADED, UsageError
from cluster.terminal import escape_control_characters, print_stderr
from kvnode.admin.access_trails import hash_for_search
from kvnode.config.secret import read_secret
from kvnode.errors import MalformedAdminRequest
from kvnode.model.access_hashes import AccessHasher
from kvnode.views import routes
from kvnode.views.access_log import AccessHash, AccessHashRequest, AccessLine
from kvnode.views.formatting import format_count

_GZIP_MAGIC: Final = b"\x1f\x8b"
_GAPS_SHOWN_MAX: Final = 20
_HEADINGS: Final = ("time", "node", "who", "client", "tenant", "operation", "outcome", "document")


def search(
    call: Invocation,
    files: Annotated[
        list[Path] | None,
        typer.Argument(
            metavar="[FILE...]",
            parser=path,
            help="The access logs of all nodes, plain or gzipped. Use - for standard input.",
        ),
    ] = None,
    subject: Annotated[
        str | None, typer.Option(help="Show the operations on this subject's documents.")
    ] = None,
    key: Annotated[
        str | None, typer.Option(help="Show the operations on this key's documents.")
    ] = None,
    document_id: Annotated[
        str | None, typer.Option("--id", help="Show the operations on this document.")
    ] = None,
    tenant: Annotated[
        str | None,
        typer.Option(
            metavar="NAME", help="Tenant of the subject, key or id. Alone, it shows that tenant."
        ),
    ] = None,
    by: Annotated[
        str | None, typer.Option(metavar="NAME", help="Show only this token or operator.")
    ] = None,
    only_hash: Annotated[
        bool, typer.Option("--hash", help="Print the hash of the subject, key or id, and exit.")
    ] = False,
) -> None:
    """Search access logs for who has read, changed or erased a subject's data or a document.

    Exits with code 1 if lines are missing or corrupt, so that the result may be incomplete.
    """
    names = {"--subject": subject, "--key": key, "--id": document_id}
    for option, text in (names | {"--tenant": tenant}).items():
        if text and text.encode(errors="replace").decode() != text:
            raise UsageError(f"{option} is not valid UTF-8; convert it, for example with iconv.")
    named = [option for option, text in names.items() if text is not None]
    if len(named) > 1 or (only_hash and not named) or "" in names.values():
        raise UsageError("pass one of --subject, --key and --id, with a value that is not empty.")
    if only_hash == bool(files):
        raise UsageError(
            "pass either the access logs, such as /var/log/stele/access.log* or - for standard "
            "input, or --hash."
        )
    selection, key_id = Selection(tenant, by=by), None
    if named:
        found = _hash(call, AccessHashRequest(tenant or "", document_id, key, subject))
        if only_hash:
            call.write(found, found.hash)
            return
        hashes = (found.hash, "") if subject is None else ("", found.hash)
        selection, key_id = Selection(tenant or "", *hashes, by), found.key_id
    _search_files(call, files or (), selection, key_id)


def _hash(call: Invocation, request: AccessHashRequest) -> AccessHash:
    """Compute a hash with a local cluster's secret, or else request it from a node."""
    if call.var.is_remote or not call.var.secret_file.exists():
        return call.cluster.send_to_any(routes.HASH_FOR_ACCESS_LOG(body=request))
    cluster_id = bytes.fromhex(call.var.settings(allow_expired=True).cluster_id)
    try:
        return hash_for_search(AccessHasher(read_secret(call.var.secret_file), cluster_id), request)
    except MalformedAdminRequest as error:
        raise UsageError(f"{error}.") from None


def _search_files(
    call: Invocation, files: Sequence[Path], selection: Selection, key_id: str | None
) -> None:
    numbering, problems = Numbering(), Counter[str]()
    selected: dict[tuple[str, str, str, int], tuple[AccessLine, bytes]] = {}
    with ExitStack() as opened:
        # Each file stays open for both passes, because it may be rotated in between.
        sources = {file: _open_seekable(file, opened) for file in files}
        for file, source in sources.items():
            for line, _ in _read(file, source):
                if line is not None:
                    selection.link(line)
        # Only this pass counts, so a file that was truncated after the first one leaves a gap.
        for file, source in sources.items():
            is_empty = True
            for line, text in _read(file, source):
                is_empty = False
                if line is None:
                    problems[f"in {file} cannot be parsed"] += 1
                elif key_id not in (None, line.key_id):
                    problems["of another cluster cannot be searched; check --cluster"] += 1
                else:
                    numbering.add(line)
                    if selection.includes(line):
                        selected[line.timestamp, line.node, line.run, line.number] = line, text
            if is_empty:
                print_stderr(f"{file} has no line of an access log")
    _print_lines(call, [selected[order] for order in sorted(selected)])
    for problem, count in problems.items():
        print_stderr(f"{format_count(count, 'line')} {problem}")
    has_gaps = _report_gaps(numbering)
    nodes = escape_control_characters(", ".join(sorted(numbering.nodes))) or "no node"
    print_stderr(f"found {format_count(len(selected), 'operation')} in the logs of {nodes}")
    if has_gaps or problems or not numbering.nodes:
        raise typer.Exit(EXIT_DEGRADED)


def _open_seekable(file: Path, opened: ExitStack) -> IO[bytes]:
    source = sys.stdin.buffer if file == Path("-") else opened.enter_context(file.open("rb"))
    if source.seekable():
        return source
    copy = opened.enter_context(tempfile.TemporaryFile())  # noqa: SIM115 (``opened`` closes it)
    shutil.copyfileobj(source, copy)
    return copy


def _read(file: Path, source: IO[bytes]) -> Iterator[FoundLine]:
    source.seek(0)
    is_compressed = source.read(len(_GZIP_MAGIC)) == _GZIP_MAGIC
    source.seek(0)
    try:
        yield from parse_lines(
            gzip.GzipFile(fileobj=source, mode="rb") if is_compressed else source
        )
    except (EOFError, gzip.BadGzipFile, zlib.error) as error:
        raise UsageError(
            f"{file} cannot be decompressed ({error}). If it is being rotated, try again."
        ) from None


def _print_lines(call: Invocation, lines: Sequence[tuple[AccessLine, bytes]]) -> None:
    if call.is_json:
        for _, text in lines:
            typer.echo(text.decode(errors="replace"))
    elif lines:
        rows = [_HEADINGS, *(_cells(line) for line, _ in lines)]
        widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
        for row in rows:
            typer.echo("  ".join(map(str.ljust, row, widths)).rstrip())


def _cells(line: AccessLine) -> tuple[str, ...]:
    who = f"operator {line.operator}" if line.operator else line.token and f"token {line.token}"
    source = f"{line.client} ({line.via})"
    cells = line.timestamp, line.node, who, source, line.tenant, line.operation, line.outcome
    # A name with a line break must not look like a further operation.
    return tuple(
        (cell if cell.isprintable() else ascii(cell)) or "-" for cell in (*cells, line.document)
    )


def _report_gaps(numbering: Numbering) -> bool:
    """Print the missing numbers. Returns whether any are missing between two lines."""
    gaps = sorted(numbering.gaps(), key=lambda gap: not gap.after)
    for gap in gaps[:_GAPS_SHOWN_MAX]:
        print_stderr(escape_control_characters(_describe(gap)))
    if len(gaps) > _GAPS_SHOWN_MAX:
        print_stderr(f"there are {format_count(len(gaps) - _GAPS_SHOWN_MAX, 'more gap')}")
    return any(gap.after for gap in gaps)


def _describe(gap: Gap) -> str:
    lines = format_count(gap.last - gap.first + 1, "line")
    if not gap.after:
        return f"the files lack the first {lines} of a run of {gap.node}, before {gap.before}"
    return (
        f"gap: the files lack {lines} of {gap.node} (numbers {gap.first} to {gap.last}), between "
        f"{gap.after} and {gap.before}"
    )
