"""The admin routes for tokens, tenant quotas, node addresses and certificate renewal.

A node signs a token but never stores it. The access registry (``kvnode.state.registry``) records
that it was issued, and also holds revocations, quotas and addresses. The registry is replicated to
all nodes. Each change is logged as an event, without the token.
"""

from collections.abc import Sequence
from datetime import UTC, datetime
from functools import partial
from typing import Annotated, Any, Final

import msgspec

from kvnode.admin.listener import Route
from kvnode.errors import AdminRequestRefused, MalformedAdminRequest
from kvnode.node import Node
from kvnode.security.identity import VALID_NAME_HELP_TEXT, is_valid_name
from kvnode.security.tokens import (
    ISSUER_CLOCK_SKEW_MAX_S,
    TOKEN_LIFETIME_DEFAULT_DAYS,
    TOKEN_LIFETIME_MAX_S,
    Grant,
    Scope,
    TokenRejected,
)
from kvnode.state.registry_kinds import RegistryEntry
from kvnode.views import routes
from kvnode.views.credentials import COMMAND_TOKEN_NAME, IssuedToken
from kvnode.views.nodes import (
    IssuedTokensSummary,
    NodeAddress,
    Quota,
    TokenRevocation,
    TokensAndQuotasView,
)

#: Denotes the default tenant, whose name is empty, in URLs. It is not a valid tenant name.
DEFAULT_TENANT_ALIAS: Final = "_default"
_DAY_S: Final = 86_400
_TOKEN_LIFETIME_DAYS_MAX: Final = TOKEN_LIFETIME_MAX_S // _DAY_S


class _TokenRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The body of ``POST /admin/tokens``."""

    name: str
    scopes: frozenset[Scope] = msgspec.field(name="allow")
    tenant: str = ""
    lifetime_days: float = msgspec.field(default=TOKEN_LIFETIME_DEFAULT_DAYS, name="days")


class _RenewalRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The body of ``POST /admin/token-renewals``."""

    token: str


class _QuotaRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The body of ``POST /admin/tenants/NAME``: a tenant's rate limits (0 = unlimited)."""

    requests_per_s: Annotated[float, msgspec.Meta(ge=0)] = 0
    bytes_per_s: Annotated[float, msgspec.Meta(ge=0)] = 0


class _CertificateRequest(msgspec.Struct):
    """The body of ``POST /admin/certificate``, with both fields in PEM format."""

    certificate: str
    key: str


def access_routes(node: Node) -> Sequence[Route]:
    """Return the routes for tokens, quotas, node addresses and certificate renewal."""
    tls_routes = [
        Route(routes.RENEW_CERTIFICATE, partial(renew_certificate, node), _CertificateRequest)
    ]
    return [
        *(tls_routes if node.certificates else []),
        Route(
            routes.ISSUE_TOKEN, partial(issue_token, node), _TokenRequest, needs_operator_grant=True
        ),
        Route(
            routes.RENEW_TOKEN,
            partial(renew_token, node),
            _RenewalRequest,
            needs_operator_grant=True,
        ),
        Route(routes.TOKENS, partial(report_tokens_and_quotas, node)),
        Route(routes.REVOKE_TOKENS, partial(revoke_tokens, node)),
        Route(routes.SET_QUOTA, partial(set_quota, node), _QuotaRequest),
        Route(routes.SET_ADDRESS, partial(set_node_address, node), NodeAddress),
        Route(routes.RESTORE_ACCESS, partial(restore_tokens_and_quotas, node), list[RegistryEntry]),
    ]


def _require_secure_cluster(node: Node) -> None:
    if not node.settings.secure:
        raise AdminRequestRefused(
            "this cluster has no authentication, so it has no tokens or tenants; "
            "secure a local cluster with `stele up --secure`"
        )


def renew_certificate(node: Node, renewed: _CertificateRequest) -> dict[str, Any]:
    """Install and save a renewed TLS certificate, and report the node's certificate expiry times.

    Raises MalformedAdminRequest if the certificate is unusable, and AdminRequestRefused if it
    cannot be saved.
    """
    assert node.certificates is not None
    try:
        node.certificates.renew(renewed.certificate, renewed.key)
    except ValueError as error:
        raise MalformedAdminRequest(f"the certificate was not installed: {error}") from error
    except OSError as error:
        raise AdminRequestRefused(
            f"the certificate was not installed, because it cannot be saved: {error}"
        ) from error
    return {"ends_s": node.certificates.expiry_times_s}


def issue_token(node: Node, request: _TokenRequest, operator: Grant | None = None) -> IssuedToken:
    """Sign a new bearer token, and record that it was issued.

    Raises MalformedAdminRequest or AdminRequestRefused.
    """
    _require_secure_cluster(node)
    if not 0 < request.lifetime_days <= _TOKEN_LIFETIME_DAYS_MAX:
        raise MalformedAdminRequest(
            f"invalid token lifetime of {request.lifetime_days:g} days; use a positive number up "
            f"to {_TOKEN_LIFETIME_DAYS_MAX}"
        )
    return _sign_and_record(node, request, int(request.lifetime_days * _DAY_S), operator)


def renew_token(node: Node, request: _RenewalRequest, operator: Grant | None = None) -> IssuedToken:
    """Issue a token with the name, tenant, scopes and lifetime of an earlier one.

    The earlier token may have expired. Raises MalformedAdminRequest or AdminRequestRefused.
    """
    _require_secure_cluster(node)
    try:
        old = node.token_signer.read_own_token(request.token)
    except TokenRejected as error:
        reason = str(error)
        raise MalformedAdminRequest(reason[0].lower() + reason[1:].rstrip(".")) from error
    now_s = node.access_sync.now_s
    if old.is_self_renewing or old.name == COMMAND_TOKEN_NAME:
        raise MalformedAdminRequest("the token is the console's or a command's")
    # A revocation does not cover a token that was issued while the clock was ahead.
    is_from_future = old.issued_at_s > now_s + ISSUER_CLOCK_SKEW_MAX_S
    if node.access.is_revoked(old.name, 0 if is_from_future else old.issued_at_s):
        raise AdminRequestRefused(f"the tokens of {old.name} were revoked")
    if old.issued_at_s + TOKEN_LIFETIME_MAX_S < now_s:
        raise AdminRequestRefused(
            f"the token is over {_TOKEN_LIFETIME_DAYS_MAX} days old, so its revocation would no "
            "longer be known"
        )
    same = _TokenRequest(old.name, old.scopes, old.tenant)
    return _sign_and_record(node, same, old.expires_at_s - old.issued_at_s, operator)


def _sign_and_record(
    node: Node, request: _TokenRequest, lifetime_s: int, operator: Grant | None
) -> IssuedToken:
    now_s = node.access_sync.now_s
    if request.tenant and Scope.OPERATE in request.scopes:
        raise MalformedAdminRequest(
            f"a token for the tenant {request.tenant!r} cannot have the scope operate, which gives "
            "access to all tenants; omit the scope or the tenant"
        )
    issued_s = node.access.next_token_issue_time_s(request.name, now_s)
    if issued_s > now_s + ISSUER_CLOCK_SKEW_MAX_S:
        raise AdminRequestRefused(
            f"a new token named {request.name} would not be valid until {_iso_time(issued_s)}, "
            "because that name was revoked by a node whose clock is ahead; use another name, or "
            "correct the clocks"
        )
    generation = operator.generation if operator else 0
    grant = Grant(
        request.name, request.tenant, request.scopes, issued_s, now_s + lifetime_s, generation
    )
    if operator is not None and request.name == COMMAND_TOKEN_NAME:
        # All operators' commands share this name.
        grant = msgspec.structs.replace(grant, operator=operator.operator or operator.name)
    try:
        token = node.token_signer.sign(grant)
    except ValueError as error:
        raise MalformedAdminRequest(str(error)) from error
    node.access_sync.record_issued_token(grant)
    node.log.info(
        "token.issued",
        name=grant.name,
        tenant=grant.tenant,
        allow=sorted(grant.scopes),
        expires_at=_iso_time(grant.expires_at_s),
        issuer=_describe_issuer(operator) if operator else None,
    )
    return IssuedToken(token, grant.name, _iso_time(grant.expires_at_s))


def _describe_issuer(operator: Grant) -> str:
    """Return the kind and the name of a credential. A file and a token may have the same name."""
    return f"{'operator' if operator.is_from_certificate else 'token'}:{operator.name}"


async def revoke_tokens(node: Node, name: str) -> TokensAndQuotasView:
    """Revoke all tokens named ``name``, and wait until the revocation is on disk.

    Raises MalformedAdminRequest if the name is invalid, and AdminRequestRefused if the cluster has
    no authentication.
    """
    _require_secure_cluster(node)
    try:
        node.access_sync.revoke_credential(name)
    except ValueError as error:
        raise MalformedAdminRequest(str(error)) from error
    return await _commit_and_log_access_change(node, "token.revoked", name=name)


async def set_quota(node: Node, tenant: str, limits: _QuotaRequest) -> TokensAndQuotasView:
    """Set a tenant's rate limits. Each node enforces them separately.

    Raises MalformedAdminRequest if the tenant name is invalid, and AdminRequestRefused if the
    cluster has no authentication.
    """
    _require_secure_cluster(node)
    quota = Quota(**msgspec.structs.asdict(limits))
    name = "" if tenant == DEFAULT_TENANT_ALIAS else tenant
    if name and not is_valid_name(name):
        raise MalformedAdminRequest(
            f"{tenant!r} is not a valid tenant name; {VALID_NAME_HELP_TEXT}"
        )
    node.access_sync.set_quota(name, quota)
    return await _commit_and_log_access_change(
        node, "tenant.quota", tenant=name, **msgspec.structs.asdict(quota)
    )


async def set_node_address(node: Node, moved: str, address: NodeAddress) -> TokensAndQuotasView:
    """Record the address of a node that was added or has moved. ``moved`` is that node's id.

    Raises AdminRequestRefused if that node is unknown, or if the cluster has no authentication.
    """
    _require_secure_cluster(node)
    expected = [added.id for added in node.layout_changes.staged_changes.add]
    if moved not in node.rings.region_of and moved not in expected:
        raise AdminRequestRefused(
            f"there is no node {moved!r}; the nodes are {', '.join(node.rings.region_of)}"
        )
    node.access_sync.set_node_address(moved, address)
    return await _commit_and_log_access_change(
        node, "node.moved", moved=moved, **msgspec.structs.asdict(address)
    )


async def _commit_and_log_access_change(
    node: Node, event: str, **fields: object
) -> TokensAndQuotasView:
    """Wait until a token, quota or address change is on disk, then log it as ``event``.

    Returns the node's current tokens, quotas and addresses.
    """
    await node.replica.disk.wait_until_durable()
    node.log.info(event, **fields)
    return report_tokens_and_quotas(node)


async def restore_tokens_and_quotas(node: Node, entries: list[RegistryEntry]) -> dict[str, int]:
    """Import token and quota entries from a backup, and return how many were new.

    A cluster without authentication stores the entries too, because it may enable authentication
    later. Raises MalformedAdminRequest if an entry is invalid.
    """
    try:
        new_count = node.access_sync.import_entries(entries)
    except (ValueError, TypeError) as error:
        raise MalformedAdminRequest(str(error)) from error
    await node.replica.disk.wait_until_durable()
    node.log.info("access.restored", news=new_count)
    return {"news": new_count}


def report_tokens_and_quotas(node: Node) -> TokensAndQuotasView:
    """Report the issued tokens, revocations, quotas and node addresses that this node knows.

    Raises AdminRequestRefused if the cluster has no authentication.
    """
    _require_secure_cluster(node)
    registry = node.access
    return TokensAndQuotasView(
        [
            IssuedTokensSummary(
                name,
                grant.tenant,
                [scope for scope in Scope if scope in grant.scopes],
                _iso_time(grant.issued_at_s),
                _iso_time(grant.expires_at_s),
            )
            for (name, _), grant in sorted(registry.issued_grants.items())
            if grant.issued_at_s > registry.revocation_cutoffs_s.get(name, -1)
        ],
        [
            TokenRevocation(name, _iso_time(until_s))
            for name, until_s in sorted(registry.revocation_cutoffs_s.items())
        ],
        {name or DEFAULT_TENANT_ALIAS: quota for name, quota in sorted(registry.quotas.items())},
        dict(sorted(registry.addresses.items())),
        {
            file: token
            for file, token in sorted(registry.token_files.items())
            if token.issued_at_s > registry.revocation_cutoffs_s.get(token.name, -1)
        },
    )


def _iso_time(unix_s: float) -> str:
    return datetime.fromtimestamp(unix_s, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
