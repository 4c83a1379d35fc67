"""Commands for existing documents: ``get``, ``take`` and ``rm``.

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
from cluster.admin.erasure import DocumentEraser
from cluster.commands.access import DocumentInvocation, explain_client_errors
from cluster.commands.lookups import (
    MissingOkOption,
    advice_if_not_found,
    describe_doubts,
    in_tenant,
)
from cluster.commands.selection import DocumentIdArgument, DocumentKeyOption, check_id_or_key
from cluster.errors import CommandError, UsageError
from cluster.terminal import escape_control_characters, print_json, print_stderr
from docservice.client.wire import (
    Answer,
    about,
    result_in,
    with_erase_flag,
)
from kvnode import streams
from kvnode.views.erasure import ERASURE_RESULTS, DocumentLookup, DocumentSelector, LookupRequest
from kvnode.views.formatting import format_count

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
    with explain_client_errors():
        read = about("get", document, key)
        [(_, response)] = call.send_operations([read])
        document_read = cast("stele.Document", result_in(response, read)[0])
    if not _print_document(call, response, document_read):
        raise UsageError("the document is binary; redirect the output to a file, or use -o json.")


def take(
    call: DocumentInvocation,
    document: DocumentIdArgument = None,
    key: DocumentKeyOption = None,
) -> None:
    """Print a document and erase it, so that it can be read only once.

    Even with concurrent requests, at most one caller gets the document. With -o json, prints all of
    the document's fields.
    """
    check_id_or_key(document, key)
    try:
        streams.check_stdout_is_writable()
    except OSError as error:
        raise CommandError(
            f"cannot write to standard output ({error.strerror}), so the document was not taken. "
            "Redirect the output elsewhere, and repeat the command."
        ) from error
    with explain_client_errors():
        operation = about("take", document, key)
        [(_, response)] = call.send_operations([operation])
        document_read = cast("stele.Document", result_in(response, operation)[0])
    try:
        if not _print_document(call, response, document_read):
            # The document is already erased, so failing here would lose it.
            print_stderr("The document is binary, so it is shown in Base64.")
            typer.echo(base64.b64encode(document_read.data).decode())
        streams.confirm_stdout_was_written()
    except OSError as error:
        raise CommandError(
            f"document {document_read.id} was taken, but could not be written completely to "
            f"standard output ({error.strerror}). It is now gone from the cluster, and cannot be "
            "taken again or recovered."
        ) from error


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
    missing_ok: MissingOkOption = False,
) -> None:
    """Delete documents.

    With --erase, exits with code 1 if a document is not found. Otherwise it is not an error if a
    document is unknown or already deleted.

    A deleted document's key cannot be reused for 30 days (by default), unless the cluster has
    documents.reuse_deleted_keys. Without --erase, --key blocks the key even if no document has it.
    """
    for document in documents or [""]:
        check_id_or_key(document, key)
    with explain_client_errors("it is safe to repeat the command unless a key is set again"):
        deletes = {document_id: about("delete", document_id) for document_id in documents or []}
        if key:
            deletes = {key: about("delete", None, key)}
        eraser, missing_count = DocumentEraser(call.usable_nodes), 0
        with call.connect() as send:
            for name, delete in deletes.items():
                lookup = eraser.look_up(
                    DocumentSelector(delete.get("id"), key or None, call.tenant)
                )
                sent = None
                if not erase or lookup.state != "not_found":
                    sent = send(with_erase_flag(delete, erase))
                else:
                    missing_count += 1
                    if lookup.unchecked_nodes:
                        # Unlike the document API, this route marks the tombstone as blind.
                        request = LookupRequest(lookup.id, None, call.tenant, with_generation=True)
                        eraser.start(lookup, eraser.look_up(request).generation)
                if call.is_json:
                    identifiers = {"id": lookup.id, "key": key} if key else {"id": name}
                    print_json(identifiers | _delete_as_json(lookup, sent, erase), one_line=True)
                else:
                    text = _describe_delete(lookup, in_tenant(lookup, call.settings), sent, erase)
                    print_stderr(escape_control_characters(f"{name} {text}"))
    if missing_count and not missing_ok:
        raise CommandError(
            f"{format_count(missing_count, 'document')} could not be found. "
            f"{advice_if_not_found(call.settings)}"
        )


def _delete_as_json(
    lookup: DocumentLookup, sent: tuple[str, Answer] | None, erase: bool
) -> dict[str, object]:
    result = ERASURE_RESULTS[lookup.state]
    return {
        "tenant": lookup.tenant,
        "result": "deleted" if lookup.state == "stored" and not erase else result,
        "deleted": sent is not None,
        **({"erased": sent is not None} if erase else {}),
        "acks": sent and parse_acks(sent[1]),
        "unchecked_nodes": lookup.unchecked_nodes,
        "other_tenants": lookup.other_tenants,
    }


def _describe_delete(
    lookup: DocumentLookup, tenant_phrase: str, sent: tuple[str, Answer] | None, erase: bool
) -> str:
    if sent is None:
        done = (
            "any copy on an unchecked node will be erased"
            if lookup.unchecked_nodes
            else "nothing was erased"
        )
        text = f"not found{tenant_phrase}; {done}"
    else:
        node, response = sent
        done = {
            "stored": f"{'erased' if erase else 'deleted'}{tenant_phrase}",
            "erased": f"already erased{tenant_phrase}; tombstone renewed",
            "not_found": f"not found{tenant_phrase}; tombstone stored",
        }[lookup.state]
        text = f"{done} by {node}: {describe_acks(response)}"
    doubts = describe_doubts(lookup)
    return f"{text}. {' '.join(doubts)}" if doubts else text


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
