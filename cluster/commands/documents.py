"""The commands that create, read and delete single documents: put, get, take, rm.

Rules, also for ``load``
------------------------
1. Nodes are asked first whether they are there. So another cluster on the same ports gets no
   document, and nobody waits for a node that hangs.
2. A secure cluster takes only requests with a token of an application. An operator, who may make
   such tokens, gets one that ends soon.
"""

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
#: More than a document has in any encoding.
_READ_BYTES: Final = 64 * 1024
#: Statuses for mistakes in the request itself, which has been typed wrong.
_AT_FAULT: Final = (400, 413, 415, 422)
#: Time for one try at least.
_PATIENCE_S_MIN: Final = 1.0
#: The longest text that is repeated in an advice.
_SHOWN_CHARS: Final = 60
_TRY_TIMEOUT_S: Final = 8.0
_ASK_WITHIN_S: Final = 1.0
_TOKEN_DAYS: Final = 1 / 24
_OUTCOMES: Final[Mapping[Outcome, str]] = {
    "not_applied": "nothing was changed",
    "unknown": "it may or may not have been done",
    "applied": "it was done",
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
        help="The key that it was created with, in place of the id.",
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
    """The options of a client that repeats each request for so long while that may help."""
    # A command sends few requests at the same time, and each waits before it is repeated. So
    # repetitions need no budget. Nor has it seen anything that could be newer than an answer.
    retrying = Retrying(try_timeout_s=_TRY_TIMEOUT_S, budget_max=math.inf)
    # The command itself tells what became of its requests.
    logging.getLogger("stele.client").addHandler(logging.NullHandler())
    return {"deadline_s": patience_s, "retrying": retrying, "session": False}


def reached(var: VarDirectory, tenant: str, patience_s: float) -> tuple[dict[str, str], Options]:
    """The names of nodes by their URLs, and the options of a client for them.

    Of a large cluster, some nodes from all parts of it stand for the others.
    """
    settings, chosen = var.settings(), client_options(patience_s)
    if tenant and not settings.secure:
        raise UsageError(
            f"{var.root} is no secure cluster, so it has no tenants; leave out --tenant."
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
    """The same for a command that sends single documents."""

    def __init__(
        self,
        var: VarOption = DEFAULT_ROOT,
        output: OutputOption = Output.TABLE,
        consistency: Annotated[
            str | None,
            typer.Option(
                "-c", "--consistency", help="one, two, quorum or all; else the cluster's default."
            ),
        ] = None,
        tenant: TenantOption = "",
        patience_s: Annotated[
            float, typer.Option("--patience", help="Seconds for trying again while it may help.")
        ] = 10.0,
    ) -> None:
        super().__init__(var, output)
        self._level = how(consistency)
        self._tenant, self._patience_s = tenant, max(patience_s, _PATIENCE_S_MIN)

    def answers(self, operations: Iterable[Operation]) -> Iterator[tuple[str, Answer]]:
        """Carry out operations one after the other, and give each answer with its node's name."""
        nodes, options = reached(self.var, self._tenant, self._patience_s)
        with closing(BlockingCore(list(nodes), **options)) as client:
            for operation in operations:
                answer = client.send(single_request(operation, self._level))
                yield nodes[answer.server], answer


def put(
    call: Access,
    file: Annotated[
        Path | None, typer.Argument(metavar="[FILE]", help="Standard input otherwise.", parser=path)
    ] = None,
    encoding: EncodingOption = None,
    binary: Annotated[
        bool,
        typer.Option("--binary", help="Store the bytes unchanged, without reading them as text."),
    ] = False,
    media_type: MediaTypeOption = None,
    empty: Annotated[bool, typer.Option("--empty", help="An empty document is meant.")] = False,
    ttl: Annotated[int | None, typer.Option(metavar="SECONDS", help="How long it lives.")] = None,
    key: Annotated[
        str | None,
        typer.Option(
            help="Idempotency key: repeating it makes no second document.", callback=_utf_8_key
        ),
    ] = None,
) -> None:
    """Create a document, and print its id.

    If the outcome is unknown, its key is printed: repeat the command with --key.
    """
    key = key or secrets.token_hex(_KEY_BYTES)
    if binary and encoding:
        raise UsageError("--binary never converts the input; leave out --encoding.")
    asked = Asked(Form.BINARY if binary else Form.TEXT, encoding)
    content = _content(file, asked, call.var, empty=empty)
    document = stele.NewDocument(content, ttl, key, attributes=attributes_of(media_type))
    with _telling(f"the same command with --key {_quoted(key)} can't make a second one"):
        create = creating(document, InvalidHeader)
        [(node, answer)] = call.answers([create])
    created: dict[str, Any] = msgspec.json.decode(answer.body)
    replayed = answer.headers.get("idempotency-replayed") == "true"
    call.write(created | {"key": key, "acks": _acks(answer), "replayed": replayed}, created["id"])
    if not call.is_json:
        note(f"created by {node}: {_replicas(answer)}")


def get(
    call: Access,
    document: Annotated[
        str | None, typer.Argument(metavar="[ID]", help="The document's id.")
    ] = None,
    key: KeyOption = None,
) -> None:
    """Read a document, and print its content. With -o json all its fields."""
    _check_one_given(document, key)
    with _telling():
        read = about("get", document, key)
        [(_, answer)] = call.answers([read])
        found = cast("stele.Document", result_in(answer, read)[0])
    if not _print_document(call, answer, found):
        raise UsageError("the document is binary; redirect the output to a file, or use -o json.")


def take(
    call: Access,
    document: Annotated[
        str | None, typer.Argument(metavar="[ID]", help="The document's id.")
    ] = None,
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
        # It is erased already, so an error would lose it.
        note("The document is binary, so it is shown in Base64.")
        typer.echo(base64.b64encode(found.data).decode())


def _print_document(call: Access, answer: Answer, document: stele.Document) -> bool:
    """Print a document. Returns False in place of sending binary content to a terminal."""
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
        list[str] | None, typer.Argument(metavar="[ID]...", help="Documents' ids.")
    ] = None,
    key: KeyOption = None,
    erase: Annotated[
        bool, typer.Option("--erase", help="Drop the content too, so that it can't be recovered.")
    ] = False,
) -> None:
    """Delete documents. It is no error if one is unknown or deleted already.

    Deleting a key that was never used blocks that key for 30 days.
    """
    from cluster.commands.tables import printable  # noqa: PLC0415 (rich would slow down `get`)

    _check_one_given(documents, key)
    with _telling("the same command may be repeated"):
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
    """End the command with a sentence when a request fails.

    ``again`` says what to do when the outcome is unknown; it is empty if nothing was to change.
    """
    try:
        yield
    except stele.SteleError as error:
        what, code = f"no node answers ({error})", EXIT_UNREACHABLE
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
    """Quote a key for a shell, with escapes for characters that a terminal must not get."""
    if key.isprintable():
        return shlex.quote(key)
    return "$'" + "".join(f"\\x{byte:02x}" for byte in key.encode()) + "'"


def _check_one_given(document: object, key: str | None) -> None:
    if bool(key) == bool(document):
        raise UsageError("type either the id of a document or --key KEY.")


def how(consistency: str | None, *, sloppy: bool | None = None) -> stele.How:
    """The consistency of requests, from the value of ``--consistency``. Raises UsageError."""
    try:
        return stele.How(cast("stele.Consistency | None", consistency), sloppy)
    except ValueError as error:
        raise UsageError(f"--{error}.") from None


def _content(file: Path | None, asked: Asked, var: VarDirectory, *, empty: bool) -> str | bytes:
    """Return the content of a file or of standard input, read as ``stele load`` reads it."""
    try:
        if file is not None and file.is_dir():
            raise UsageError(f"{file} is a folder; `stele load` stores the files in it.")
        # When the shell has closed standard input (<&-), Python has none.
        given = getattr(sys.stdin, "buffer", None) or BytesIO()
        [source] = find_sources([file or Path(STANDARD_INPUT)], given)
    except (SourceError, OSError) as error:
        raise UsageError(
            f"there is no file {str(file)[:_SHOWN_CHARS]}; to store these words themselves, pipe "
            "them into `stele put`."
        ) from error
    with closing(source):
        [item] = read_items([source], asked)
        if not isinstance(item, Document):
            # Only now is the cluster's limit worth a request.
            larger = msgspec.structs.replace(asked, content_bytes_max=content_limit(var))
            [item] = read_items([source], larger)
        if isinstance(item, Document):
            return item.content
        with suppress(OSError), source.open() as stream:
            if not (text := stream.read(_READ_BYTES)).strip():
                if empty:
                    return text.decode()
                raise UsageError(
                    f"{source.name} is empty; type --empty if that is to be a document."
                )
    assert isinstance(item, Refusal), item
    is_final = asked.form is Form.BINARY or "content_bytes_max" in item.reason
    advice = "" if is_final else "; to store the bytes unchanged, add --binary"
    raise UsageError(f"{source.name}: {item.reason}{advice}.")


def _acks(answer: Answer) -> dict[str, int]:
    """The counts of a write's ``Stele-Acks``.

    They are the nodes that have it on disk, those that had to, the copies that there should be, and
    the hints that stand in for some.
    """
    found = _ACKS.fullmatch(answer.headers["stele-acks"])
    assert found is not None, answer.headers["stele-acks"]
    return {name: int(count) for name, count in found.groupdict().items()}


def _replicas(answer: Answer) -> str:
    acks = _acks(answer)
    words = f"{acks['acknowledged']} of {acks['copies']} replicas had it on disk"
    words += f" ({acks['required']} required)"
    return f"{words}; {acks['hints']} keep it for one that is away" if acks["hints"] else words
