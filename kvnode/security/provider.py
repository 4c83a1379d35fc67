"""Verifies the tokens of an external identity provider.

Rules
-----
1. The type of the provider's key determines the signature algorithm; the token cannot choose it.
   Only asymmetric algorithms are accepted, because the provider's keys are public.
2. A token must have the configured issuer and audience. A provider signs for many services, and a
   token for another service grants nothing here.
3. Scopes have the same names as in the cluster's own tokens, optionally prefixed with ``stele:``
   for providers that share scopes among services. Other scopes are ignored.
4. If a token is signed with an unknown key while the provider's keys cannot be fetched, the client
   is told to retry. The token is not rejected, because it may be valid.
5. A token without a tenant belongs to the default tenant. An invalid tenant name is rejected.

Sources: RFC 7517 (keys as JSON), RFC 8725 sections 3.1 and 3.9 (algorithms and audiences).
"""

from collections.abc import Callable, Mapping
from typing import Any, Final

import jwt
from cryptography.hazmat.primitives.asymmetric.ec import SECP256R1, EllipticCurvePublicKey
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey
from cryptography.hazmat.primitives.asymmetric.rsa import RSAPublicKey

from kvnode.security.tokens import (
    Grant,
    TokenRejected,
    TokenRejectionReason,
    TokenUnverifiable,
    verify_with_key,
)
from kvnode.topology.settings import AuthSettings

#: The exceptions that PyJWT raises, besides its own, for keys with missing or invalid fields.
_MALFORMED_KEY_ERRORS: Final = (ValueError, TypeError, LookupError, AttributeError, RecursionError)
ALGORITHMS: Final = ("RS256", "ES256", "EdDSA")
#: A provider normally has one or two keys, and a few more during key rotation.
SIGNING_KEYS_MAX: Final = 32
_RSA_BITS_MIN: Final = 2048


class UnusableKeySet(Exception):
    """The identity provider's key set has no usable key."""


class IdentityProvider:
    """Holds a provider's public keys, and verifies its tokens with them."""

    def __init__(self, settings: AuthSettings) -> None:
        self._settings = settings
        self._published_key_set = b""
        #: Why the last fetch of the provider's keys failed; empty if it succeeded.
        self.fetch_error = "they have not been fetched yet"
        self._keys: tuple[jwt.PyJWK, ...] = ()
        self.key_change_callbacks: list[Callable[[], None]] = []
        #: Called when a token names an unknown key, which may have been rotated in recently.
        self.on_unknown_key: Callable[[], None] = lambda: None

    def load_key_set(self, published: bytes) -> int:
        """Replace the keys with a published JSON Web Key Set, and return their number.

        Raises:
            UnusableKeySet: The set has no usable key. The previous keys are kept.
        """
        if published != self._published_key_set:
            self._keys = _parse_key_set(published)
            self._published_key_set = published
            for callback in self.key_change_callbacks:
                callback()
        self.fetch_error = ""
        return len(self._keys)

    @property
    def has_keys(self) -> bool:
        return bool(self._keys)

    @property
    def key_fetch_warning(self) -> str:
        """A warning that the provider's keys cannot be fetched; empty if they can."""
        if not self.fetch_error:
            return ""
        effect = "using the cached keys" if self._keys else "its tokens cannot be verified"
        return f"cannot fetch the identity provider's keys ({effect}): {self.fetch_error}"

    def verify(self, token: str, header: Mapping[str, Any], now_s: float) -> Grant:
        algorithm, name = header.get("alg"), header.get("kid")
        if algorithm not in ALGORITHMS:
            text = f"The token's algorithm is not supported. Use {', '.join(ALGORITHMS)}."
            raise TokenRejected(TokenRejectionReason.ALGORITHM, text)
        rejection = None
        for key in self._keys:
            if key.algorithm_name == algorithm and (name is None or key.key_id in {None, name}):
                try:
                    return verify_with_key(token, key, self._settings, now_s)
                except TokenRejected as error:
                    if error.reason is not TokenRejectionReason.SIGNATURE:
                        raise
                    rejection = error
        if rejection is None:
            self.on_unknown_key()
            if self.fetch_error:
                raise TokenUnverifiable(
                    "the token cannot be verified, because the identity provider's keys are "
                    "unavailable"
                )
            text = "The token is signed with an unknown key."
            rejection = TokenRejected(TokenRejectionReason.SIGNATURE, text)
        raise rejection


def _parse_key_set(published: bytes) -> tuple[jwt.PyJWK, ...]:
    try:
        keys = tuple(filter(_is_usable, jwt.PyJWKSet.from_json(published.decode()).keys))
    except (jwt.PyJWTError, *_MALFORMED_KEY_ERRORS) as error:
        raise UnusableKeySet(
            "The identity provider's response or key file is not a JSON Web Key Set (RFC 7517)."
        ) from error
    if not keys:
        raise UnusableKeySet(f"The key set has no signing key for {', '.join(ALGORITHMS)}.")
    if len(keys) > SIGNING_KEYS_MAX:
        raise UnusableKeySet(f"The key set has {len(keys)} keys; the limit is {SIGNING_KEYS_MAX}.")
    return keys


def _is_usable(key: jwt.PyJWK) -> bool:
    if key.algorithm_name not in ALGORITHMS or key.public_key_use not in (None, "sig"):
        return False
    if isinstance(key.key, RSAPublicKey):
        return key.key.key_size >= _RSA_BITS_MIN
    if isinstance(key.key, EllipticCurvePublicKey):
        return isinstance(key.key.curve, SECP256R1)
    return isinstance(key.key, Ed25519PublicKey)
