"""Commands that control access to a secure cluster: ``operator``, ``token`` and ``tenant``."""

from typing import Annotated, TypeVar

import typer
from msgspec.structs import astuple

from cluster.commands.options import Invocation
from cluster.commands.tables import AutoFitTable, Printable
from cluster.directory import ClusterDirectory
from cluster.errors import UsageError
from cluster.hosts.files import ClusterFiles
from cluster.terminal import print_stderr
from kvnode.security.identity import operator_revocation_key
from kvnode.security.tokens import TOKEN_LIFETIME_DEFAULT_DAYS, Scope
from kvnode.views import routes
from kvnode.views.nodes import Quota, TokensAndQuotasView
from kvnode.views.routes import Request

_Response = TypeVar("_Response")
TokenNameArgument = Annotated[
    str,
    typer.Argument(
        metavar="NAME", help="Name of the token, usually the name of the application that uses it."
    ),
]
OperatorNameArgument = Annotated[str, typer.Argument(metavar="NAME", help="Operator name.")]


def new_operator(call: Invocation, name: OperatorNameArgument) -> None:
    """Create a credentials file that gives another person operator access."""
    path = ClusterFiles(call.var).create_operator_credentials(name)
    status = ClusterDirectory(path).rewrite_command("stele status")
    message = f"{path} gives {name} operator access; try it with {status}"
    call.print_final_result({"file": str(path), "name": name}, message)


def revoke_operator(call: Invocation, name: OperatorNameArgument) -> None:
    """Revoke an operator's access.

    All existing credentials files for NAME stop working.
    """
    access = _send_token_or_quota_request(call, routes.REVOKE_TOKENS(operator_revocation_key(name)))
    call.print_final_result(access, f"the files of operator {name} are now revoked")


def new_token(
    call: Invocation,
    name: TokenNameArgument,
    allow: Annotated[
        str,
        typer.Option(
            help=f"Comma-separated scopes: {', '.join(Scope)}.",
            metavar="LIST",
        ),
    ] = "create,read,delete",
    tenant: Annotated[str, typer.Option(help="Tenant whose documents the token can access.")] = "",
    days: Annotated[
        float, typer.Option(help="Days until the token expires (at most 400).")
    ] = TOKEN_LIFETIME_DEFAULT_DAYS,
) -> None:
    """Issue a token and print it. It cannot be shown again."""
    try:
        scopes = [Scope(scope.strip()) for scope in allow.split(",")]
    except ValueError as error:
        raise UsageError(f"--allow {allow}: {error}. The scopes are {', '.join(Scope)}.") from None
    if days <= 0:
        raise UsageError(f"--days {days:g} must be positive, such as --days 90.")
    _require_secure_cluster(call)
    token = call.cluster.send_to_any(routes.new_token_request(name, scopes, tenant, days))
    if not call.is_json:
        tenant_note = f" for tenant {tenant}" if tenant else ""
        granted = ", ".join(scopes) + tenant_note
        print_stderr(f"the token of {name} grants {granted} until {token.expires_at}")
    call.write(token, token.token)


def list_tokens(call: Invocation) -> None:
    """List issued tokens, revocations and tenant rate limits.

    The list has each token's name, scopes and dates. It cannot show the secret value, because that
    is not stored. Tokens issued by nodes of earlier releases are not listed.
    """
    _print_tokens_and_quotas(call, _send_token_or_quota_request(call, routes.TOKENS()))


def revoke_token(call: Invocation, name: TokenNameArgument) -> None:
    """Revoke all existing tokens with this name, on every node."""
    access = _send_token_or_quota_request(call, routes.REVOKE_TOKENS(name))
    message = f"the tokens of {name} are now revoked; the name can be used for a new token"
    call.print_final_result(access, message)


def limit_tenant(
    call: Invocation,
    tenant: Annotated[
        str,
        typer.Argument(metavar="TENANT", help="Tenant name, or _default for the default tenant."),
    ],
    requests_per_s: Annotated[
        float,
        typer.Option(min=0, help="Maximum requests per second, on each node (0 = unlimited)."),
    ] = 0,
    bytes_per_s: Annotated[
        float,
        typer.Option(
            min=0,
            help="Maximum bytes of document content per second, on each node (0 = unlimited).",
        ),
    ] = 0,
) -> None:
    """Set a tenant's rate limits. Requests over a limit get HTTP status 429."""
    quota = Quota(requests_per_s, bytes_per_s)
    _print_tokens_and_quotas(
        call, _send_token_or_quota_request(call, routes.SET_QUOTA(tenant, body=quota))
    )


def _send_token_or_quota_request(call: Invocation, request: Request[_Response]) -> _Response:
    """Send a request about tokens or tenants. Raises UsageError if the cluster is not secure."""
    _require_secure_cluster(call)
    return call.cluster.send_to_any(request)


def _require_secure_cluster(call: Invocation) -> None:
    if not call.cluster.is_secure:
        raise UsageError(
            f"{call.var.root} is not a secure cluster, so it has no tokens or tenants. Secure a "
            "local cluster with `stele up --secure`."
        )


def _print_tokens_and_quotas(call: Invocation, access: TokensAndQuotasView) -> None:
    """Print the issued tokens, revocations and quotas."""
    issued = [
        (
            *(token.name, ", ".join(token.scopes), token.tenant or "-"),
            *(token.issued_at[:10], token.expires_at[:10]),
        )
        for token in access.issued
    ]
    revoked = [
        (revocation.name, revocation.revokes_tokens_issued_until) for revocation in access.revoked
    ]
    quotas = [
        (tenant, *(f"{rate:,.0f}" if rate else "-" for rate in astuple(quota)))
        for tenant, quota in access.quotas.items()
    ]
    output: list[Printable] = []
    if issued:
        output += [AutoFitTable(("token", "scopes", "tenant", "issued", "expires"), issued), ""]
    empty_message = "no token is revoked"
    output.append(
        AutoFitTable(("revoked", "tokens issued until"), revoked) if revoked else empty_message
    )
    if quotas:
        numbers = ("requests/s", "bytes/s")
        output += ["", AutoFitTable(("tenant", *numbers), quotas, numbers)]
    call.print_final_result(access, *output)
