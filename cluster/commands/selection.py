"""Lets every command select a document by its id or by ``--key``, and explain a miss."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Annotated, Final

import typer

from cluster.admin.api import RequestRejected
from cluster.admin.erasure import ErasureClient
from cluster.commands.options import Invocation
from cluster.erasure.advice import describe_other_tenants
from cluster.errors import CommandError, UsageError
from docservice.client.arguments import KEY_RULE, is_key
from docservice.client.errors import Deleted, NotFound
from kvnode.topology.ids import (
    format_document_id,
    id_from_idempotency_key,
    is_secret_id,
    parse_document_id,
)
from kvnode.views.erasure import DocumentSelector, describe_secret_id
from kvnode.views.formatting import format_tenant

CHECK_TENANT_ADVICE: Final = "Check the id or key, and --tenant."
#: An earlier `stele rm` with the same wrong tenant turns the first of these into the second.
_MISSES: Final = (NotFound, Deleted)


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


def check_id_or_key(document: str | None, key: str | None, *, may_be_secret: bool = False) -> None:
    """Raise UsageError unless exactly one of a valid id and a valid key is given."""
    if bool(key) == bool(document):
        raise UsageError("specify either a document id or --key KEY.")
    if key and not is_key(key):
        raise UsageError(f"--key has {len(key.encode()):,} bytes, but must have {KEY_RULE}.")
    if not document:
        return
    if (document_id := parse_document_id(document)) is None:
        raise UsageError(f"{document} is not a document id (a UUID). If it is a key, use --key.")
    if is_secret_id(document_id) and not may_be_secret:
        raise UsageError(f"{describe_secret_id(document)}.")


def selected_id(call: Invocation, document: str | None, key: str | None, tenant: str) -> str:
    """Return the given id, or else the id that the tenant's key names. Raises UsageError."""
    check_id_or_key(document, key)
    if document:
        return document.lower()
    assert key is not None
    cluster_id = bytes.fromhex(call.cluster.id)
    return format_document_id(id_from_idempotency_key(cluster_id, tenant, key))


def advise_on_tenant(call: Invocation, document: str | None, key: str | None, tenant: str) -> str:
    """Return advice for a document that was not found, or "" if the cluster has no tenants."""
    if not call.cluster.is_secure:
        return ""
    searched = f"The command searched {format_tenant(tenant)}."
    selector = DocumentSelector(None if key else document, key or None, tenant)
    try:
        lookup = ErasureClient(call.cluster).look_up(selector)
    except CommandError as error:
        return f"{searched} {CHECK_TENANT_ADVICE} The other tenants could not be searched: {error}"
    if lookup.state == "stored" or (lookup.state == "erased" and not lookup.other_tenants):
        # The tenant has had this document, so it is the right one.
        return ""
    others = " ".join(describe_other_tenants(lookup.other_tenants))
    return f"{searched} {others or CHECK_TENANT_ADVICE}"


@contextmanager
def advising_on_tenant(
    call: Invocation, document: str | None, key: str | None, tenant: str
) -> Iterator[None]:
    """Add ``advise_on_tenant`` to the error of a request that did not find its document."""
    try:
        yield
    except CommandError as error:
        is_miss = isinstance(error, RequestRejected) or isinstance(error.__cause__, _MISSES)
        if is_miss and (advice := advise_on_tenant(call, document, key, tenant)):
            error.args = (f"{str(error).rstrip('.')}. {advice}",)
        raise
