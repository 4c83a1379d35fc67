"""Lets every command select a document by its id or by ``--key``."""

import os
from typing import Annotated

import typer

from cluster.commands.options import Invocation
from cluster.errors import UsageError
from docservice.client.arguments import KEY_RULE, is_key
from kvnode.topology.ids import format_document_id, id_from_idempotency_key, parse_document_id


def decode_as_utf_8(value: str, option: str) -> str:
    """Decode a key or a subject as UTF-8 whatever the locale, because it is compared as bytes."""
    try:
        return os.fsencode(value).decode()
    except UnicodeError:
        raise UsageError(
            f"{option} is not valid UTF-8; convert it, for example with iconv."
        ) from None


def decode_key_as_utf_8(key: str | None) -> str | None:
    return key and decode_as_utf_8(key, "--key")


DocumentIdArgument = Annotated[str | None, typer.Argument(metavar="[ID]", help="Document id.")]
DocumentKeyOption = Annotated[
    str | None,
    typer.Option(
        "--key",
        metavar="KEY",
        help="Select the document by its key (as in `stele put --key`) instead of its id.",
        callback=decode_key_as_utf_8,
    ),
]
MissingOkOption = Annotated[
    bool,
    typer.Option(
        "--missing-ok",
        help="Accept the result 'not found', for example for a document that has expired.",
    ),
]


def check_id_or_key(document: str | None, key: str | None) -> None:
    """Raise UsageError unless exactly one of a valid id and a valid key is given."""
    if bool(key) == bool(document):
        raise UsageError("specify either a document id or --key KEY.")
    if key and not is_key(key):
        raise UsageError(f"--key has {len(key.encode()):,} bytes, but must have {KEY_RULE}.")
    if document and parse_document_id(document) is None:
        raise UsageError(f"{document} is not a document id (a UUID). If it is a key, use --key.")


def selected_id(call: Invocation, document: str | None, key: str | None, tenant: str) -> str:
    """Return the given id, or else the id that the tenant's key names. Raises UsageError."""
    check_id_or_key(document, key)
    if document:
        return document.lower()
    assert key is not None
    cluster_id = bytes.fromhex(call.cluster.id)
    return format_document_id(id_from_idempotency_key(cluster_id, tenant, key))
