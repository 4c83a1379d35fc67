"""Authenticates requests to the operations port of a secure cluster.

Rules
-----
1. An operator presents a certificate from the cluster's CA, or a token with the scope ``operate``.
   The scope ``metrics`` grants only ``/metrics``. Health checks need no credentials, because load
   balancers use them. The admin API reaches all tenants, so a tenant's token never grants it.
2. A node's certificate only reads a node's health: for the web consoles of other nodes, and for
   ``stele status`` and ``stele doctor`` on a host without an operator's file.
3. A browser sends the operator's token only once, at sign-in. It receives a session cookie, which
   is HttpOnly and SameSite=Strict. The cookie contains a new token that lasts at most
   SESSION_LIFETIME_S. Signing out ends that session on all nodes, and revoking the operator's
   token ends all its sessions.
4. An *operator file* holds an operator's client certificate. To revoke that certificate, revoke the
   token name that ``operator_revocation_key`` returns for it.
5. An error message says how to fix the problem. Tokens are never logged or echoed.
6. Checks of invalid tokens are rate-limited (``kvnode.capacity.tokenchecks``). The limit does not
   apply to certificates.
7. A certificate's CA is checked for each request, because open connections and resumed TLS sessions
   outlast a rotation.
"""

from collections.abc import Callable, Mapping
from typing import Any, Final

from msgspec.structs import replace

from kvnode.capacity.tokenchecks import TokenCache, TooManyInvalidTokens
from kvnode.errors import Unavailable
from kvnode.runtime.ports import Clock, Entropy
from kvnode.security.identity import (
    CA_KEY_HOLDER_PREFIX,
    VALID_NAME_HELP_TEXT,
    is_valid_name,
    operator_revocation_key,
    peer_generation,
    peer_subject,
)
from kvnode.security.peer_certificates import (
    peer_certificate_expires_at_s,
    peer_certificate_issued_at_s,
)
from kvnode.security.tokens import (
    Grant,
    Scope,
    TokenRejected,
    TokenSigner,
    TokenUnverifiable,
    TokenVerifier,
)
from kvnode.state.registry import ClusterRegistry
from kvnode.topology.settings import ClusterSettings
from kvnode.views import routes

SIGN_IN_PATH: Final = "/ui/sign-in"
#: Paths that need no credentials.
_PUBLIC_PATHS: Final = frozenset(
    {"/livez", routes.READINESS.path, SIGN_IN_PATH, "/ui/style.css", "/ui/icon.svg"}
)
#: The methods and paths that a node's certificate grants.
_ALLOWED_FOR_NODES: Final = frozenset(
    (route.method, route.path)
    for route in (
        *(routes.SNAPSHOT, routes.VERSION, routes.CLUSTER, routes.STATUS, routes.RING),
        *(routes.SETTINGS, routes.CREDENTIALS, routes.TOKENS),
    )
)
_METRICS_PATH: Final = "/metrics"
#: Browsers accept a cookie with the prefix ``__Host-`` only over TLS, and only for the exact host.
SESSION_COOKIE_NAME: Final = "__Host-stele-operator"
SESSION_LIFETIME_S: Final = 8 * 3600
_SESSION_ID_BYTES: Final = 16
#: The lifetime of the token for one document request of the console.
_SINGLE_REQUEST_TOKEN_LIFETIME_S: Final = 60

_HOW_TO_AUTHENTICATE_MESSAGE: Final = (
    "Use an operator file (`stele --cluster FILE ...`), or send a token with the scope operate: "
    "Authorization: Bearer TOKEN."
)
_TOO_MANY_INVALID_TOKENS_MESSAGE: Final = (
    "Too many invalid tokens were sent recently. Retry in a second, or use an operator file."
)


class AuthError(Exception):
    """A request failed authentication or authorisation. The message is sent to the client.

    Args:
        status: The HTTP status. 401 means that the credentials are missing or invalid, and 403 that
            they do not permit this request. 429 and 503 mean that a retry may succeed.
        token: The name of the rejected token, if its signature is valid.
        operator: The name in the rejected certificate.
    """

    def __init__(
        self, text: str, status: int = 401, *, token: str = "", operator: str = ""
    ) -> None:
        super().__init__(text)
        self.token, self.operator = token, operator
        self.status = status
        self.is_transient = status in (429, 503)


class OperatorAuthenticator:
    """Authenticates operators. Browser sessions are signed with ``secret``, until a rotation."""

    def __init__(
        self,
        settings: ClusterSettings,
        secret: bytes,
        verifier: TokenVerifier,
        revocations: ClusterRegistry,
        clock: Clock,
        record_use: Callable[[Grant, str], None] = lambda *_: None,
    ) -> None:
        self._record_use = record_use
        self._accepted_generations = {0}
        self._cluster_id = settings.cluster_id
        self._signer = TokenSigner(secret, settings.cluster_id)
        self._token_cache = TokenCache(verifier, clock)
        verifier.key_change_callbacks.append(self._token_cache.clear)
        self._revocations = revocations
        self._clock = clock
        self._public_paths = (
            _PUBLIC_PATHS | {_METRICS_PATH} if settings.auth.metrics_open else _PUBLIC_PATHS
        )

    def use_secrets(self, secrets: Mapping[int, bytes]) -> None:
        """Replace the signing secrets, and accept only the certificates of their generations."""
        self._signer.use_secrets(secrets)
        self._accepted_generations = set(secrets)

    def is_public_path(self, path: str) -> bool:
        """Whether a path is served without credentials."""
        return path in self._public_paths

    def authenticate(
        self,
        method: str,
        path: str,
        certificate: Mapping[str, Any] | None,
        authorization: str | None,
        cookie: str | None,
        address: str,
    ) -> Grant:
        """Authenticate a request by token, certificate or cookie, and return its permissions.

        Args:
            certificate: The connection's verified client certificate, if any.
            address: The client's IP address.

        Raises:
            AuthError: The client is not an operator, or that cannot be verified now.
        """
        if authorization is not None:
            scheme, _, token = authorization.partition(" ")
            if scheme.lower() != "bearer":
                raise AuthError(
                    f"The Authorization header has no bearer token. {_HOW_TO_AUTHENTICATE_MESSAGE}"
                )
            return self.verify_token(token.strip(), address, path)
        subject = peer_subject(certificate)
        if certificate and subject is not None and subject.cluster_id == self._cluster_id:
            generation = peer_generation(certificate)
            if generation not in self._accepted_generations:
                raise AuthError(
                    "A rotation has retired this certificate. Get a new file.",
                    403,
                    operator=subject.name,
                )
            name = operator_revocation_key(subject.name)
            if subject.kind == "operator" and self._is_revoked(
                name, peer_certificate_issued_at_s(certificate)
            ):
                raise AuthError(
                    f"The operator file for {subject.name} was revoked.", 403, operator=subject.name
                )
            if subject.kind == "operator" or (method, path) in _ALLOWED_FOR_NODES:
                now_s = self._now_s
                grant = Grant(
                    subject.name,
                    "",
                    frozenset(Scope),
                    now_s,
                    now_s + _SINGLE_REQUEST_TOKEN_LIFETIME_S,
                    generation,
                    holds_ca_key=subject.name.startswith(CA_KEY_HOLDER_PREFIX),
                    is_from_certificate=True,
                )
                if subject.kind == "operator" and not grant.holds_ca_key:
                    expires_at_s = peer_certificate_expires_at_s(certificate)
                    self._record_use(replace(grant, expires_at_s=expires_at_s), address)
                return grant
            text = f"The certificate of {subject.kind} {subject.name} grants no access here."
            raise AuthError(f"{text} {_HOW_TO_AUTHENTICATE_MESSAGE}", 403, operator=subject.name)
        if cookie is not None:
            return self.verify_token(cookie, address)
        raise AuthError(f"Operator credentials are required. {_HOW_TO_AUTHENTICATE_MESSAGE}")

    def verify_token(self, token: str, address: str, path: str = "") -> Grant:
        """Verify that a token permits access to ``path``, and return the token's permissions.

        An empty ``path`` requires full operator access. Raises AuthError.
        """
        try:
            grant = self._token_cache.verify(token, address)
        except TokenRejected as error:
            if error.expired_grant:
                self._record_use(error.expired_grant, address)
            raise AuthError(str(error), token=error.name) from error
        except TokenUnverifiable as error:
            raise AuthError(
                f"The token cannot be verified yet: {error}. Retry shortly.", 503
            ) from error
        except TooManyInvalidTokens:
            raise AuthError(_TOO_MANY_INVALID_TOKENS_MESSAGE, 429) from None
        if self._is_revoked(grant.name, grant.issued_at_s, grant.session):
            raise AuthError("The token was revoked.", token=grant.name)
        self._record_use(grant, address)
        if path == _METRICS_PATH:
            if grant.scopes.isdisjoint((Scope.METRICS, Scope.OPERATE)):
                raise AuthError(
                    "The token lacks the required scope: metrics.", 403, token=grant.name
                )
        elif Scope.OPERATE not in grant.scopes:
            raise AuthError("The token lacks the required scope: operate.", 403, token=grant.name)
        elif grant.tenant:
            raise AuthError(
                f"The token is limited to the tenant {grant.tenant}, but operators can access all "
                "tenants. Use a token without a tenant.",
                403,
                token=grant.name,
            )
        return grant

    def _is_revoked(self, name: str, issued_s: int, session: str = "") -> bool:
        try:
            return self._revocations.is_revoked(name, issued_s, session)
        except Unavailable as error:
            raise AuthError(f"Credentials cannot be checked yet: {error}.", 503) from error

    def begin_session(self, token: str, address: str, entropy: Entropy) -> tuple[str, int]:
        """Exchange an operator's token for a session cookie.

        Returns the cookie's value and its lifetime in seconds. Raises AuthError if the token is not
        valid for operators.
        """
        grant = self.verify_token(token, address)
        # A cookie that is pasted as a token must not lead to a session that outlasts its own.
        session = grant.session or entropy.random_bytes(_SESSION_ID_BYTES).hex()
        return self._sign_short_lived_token(replace(grant, session=session), SESSION_LIFETIME_S)

    def issue_document_api_token(self, operator: Grant, tenant: str) -> str:
        """Issue a short-lived token with which the console accesses a tenant's documents.

        This is no privilege escalation, because operators can already issue any token. Raises
        ValueError if the tenant name is invalid.
        """
        if tenant and not is_valid_name(tenant):
            raise ValueError(f"{tenant!r} is not a valid tenant name; {VALID_NAME_HELP_TEXT}")
        grant = replace(operator, scopes=frozenset(Scope), tenant=tenant)
        return self._sign_short_lived_token(grant, _SINGLE_REQUEST_TOKEN_LIFETIME_S)[0]

    def _sign_short_lived_token(self, grant: Grant, lifetime_max_s: int) -> tuple[str, int]:
        """Issue a token with the permissions of ``grant``, valid for at most ``lifetime_max_s``.

        Returns the token and its actual lifetime in seconds.
        """
        expiry_s = min(grant.expires_at_s, self._now_s + lifetime_max_s)
        return self._signer.sign_without_validating_grant(
            replace(grant, expires_at_s=expiry_s, is_self_renewing=True)
        ), expiry_s - self._now_s

    @property
    def _now_s(self) -> int:
        return self._clock.now_ms() // 1000
