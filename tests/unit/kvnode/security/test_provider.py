"""Identity provider tokens: which ones are accepted, and how keys are fetched and cached."""

import asyncio
import json
from contextlib import AsyncExitStack
from pathlib import Path

import jwt
import pytest
import structlog
from aiohttp import web
from aiohttp.test_utils import TestServer
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace
from structlog.testing import LogCapture

from docservice.http import providerkeys
from docservice.http.providerkeys import KEY_SET_BYTES_MAX, download_keys, open_identity_provider
from kvnode.security.provider import IdentityProvider, UnusableKeySet
from kvnode.security.tokens import (
    TOKEN_LIFETIME_MAX_S,
    Grant,
    Scope,
    TokenRejected,
    TokenRejectionReason,
    TokenUnverifiable,
    TokenVerifier,
)
from kvnode.state.registry import ClusterRegistry
from kvnode.state.registry_kinds import NAME_BYTES_MAX
from kvnode.topology.settings import AuthSettings
from tests.support.jwks import signed_with
from tests.support.names import NAMES

SECRET = bytes(range(32))
CLUSTER_ID = "0f" * 16
NOW_S = 1_767_225_600
SETTINGS = AuthSettings(jwks="keys.json", issuer="https://id.test/", audience="stele")
CLAIMS = {
    "iss": "https://id.test/",
    "aud": ["stele", "other"],
    "sub": "auth0|ann",
    "tenant": "shop",
    "scope": "openid read stele:delete",
    "iat": NOW_S - 10,
    "exp": NOW_S + 10.5,
}
KEYS = {
    "RS256": rsa.generate_private_key(65537, 2048),
    "ES256": ec.generate_private_key(ec.SECP256R1()),
    "EdDSA": ed25519.Ed25519PrivateKey.generate(),
}


def published(**keys):
    described = []
    for name, key in keys.items():
        of = jwt.get_algorithm_by_name(next(one for one in KEYS if type(KEYS[one]) is type(key)))
        described.append({**of.to_jwk(key.public_key(), as_dict=True), "kid": name, "use": "sig"})
    return json.dumps({"keys": described}).encode()


def verifier(keys):
    provider = IdentityProvider(SETTINGS)
    provider.load_key_set(keys)
    return TokenVerifier(SECRET, CLUSTER_ID, provider), provider


VERIFIER, PROVIDER = verifier(published(**KEYS))


def token(algorithm="ES256", kid=None, **claims):
    """Return a provider token with some claims changed. None omits a claim."""
    said = {name: value for name, value in (CLAIMS | claims).items() if value is not None}
    return signed_with(KEYS[algorithm], algorithm, said, {"kid": kid or algorithm})


def reason(text, now_s=NOW_S):
    """Return why a token is rejected. The message must be a sentence that fits in a header."""
    with pytest.raises(TokenRejected) as refused:
        VERIFIER.verify(text, now_s)
    said = str(refused.value)
    assert said.endswith(".")
    assert said.isascii()
    assert not set(said) & {'"', "\\"}
    return refused.value.reason


@pytest.mark.parametrize("algorithm", KEYS)
def test_tokens_signed_with_each_supported_key_type_are_accepted(algorithm):
    """Scopes for other services are ignored. Revocations are compared with the issue time."""
    grant = Grant(
        "auth0|ann",
        "shop",
        frozenset({Scope.READ, Scope.DELETE}),
        NOW_S - 10,
        NOW_S + 10,
        is_self_renewing=True,
    )
    assert VERIFIER.verify(token(algorithm, nbf=NOW_S - 5), NOW_S) == grant


@pytest.mark.parametrize(
    ("claims", "expected"),
    [
        ({"iss": "https://other.test/"}, TokenRejectionReason.OTHER_AUDIENCE),
        ({"aud": "other"}, TokenRejectionReason.OTHER_AUDIENCE),
        ({"iss": None}, TokenRejectionReason.MALFORMED),
        ({"aud": None}, TokenRejectionReason.MALFORMED),
        ({"aud": None, "client_id": "stele"}, TokenRejectionReason.MALFORMED),
        ({"sub": None}, TokenRejectionReason.MALFORMED),
        ({"sub": "a" * 129}, TokenRejectionReason.MALFORMED),
        ({"exp": None}, TokenRejectionReason.MALFORMED),
        ({"exp": "tomorrow"}, TokenRejectionReason.MALFORMED),
        ({"exp": float("nan")}, TokenRejectionReason.MALFORMED),
        ({"exp": float("inf")}, TokenRejectionReason.MALFORMED),
        ({"iat": None}, TokenRejectionReason.MALFORMED),
        ({"tenant": 7}, TokenRejectionReason.MALFORMED),
        ({"tenant": "a b"}, TokenRejectionReason.MALFORMED),
        ({"exp": NOW_S}, TokenRejectionReason.EXPIRED),
        ({"iat": NOW_S - TOKEN_LIFETIME_MAX_S}, TokenRejectionReason.EXPIRED),
        ({"nbf": NOW_S + 100}, TokenRejectionReason.NOT_YET_VALID),
    ],
)
def test_rejects_a_token_with_wrong_or_missing_claims(claims, expected):
    assert reason(token(**claims)) is expected


def test_token_algorithm_must_match_its_key():
    """The known attacks are "none" and an HMAC that uses the public key as its secret."""
    header = {"kid": "RS256"}
    assert reason(signed_with(None, "none", CLAIMS, header)) is TokenRejectionReason.ALGORITHM
    assert reason(signed_with("x" * 32, "HS256", CLAIMS, header)) is TokenRejectionReason.ALGORITHM
    assert reason(token("ES256", kid="RS256")) is TokenRejectionReason.SIGNATURE


def test_key_rotation_accepts_the_new_key_and_rejects_the_old_one():
    """Token caches are notified of the rotation. An unreadable key set changes nothing."""
    before, after = ec.generate_private_key(ec.SECP256R1()), KEYS["ES256"]
    checked, provider = verifier(published(old=before))
    heard = []
    provider.on_unknown_key = lambda: heard.append("missing")
    checked.key_change_callbacks.append(lambda: heard.append("changed"))
    with pytest.raises(TokenRejected, match="unknown key"):
        checked.verify(token(kid="new"), NOW_S)
    provider.load_key_set(published(new=after))
    assert checked.verify(token(kid="new"), NOW_S).name == "auth0|ann"
    provider.load_key_set(published(new=after))
    sound = json.loads(published(new=after))["keys"][0]
    odd = [{**sound, "use": ["sig"]}, {**sound, "alg": ["ES256"]}, {"kty": "oct"}]
    other_curve = json.loads(published(new=ec.generate_private_key(ec.SECP384R1())))["keys"][0]
    odd.append({**other_curve, "alg": "ES256"})
    described = [json.dumps({"keys": keys}).encode() for keys in (7, [], *([one] for one in odd))]
    for useless in (b"", b"{}", b"[]", b"\xff", b"[" * 100_000, *described):
        with pytest.raises(UnusableKeySet):
            provider.load_key_set(useless)
    assert checked.verify(token(kid="new"), NOW_S).name == "auth0|ann"
    old = signed_with(before, "ES256", CLAIMS, {"kid": "old"})
    with pytest.raises(TokenRejected, match="unknown key"):
        checked.verify(old, NOW_S)
    assert heard == ["missing", "changed", "missing"]


def test_scopes_are_read_from_several_configured_claims():
    provider = IdentityProvider(replace(SETTINGS, scope_claim=("scp", "roles", "none")))
    provider.load_key_set(published(**KEYS))
    checked = TokenVerifier(SECRET, CLUSTER_ID, provider)
    person, service = token(scp="read create"), token(scp=None, roles=["stele:delete"])
    assert checked.verify(person, NOW_S).scopes == {Scope.READ, Scope.CREATE}
    assert checked.verify(service, NOW_S).scopes == {Scope.DELETE}


def test_token_with_an_unknown_key_gets_a_retryable_error_while_the_provider_is_down():
    """The token may be signed with a new key that could not be fetched yet."""
    keys = published(ES256=KEYS["ES256"])
    checked, provider = verifier(keys)
    provider.fetch_error = "away"
    assert checked.verify(token("ES256"), NOW_S).name == "auth0|ann"
    assert "using the cached keys" in provider.key_fetch_warning
    new = IdentityProvider(SETTINGS)
    assert "its tokens cannot be verified" in new.key_fetch_warning
    for one, text in ((checked, token("RS256")), (TokenVerifier(SECRET, CLUSTER_ID, new), token())):
        with pytest.raises(TokenUnverifiable, match="keys are unavailable"):
            one.verify(text, NOW_S)
    provider.load_key_set(keys)
    assert not provider.key_fetch_warning
    assert reason(token(kid="another")) is TokenRejectionReason.SIGNATURE


_WORDS = [*Scope, "stele:read", "cooperate", "already", "undelete", "stele:recreate", "read,x"]


@settings(max_examples=30)
@given(st.lists(st.sampled_from(_WORDS), max_size=4))
def test_scopes_are_matched_as_whole_words(words):
    """Another service's scope may contain ours. The claim may be a string, a list or missing."""
    expected = {scope for scope in Scope if {scope, f"stele:{scope}"} & {*words}}
    for claim in (words, " ".join(words)):
        assert VERIFIER.verify(token("EdDSA", scope=claim), NOW_S).scopes == expected
    for claim in (None, True, 7, {"read": 1}, [words]):
        assert VERIFIER.verify(token("EdDSA", scope=claim), NOW_S).scopes == frozenset()


@pytest.mark.parametrize("name", [*NAMES, "ä" * (NAME_BYTES_MAX // 2)])
def test_every_accepted_subject_can_be_revoked(name):
    """Regression: a name's length was checked in characters here, but in bytes on revocation."""
    book = ClusterRegistry()
    book.revoke(VERIFIER.verify(token(sub=name), NOW_S).name, NOW_S, 0)
    assert book.is_revoked(name, NOW_S)
    for other in (name + "ä" * (NAME_BYTES_MAX // 2), name + "\ud800"):
        assert reason(token(sub=other)) is TokenRejectionReason.MALFORMED


def test_weak_and_symmetric_keys_are_ignored():
    """A symmetric key that is published is no longer a secret."""
    weak = rsa.generate_private_key(65537, 1024)
    secret = b'{"keys":[{"kty":"oct","k":"c2VjcmV0","kid":"a"}]}'
    for keys in (published(weak=weak), secret):
        with pytest.raises(UnusableKeySet, match="no signing key"):
            IdentityProvider(SETTINGS).load_key_set(keys)


OLD, NEW = published(old=KEYS["ES256"]), published(new=KEYS["EdDSA"])


@pytest.fixture
def logged():
    return LogCapture()


@pytest.fixture
def log(logged):
    wrapper = structlog.make_filtering_bound_logger("info")
    return structlog.wrap_logger(None, processors=[logged], wrapper_class=wrapper)


async def test_unknown_signing_key_triggers_a_refetch_of_the_providers_keys(
    log, logged, monkeypatch
):
    """An unreachable provider or an invalid response changes nothing, and is logged once."""
    monkeypatch.setattr(providerkeys, "FETCH_INTERVAL_MIN_S", 0.0)
    answers = iter([OLD, OSError("refused"), OSError("refused"), b"{}", NEW, *[NEW] * 9])
    asked = asyncio.Queue()
    changes = []

    async def fetch():
        asked.put_nowait(None)
        answer = next(answers)
        if isinstance(answer, OSError):
            raise answer
        return answer

    async with (
        asyncio.timeout(60),
        open_identity_provider(SETTINGS, Path(), log, fetch=fetch) as provider,
    ):
        provider.key_change_callbacks.append(lambda: changes.append(asked.qsize()))
        for _ in range(4):
            await asked.get()
            provider.on_unknown_key()
        await asked.get()
    assert len(changes) == 1
    assert [line["event"] for line in logged.entries] == [
        "provider.keys_read",
        "provider.keys_missing",
        "provider.keys_missing",
        "provider.keys_read",
    ]


async def test_unresponsive_provider_delays_startup_only_until_the_deadline(
    log, logged, monkeypatch
):
    monkeypatch.setattr(providerkeys, "FIRST_FETCH_TIMEOUT_S", 0.01)
    answer = asyncio.Future()

    async def fetch():
        return await answer

    async with open_identity_provider(SETTINGS, Path(), log, fetch=fetch) as provider:
        assert not logged.entries
        assert not provider.has_keys
        read = asyncio.Event()
        provider.key_change_callbacks.append(read.set)
        answer.set_result(OLD)
        async with asyncio.timeout(60):
            await read.wait()
        assert provider.has_keys


async def test_cached_keys_survive_a_restart_without_the_provider(tmp_path, log, logged):
    """Keys cached under different settings are dropped, as the change may be deliberate."""
    (tmp_path / "keys.json").write_bytes(OLD)
    async with open_identity_provider(SETTINGS, tmp_path, log, tmp_path) as provider:
        assert provider.has_keys
    (tmp_path / "keys.json").unlink()
    async with open_identity_provider(SETTINGS, tmp_path, log, tmp_path) as provider:
        assert provider.has_keys
        assert "using the cached keys" in provider.key_fetch_warning
    others = [replace(SETTINGS, issuer="https://new.test/"), replace(SETTINGS, jwks="new.json")]
    for other in others:
        async with open_identity_provider(other, tmp_path, log, tmp_path) as provider:
            assert not provider.has_keys
    (tmp_path / providerkeys.CACHE_FILE).write_bytes(b"{")
    async with open_identity_provider(SETTINGS, tmp_path, log, tmp_path) as provider:
        assert not provider.has_keys
    told = [line["event"] for line in logged.entries]
    assert told.count("provider.keys_recalled") == 1
    assert told.count("provider.keys_not_recalled") == 3


async def test_key_download_uses_the_proxy_from_the_environment(serve, monkeypatch):
    """Corporate hosts often have no other route to the internet."""
    proxy = await serve(web.Response(body=OLD))
    monkeypatch.setenv("http_proxy", proxy.removesuffix("/keys"))
    monkeypatch.delenv("no_proxy", raising=False)
    monkeypatch.delenv("NO_PROXY", raising=False)
    assert await download_keys("http://id.invalid/keys") == OLD


async def test_keys_can_be_loaded_from_a_file(tmp_path, log, logged):
    (tmp_path / "keys.json").write_bytes(OLD)
    async with open_identity_provider(SETTINGS, tmp_path, log) as provider:
        assert provider.load_key_set(OLD) == 1
    async with open_identity_provider(AuthSettings(), tmp_path, log) as nobody:
        assert nobody is None
    assert [line["event"] for line in logged.entries] == ["provider.keys_read"]


@pytest.fixture
async def serve():
    async with AsyncExitStack() as servers:

        async def start(response):
            async def answer(_):
                return response

            application = web.Application()
            application.router.add_get("/keys", answer)
            server = await servers.enter_async_context(TestServer(application))
            return str(server.make_url("/keys"))

        yield start


async def test_key_fetch_rejects_redirects_errors_and_oversized_responses(serve):
    """An address other than the configured one could belong to anyone."""
    assert await download_keys(await serve(web.Response(body=OLD))) == OLD
    with pytest.raises(UnusableKeySet, match="larger than"):
        await download_keys(await serve(web.Response(body=b" " * (KEY_SET_BYTES_MAX + 1))))
    elsewhere = await serve(web.Response(body=NEW))
    for status in (302, 307, 404, 500):
        answer = web.Response(status=status, headers={"Location": elsewhere})
        with pytest.raises(UnusableKeySet, match=f"status {status}"):
            await download_keys(await serve(answer))
