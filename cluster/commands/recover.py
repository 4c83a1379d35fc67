"""``stele recover``: recovers a deleted document, the deletes of a period, or databases."""

import getpass
from typing import Annotated

import typer

from cluster.admin.api import RequestRejected
from cluster.commands.options import Invocation
from cluster.commands.privileges import Privilege, needs
from cluster.commands.recover_period import (
    REUSE_KEYS_COMMAND,
    recover_period,
)
from cluster.commands.repair import recover_databases
from cluster.commands.selection import (
    DocumentKeyOption,
    advising_on_tenant,
    decode_as_utf_8,
    selected_id,
)
from cluster.commands.times import TIME_EXAMPLES, Period, past_time
from cluster.errors import CommandError, UsageError
from cluster.terminal import print_stderr
from cluster.times import Time
from kvnode.topology.ids import is_derived_from_key, parse_document_id
from kvnode.views import routes
from kvnode.views.backup import StoredNamesRequest
from kvnode.views.formatting import format_list
from kvnode.views.recovery import TIME_MS_MAX, RecoveriesRequest, RecoverySelection

_DocumentArgument = Annotated[
    str | None,
    typer.Argument(metavar="ID", help="Id of the deleted document."),
]
_TenantOption = Annotated[
    str | None,
    typer.Option(
        metavar="NAME",
        help="Tenant that owns the documents (secure clusters only). With --since and without "
        "--subject, the default is all tenants.",
    ),
]
_SinceOption = Annotated[
    Time | None,
    typer.Option(
        "--since",
        metavar="TIME",
        help=f"Recover the documents that were deleted at or after this time, {TIME_EXAMPLES}.",
        parser=past_time,
    ),
]
_UntilOption = Annotated[
    Time | None,
    typer.Option(
        "--until",
        metavar="TIME",
        help="With --since, only those deleted before this time.",
        parser=past_time,
    ),
]
_SubjectOption = Annotated[
    str | None, typer.Option(help="With --since, only this subject's documents.")
]
_WithKeysOption = Annotated[
    bool,
    typer.Option(
        "--with-keys",
        help="Put a document that had a key under that key again, and erase its copies from "
        "earlier runs. This needs the setting documents.reuse_deleted_keys.",
    ),
]
_DryRunOption = Annotated[
    bool, typer.Option("--dry-run", help="With --since, only show what would be recovered.")
]


@needs(Privilege.SERVICE_CONTROL)
def recover(
    call: Invocation,
    document: _DocumentArgument = None,
    key: DocumentKeyOption = None,
    tenant: _TenantOption = None,
    since: _SinceOption = None,
    until: _UntilOption = None,
    subject: _SubjectOption = None,
    with_keys: _WithKeysOption = False,
    dry_run: _DryRunOption = False,
    yes: Annotated[bool, typer.Option("--yes", help="With --since, do not ask.")] = False,
) -> None:
    """Copy a deleted document's content into a new document, and print the new id.

    This works only until the deleted content is erased. The setting lifecycle.recovery_window_s
    specifies how long that content is kept. Reusing a key erases its deleted document. The copy has
    no key, so an application that reads by key needs --with-keys.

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
    if since is not None:
        if names_document:
            raise UsageError("--since conflicts with an id and with --key. Use only one of them.")
        period = Period(since, until)
        period.show(call)
        if since.at_ms < 0 or (until is not None and until.at_ms <= since.at_ms):
            raise UsageError(
                "the period is invalid. Pass times after 1970, the earlier to --since."
            )
        subject = subject and decode_as_utf_8(subject, "--subject")
        until_ms = min(until.at_ms, TIME_MS_MAX) if until else None
        since_ms = min(since.at_ms, TIME_MS_MAX)
        selection = RecoverySelection(since_ms, until_ms, tenant, subject, with_keys)
        recover_period(call, selection, period, dry_run=dry_run, yes=yes)
    elif until is not None or subject is not None or dry_run or yes:
        raise UsageError("--until, --subject, --dry-run and --yes need --since.")
    elif names_document:
        document_id = selected_id(call, document, key, tenant or "")
        with advising_on_tenant(call, document_id, key, tenant or ""):
            if with_keys and _may_have_key(document_id):
                _put_under_key(call, document_id, tenant or "")
            else:
                _copy_document(call, document_id, tenant or "")
    elif with_keys:
        raise UsageError("--with-keys needs an id, --key or --since.")
    else:
        recover_databases(call)


def _may_have_key(document: str) -> bool:
    return is_derived_from_key(parse_document_id(document) or b"")


def _copy_document(call: Invocation, document: str, tenant: str) -> None:
    if _may_have_key(document):
        call.warn(
            "A copy has no key, so an application that reads by key will not find it. To keep "
            f"the key, run `{REUSE_KEYS_COMMAND}`, and repeat this command with --with-keys."
        )
    body = {"by": getpass.getuser()}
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


def _put_under_key(call: Invocation, document: str, tenant: str) -> None:
    """Recover one document as the only candidate of a period without limits."""
    names = call.cluster.send_to_any(
        routes.STORED_NAMES(body=StoredNamesRequest(tenant, [document]))
    )
    request = RecoveriesRequest(
        RecoverySelection(0, tenant=tenant, with_keys=True),
        [*filter(None, map(parse_document_id, names.ids))],
        requested_by=getpass.getuser(),
    )
    [report] = call.cluster.send_to_any(routes.RECOVERIES(body=request)).documents
    if report.result == "failed":
        raise CommandError(f"{document}: {report.detail}. It is safe to repeat the command.")
    if not report.is_under_key:
        is_absent = report.result == "gone" and report.deleted_at_ms is None
        reason = "it is not deleted, or has no record" if is_absent else report.detail
        raise RequestRejected(f"{document} was not recovered: {reason}.")
    copies = report.erased_copies
    call.write({"id": document, "deleted": document, "erased_copies": copies}, document)
    if not call.is_json:
        erased = f" Its earlier copy {format_list(copies)} was erased." if copies else ""
        print_stderr(f"{document} is back under its key.{erased}")
