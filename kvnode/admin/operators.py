"""Authenticates requests to the operations port of a secure cluster.

Rules
-----
1. An operator presents a certificate from the cluster's CA, or a token with the scope ``operate``.
   The scope ``metrics`` grants only ``/metrics``. Health checks need no credentials, because load
   balancers use them.
2. A node's certificate grants only the snapshot that the console polls.
3. A browser sends a token once, at sign-in, and gets a cookie with a new token that lasts at most
   SESSION_S. The cookie is HttpOnly and SameSite=Strict. Revoking the first token also ends it.
4. An operator file is revoked like a token, under the name from ``name_of_operator``.
5. An error message says how to fix the problem. Tokens are never logged or echoed.
6. Checks of invalid tokens are rate-limited (``kvnode.capacity.tokenchecks``). Certificates are
   always accepted.
"""

from collections.abc import Mapping
from typing import Any, Final

from msgspec.structs import replace

from kvnode.capacity.tokenchecks import TokenCache, TooManyInvalidTokens
from kvnode.errors import Unavailable
from kvnode.ports import Clock
from kvnode.replica.access import AccessRegistry
from kvnode.security.identity import is_name, name_of_operator, peer_issued_at_s, subject_of
from kvnode.security.tokens import Grant, Rejected, Scope, Signer, Unverifiable, Verifier
from kvnode.topology.settings import ClusterSettings

SIGN_IN: Final = "/ui/sign-in"
#: Paths that are open to everybody, and those that nodes may ask for.
_OPEN: Final = frozenset({"/livez", "/readyz", SIGN_IN, "/ui/style.css", "/ui/icon.svg"})
_OF_NODES: Final = frozenset({"/ui/glance"})
_METRICS: Final = "/metrics"
#: Browsers take a cookie whose name begins like this only over TLS and from the host itself.
COOKIE: Final = "__Host-stele-operator"
SESSION_S: Final = 8 * 3600
#: The lifetime of the token for one document request of the console.
_REQUEST_S: Final = 60

_HOW: Final = (
    "Use the operator's file (`stele --cluster FILE ...`), or send a token with the scope operate: "
    "Authorization: Bearer TOKEN."
)
_TOO_MANY: Final = (
    "Too many invalid tokens were sent recently. Retry in a second, or use an operator file."
)


class NotAdmitted(Exception):
    """A request failed authentication or authorisation. The message is a sentence.

    Args:
        status: The HTTP status: 401 without valid credentials, 403 if other credentials are needed,
            and 429 or 503 if the same ones may work shortly.
    """

    def __init__(self, text: str, status: int = 401) -> None:
        super().__init__(text)
        self.status = status
        self.may_pass = status in (429, 503)


class Operators:
    """Authenticates operators. Browser sessions are signed with the cluster's ``secret``."""

    def __init__(
        self,
        settings: ClusterSettings,
        secret: bytes,
        verifier: Verifier,
        revocations: AccessRegistry,
        clock: Clock,
    ) -> None:
        self._cluster_id = settings.cluster_id
        self._signer = Signer(secret, settings.cluster_id)
        self._checks = TokenCache(verifier, clock)
        verifier.changed.append(self._checks.forget)
        self._revocations = revocations
        self._clock = clock
        self._open = _OPEN | {_METRICS} if settings.auth.metrics_open else _OPEN

    def is_open(self, path: str) -> bool:
        return path in self._open

    def admit(
        self,
        path: str,
        certificate: Mapping[str, Any] | None,
        authorization: str | None,
        cookie: str | None,
        address: str,
    ) -> Grant:
        """Authenticate a request, and return the operator's grant.

        Args:
            certificate: The connection's verified client certificate, if any.
            address: The client's IP address.

        Raises:
            NotAdmitted: The client is not an operator, or that cannot be verified now.
        """
        if authorization is not None:
            scheme, _, token = authorization.partition(" ")
            if scheme.lower() != "bearer":
                raise NotAdmitted(f"The Authorization header has no bearer token. {_HOW}")
            return self.check(token.strip(), address, path)
        subject = subject_of(certificate)
        if certificate and subject is not None and subject.cluster_id == self._cluster_id:
            name = name_of_operator(subject.name)
            if subject.kind == "operator" and self._is_revoked(name, peer_issued_at_s(certificate)):
                raise NotAdmitted(f"The file of operator {subject.name} was revoked.", 403)
            if subject.kind == "operator" or path in _OF_NODES:
                now_s = self._now_s
                return Grant(subject.name, "", frozenset(Scope), now_s, now_s + _REQUEST_S)
            text = f"The certificate of {subject.kind} {subject.name} grants no access here. {_HOW}"
            raise NotAdmitted(text, 403)
        if cookie is not None:
            return self.check(cookie, address)
        raise NotAdmitted(f"Operator credentials are required. {_HOW}")

    def check(self, token: str, address: str, path: str = "") -> Grant:
        """Verify that a token grants a path, or all paths if none is given. Raises NotAdmitted."""
        try:
            grant = self._checks.grant(token, address)
        except Rejected as error:
            raise NotAdmitted(str(error)) from error
        except Unverifiable as error:
            raise NotAdmitted(f"Retry in a moment: {error}.", 503) from error
        except TooManyInvalidTokens:
            raise NotAdmitted(_TOO_MANY, 429) from None
        if self._is_revoked(grant.name, grant.issued_s):
            raise NotAdmitted("The token was revoked.")
        if Scope.OPERATE in grant.scopes:
            return grant
        if path != _METRICS:
            raise NotAdmitted("The token lacks the scope operate.", 403)
        if Scope.METRICS not in grant.scopes:
            raise NotAdmitted("The token lacks the scope metrics.", 403)
        return grant

    def _is_revoked(self, name: str, issued_s: int) -> bool:
        try:
            return self._revocations.is_revoked(name, issued_s)
        except Unavailable as error:
            raise NotAdmitted(f"Credentials cannot be checked yet: {error}.", 503) from error

    def begin_session(self, token: str, address: str) -> tuple[str, int]:
        """The token for a browser's cookie, and how many seconds it counts. Raises NotAdmitted."""
        return self._shortened(self.check(token, address), SESSION_S)

    def token_for_documents(self, operator: Grant, tenant: str) -> str:
        """Issue a short-lived token for the console's document requests.

        Operators can issue any token, so this grants nothing new. Raises ValueError if the tenant
        name is invalid.
        """
        if tenant and not is_name(tenant):
            raise ValueError(f"{tenant!r} is not a valid tenant name")
        grant = replace(operator, scopes=frozenset(Scope), tenant=tenant)
        return self._shortened(grant, _REQUEST_S)[0]

    def _shortened(self, grant: Grant, longest_s: int) -> tuple[str, int]:
        ends_s = min(grant.expires_s, self._now_s + longest_s)
        return self._signer.sign_unvalidated(replace(grant, expires_s=ends_s)), ends_s - self._now_s

    @property
    def _now_s(self) -> int:
        return self._clock.wall_ms() // 1000
