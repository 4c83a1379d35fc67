"""Commands for single documents: ``put``, ``get``, ``take`` and ``rm``."""

import base64
import logging
import math
import os
import re
import secrets
import shlex
import sys
from collections.abc import Iterable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from io import BytesIO
from pathlib import Path
from typing import Annotated, Any, Final, cast

import msgspec
import typer

import docservice.client as stele
from cluster.commands.options import (
    EncodingOption,
    Invocation,
    Output,
    OutputOption,
    TenantOption,
    VarOption,
    note,
    path,
    print_json,
)
from cluster.errors import EXIT_DEGRADED, EXIT_UNREACHABLE, EXIT_USAGE, CommandError, UsageError
from cluster.loading.documents import Document, Refusal
from cluster.loading.files import STANDARD_INPUT, SourceError, find_sources, read_items
from cluster.loading.forms import Asked, Form
from cluster.local import admin
from cluster.local.admin import MANY, Answers, first_answer, new_token, readiness
from cluster.local.vardir import DEFAULT_ROOT, VarDirectory
from docservice.client import Options, Retrying
from docservice.client.errors import InvalidHeader, Outcome
from docservice.client.sync import BlockingCore
from docservice.client.wire import (
    Answer,
    Operation,
    about,
    creating,
    erasing,
    result_in,
    single_request,
)
from kvnode.record import V1_CONTENT_BYTES_MAX
from kvnode.views.backup import About

#: The header ``Stele-Acks`` of the document API.
_ACKS: Final = re.compile(
    r"(?P<acknowledged>\d+)/(?P<required>\d+); n=(?P<copies>\d+); hints=(?P<hints>\d+)"
)
_KEY_BYTES: Final = 16
#: How much of the input is read to check whether it is blank.
_READ_BYTES: Final = 64 * 1024
#: HTTP statuses that mean that the command's arguments or input are invalid.
_AT_FAULT: Final = (400, 413, 415, 422)
#: Enough time for one attempt.
_PATIENCE_S_MIN: Final = 1.0
#: A file name in an error message is truncated to this length.
_SHOWN_CHARS: Final = 60
_TRY_TIMEOUT_S: Final = 8.0
_ASK_WITHIN_S: Final = 1.0
_TOKEN_DAYS: Final = 1 / 24
_OUTCOMES: Final[Mapping[Outcome, str]] = {
    "not_applied": "nothing was changed",
    "unknown": "the request may or may not have been applied",
    "applied": "the request was applied",
}


def _utf_8_key(key: str | None) -> str | None:
    """Decode a key as UTF-8 whatever the locale, because keys are compared as bytes."""
    try:
        return key and os.fsencode(key).decode()
    except UnicodeError:
        raise UsageError("--key is not valid UTF-8; convert it, for example with iconv.") from None


KeyOption = Annotated[
    str | None,
    typer.Option(
        metavar="KEY",
        help="The document's key, instead of an id.",
        callback=_utf_8_key,
    ),
]


MediaTypeOption = Annotated[
    str | None, typer.Option(metavar="TYPE", help="Media type to store, such as image/png.")
]


def attributes_of(media_type: str | None) -> dict[str, Any] | None:
    """Return the attributes that the options of ``put`` and ``load`` specify."""
    return None if media_type is None else {"media_type": media_type}


def content_limit(var: VarDirectory) -> int:
    """Return the cluster's ``documents.content_bytes_max``, or the default without a cluster.

    A node is queried, because an operator's file does not have the current settings.
    """
    limit = V1_CONTENT_BYTES_MAX
    # A dry run needs no cluster, and other commands report the failure with their next request.
    with suppress(CommandError, admin.Declined):
        settings = var.settings()
        limit = settings.documents.content_bytes_max
        limit = first_answer(settings.node, admin.get("/admin/backup", About)).content_bytes_max
    return limit


def client_options(patience_s: float) -> Options:
    """Return the options for a client that retries each request for up to ``patience_s``."""
    # A command has few requests in flight and backs off between attempts, so retries need no
    # budget. It needs no session either, because it has made no earlier requests.
    retrying = Retrying(try_timeout_s=_TRY_TIMEOUT_S, budget_max=math.inf)
    # The command reports failures itself.
    logging.getLogger("stele.client").addHandler(logging.NullHandler())
    return {"deadline_s": patience_s, "retrying": retrying, "session": False}


def reached(var: VarDirectory, tenant: str, patience_s: float) -> tuple[dict[str, str], Options]:
    """Probe the nodes, and return the usable ones (ids by URL) and the options for a client.

    In a large cluster, only an evenly spaced sample of the nodes is probed.
    """
    settings, chosen = var.settings(), client_options(patience_s)
    if tenant and not settings.secure:
        raise UsageError(
            f"{var.root} is not a secure cluster, so it has no tenants. Omit --tenant."
        )
    some = settings.node[:: -(-len(settings.node) // MANY)]
    there = Answers(some, lambda node, _: readiness(node, _ASK_WITHIN_S)).given
    ready = [name for name, found in there.items() if found.ready]
    nodes = [node for node in some if node.id in (ready or there)]
    if trust := admin.for_clients(nodes[0]):
        allow = ("create", "read", "delete")
        ask = new_token("stele", allow, tenant, _TOKEN_DAYS)
        chosen |= {"token": lambda: first_answer(nodes, ask).token, "ca": trust}
    return {admin.url(node, node.http_port): node.id for node in nodes}, chosen


class Access(Invocation):
    """An ``Invocation`` with the options of commands that send requests for single documents."""

    def __init__(
        self,
        var: VarOption = DEFAULT_ROOT,
        output: OutputOption = Output.TABLE,
        consistency: Annotated[
            str | None,
            typer.Option(
                "-c",
                "--consistency",
                help="Consistency level: one, two, quorum or all (default: the cluster's).",
            ),
        ] = None,
        tenant: TenantOption = "",
        patience_s: Annotated[
            float,
            typer.Option("--patience", help="Seconds to keep retrying after temporary errors."),
        ] = 10.0,
    ) -> None:
        super().__init__(var, output)
        self._level = how(consistency)
        self._tenant, self._patience_s = tenant, max(patience_s, _PATIENCE_S_MIN)

    def answers(self, operations: Iterable[Operation]) -> Iterator[tuple[str, Answer]]:
        """Send operations in order, and yield each response with the id of its node."""
        nodes, options = reached(self.var, self._tenant, self._patience_s)
        with closing(BlockingCore(list(nodes), **options)) as client:
            for operation in operations:
                answer = client.send(single_request(operation, self._level))
                yield nodes[answer.server], answer


def put(
    call: Access,
    file: Annotated[
        Path | None,
        typer.Argument(
            metavar="[FILE]", help="File to store (default: standard input).", parser=path
        ),
    ] = None,
    encoding: EncodingOption = None,
    binary: Annotated[
        bool,
        typer.Option("--binary", help="Store the bytes unchanged, without reading them as text."),
    ] = False,
    media_type: MediaTypeOption = None,
    empty: Annotated[
        bool, typer.Option("--empty", help="Allow an empty or blank document.")
    ] = False,
    ttl: Annotated[
        int | None, typer.Option(metavar="SECONDS", help="TTL: seconds until the document expires.")
    ] = None,
    key: Annotated[
        str | None,
        typer.Option(
            help="Idempotency key. Repeating the command with it creates no duplicate.",
            callback=_utf_8_key,
        ),
    ] = None,
) -> None:
    """Create a document, and print its id.

    If the outcome is unknown, the error includes the idempotency key. Retry with that --key.
    """
    key = key or secrets.token_hex(_KEY_BYTES)
    if binary and encoding:
        raise UsageError("--binary never converts the input. Omit --encoding.")
    asked = Asked(Form.BINARY if binary else Form.TEXT, encoding)
    content = _content(file, asked, call.var, empty=empty)
    document = stele.NewDocument(content, ttl, key, attributes=attributes_of(media_type))
    with _telling(f"retrying with --key {_quoted(key)} cannot create a duplicate"):
        create = creating(document, InvalidHeader)
        [(node, answer)] = call.answers([create])
    created: dict[str, Any] = msgspec.json.decode(answer.body)
    replayed = answer.headers.get("idempotency-replayed") == "true"
    call.write(created | {"key": key, "acks": _acks(answer), "replayed": replayed}, created["id"])
    if not call.is_json:
        note(f"created by {node}: {_replicas(answer)}")


def get(
    call: Access,
    document: Annotated[str | None, typer.Argument(metavar="[ID]", help="Document id.")] = None,
    key: KeyOption = None,
) -> None:
    """Read a document, and print its content.

    With -o json, all its fields are printed.
    """
    _check_one_given(document, key)
    with _telling():
        read = about("get", document, key)
        [(_, answer)] = call.answers([read])
        found = cast("stele.Document", result_in(answer, read)[0])
    if not _print_document(call, answer, found):
        raise UsageError("the document is binary; redirect the output to a file, or use -o json.")


def take(
    call: Access,
    document: Annotated[str | None, typer.Argument(metavar="[ID]", help="Document id.")] = None,
    key: KeyOption = None,
) -> None:
    """Read a document once: print it, and erase it.

    At most one caller ever gets the document. With -o json, all its fields are printed.
    """
    _check_one_given(document, key)
    with _telling():
        operation = about("take", document, key)
        [(_, answer)] = call.answers([operation])
        found = cast("stele.Document", result_in(answer, operation)[0])
    if not _print_document(call, answer, found):
        # The document is already erased, so failing here would lose it.
        note("The document is binary, so it is shown in Base64.")
        typer.echo(base64.b64encode(found.data).decode())


def _print_document(call: Access, answer: Answer, document: stele.Document) -> bool:
    """Print a document. Returns False without printing if it is binary and stdout is a terminal."""
    if call.is_json:
        print_json(msgspec.json.decode(answer.body))
        return True
    is_terminal = sys.stdout.isatty()
    if is_terminal and not _is_text(document.data):
        return False
    if hasattr(sys.stdout, "buffer"):
        # Given text, ``echo`` would encode it for the locale, and drop escape sequences in a pipe.
        typer.echo(document.data, nl=is_terminal)
    else:
        # A program that calls the command in its own process may capture text only.
        sys.stdout.write(document.data.decode(errors="surrogateescape"))
    return True


def _is_text(data: bytes) -> bool:
    try:
        return "\0" not in data.decode()
    except UnicodeDecodeError:
        return False


def rm(
    call: Access,
    documents: Annotated[
        list[str] | None, typer.Argument(metavar="[ID]...", help="Document ids.")
    ] = None,
    key: KeyOption = None,
    erase: Annotated[
        bool,
        typer.Option("--erase", help="Also erase the content, so that it cannot be recovered."),
    ] = False,
) -> None:
    """Delete documents.

    An unknown or already deleted document is not an error. Deleting a key that was never used
    blocks that key for 30 days.
    """
    from cluster.commands.tables import printable  # noqa: PLC0415 (rich would slow down `get`)

    _check_one_given(documents, key)
    with _telling("it is safe to repeat the command"):
        deletes = {one: about("delete", one) for one in documents or []}
        if key:
            deletes = {key: about("delete", None, key)}
        found = call.answers(erasing(delete, erase) for delete in deletes.values())
        for name, (node, answer) in zip(deletes, found, strict=True):
            if call.is_json:
                _, document = result_in(answer, deletes[name])
                named = {"id": document, "key": key} if key else {"id": name}
                erased = {"erased": True} if erase else {}
                print_json(
                    named | {"deleted": True, **erased, "acks": _acks(answer)}, one_line=True
                )
            else:
                done = "erased" if erase else "deleted"
                note(f"{printable(name)} {done} by {node}: {_replicas(answer)}")


@contextmanager
def _telling(again: str = "") -> Iterator[None]:
    """Turn a client error into a CommandError with the appropriate exit code.

    ``again`` is the advice for an unknown outcome. It is empty for requests that only read.
    """
    try:
        yield
    except stele.SteleError as error:
        what, code = f"no node responds ({error})", EXIT_UNREACHABLE
        if isinstance(error, stele.TakeOutcomeUnknown):
            what = str(error)
        if isinstance(error, stele.ProblemError):
            problem = error.problem
            what = f"{problem.title}: {problem.detail}" if problem.detail else problem.title
            code = EXIT_USAGE if problem.status in _AT_FAULT else EXIT_DEGRADED
        sentence = what.rstrip(".")
        if again:
            sentence += f"; {_OUTCOMES[error.outcome]}"
        if again and error.outcome == "unknown":
            sentence += f", and {again}"
        raise CommandError(f"{sentence}.", code) from error


def _quoted(key: str) -> str:
    """Quote a key for a shell, escaping any control characters."""
    if key.isprintable():
        return shlex.quote(key)
    return "$'" + "".join(f"\\x{byte:02x}" for byte in key.encode()) + "'"


def _check_one_given(document: object, key: str | None) -> None:
    if bool(key) == bool(document):
        raise UsageError("specify either a document id or --key KEY.")


def how(consistency: str | None, *, sloppy: bool | None = None) -> stele.How:
    """Return the client's request options for the value of ``--consistency``. Raises UsageError."""
    try:
        return stele.How(cast("stele.Consistency | None", consistency), sloppy)
    except ValueError as error:
        raise UsageError(f"--{error}.") from None


def _content(file: Path | None, asked: Asked, var: VarDirectory, *, empty: bool) -> str | bytes:
    """Return the content of a file or of standard input, read as ``stele load`` reads it."""
    try:
        if file is not None and file.is_dir():
            raise UsageError(f"{file} is a directory. Use `stele load` to store the files in it.")
        # When the shell has closed standard input (<&-), Python has none.
        given = getattr(sys.stdin, "buffer", None) or BytesIO()
        [source] = find_sources([file or Path(STANDARD_INPUT)], given)
    except (SourceError, OSError) as error:
        raise UsageError(
            f"file {str(file)[:_SHOWN_CHARS]} does not exist. To store this text itself, pipe it "
            "into `stele put`."
        ) from error
    with closing(source):
        [item] = read_items([source], asked)
        if not isinstance(item, Document):
            # Query the cluster's size limit only if the default limit may have been the problem.
            larger = msgspec.structs.replace(asked, content_bytes_max=content_limit(var))
            [item] = read_items([source], larger)
        if isinstance(item, Document):
            return item.content
        with suppress(OSError), source.open() as stream:
            if not (text := stream.read(_READ_BYTES)).strip():
                if empty:
                    return text.decode()
                raise UsageError(f"{source.name} is empty. Pass --empty to store it anyway.")
    assert isinstance(item, Refusal), item
    is_final = asked.form is Form.BINARY or "content_bytes_max" in item.reason
    advice = "" if is_final else "; to store the bytes unchanged, add --binary"
    raise UsageError(f"{source.name}: {item.reason}{advice}.")


def _acks(answer: Answer) -> dict[str, int]:
    """Parse the ``Stele-Acks`` header of a write.

    It counts the acknowledgements received and required, the replicas, and the hints.
    """
    found = _ACKS.fullmatch(answer.headers["stele-acks"])
    assert found is not None, answer.headers["stele-acks"]
    return {name: int(count) for name, count in found.groupdict().items()}


def _replicas(answer: Answer) -> str:
    acks = _acks(answer)
    words = f"{acks['acknowledged']} of {acks['copies']} replicas had it on disk"
    words += f" ({acks['required']} required)"
    return f"{words}; {acks['hints']} stored as a hint" if acks["hints"] else words
