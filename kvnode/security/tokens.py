"""Signs and verifies the bearer tokens that authorise clients.

Rules
-----
1. A token is self-contained, so any process can verify it alone. Only revocations and quotas are
   stored elsewhere.
2. The signing key is derived from the signing secret and the cluster's id. All nodes therefore have
   it, and a token is invalid in any other cluster. During a rotation there are two such keys
   (``kvnode.security.trust``).
3. A token is verified with its key's algorithm, whatever its header claims. An unsigned token is
   rejected like one with a wrong signature.
4. A token's length is checked before any part of it is decoded.
5. An error message never quotes the token.

Sources: RFC 7519 (JWT), RFC 8037 (Ed25519 in JWT), RFC 8693 section 4.2 (``scope``), RFC 8725 (best
practices), RFC 5869 (HKDF).
"""

import re
from collections.abc import Callable, Mapping
from enum import StrEnum
from typing import Annotated, Any, Final, Protocol

import jwt
import msgspec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from jwt.algorithms import OKPAlgorithm
from jwt.types import Options
from msgspec.structs import replace

from kvnode.security.identity import VALID_NAME_HELP_TEXT, is_valid_name
from kvnode.topology.settings import AuthSettings
from kvnode.views.formatting import format_time

ALGORITHM: Final = "EdDSA"
AUDIENCE: Final = "stele"
_ISSUER_PREFIX: Final = "stele:"
_CONSOLE_CLAIM: Final = "console"
_OPERATOR_CLAIM: Final = "operator"
_SESSION_CLAIM: Final = "sid"
#: This is below the HTTP API's header line limit. An identity provider may list up to 200 groups in
#: a token, which then has 11 KB.
TOKEN_LENGTH_MAX: Final = 14 * 1024
#: How far the issuer's clock may be ahead.
ISSUER_CLOCK_SKEW_MAX_S: Final = 60
#: No token is valid for longer, so a revocation can be dropped after this time.
TOKEN_LIFETIME_MAX_S: Final = 400 * 86_400
TOKEN_LIFETIME_DEFAULT_DAYS: Final = 90
_KEY_BYTES: Final = 32
_KEY_DERIVATION_LABEL: Final = b"stele client tokens "
#: The last second of the year 9999.
UNIX_TIME_MAX_S: Final = 253_402_300_799

#: The longest token name that the revocation list can store (``kvnode.state.registry``).
_TOKEN_NAME_BYTES_MAX: Final = 128
#: An optional prefix of scope names, for identity providers that share scopes among services.
_SCOPE_PREFIX: Final = "stele:"
#: Some providers use fractional timestamps.
_UnixTimeSeconds = Annotated[float, msgspec.Meta(ge=0, le=UNIX_TIME_MAX_S)]


class Scope(StrEnum):
    """A permission that a token can grant."""

    CREATE = "create"
    READ = "read"
    DELETE = "delete"
    #: Takes, and the status and withdrawal of secrets. READ with DELETE includes it.
    TAKE = "take"
    #: Reading all documents of a subject, which unlike an id can be guessed. An identity provider
    #: is unlikely to use this name for anything else.
    READ_SUBJECTS = "read-subjects"
    #: Full access to the admin API, and so to all tenants. It is void in a token with a tenant.
    OPERATE = "operate"
    #: Access to ``/metrics`` only.
    METRICS = "metrics"


class Grant(msgspec.Struct, frozen=True):
    """The contents of a token: its name, tenant, permissions and lifetime."""

    #: The name by which the token is revoked.
    name: str
    #: The tenant whose documents the token can access. The default tenant's name is empty.
    tenant: str
    scopes: frozenset[Scope]
    #: The issue and expiry times, as Unix time.
    issued_at_s: int
    expires_at_s: int
    #: The generation of the credentials that prove this grant. A token that is issued on their
    #: authority gets the same generation, so that old credentials cannot outlast a rotation.
    generation: int = 0
    #: Whether the token is the console's or an identity provider's, which no operator replaces.
    is_self_renewing: bool = False
    #: Whether the client has proved that it has the CA key. No token can grant this.
    holds_ca_key: bool = False
    #: Whether the client has presented a certificate, such as an operator file's, and no token.
    is_from_certificate: bool = False
    #: For the access log, the operator whose command uses this token. It grants nothing.
    operator: str = ""
    #: The console session that the token belongs to, by which a sign-out ends it.
    session: str = ""

    def permits(self, scope: Scope) -> bool:
        """Return whether the grant has a scope, or others that include it."""
        return scope in self.scopes or (
            scope is Scope.TAKE and Scope.READ in self.scopes and Scope.DELETE in self.scopes
        )


class TokenRejectionReason(StrEnum):
    """The reason for rejecting a token. The values are used as metric labels."""

    MALFORMED = "malformed"
    TOO_LONG = "too-long"
    ALGORITHM = "algorithm"
    SIGNATURE = "signature"
    OTHER_CLUSTER = "other-cluster"
    OTHER_AUDIENCE = "other-audience"
    EXPIRED = "expired"
    NOT_YET_VALID = "not-yet-valid"
    REVOKED = "revoked"


class TokenRejected(Exception):
    """The token is invalid. The message is a sentence for the client."""

    def __init__(self, reason: TokenRejectionReason, text: str, name: str = "") -> None:
        super().__init__(text)
        self.reason = reason
        #: The token's name, if its signature was valid.
        self.name = name
        #: What the token granted, if it is one of this cluster's and has expired.
        self.expired_grant: Grant | None = None


class TokenExpired(TokenRejected):
    """The token was valid until ``grant`` expired."""

    def __init__(self, grant: Grant) -> None:
        text = f"The token expired at {format_time(grant.expires_at_s * 1000)} UTC."
        super().__init__(TokenRejectionReason.EXPIRED, text, grant.name)
        self.grant = grant


class TokenUnverifiable(Exception):
    """The token cannot be verified now, because the identity provider's keys are unavailable."""


class _Claims(msgspec.Struct):
    sub: Annotated[str, msgspec.Meta(min_length=1)]
    iat: _UnixTimeSeconds
    exp: _UnixTimeSeconds
    nbf: _UnixTimeSeconds = 0


class ExternalIssuer(Protocol):
    """The interface for verifying an identity provider's tokens (``kvnode.security.provider``)."""

    #: Callbacks for when the issuer's keys change.
    key_change_callbacks: list[Callable[[], None]]

    def verify(self, token: str, header: Mapping[str, Any], now_s: float) -> Grant:
        """Verify a token, and return its grant. Raises TokenRejected or TokenUnverifiable."""


class TokenSigner:
    """Issues the cluster's own tokens."""

    def __init__(self, secret: bytes, cluster_id: str) -> None:
        self._cluster_id = cluster_id
        self._issuer = _ISSUER_PREFIX + cluster_id
        self.use_secrets({0: secret})

    def use_secrets(self, secrets: Mapping[int, bytes]) -> None:
        """Replace the signing secrets, which are given by generation."""
        self._secrets = secrets
        self._keys = {
            generation: _as_jwk(_derive_key(secret, self._cluster_id))
            for generation, secret in secrets.items()
        }

    def read_own_token(self, token: str) -> Grant:
        """Return the grant of a token that this cluster has signed, even an expired one.

        Raises TokenRejected. Revocation is not checked here.
        """
        if len(token) > TOKEN_LENGTH_MAX or not (times_s := read_unverified_times_s(token)):
            raise malformed_token_error()
        verifier = TokenVerifier(b"", self._cluster_id)
        verifier.use_secrets(self._secrets)
        return verifier.verify(token, now_s=times_s[0])

    def sign(self, grant: Grant) -> str:
        """Issue the token for a grant.

        Raises:
            ValueError: A name is invalid (``is_valid_name``), the grant has no scope, or its
                lifetime exceeds TOKEN_LIFETIME_MAX_S.
        """
        if not is_valid_name(grant.name):
            raise ValueError(f"{grant.name!r} is not a valid token name; {VALID_NAME_HELP_TEXT}")
        if grant.tenant and not is_valid_name(grant.tenant):
            raise ValueError(f"{grant.tenant!r} is not a valid tenant name; {VALID_NAME_HELP_TEXT}")
        if not grant.scopes:
            raise ValueError(f"the token has no scope; choose from {', '.join(Scope)}")
        if not grant.issued_at_s < grant.expires_at_s <= grant.issued_at_s + TOKEN_LIFETIME_MAX_S:
            raise ValueError(
                f"a token's lifetime must be from 1 second to {TOKEN_LIFETIME_MAX_S // 86_400} days"
            )
        return self.sign_without_validating_grant(grant)

    def sign_without_validating_grant(self, grant: Grant) -> str:
        """Issue the token for a grant without checking its names, scopes or lifetime.

        Use this for names from an identity provider, which need not follow the cluster's rules.
        """
        if grant.generation not in self._keys:
            raise ValueError("a rotation has retired the credentials of this request; use new ones")
        claims = {
            "iss": self._issuer,
            "aud": AUDIENCE,
            "sub": grant.name,
            "scope": " ".join(scope for scope in Scope if scope in grant.scopes),
            "iat": grant.issued_at_s,
            "exp": grant.expires_at_s,
        }
        if grant.tenant:
            claims["tenant"] = grant.tenant
        if grant.is_self_renewing:
            claims[_CONSOLE_CLAIM] = True
        if grant.session:
            claims[_SESSION_CLAIM] = grant.session
        if grant.operator:
            claims[_OPERATOR_CLAIM] = grant.operator
        return jwt.encode(
            claims, self._keys[grant.generation], ALGORITHM, headers={"kid": self._issuer}
        )


class TokenVerifier:
    """Verifies the cluster's own tokens, and passes other tokens to any external issuer."""

    def __init__(self, secret: bytes, cluster_id: str, other: ExternalIssuer | None = None) -> None:
        self._cluster_id = cluster_id
        self._keys = {0: _as_jwk(_derive_key(secret, cluster_id).public_key())}
        self._issuer = _ISSUER_PREFIX + cluster_id
        self._expected_claims = AuthSettings(issuer=self._issuer, audience=AUDIENCE)
        self._external_issuer = other
        #: Callbacks for when earlier verification results may have become invalid.
        self.key_change_callbacks: list[Callable[[], None]] = (
            other.key_change_callbacks if other is not None else []
        )

    def use_secrets(self, secrets: Mapping[int, bytes]) -> None:
        """Replace the signing secrets, which are given by generation."""
        self._keys = {
            generation: _as_jwk(_derive_key(secret, self._cluster_id).public_key())
            for generation, secret in secrets.items()
        }
        for callback in self.key_change_callbacks:
            callback()

    def verify(self, token: str, now_s: float) -> Grant:
        """Verify a token at the Unix time ``now_s``, and return its grant.

        Raises:
            TokenRejected: The token is invalid. Revocation is not checked here.
            TokenUnverifiable: The external issuer's keys are currently unavailable.
        """
        if len(token) > TOKEN_LENGTH_MAX:
            raise TokenRejected(
                TokenRejectionReason.TOO_LONG,
                f"The token is longer than {TOKEN_LENGTH_MAX:,} characters.",
            )
        # A Redis client sends a password as it is, with the line break of the token's file.
        token = token.strip()
        try:
            return self._verify(token, now_s)
        except TokenRejected as error:
            if not error.name and (mistake := _find_copying_mistake(token)):
                raise malformed_token_error(mistake) from error
            raise

    def _verify(self, token: str, now_s: float) -> Grant:
        try:
            header = jwt.get_unverified_header(token)
        except (jwt.InvalidTokenError, UnicodeError) as error:
            raise malformed_token_error() from error
        signer = str(header.get("kid", ""))
        if self._external_issuer is not None and not signer.startswith(_ISSUER_PREFIX):
            grant = self._external_issuer.verify(token, header, now_s)
            return replace(
                grant, generation=max(self._keys), is_self_renewing=True, operator="", session=""
            )
        if header.get("alg") != ALGORITHM:
            raise TokenRejected(
                TokenRejectionReason.ALGORITHM,
                f"The token is not signed with {ALGORITHM}, which this cluster requires.",
            )
        if signer.startswith(_ISSUER_PREFIX) and signer != self._issuer:
            raise TokenRejected(
                TokenRejectionReason.OTHER_CLUSTER, "The token was issued by another cluster."
            )
        for generation, key in self._keys.items():
            try:
                grant = verify_with_key(token, key, self._expected_claims, now_s)
            except TokenExpired as error:
                error.expired_grant = replace(error.grant, generation=generation)
                raise
            except TokenRejected as error:
                if error.reason is not TokenRejectionReason.SIGNATURE or not any(self._keys):
                    raise
            else:
                return replace(grant, generation=generation)
        raise TokenRejected(
            TokenRejectionReason.SIGNATURE,
            "The token's signature is invalid. If it was issued before the cluster's credentials "
            "were rotated, get a new token.",
        )


def read_unverified_times_s(token: str) -> tuple[float, float] | None:
    """Return the issue and expiry times that a token claims, or None if it is malformed."""
    try:
        claims = msgspec.convert(jwt.decode(token, options={"verify_signature": False}), _Claims)
    except jwt.InvalidTokenError, UnicodeError, msgspec.ValidationError:
        return None
    return claims.iat, claims.exp


def _find_copying_mistake(token: str) -> str:
    """Return what was copied or saved along with a token, or left out, or "" if nothing shows."""
    if token.lower().startswith("bearer "):
        return "it starts with an extra word Bearer; remove that word"
    if not token.isascii() or "\0" in token:
        return "it has a byte-order mark or another character that is not ASCII; save it as ASCII"
    if re.search(r"\s", token):
        return "it has a space or a line break; remove all white space"
    if re.search(r"[^\w.=+/~-]", token):
        return "it has an extra character, such as a quote; send only the token"
    if token.startswith("eyJ") and token.count(".") < 2:
        return "it is too short; copy all of it, including any part on the next line"
    return ""


def verify_with_key(token: str, key: jwt.PyJWK, expected: AuthSettings, now_s: float) -> Grant:
    """Verify a token with a given key, and return its grant.

    Args:
        expected: The required issuer and audience, and the names of the scope and tenant claims.

    Raises:
        TokenRejected: The signature is invalid, or a claim is missing or invalid.
    """
    claims, standard = _verify_and_decode_claims(token, key, expected)
    if not _name_fits_in_revocation_list(standard.sub):
        raise malformed_token_error(
            f"its 'sub' claim must be a string of at most {_TOKEN_NAME_BYTES_MAX} bytes"
        )
    tenant = claims.get(expected.tenant_claim, "")
    if not isinstance(tenant, str) or (tenant and not is_valid_name(tenant)):
        raise malformed_token_error("its tenant claim is not a valid tenant name")
    named = expected.scope_claim
    names = (named,) if isinstance(named, str) else named
    scopes = frozenset[Scope]().union(*(_parse_scopes(claims.get(name)) for name in names))
    expires_s = int(min(standard.exp, standard.iat + TOKEN_LIFETIME_MAX_S))
    not_before_s = int(max(standard.iat, standard.nbf))
    grant = Grant(
        standard.sub,
        tenant,
        scopes,
        int(standard.iat),
        expires_s,
        is_self_renewing=_CONSOLE_CLAIM in claims,
        operator=str(claims.get(_OPERATOR_CLAIM, "")),
        session=str(claims.get(_SESSION_CLAIM, "")),
    )
    if now_s >= expires_s:
        raise TokenExpired(grant)
    if now_s + ISSUER_CLOCK_SKEW_MAX_S < not_before_s:
        text = f"The token is not valid before {format_time(not_before_s * 1000)} UTC."
        raise TokenRejected(TokenRejectionReason.NOT_YET_VALID, text, standard.sub)
    return grant


def _verify_and_decode_claims(
    token: str, key: jwt.PyJWK, expected: AuthSettings
) -> tuple[dict[str, Any], _Claims]:
    issuer, audience = expected.issuer, expected.audience
    try:
        claims = jwt.decode(
            token,
            key,
            [key.algorithm_name],
            issuer=issuer,
            audience=audience,
            options=_JWT_OPTIONS_WITHOUT_TIME_CHECKS,
        )
        return claims, msgspec.convert(claims, _Claims)
    except jwt.InvalidSignatureError as error:
        raise TokenRejected(
            TokenRejectionReason.SIGNATURE, "The token's signature is invalid."
        ) from error
    except (jwt.InvalidIssuerError, jwt.InvalidAudienceError) as error:
        raise TokenRejected(
            TokenRejectionReason.OTHER_AUDIENCE, "The token has the wrong issuer or audience."
        ) from error
    except msgspec.ValidationError as error:
        raise malformed_token_error(str(error)) from error
    except jwt.MissingRequiredClaimError as error:
        raise malformed_token_error(f"it has no {error.claim} claim") from error
    except jwt.InvalidTokenError as error:
        raise malformed_token_error() from error


def _name_fits_in_revocation_list(name: str) -> bool:
    try:
        return len(name.encode()) <= _TOKEN_NAME_BYTES_MAX
    except UnicodeEncodeError:
        return False


def _parse_scopes(claim: object) -> frozenset[Scope]:
    """Parse a space-separated string or a list of scopes. Unknown scopes are ignored."""
    named = claim.split() if isinstance(claim, str) else claim if isinstance(claim, list) else []
    return frozenset(scope for scope in Scope if scope in named or _SCOPE_PREFIX + scope in named)


def malformed_token_error(fault: str = "") -> TokenRejected:
    """Build the error for a text that is not a JWT, or for a token with an invalid claim."""
    text = f"The token is malformed: {fault}." if fault else "The token is not a valid JWT."
    return TokenRejected(TokenRejectionReason.MALFORMED, text)


#: PyJWT's time checks are disabled, because the caller's clock is used instead.
_JWT_OPTIONS_WITHOUT_TIME_CHECKS: Final[Options] = {
    "verify_exp": False,
    "verify_iat": False,
    "verify_nbf": False,
}


def _derive_key(secret: bytes, cluster_id: str) -> Ed25519PrivateKey:
    purpose = _KEY_DERIVATION_LABEL + cluster_id.encode()
    seed = HKDF(SHA256(), _KEY_BYTES, salt=None, info=purpose).derive(secret)
    return Ed25519PrivateKey.from_private_bytes(seed)


def _as_jwk(key: Ed25519PrivateKey | Ed25519PublicKey) -> jwt.PyJWK:
    """Bind a key to its algorithm. PyJWT has deprecated keys that are not."""
    return jwt.PyJWK(OKPAlgorithm.to_jwk(key, as_dict=True), ALGORITHM)
