"""``stele recover``: recovers a deleted document, the deletes of a period, or databases."""

import getpass
from typing import Annotated

import typer

from cluster.commands.options import Invocation, parse_time_ms
from cluster.commands.recover_period import recover_period
from cluster.commands.repair import recover_databases
from cluster.commands.selection import (
    DocumentKeyOption,
    advising_on_tenant,
    decode_as_utf_8,
    selected_id,
)
from cluster.errors import UsageError
from cluster.terminal import print_stderr
from kvnode.views import routes
from kvnode.views.recovery import RecoverySelection


def recover(
    call: Invocation,
    document: Annotated[
        str | None,
        typer.Argument(metavar="ID", help="Id of the deleted document."),
    ] = None,
    key: DocumentKeyOption = None,
    tenant: Annotated[
        str | None,
        typer.Option(
            metavar="NAME",
            help="Tenant that owns the documents (secure clusters only). With --since and without "
            "--subject, the default is all tenants.",
        ),
    ] = None,
    since_ms: Annotated[
        int | None,
        typer.Option(
            "--since",
            metavar="TIME",
            help="Recover the documents that were deleted at or after this UTC time, such as "
            "2026-12-31T23:59.",
            parser=parse_time_ms,
        ),
    ] = None,
    until_ms: Annotated[
        int | None,
        typer.Option(
            "--until",
            metavar="TIME",
            help="With --since, only those deleted before this UTC time.",
            parser=parse_time_ms,
        ),
    ] = None,
    subject: Annotated[
        str | None, typer.Option(help="With --since, only this subject's documents.")
    ] = None,
    with_keys: Annotated[
        bool,
        typer.Option(
            "--with-keys",
            help="With --since, put each document that has a key under that key again. This needs "
            "the setting documents.reuse_deleted_keys.",
        ),
    ] = False,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="With --since, only show what would be recovered.")
    ] = False,
    yes: Annotated[bool, typer.Option("--yes", help="With --since, do not ask.")] = False,
) -> None:
    """Copy a deleted document's content into a new document, and print the new id.

    This works only until the deleted content is erased. The setting lifecycle.recovery_window_s
    specifies how long that content is kept. Reusing a key erases its deleted document.

    With --since, the command recovers all documents that were deleted in a period. It first shows
    how many were deleted when, and asks. `-o json` lists the old and new ids. It is safe to repeat,
    and exits with code 1 if it could not search every node, or a document has failed.

    Without an ID, --key or --since, the command recovers whole databases instead, and then starts
    the cluster. You need this if all replicas have set their databases aside: after they started on
    file-by-file copies of running nodes, or after a power cut under an older release. If the nodes
    then wait for each other, continue with `stele trust`. Secrets are never recovered.
    """
    tenant = tenant and decode_as_utf_8(tenant, "--tenant")
    names_document = document is not None or key is not None
    if since_ms is not None:
        if names_document:
            raise UsageError("--since conflicts with an id and with --key. Use only one of them.")
        if since_ms < 0 or (until_ms is not None and until_ms <= since_ms):
            raise UsageError(
                "the period is invalid. Pass times after 1970, the earlier to --since."
            )
        subject = subject and decode_as_utf_8(subject, "--subject")
        selection = RecoverySelection(since_ms, until_ms, tenant, subject, with_keys)
        recover_period(call, selection, dry_run=dry_run, yes=yes)
    elif until_ms is not None or subject is not None or with_keys or dry_run or yes:
        raise UsageError("--until, --subject, --with-keys, --dry-run and --yes need --since.")
    elif names_document:
        _recover_document(call, document, key, tenant or "")
    else:
        recover_databases(call)


def _recover_document(call: Invocation, document: str | None, key: str | None, tenant: str) -> None:
    document = selected_id(call, document, key, tenant)
    body = {"by": getpass.getuser()}
    with advising_on_tenant(call, document, key, tenant):
        recovered = call.cluster.send_to_any(
            routes.TENANT_RECOVER(tenant, document, body=body)
            if tenant
            else routes.RECOVER(document, body=body)
        )
    call.write(recovered, recovered.id)
    if not call.is_json:
        if recovered.generation:
            document = f"generation {recovered.generation} of {document}"
        print_stderr(f"{recovered.id} has the content of {document}, which stays deleted.")
