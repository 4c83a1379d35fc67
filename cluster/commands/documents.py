"""Commands for existing documents: ``get`` and ``take``.

Scripts call these commands in loops, and imports take most of their run time. A test checks that
they import no slow modules (``tests/clients/test_command_imports.py``).
"""

import base64
import re
import sys
from typing import Annotated, Final, cast

import msgspec
import typer

import docservice.client as stele
from cluster.commands.access import (
    DocumentInvocation,
    check_level_of_majority,
    explain_client_errors,
)
from cluster.commands.selection import (
    DocumentIdArgument,
    DocumentKeyOption,
    advising_on_tenant,
    check_id_or_key,
)
from cluster.errors import CommandError, UsageError
from cluster.terminal import print_json, print_stderr
from docservice.client.wire import (
    Answer,
    about,
    result_in,
    taking,
)
from kvnode.runtime import streams
from kvnode.views.formatting import format_count

NoRepeatOption = Annotated[
    bool,
    typer.Option(
        "--no-repeat", help="Keep nothing for a repeat, so that a lost response loses the content."
    ),
]

#: The header ``Stele-Acks`` of the document API.
_ACKS_HEADER_PATTERN: Final = re.compile(
    r"(?P<acknowledged>\d+)/(?P<required>\d+); n=(?P<copies>\d+); hints=(?P<hints>\d+)"
)


def get(
    call: DocumentInvocation,
    document: DocumentIdArgument = None,
    key: DocumentKeyOption = None,
) -> None:
    """Read a document, and print its content.

    With -o json, prints all of the document's fields.
    """
    check_id_or_key(document, key)
    with advising_on_tenant(call, document, key, call.tenant), explain_client_errors():
        read = about("get", document, key)
        [(_, response)] = call.send_operations([read])
        document_read = cast("stele.Document", result_in(response, read)[0])
    if not _print_document(call, response, document_read):
        raise UsageError("the document is binary; redirect the output to a file, or use -o json.")


def take(
    call: DocumentInvocation,
    document: DocumentIdArgument = None,
    key: DocumentKeyOption = None,
    no_repeat: NoRepeatOption = False,
) -> None:
    """Print a document and erase it, so that it can be read only once.

    Even with concurrent requests, at most one caller gets the document. With -o json, prints all of
    the document's fields.
    """
    check_id_or_key(document, key)
    check_level_of_majority(call.consistency.consistency, "a take")
    check_output_before_take("document")
    with advising_on_tenant(call, document, key, call.tenant), explain_client_errors():
        operation = taking(document, key, not no_repeat)
        [(_, response)] = call.send_operations([operation])
        document_read = cast("stele.Document", result_in(response, operation)[0])
    print_taken(call, response, document_read)


def check_output_before_take(kind: str) -> None:
    """Raise CommandError if the content of a taken "document" or "secret" could not be printed."""
    try:
        streams.check_stdout_is_writable()
    except OSError as error:
        raise CommandError(
            f"cannot write to standard output ({error.strerror}), so the {kind} was not taken. "
            "Redirect the output elsewhere, and repeat the command."
        ) from error


def print_taken(
    call: DocumentInvocation, response: Answer, taken: stele.Document | stele.TakenSecret
) -> None:
    """Print the result of a take. Raises CommandError if the content is lost."""
    kind, name = "secret", "the secret"
    if isinstance(taken, stele.Document):
        kind, name = "document", f"document {taken.id}"
    try:
        if not _print_document(call, response, taken):
            # The content is already erased, so failing here would lose it.
            print_stderr(f"The {kind} is binary, so it is shown in Base64.")
            typer.echo(base64.b64encode(taken.data).decode())
        streams.confirm_stdout_was_written()
    except OSError as error:
        raise CommandError(
            f"{name} was taken, but could not be written completely to standard output "
            f"({error.strerror}). It is now gone from the cluster, and cannot be taken again or "
            "recovered."
        ) from error


def _print_document(
    call: DocumentInvocation, response: Answer, document: stele.Document | stele.TakenSecret
) -> bool:
    """Print a document, unless it is binary and stdout is a terminal. Return True if printed."""
    if call.is_json:
        print_json(msgspec.json.decode(response.body))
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


def parse_acks(response: Answer) -> dict[str, int]:
    """Parse the ``Stele-Acks`` header of a write's response.

    The header has four counts: acknowledgements received, acknowledgements required, replicas of
    the document, and hints (copies queued for unavailable replicas).
    """
    match = _ACKS_HEADER_PATTERN.fullmatch(response.headers["stele-acks"])
    assert match is not None, response.headers["stele-acks"]
    return {name: int(count) for name, count in match.groupdict().items()}


def describe_acks(response: Answer) -> str:
    """Return a phrase that states how many replicas acknowledged a write."""
    acks = parse_acks(response)
    text = f"{acks['acknowledged']} of {format_count(acks['copies'], 'replica')} had it on disk"
    text += f" ({acks['required']} required)"
    hints = format_count(acks["hints"], "stored as a hint", "stored as hints")
    return f"{text}; {hints}" if acks["hints"] else text
