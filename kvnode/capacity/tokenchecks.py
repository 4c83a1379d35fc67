"""Caches token verification, and limits the rate at which invalid tokens are verified.

Rules
-----
1. A valid token is cached by its text until it expires or its issuer's keys change.
2. Invalid tokens are cached briefly and separately, so that they cannot evict valid ones.
3. Verifying a token costs more than serving a read. So the number of failed verifications per
   second is limited, both in total and per client address. Once a limit is reached, no uncached
   token is verified, and its sender must retry. Cached tokens always work.
4. Clients behind a load balancer share one per-address limit, unless the load balancer is listed in
   ``http.trusted_proxies``.
"""

from typing import Final

import msgspec

from kvnode.runtime.ports import Clock
from kvnode.runtime.recent import ApproximateLruCache
from kvnode.security.tokens import Grant, TokenRejected, TokenRejectionReason, TokenVerifier

#: The limits on invalid tokens verified per second, in total and per address. A verification takes
#: up to a millisecond.
INVALID_TOKENS_PER_S_MAX: Final = 100
INVALID_TOKENS_PER_ADDRESS_PER_S: Final = 25
#: How long an invalid token is rejected from the cache.
INVALID_TOKEN_CACHE_TTL_S: Final = 10.0
_VALID_TOKEN_CACHE_BYTES_MAX: Final = 16 * 1024 * 1024
_INVALID_TOKEN_CACHE_BYTES_MAX: Final = 2 * 1024 * 1024
#: The memory that a cache entry takes in addition to the token's text.
_CACHE_ENTRY_OVERHEAD_BYTES: Final = 512


class TooManyInvalidTokens(Exception):
    """The token was not verified, because the rate limit on invalid tokens has been reached."""


class _InvalidToken(msgspec.Struct, frozen=True):
    reason: TokenRejectionReason
    error_message: str
    token_name: str
    cached_until_s: float


class TokenCache:
    """Verifies access tokens, caches the results, and rate-limits failed verifications."""

    def __init__(self, verifier: TokenVerifier, clock: Clock) -> None:
        self._verifier = verifier
        self._clock = clock
        self._valid_tokens: ApproximateLruCache[Grant] = ApproximateLruCache(
            _VALID_TOKEN_CACHE_BYTES_MAX
        )
        self._invalid_tokens: ApproximateLruCache[_InvalidToken] = ApproximateLruCache(
            _INVALID_TOKEN_CACHE_BYTES_MAX
        )
        #: The counts of invalid tokens in the current one-second window.
        self._rate_limit_window_start_s = float("-inf")
        self._invalid_count = 0
        self._invalid_count_by_address: dict[str, int] = {}

    def verify(self, token: str, address: str) -> Grant:
        """Verify a token or find it in the cache, and return the permissions that it grants.

        This does not check whether the token was revoked.

        Raises:
            TokenRejected: The token is invalid.
            TooManyInvalidTokens: The token is not cached, and too many verifications have failed
                recently, either in total or for this ``address``.
            TokenUnverifiable: The identity provider's keys are unavailable.
        """
        wall_s = self._clock.now_ms() / 1000
        grant = self._valid_tokens.get(token)
        if grant is not None and wall_s < grant.expires_at_s:
            return grant
        now_s = self._clock.monotonic_s()
        invalid = self._invalid_tokens.get(token)
        if invalid is not None and now_s < invalid.cached_until_s:
            raise TokenRejected(invalid.reason, invalid.error_message, invalid.token_name)
        if self._is_rate_limited(address, now_s):
            raise TooManyInvalidTokens
        try:
            grant = self._verifier.verify(token, wall_s)
        except TokenRejected as error:
            self._invalid_count += 1
            self._invalid_count_by_address[address] = (
                self._invalid_count_by_address.get(address, 0) + 1
            )
            invalid = _InvalidToken(
                error.reason, str(error), error.name, now_s + INVALID_TOKEN_CACHE_TTL_S
            )
            self._invalid_tokens.put(token, invalid, len(token) + _CACHE_ENTRY_OVERHEAD_BYTES)
            raise
        self._valid_tokens.put(token, grant, len(token) + _CACHE_ENTRY_OVERHEAD_BYTES)
        return grant

    def clear(self) -> None:
        """Clear the cache."""
        self._valid_tokens = ApproximateLruCache(_VALID_TOKEN_CACHE_BYTES_MAX)
        self._invalid_tokens = ApproximateLruCache(_INVALID_TOKEN_CACHE_BYTES_MAX)

    def _is_rate_limited(self, address: str, now_s: float) -> bool:
        if now_s - self._rate_limit_window_start_s >= 1.0:
            self._rate_limit_window_start_s, self._invalid_count = now_s, 0
            self._invalid_count_by_address.clear()
        address_count = self._invalid_count_by_address.get(address, 0)
        return (
            self._invalid_count >= INVALID_TOKENS_PER_S_MAX
            or address_count >= INVALID_TOKENS_PER_ADDRESS_PER_S
        )
