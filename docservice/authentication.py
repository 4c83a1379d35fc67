"""Checks the bearer tokens of clients, for any protocol.

A token is never logged or echoed. The log contains a token's name only if its signature is valid.
"""

from collections.abc import Callable
from typing import Final

from kvnode.capacity.tokenchecks import TokenCache, TooManyInvalidTokens
from kvnode.errors import StoreError, Unavailable
from kvnode.runtime.log import Log, LogRateLimiter
from kvnode.runtime.ports import Clock
from kvnode.security.tokens import (
    Grant,
    Scope,
    TokenRejected,
    TokenRejectionReason,
    TokenUnverifiable,
    TokenVerifier,
)
from kvnode.state.registry import ClusterRegistry

_REJECTION_LOGS_PER_S_MAX: Final = 5
#: Labels for ``rejection_counts``, in addition to those in ``TokenRejectionReason``.
_REASON_MISSING, _REASON_SCOPE, _REASON_TOO_MANY = "missing", "scope", "too-many"


class Unauthorized(StoreError):
    """The request has no valid token."""

    code = "unauthorized"

    def __init__(self, *message: str, token_name: str = "") -> None:
        super().__init__(*message)
        #: The name of an expired or revoked token, whose signature is valid.
        self.token_name = token_name


class TokenMissing(Unauthorized):
    """The request has no bearer token. Each protocol adds its own advice on how to send one."""


class ScopeMissing(StoreError):
    """The token is valid, but does not permit the operation."""

    code = "scope-missing"

    def __init__(self, scope: Scope) -> None:
        alternative = ", or else both read and delete" if scope is Scope.TAKE else ""
        super().__init__(f"The token lacks the scope {scope}{alternative}.")
        self.scope = scope


class TooManyTokens(StoreError):
    """Too many invalid tokens arrived recently, so verification of new tokens is paused."""

    code = "too-many-tokens"
    retryable = True


class Authenticator:
    """Verifies tokens, and counts and logs the requests that are rejected."""

    def __init__(
        self,
        verifier: TokenVerifier,
        access: ClusterRegistry,
        *,
        clock: Clock,
        log: Log,
        record_use: Callable[[Grant, str], None] = lambda *_: None,
    ) -> None:
        #: Records that a client at this address has used a token, even an expired one.
        self.record_use = record_use
        self.verifier, self.access = verifier, access
        self._token_cache = TokenCache(verifier, clock)
        self._clock = clock
        self._log = log
        self._log_sampler = LogRateLimiter(_REJECTION_LOGS_PER_S_MAX)
        #: The number of rejected requests by reason, for the metrics.
        self.rejection_counts = dict.fromkeys(
            [*map(str, TokenRejectionReason), _REASON_MISSING, _REASON_SCOPE, _REASON_TOO_MANY], 0
        )
        verifier.key_change_callbacks.append(self._token_cache.clear)

    def verify_token(self, token: str, address: str) -> Grant:
        """Verify a token and return its permissions. ``address`` is the client's IP address.

        Raises Unauthorized if the token is missing, invalid or revoked. Raises TooManyTokens or
        Unavailable if the token can't be checked now.
        """
        if not token:
            self._count_rejection(_REASON_MISSING, address=address)
            raise TokenMissing
        try:
            grant = self._token_cache.verify(token, address)
        except TokenUnverifiable as error:
            raise Unavailable(str(error)) from error
        except TooManyInvalidTokens:
            self._count_rejection(_REASON_TOO_MANY, address=address)
            raise TooManyTokens from None
        except TokenRejected as error:
            self._count_rejection(error.reason, error.name, address)
            if error.expired_grant:
                self.record_use(error.expired_grant, address)
            raise Unauthorized(str(error), token_name=error.name) from None
        if self.access.is_revoked(grant.name, grant.issued_at_s, grant.session):
            self._count_rejection(TokenRejectionReason.REVOKED, grant.name, address)
            raise Unauthorized("The token was revoked.", token_name=grant.name)
        return grant

    def require_scope(self, grant: Grant, scope: Scope) -> None:
        """Raise ScopeMissing unless the token's permissions (``grant``) include ``scope``."""
        if not grant.permits(scope):
            self._count_rejection(_REASON_SCOPE, grant.name)
            raise ScopeMissing(scope)

    def _count_rejection(self, reason: str, name: str = "", address: str = "") -> None:
        """Count a rejected request in the metrics, and log it unless the log rate limit is hit."""
        self.rejection_counts[reason] += 1
        unlogged = self._log_sampler.try_admit_event(self._clock.monotonic_s())
        if unlogged is not None:
            fields = {"name": name, "client": address, "unlogged": unlogged}
            present = {key: value for key, value in fields.items() if value}
            self._log.info("request.unauthorized", reason=str(reason), **present)
