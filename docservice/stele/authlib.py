"""Keeps the authorization codes of an Authlib server in Stele: see docs/frameworks.md.

A code is the ticket of a secret, so the client needs only the scopes ``create`` and ``take``.
"""

import hashlib
import json
import logging
from collections.abc import Iterable
from dataclasses import asdict, dataclass
from typing import Any, ClassVar, Final

from docservice.client import BodyTooLarge, Client, ContentTooLarge, Deleted, NotFound, SteleError

__all__ = ["AuthorizationCode", "SteleCodesMixin"]

_log: Final = logging.getLogger("stele.authlib")


@dataclass(frozen=True, kw_only=True)
class AuthorizationCode:
    """What a user has granted, as Authlib reads it for OAuth, PKCE and OpenID Connect."""

    user_id: str
    client_id: str
    redirect_uri: str | None
    scope: str | None
    code_challenge: str | None
    code_challenge_method: str | None
    nonce: str | None
    auth_time: int | None
    acr: str | None
    amr: list[str] | None
    claims_request: dict[str, Any] | None
    sid: str | None

    def get_redirect_uri(self) -> str | None:
        return self.redirect_uri

    def get_scope(self) -> str | None:
        return self.scope

    def get_nonce(self) -> str | None:
        return self.nonce

    def get_auth_time(self) -> int | None:
        return self.auth_time

    def get_acr(self) -> str | None:
        return self.acr

    def get_amr(self) -> list[str] | None:
        return self.amr

    def get_claims_request(self) -> dict[str, Any] | None:
        return self.claims_request

    def get_sid(self) -> str | None:
        return self.sid


class SteleCodesMixin:
    """Stores the codes of an ``AuthorizationCodeGrant`` or an ``OpenIDHybridGrant``.

    List the mixin before the grant among the base classes, and set ``stele_client``.
    """

    stele_client: ClassVar[Client]
    CODE_TTL_SECONDS: ClassVar[int] = 300
    #: Authorization servers that share a tenant must each have their own.
    CODE_PURPOSE: ClassVar[str] = "authlib"

    # Authlib's grant sets these.
    request: Any
    redirect_uri: str | None
    authorization_session: Any
    ERROR_RESPONSE_FRAGMENT: ClassVar[bool]

    _issued_code: str | None = None

    def get_user_id(self, user: Any) -> str:  # noqa: ANN401 (the application's model)
        """Return the ``user_id`` of a user's codes. Django's users have only ``pk``."""
        user_id = user.get_user_id() if hasattr(user, "get_user_id") else getattr(user, "pk", None)
        if user_id is None:
            raise TypeError(
                f"this {type(user).__name__} has no id in get_user_id() or pk; pass a saved user, "
                f"or override {type(self).__name__}.get_user_id"
            )
        return str(user_id)

    def get_subjects(self, user: Any) -> Iterable[str]:  # noqa: ANN401
        """Return the subjects whose erasure voids a user's codes."""
        return [self.get_user_id(user)]

    def generate_authorization_code(self) -> str:
        """Store the grant as a secret, and return its ticket."""
        code = self._describe_grant()
        try:
            created = self.stele_client.secrets.create(
                json.dumps(asdict(code), separators=(",", ":")),
                purpose=self._purpose(code.client_id),
                ttl_seconds=self.CODE_TTL_SECONDS,
                subjects=self.get_subjects(self.request.user),
            )
        except SteleError as error:
            raise _report(error, self.redirect_uri, self.ERROR_RESPONSE_FRAGMENT) from error
        self._issued_code = created.ticket
        return created.ticket

    def save_authorization_code(self, code: str, request: object) -> None:  # noqa: ARG002
        """Check that ``generate_authorization_code`` has stored this code."""
        if code != self._issued_code:
            raise TypeError(
                f"{type(self).__name__} has generated a code that Stele does not have; "
                "do not override generate_authorization_code"
            )

    def query_authorization_code(self, code: str, client: Any) -> AuthorizationCode | None:  # noqa: ANN401
        """Take a code. Returns None if it is used, expired, erased, forged or another client's.

        Authlib deletes a code only after it has saved the access token. Taking the code here
        instead means that the losers of a race never get that far.
        """
        purpose = self._purpose(client.get_client_id())
        try:
            taken = self.stele_client.secrets.take(code, purpose=purpose)
        except NotFound, Deleted:
            return None
        except SteleError as error:
            raise _report(error) from error
        return AuthorizationCode(**json.loads(taken.data))

    def delete_authorization_code(self, authorization_code: AuthorizationCode) -> None:
        """Do nothing, because ``query_authorization_code`` has erased the code."""

    def _purpose(self, client_id: str) -> str:
        """Bind a code to its client, so that no other client can use it, or use it up."""
        # A client id can be longer than a purpose.
        return f"{self.CODE_PURPOSE}/{hashlib.sha256(client_id.encode()).hexdigest()[:32]}"

    def _describe_grant(self) -> AuthorizationCode:
        request, parameters = self.request, self.request.payload.data
        get_sid = getattr(self.authorization_session, "get_sid", None)
        return AuthorizationCode(
            user_id=self.get_user_id(request.user),
            client_id=request.client.get_client_id(),
            redirect_uri=request.payload.redirect_uri,
            # The payload has the requested scope, which may exceed what the client is allowed.
            scope=request.scope,
            code_challenge=parameters.get("code_challenge"),
            code_challenge_method=parameters.get("code_challenge_method"),
            nonce=parameters.get("nonce"),
            # The request has these only if the server has registered their extensions.
            auth_time=getattr(request, "auth_time", None),
            acr=getattr(request, "acr", None),
            amr=getattr(request, "amr", None),
            claims_request=getattr(request, "claims_request", None),
            sid=get_sid() if get_sid else None,
        )


def _report(
    error: SteleError, redirect_uri: str | None = None, in_fragment: bool = False
) -> Exception:
    """Log a failure, which Authlib would not do, and return the OAuth error for it."""
    # Every module of the client must load without its optional dependencies.
    from authlib.oauth2 import OAuth2Error  # noqa: PLC0415

    _log.error("cannot store or take an authorization code: %s", error)
    if isinstance(error, ContentTooLarge | BodyTooLarge):
        name, status, description = "invalid_request", 400, "The request is too large."
    elif error.is_transient:
        name, status, description = "temporarily_unavailable", 503, "Try again later."
    else:
        name, status, description = "server_error", 500, "The store of authorization codes failed."
    failure: Exception = OAuth2Error(
        description,
        error=name,
        status_code=status,
        redirect_uri=redirect_uri,
        redirect_fragment=in_fragment,
    )
    return failure
