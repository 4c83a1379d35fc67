"""A process's report on its credentials, and the rules for which tokens count as in use."""

from collections.abc import Iterable
from typing import Final

import msgspec

from kvnode.security.identity import SubjectKind, TlsCredentials
from kvnode.security.trust import Stage, Trust
from kvnode.views.expiry import OPERATOR_EXPIRY_WARNING_S

#: The name of the tokens that commands such as ``stele put`` issue to themselves, and renew.
COMMAND_TOKEN_NAME: Final = "stele"  # noqa: S105 (a name)
#: A token counts as in use for this long after a request, which covers a daily job.
TOKEN_IN_USE_S: Final = 25 * 3600
#: The resolution of ``TokenUse.idle_s``.
TOKEN_USE_SAMPLE_INTERVAL_S: Final = 2
#: Once its successor has been used, a token counts as in use only for this long after a request.
REPLACED_TOKEN_IN_USE_S: Final = 10
#: The warning covers the last quarter of a token's lifetime, within these limits.
_EXPIRY_WARNING_MIN_S, _EXPIRY_WARNING_MAX_S = 3600, 14 * 86_400


class IssuedToken(msgspec.Struct):
    """A newly issued token. Nodes do not store it, so it is shown only once."""

    token: str
    name: str
    expires_at: str


class TokenUse(msgspec.Struct, frozen=True):
    """The latest use of a token. The times are Unix times."""

    name: str
    tenant: str
    scopes: list[str]
    generation: int
    expires_at_s: int
    issued_at_s: int
    last_used_at_s: int
    #: The time since that use, by the clock of the reporting process.
    idle_s: int
    #: The client's IP address.
    client: str

    @property
    def left_s(self) -> int:
        return self.expires_at_s - self.last_used_at_s - self.idle_s

    @property
    def expires_soon(self) -> bool:
        return self.left_s <= expiry_warning_period_s(self.expires_at_s - self.issued_at_s)


def expiry_warning_period_s(lifetime_s: int) -> float:
    return min(max(lifetime_s / 4, _EXPIRY_WARNING_MIN_S), _EXPIRY_WARNING_MAX_S)


class OperatorFileUse(msgspec.Struct, frozen=True):
    """The latest use of an operator file from one IP address."""

    name: str
    client: str
    generation: int
    idle_s: int
    #: The Unix time at which the file's certificate expires.
    expires_at_s: int = 0
    #: The time until then, by the clock of the reporting process.
    left_s: int = 0

    @property
    def expires_soon(self) -> bool:
        return bool(self.expires_at_s) and self.left_s < OPERATOR_EXPIRY_WARNING_S


class CredentialsView(msgspec.Struct, frozen=True):
    """The response of ``/admin/credentials``. It contains no secrets."""

    stage: Stage
    #: The fingerprint of the newest CA.
    authority: str
    #: The subject and the host names of the process's certificate.
    kind: SubjectKind
    name: str
    hosts: list[str]
    #: The nodes, and the addresses of the document services, that are connected with the
    #: credentials of an earlier stage.
    lagging_nodes: list[str]
    lagging_services: list[str]
    tokens: list[TokenUse]
    operator_files: list[OperatorFileUse] = []
    #: The tokens with which clients have sent requests after their expiry.
    expired_tokens: list[TokenUse] = []
    #: The certificate under [tls] without its chain, or "".
    client_certificate: str = ""


class CredentialsUpdate(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of ``POST /admin/credentials``."""

    trust: Trust
    #: New certificates for all nodes of the host, because they share one file.
    credentials: tuple[TlsCredentials, ...] = ()


def tokens_in_use(uses: Iterable[TokenUse]) -> list[TokenUse]:
    """Combine the reports of processes, and omit the tokens that applications have replaced."""
    latest = {
        (use.name, use.tenant, use.generation, use.expires_at_s): use
        for use in sorted(uses, key=lambda use: -use.idle_s)
    }
    ordered = [latest[key] for key in sorted(latest)]
    newest = {(use.name, use.tenant): use for use in ordered}
    return [
        use
        for use in ordered
        if use is newest[use.name, use.tenant] or use.idle_s < REPLACED_TOKEN_IN_USE_S
    ]
