"""Access tokens: signed claims round-trip, and any other input grants no access."""

import base64
import json

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from hypothesis import given
from hypothesis import strategies as st

from kvnode.security.tokens import (
    ISSUER_CLOCK_SKEW_MAX_S,
    TOKEN_LENGTH_MAX,
    TOKEN_LIFETIME_MAX_S,
    Grant,
    Scope,
    TokenRejected,
    TokenRejectionReason,
    TokenSigner,
    TokenVerifier,
)
from tests.support.jwks import signed_with

SECRET = bytes(range(32))
CLUSTER_ID = "0f" * 16
NOW_S = 1_767_225_600
GRANT = Grant("shop", "", frozenset({Scope.READ}), NOW_S - 100, NOW_S + 100)
SIGNER, VERIFIER = TokenSigner(SECRET, CLUSTER_ID), TokenVerifier(SECRET, CLUSTER_ID)
TOKEN = SIGNER.sign(GRANT)

names = st.from_regex(r"[A-Za-z0-9][A-Za-z0-9._@-]{0,63}", fullmatch=True)
grants = st.builds(
    Grant,
    name=names,
    tenant=st.just("") | names,
    scopes=st.frozensets(st.sampled_from(Scope), min_size=1),
    issued_at_s=st.integers(NOW_S - TOKEN_LIFETIME_MAX_S // 2, NOW_S),
    expires_at_s=st.integers(NOW_S + 1, NOW_S + TOKEN_LIFETIME_MAX_S // 2),
)


def reason(token, now_s=NOW_S):
    """Return why a token is rejected. The message must be a sentence that omits the token."""
    with pytest.raises(TokenRejected) as refused:
        VERIFIER.verify(token, now_s)
    text = str(refused.value)
    assert text.endswith(".")
    assert not any(part in text for part in token.split(".") if len(part) > 3)
    return refused.value.reason


def forged(claims, *, key=None, **header):
    """Return a token with modified claims, signed with any key."""
    good = jwt.decode(TOKEN, options={"verify_signature": False})
    kid = jwt.get_unverified_header(TOKEN)["kid"]
    key = key or Ed25519PrivateKey.generate()
    return signed_with(key, "EdDSA", good | claims, {"kid": kid} | header)


def part(value):
    return base64.urlsafe_b64encode(json.dumps(value).encode()).decode().rstrip("=")


@given(grants)
def test_every_node_verifies_a_signed_token(grant):
    """Nodes share only the secret and the cluster id."""
    assert TokenVerifier(SECRET, CLUSTER_ID).verify(SIGNER.sign(grant), NOW_S) == grant


@given(st.integers(0, len(TOKEN) - 1), st.characters(max_codepoint=0x7E))
def test_changing_any_character_invalidates_the_token(at, other):
    changed = TOKEN[:at] + other + TOKEN[at + 1 :]
    if changed != TOKEN:
        reason(changed)


@given(st.text(max_size=80) | st.binary(max_size=80).map(lambda raw: raw.decode("latin-1")))
def test_arbitrary_text_is_rejected_as_malformed(text):
    assert reason(text) is TokenRejectionReason.MALFORMED


def test_token_is_valid_until_it_expires():
    """Its start time may be in the future by up to the allowed clock skew."""
    assert VERIFIER.verify(TOKEN, GRANT.expires_at_s - 0.001) == GRANT
    assert reason(TOKEN, GRANT.expires_at_s) is TokenRejectionReason.EXPIRED
    assert VERIFIER.verify(TOKEN, GRANT.issued_at_s - ISSUER_CLOCK_SKEW_MAX_S) == GRANT
    assert (
        reason(TOKEN, GRANT.issued_at_s - ISSUER_CLOCK_SKEW_MAX_S - 1)
        is TokenRejectionReason.NOT_YET_VALID
    )


def test_rejects_tokens_of_another_cluster_or_secret():
    assert reason(TokenSigner(SECRET, "f0" * 16).sign(GRANT)) is TokenRejectionReason.OTHER_CLUSTER
    assert reason(TokenSigner(bytes(32), CLUSTER_ID).sign(GRANT)) is TokenRejectionReason.SIGNATURE
    assert reason(forged({})) is TokenRejectionReason.SIGNATURE


@pytest.mark.parametrize("algorithm", ["none", "None", "", "HS256", "RS256", None, 7, ["EdDSA"]])
def test_rejects_tokens_with_another_algorithm(algorithm):
    """The known attacks are "none" and an HMAC that uses the public key as its secret."""
    _, claims, signature = TOKEN.split(".")
    kid = jwt.get_unverified_header(TOKEN)["kid"]
    for end in ("", signature):
        assert (
            reason(f"{part({'alg': algorithm, 'kid': kid})}.{claims}.{end}")
            is TokenRejectionReason.ALGORITHM
        )


def test_oversized_token_is_rejected_before_parsing():
    """The length is checked first, so even malformed input is reported as too long."""
    assert reason("." * TOKEN_LENGTH_MAX) is TokenRejectionReason.MALFORMED
    assert reason("." * (TOKEN_LENGTH_MAX + 1)) is TokenRejectionReason.TOO_LONG


@pytest.mark.parametrize(
    "grant",
    [
        Grant("", "", frozenset({Scope.READ}), 0, 1),
        Grant("a b", "", frozenset({Scope.READ}), 0, 1),
        Grant("a", "b/c", frozenset({Scope.READ}), 0, 1),
        Grant("a", "", frozenset(), 0, 1),
        Grant("a", "", frozenset({Scope.READ}), 1, 1),
        Grant("a", "", frozenset({Scope.READ}), 0, TOKEN_LIFETIME_MAX_S + 1),
    ],
)
def test_signer_refuses_to_issue_a_token_with_an_invalid_name_scope_or_lifetime(grant):
    with pytest.raises(ValueError, match=r"name|scope|days"):
        SIGNER.sign(grant)


@pytest.mark.parametrize("space", ["\n", "\r\n", " "])
def test_white_space_around_a_token_is_ignored(space):
    assert VERIFIER.verify(space + TOKEN + space, GRANT.issued_at_s) == GRANT


@pytest.mark.parametrize(
    ("cause", "pasted"),
    [
        ("word Bearer", f"Bearer {TOKEN}"),
        ("quote", f'"{TOKEN}"'),
        ("line break", f"{TOKEN[:76]}\r\n{TOKEN[76:]}"),
        ("byte-order mark", TOKEN.encode("utf-8-sig").decode("latin-1")),
        ("too short", TOKEN[:76]),
    ],
    ids=range(5),
)
def test_error_names_a_copying_mistake(cause, pasted):
    with pytest.raises(TokenRejected, match=cause):
        VERIFIER.verify(pasted, GRANT.issued_at_s)
