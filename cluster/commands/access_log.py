"""``stele access-log`` searches access logs for a subject, a document, a token or a tenant."""

from collections.abc import Callable, Iterator
from itertools import batched, chain
from pathlib import Path
from typing import Annotated, Final

import typer

from cluster.access_search.files import search_files
from cluster.access_search.parsing import FoundLine
from cluster.access_search.selection import Selection
from cluster.access_search.verdict import Members, Verdict, judge
from cluster.admin import api
from cluster.admin.discovery import PROBE_TIMEOUT_S
from cluster.commands.options import Invocation, path
from cluster.commands.privileges import Privilege, needs
from cluster.errors import EXIT_DEGRADED, CommandError, UsageError
from cluster.spool import SpoolError
from cluster.terminal import escape_control_characters, print_stderr
from kvnode.admin.access_trails import hash_for_search
from kvnode.config.secret import read_secret
from kvnode.errors import ConfigError, MalformedAdminRequest
from kvnode.model.access_hashes import AccessHasher
from kvnode.runtime.paths import exists
from kvnode.views import routes
from kvnode.views.access_log import AccessHash, AccessHashRequest, AccessLine
from kvnode.views.formatting import format_count

_MESSAGES_SHOWN_MAX: Final = 20
_LINES_PER_WRITE: Final = 100
_HEADINGS: Final = ("time", "node", "who", "client", "tenant", "operation", "outcome", "document")


_FilesArgument = Annotated[
    list[Path] | None,
    typer.Argument(
        metavar="[FILE...]",
        parser=path,
        help="The access logs of all nodes, plain or compressed. Use - for standard input.",
    ),
]
_SubjectOption = Annotated[
    str | None, typer.Option(help="Show the operations on this subject's documents.")
]
_KeyOption = Annotated[
    str | None, typer.Option(help="Show the operations on this key's documents.")
]
_IdOption = Annotated[
    str | None, typer.Option("--id", help="Show the operations on this document.")
]
_TenantOption = Annotated[
    str | None,
    typer.Option(
        metavar="NAME", help="Tenant of the subject, key or id. Alone, it shows that tenant."
    ),
]
_ByOption = Annotated[
    str | None, typer.Option(metavar="NAME", help="Show only this token or operator.")
]
_HashOption = Annotated[
    bool, typer.Option("--hash", help="Print the hash of the subject, key or id, and exit.")
]


@needs(Privilege.ROOT)
def search(
    call: Invocation,
    files: _FilesArgument = None,
    subject: _SubjectOption = None,
    key: _KeyOption = None,
    document_id: _IdOption = None,
    tenant: _TenantOption = None,
    by: _ByOption = None,
    only_hash: _HashOption = False,
) -> None:
    """Search access logs for who has read, changed or erased a subject's data or a document.

    Also prints the processes and periods that the files cover, and what it could not see. Exits
    with code 1 if lines are missing or corrupt, or if a file cannot be read.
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
    # This comes first, because the request for a hash adds a line that a copied log cannot have.
    members = None if only_hash else _query_members(call)
    selection, key_id = Selection(tenant, by=by), None

    def hash_in(tenant: str) -> AccessHash:
        return _hash(call, AccessHashRequest(tenant, document_id, key, subject))

    if named:
        found = hash_in(tenant or "")
        if only_hash:
            call.write(found, found.hash)
            return
        hashes = (found.hash, "") if subject is None else ("", found.hash)
        selection, key_id = Selection(tenant or "", *hashes, by), found.key_id
    try:
        with search_files(
            files or (), selection, key_id, lambda name: hash_in(name).hash
        ) as result:
            if result.evidence.match_count:
                _print_lines(call, result.matches)
    except SpoolError as error:
        raise CommandError(
            f"cannot sort the lines in {error.filename} ({error.strerror}). Free some space there, "
            "or set TMPDIR to another directory."
        ) from error
    verdict = judge(result.evidence, members)
    for message in _describe(verdict, result.evidence.match_count):
        print_stderr(escape_control_characters(message))
    if verdict.losses:
        raise typer.Exit(EXIT_DEGRADED)


def _hash(call: Invocation, request: AccessHashRequest) -> AccessHash:
    """Compute a hash with a local cluster's secret, or else request it from a node."""
    secret_file = call.var.site.shared_secret_file
    if not (secret_file and exists(secret_file)):
        return call.cluster.send_to_any(routes.HASH_FOR_ACCESS_LOG(body=request))
    cluster_id = bytes.fromhex(call.var.settings(allow_expired=True).cluster_id)
    try:
        return hash_for_search(AccessHasher(read_secret(secret_file), cluster_id), request)
    except MalformedAdminRequest as error:
        raise UsageError(f"{error}.") from None


def _query_members(call: Invocation) -> Members | None:
    """Return the state of each member's log, or None if there is no usable cluster."""
    try:
        roster = call.cluster.roster
        states = call.cluster.try_each(
            lambda node: api.send(node, routes.ACCESS_LOG(), PROBE_TIMEOUT_S), roster.current
        ).received
    except CommandError, ConfigError, OSError:
        # Logs can be searched without their cluster, and the verdict then has a warning.
        return None
    names = [node.id for node in roster.current]
    return {name: states.get(name) for name in names}


def _print_lines(call: Invocation, read_lines: Callable[[], Iterator[FoundLine]]) -> None:
    if call.is_json:
        _echo_all(text.decode(errors="replace") for _, text in read_lines())
        return

    def read_rows() -> Iterator[tuple[str, ...]]:
        return chain([_HEADINGS], (_cells(line) for line, _ in read_lines()))

    widths = [0] * len(_HEADINGS)
    for row in read_rows():
        widths = [*map(max, widths, map(len, row), strict=True)]
    _echo_all("  ".join(map(str.ljust, row, widths, strict=True)).rstrip() for row in read_rows())


def _echo_all(lines: Iterator[str]) -> None:
    for batch in batched(lines, _LINES_PER_WRITE, strict=False):
        typer.echo("\n".join(batch))


def _cells(line: AccessLine) -> tuple[str, ...]:
    who = f"operator {line.operator}" if line.operator else line.token and f"token {line.token}"
    source = f"{line.client} ({line.via})"
    outcome = f"{line.outcome} (repeat)" if line.is_repeat else line.outcome
    cells = line.timestamp, line.node, who, source, line.tenant, line.operation, outcome
    # A name with a line break must not look like a further operation.
    return tuple(
        (cell if cell.isprintable() else ascii(cell)) or "-" for cell in (*cells, line.document)
    )


def _describe(verdict: Verdict, count: int) -> Iterator[str]:
    processes = ", ".join(dict.fromkeys(period.process for period in verdict.periods)) or "no node"
    yield f"found {format_count(count, 'operation')} in the logs of {processes}"
    periods = [f"{name} from {since} to {until}" for name, since, until in verdict.periods]
    sections = {"covered": periods, "warning": verdict.warnings, "gap": verdict.losses}
    for label, messages in sections.items():
        yield from (f"{label}: {message}" for message in messages[:_MESSAGES_SHOWN_MAX])
        omitted_count = 0 if label == "warning" else verdict.omitted_count
        if (hidden := len(messages) + omitted_count - _MESSAGES_SHOWN_MAX) > 0:
            yield f"{label}: {hidden:,} more; search fewer files to see them"
    if verdict.losses:
        yield "the search is incomplete, so there may have been more operations"
