"""Commands for existing documents: ``get``, ``take`` and ``rm``.

Scripts call these commands in loops, and imports take most of their run time. A test checks that
they import no slow modules (``tests/clients/test_command_imports.py``).
"""

import base64
import os
import re
import sys
from typing import Annotated, Final, cast

import msgspec
import typer

import docservice.client as stele
from cluster.commands.access import DocumentInvocation, explain_client_errors
from cluster.errors import UsageError
from cluster.terminal import escape_control_characters, print_json, print_stderr
from docservice.client.wire import (
    Answer,
    about,
    result_in,
    with_erase_flag,
)

#: The header ``Stele-Acks`` of the document API.
_ACKS_HEADER_PATTERN: Final = re.compile(
    r"(?P<acknowledged>\d+)/(?P<required>\d+); n=(?P<copies>\d+); hints=(?P<hints>\d+)"
)


def decode_key_as_utf_8(key: str | None) -> str | None:
    """Decode a key as UTF-8 whatever the locale, because keys are compared as bytes."""
    try:
        return key and os.fsencode(key).decode()
    except UnicodeError:
        raise UsageError("--key is not valid UTF-8; convert it, for example with iconv.") from None


DocumentKeyOption = Annotated[
    str | None,
    typer.Option(
        metavar="KEY",
        help="Select the document by its key (as in `stele put --key`) instead of its id.",
        callback=decode_key_as_utf_8,
    ),
]


def get(
    call: DocumentInvocation,
    document: Annotated[str | None, typer.Argument(metavar="[ID]", help="Document id.")] = None,
    key: DocumentKeyOption = None,
) -> None:
    """Read a document, and print its content.

    With -o json, prints all of the document's fields.
    """
    _require_either_id_or_key(document, key)
    with explain_client_errors():
        read = about("get", document, key)
        [(_, response)] = call.send_operations([read])
        document_read = cast("stele.Document", result_in(response, read)[0])
    if not _print_document(call, response, document_read):
        raise UsageError("the document is binary; redirect the output to a file, or use -o json.")


def take(
    call: DocumentInvocation,
    document: Annotated[str | None, typer.Argument(metavar="[ID]", help="Document id.")] = None,
    key: DocumentKeyOption = None,
) -> None:
    """Print a document and erase it, so that it can be read only once.

    Even with concurrent requests, at most one caller gets the document. With -o json, prints all of
    the document's fields.
    """
    _require_either_id_or_key(document, key)
    with explain_client_errors():
        operation = about("take", document, key)
        [(_, response)] = call.send_operations([operation])
        document_read = cast("stele.Document", result_in(response, operation)[0])
    if not _print_document(call, response, document_read):
        # The document is already erased, so failing here would lose it.
        print_stderr("The document is binary, so it is shown in Base64.")
        typer.echo(base64.b64encode(document_read.data).decode())


def _print_document(call: DocumentInvocation, response: Answer, document: stele.Document) -> bool:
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


def rm(
    call: DocumentInvocation,
    documents: Annotated[
        list[str] | None, typer.Argument(metavar="[ID]...", help="Document ids.")
    ] = None,
    key: DocumentKeyOption = None,
    erase: Annotated[
        bool,
        typer.Option("--erase", help="Also erase the content, so that it cannot be recovered."),
    ] = False,
) -> None:
    """Delete documents.

    It is not an error if a document is unknown or already deleted.

    A deleted document's key cannot be reused for 30 days (by default). --key blocks the key for
    that time even if no document has it.
    """
    _require_either_id_or_key(documents, key)
    with explain_client_errors("it is safe to repeat the command"):
        deletes = {document_id: about("delete", document_id) for document_id in documents or []}
        if key:
            deletes = {key: about("delete", None, key)}
        responses = call.send_operations(
            with_erase_flag(delete, erase) for delete in deletes.values()
        )
        for name, (node, response) in zip(deletes, responses, strict=True):
            if call.is_json:
                _, document = result_in(response, deletes[name])
                identifiers = {"id": document, "key": key} if key else {"id": name}
                erased = {"erased": True} if erase else {}
                print_json(
                    identifiers | {"deleted": True, **erased, "acks": parse_acks(response)},
                    one_line=True,
                )
            else:
                done = "erased" if erase else "deleted"
                print_stderr(
                    f"{escape_control_characters(name)} {done} by {node}: {describe_acks(response)}"
                )


def _require_either_id_or_key(document: object, key: str | None) -> None:
    if bool(key) == bool(document):
        raise UsageError("specify either a document id or --key KEY.")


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
    text = f"{acks['acknowledged']} of {acks['copies']} replicas had it on disk"
    text += f" ({acks['required']} required)"
    return f"{text}; {acks['hints']} stored as a hint" if acks["hints"] else text
