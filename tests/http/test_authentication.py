"""Token authentication in a secure cluster, and CORS."""

import asyncio
from functools import partial
from unittest.mock import Mock

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from prometheus_client import CollectorRegistry

from docservice import quotas
from docservice.authentication import Unauthorized
from docservice.http.wire.bodies import CreatedDocument
from docservice.http.wire.credentials import TrustedProxies
from docservice.process import auth_and_quota_metrics
from kvnode.admin.metrics.families import MetricCollector
from kvnode.capacity import tokenchecks
from kvnode.security.tokens import (
    TOKEN_LENGTH_MAX,
    Grant,
    Scope,
    TokenRejectionReason,
    TokenSigner,
    TokenUnverifiable,
    TokenVerifier,
)
from kvnode.state.registry import ClusterRegistry
from kvnode.topology.settings import HttpSettings, TraceSettings
from kvnode.views.credentials import TOKEN_USE_SAMPLE_INTERVAL_S
from kvnode.views.nodes import Quota
from tests.http.connections import until_arrived
from tests.support.http import CLUSTER_ID, NOW_MS, SECRET, bearer, one_loop, request, serving
from tests.support.jwks import signed_with

NOW_S = NOW_MS // 1000
BODY = b'{"content":"hello"}'
KEY = b',"idempotency_key":"%d"'
TARGET = "/documents/01890a5d-ac96-774b-bcce-b302099a8057"


@pytest.fixture
def book():
    return ClusterRegistry()


@pytest.fixture
async def secure(book):
    async with serving(book=book) as running:
        yield running


def signed(*, secret=SECRET, cluster_id=CLUSTER_ID):
    return TokenSigner(secret, cluster_id.hex()).sign(
        Grant("shop", "", frozenset(Scope), NOW_S, NOW_S + 3600)
    )


def forged(algorithm, key):
    claims = jwt.decode(signed(), options={"verify_signature": False})
    header = jwt.get_unverified_header(signed())
    return signed_with(key, algorithm, claims, {"kid": header["kid"]})


def token_of(header):
    return header["Authorization"].removeprefix("Bearer ")


WRONG = {
    "malformed": lambda: "xyzzy",
    "too-long": lambda: "a" * (TOKEN_LENGTH_MAX + 1),
    "algorithm": lambda: forged("none", None),
    "signature": lambda: forged("EdDSA", Ed25519PrivateKey.generate()),
    "other-cluster": lambda: signed(cluster_id=bytes(16)),
    "expired": lambda: token_of(bearer(issued_s=-60, life_s=60)),
    "not-yet-valid": lambda: token_of(bearer(issued_s=3600)),
    "revoked": lambda: token_of(bearer(name="stolen")),
}


def test_this_file_has_an_invalid_token_for_every_rejection_reason():
    """Only tokens of other issuers can have the wrong audience."""
    assert WRONG.keys() == set(TokenRejectionReason) - {TokenRejectionReason.OTHER_AUDIENCE}


@one_loop
@pytest.mark.parametrize("reason", WRONG)
async def test_invalid_token_is_rejected_with_its_reason(secure, book, reason):
    """The response gives the reason for people and for programs, and never repeats the token."""
    assert secure.authenticator is not None
    book.revoke("stolen", NOW_S, 5)
    token = WRONG[reason]()
    for body, method, target in [
        (None, "GET", TARGET),
        (None, "DELETE", TARGET),
        (BODY, "POST", "/documents"),
        (b"[]", "POST", "/documents/_bulk"),
    ]:
        answer = await secure.call(method, target, body, Authorization=f"Bearer {token}")
        assert (answer.status, answer.problem.code) == (401, "unauthorized")
        assert answer.problem.outcome == "not_applied"
        assert answer.headers["www-authenticate"] == (
            'Bearer realm="stele", error="invalid_token", '
            f'error_description="{answer.problem.detail}"'
        )
        assert token.encode() not in answer.raw
    assert secure.authenticator.rejection_counts[reason] == 4
    assert secure.store.arrived == 0
    assert {line["reason"] for line in secure.logged} == {reason}
    assert token not in str(secure.logged)


@one_loop
@pytest.mark.parametrize("value", ["", "Basic c2hvcDo=", "Negotiate abcd", "Bearer"])
async def test_missing_token_gets_a_bearer_challenge(secure, value):
    """The challenge reports no invalid token, because none was sent (RFC 6750, section 3.1)."""
    headers = {"Authorization": value} if value else {}
    answer = await secure.call("GET", TARGET, **headers)
    assert (answer.status, answer.problem.code) == (401, "unauthorized")
    assert answer.headers["www-authenticate"] == 'Bearer realm="stele"'
    assert "Authorization: Bearer TOKEN" in answer.problem.detail


@pytest.mark.slow
@settings(
    max_examples=50,
    suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow],
)
@given(st.text(st.characters(min_codepoint=0x20, max_codepoint=0xFF, exclude_categories=["Cc"])))
async def test_arbitrary_bearer_value_is_unauthorized(secure, text):
    secure.authenticator._token_cache._rate_limit_window_start_s = float("-inf")
    answer = await secure.call("GET", TARGET, Authorization=f"Bearer {text}")
    assert answer.problem.code == "unauthorized"


async def test_valid_token_allows_create_read_and_delete(secure):
    header = bearer()
    answer = await secure.call("POST", "/documents", BODY, **header)
    assert answer.status == 201
    target = answer.headers["location"]
    lower = {"Authorization": header["Authorization"].replace("Bearer", "bearer ")}
    for headers in (header, lower):
        assert (await secure.call("GET", target, **headers)).status == 200
        assert (await secure.call("HEAD", target, **headers)).status == 200
    assert (await secure.call("DELETE", target, **header)).status == 204
    assert (await secure.call("GET", target, **header)).status == 410


async def test_each_http_method_requires_its_token_scope(secure):
    """The error names the missing scope."""
    for method, target, scope in [
        ("POST", "/documents", Scope.CREATE),
        ("GET", TARGET, Scope.READ),
        ("HEAD", TARGET, Scope.READ),
        ("DELETE", TARGET, Scope.DELETE),
    ]:
        body, arrived = BODY if method == "POST" else None, secure.store.arrived
        others = bearer(*(other for other in Scope if other is not scope))
        answer = await secure.call(method, target, body, **others)
        assert answer.headers["www-authenticate"] == (
            f'Bearer realm="stele", error="insufficient_scope", scope="{scope}"'
        )
        assert (answer.status, secure.store.arrived) == (403, arrived)
        assert (await secure.call(method, target, body, **bearer(scope))).status < 400 or (
            scope is Scope.READ
        )


async def test_scopes_are_checked_per_bulk_operation(secure):
    creates = [b'{"op":"create","content":"a"%b}' % key for key in (b"", b"", KEY % 1, KEY % 2)]
    others = [b'{"op":"%b","id":"%b"}' % (op, TARGET[-36:].encode()) for op in (b"get", b"delete")]
    operations = b'{"operations":[%b]}' % b",".join(creates + others)
    for scopes, statuses in {
        (Scope.READ,): [403, 403, 403, 403, 404, 403],
        (Scope.READ, Scope.DELETE): [403, 403, 403, 403, 404, 204],
        (Scope.OPERATE,): [403] * 6,
        (Scope.CREATE,): [201, 201, 201, 201, 403, 403],
    }.items():
        answer = await secure.call("POST", "/documents/_bulk", operations, **bearer(*scopes))
        assert [result["status"] for result in answer.json(dict)["results"]] == statuses
    assert len(secure.store.records) == 5


async def test_body_of_unauthenticated_request_is_not_read(secure):
    async with await secure.connect() as wire:
        answer = await wire.ask(
            request("POST", "/documents", b"", Content_Length="19", Expect="100-continue")
        )
        assert (answer.status, answer.headers["connection"]) == (401, "close")
        assert await wire.ends()


async def test_metrics_limit_the_number_of_tenant_labels(secure, monkeypatch):
    monkeypatch.setattr(quotas, "TENANT_LABELS_MAX", 2)
    for tenant in ("", "a", "b", "c", "d", "a"):
        await secure.call("GET", TARGET, **bearer(tenant=tenant))
    await secure.call("GET", TARGET)
    registry = CollectorRegistry()
    registry.register(MetricCollector(partial(auth_and_quota_metrics, secure.service)))

    def count(name, **labels):
        return registry.get_sample_value(name, labels)

    tenants = ("_default", "_other", "a", "b", "c")
    counts = [count("stele_tenant_requests_total", tenant=tenant) for tenant in tenants]
    assert counts == [1, 2, 2, 1, None]
    assert count("stele_tenant_bytes_total", tenant="a") > 0
    assert count("stele_tenant_throttled_total", tenant="a") == 0
    assert count("stele_unauthorized_requests_total", reason="missing") == 1
    assert count("stele_unauthorized_requests_total", reason="expired") == 0


async def test_signature_verification_is_cached(secure, book, monkeypatch):
    """The cache survives the revocation of other tokens, but not a change of an issuer's keys."""
    checked = []
    verify = tokenchecks.TokenVerifier.verify
    monkeypatch.setattr(
        tokenchecks.TokenVerifier, "verify", lambda *given: checked.append(1) or verify(*given)
    )
    header = bearer()

    async def ask():
        for _ in range(3):
            assert (await secure.call("GET", TARGET, **header)).status == 404

    await ask()
    book.revoke("another", NOW_S, 5)
    await ask()
    assert len(checked) == 1
    for changed in secure.authenticator._token_cache._verifier.key_change_callbacks:
        changed()
    await ask()
    assert len(checked) == 2


async def test_cached_token_is_rejected_after_expiry_or_revocation(secure, book):
    header = bearer(life_s=60)
    async with await secure.connect() as wire:

        async def status():
            return (await wire.ask(request("DELETE", TARGET, **header))).status

        assert await status() == 204
        secure.clock.now_ms += 60_000
        assert await status() == 401
        secure.clock.now_ms -= 60_000
        header = bearer()
        assert await status() == 204
        book.revoke("shop", NOW_S, 5)
        assert await status() == 401
        header = bearer(issued_s=6)
        assert await status() == 204


async def test_token_use_is_sampled_without_rebuilding_the_caller(book):
    life_s = 3 * TOKEN_USE_SAMPLE_INTERVAL_S + 1  # The token expires between two samples.
    token = bearer(life_s=life_s)["Authorization"].removeprefix("Bearer ")
    clients = []
    async with serving(
        book=book, record_token_use=lambda _, client: clients.append(client)
    ) as node:

        def authorize_at(second):
            node.clock.now_ms = (NOW_S + second) * 1000
            return node.service.authorize_and_charge_quota(token, None, lambda: f"client-{second}")

        first, *later = map(authorize_at, range(life_s))
        assert all(caller is first for caller in later)
        with pytest.raises(Unauthorized):
            authorize_at(life_s)
    # The doctor needs to know about the use of an expired token too.
    sampled = [*range(0, life_s, TOKEN_USE_SAMPLE_INTERVAL_S), life_s]
    assert clients == [f"client-{second}" for second in sampled]


async def test_verification_of_invalid_tokens_is_rate_limited(secure, book, monkeypatch):
    """Cached tokens are still served. Requests with new tokens are told to retry."""
    monkeypatch.setattr(tokenchecks, "INVALID_TOKENS_PER_ADDRESS_PER_S", 3)
    known, new = bearer(), bearer(name="new")
    assert (await secure.call("GET", TARGET, **known)).status == 404
    now_s = secure.clock.monotonic_s()
    monkeypatch.setattr(secure.clock, "monotonic_s", lambda: now_s)
    for number in range(5):
        answer = await secure.call("GET", TARGET, Authorization=f"Bearer {number}")
        assert answer.status == (401 if number < 3 else 429)
    assert answer.problem.code == "too-many-tokens"
    assert (await secure.call("GET", TARGET, Authorization="Bearer 0")).status == 401
    book.revoke("another", NOW_S, 5)
    assert (await secure.call("GET", TARGET, **known)).status == 404
    assert (await secure.call("GET", TARGET, **new)).status == 429
    now_s += 1
    assert (await secure.call("GET", TARGET, **new)).status == 404


async def test_unavailable_issuer_keys_give_503_instead_of_401(secure, monkeypatch):
    """An identity provider may be unreachable, and clients retry a 503 automatically."""

    def verify(*_):
        raise TokenUnverifiable("its keys are away")

    monkeypatch.setattr(TokenVerifier, "verify", verify)
    answer = await secure.call("GET", TARGET, **bearer())
    assert (answer.status, answer.problem.detail) == (503, "its keys are away")


async def test_x_forwarded_for_is_used_only_from_trusted_proxies():
    """The log has the last address in the header that is not itself a trusted proxy."""
    for proxies in ((), ("10.0.0.9", "10.1.0.0/16", "127.0.0.1")):
        async with serving(
            book=ClusterRegistry(), http=HttpSettings(trusted_proxies=proxies)
        ) as served:
            for came_from, said, client in [
                ("10.0.0.9", ["198.51.100.1, 192.0.2.7"], "192.0.2.7"),
                ("10.0.0.9", ["198.51.100.1", "192.0.2.7, 10.1.2.3"], "192.0.2.7"),
                ("::ffff:10.0.0.9", ["2001:db8::7"], "2001:db8::7"),
                ("10.0.0.9", [], "10.0.0.9"),
                ("10.0.0.9", ["<b>", "unknown"], "10.0.0.9"),
                ("10.0.0.8", ["192.0.2.7"], "10.0.0.8"),
                ("", ["192.0.2.7"], ""),
            ]:
                exchange = Mock(**{"client_address.return_value": came_from})
                exchange.request.headers = {"x-forwarded-for": "\n".join(said)} if said else {}
                found = TrustedProxies(proxies).client_address(exchange)
                assert found == (client if proxies else came_from)
            await served.call("GET", TARGET, **{"X-Forwarded-For": "192.0.2.7"})
            assert served.logged[-1]["client"] == ("192.0.2.7" if proxies else "127.0.0.1")


async def test_valid_token_gets_503_until_the_server_has_synced_revocations(secure, book):
    book.is_synced = False
    answer = await secure.call("GET", TARGET, **bearer())
    assert (answer.status, answer.problem.code) == (503, "unavailable")
    assert "which tokens were revoked" in answer.problem.detail
    assert "retry-after" in answer.headers
    assert (await secure.call("GET", TARGET, Authorization="Bearer x")).status == 401
    book.is_synced = True
    assert (await secure.call("GET", TARGET, **bearer())).status == 404


async def test_quota_limits_request_rate(secure, book):
    book.set_quota("", Quota(requests_per_s=4), NOW_S)
    now_s = secure.clock.monotonic_s()
    secure.clock.monotonic_s = lambda: now_s
    header = bearer()
    assert (await secure.call("GET", TARGET, **header)).status == 404
    body = b'{"operations":[%b]}' % b",".join([b'{"op":"create","content":"a"}'] * 9)
    assert (await secure.call("POST", "/documents/_bulk", body, **header)).status == 200
    answer = await secure.call("GET", TARGET, **header)
    assert (answer.status, answer.problem.code) == (429, "quota-exceeded")
    assert answer.headers["retry-after"] == "2"  # 6 are owed, and 4 come each second
    now_s += 1.5
    assert (await secure.call("GET", TARGET, **header)).status == 429
    now_s += 0.25
    assert (await secure.call("GET", TARGET, **header)).status == 404
    usage = secure.service.quotas.usage["_default"]
    assert (usage.request_count, usage.rejected_request_count) == (11, 2)


async def test_quota_covers_secrets_and_erases_none(secure, book):
    book.set_quota("", Quota(requests_per_s=1), NOW_S)
    now_s = secure.clock.monotonic_s()
    secure.clock.monotonic_s = lambda: now_s
    header, new = bearer(), b'{"content":"c","purpose":"p","ttl_seconds":300}'
    created = await secure.call("POST", "/secrets", new, **header)
    made = created.json(dict)
    by_ticket = b'{"ticket":"%b","purpose":"p"}' % made["ticket"].encode()
    by_handle = b'{"handle":"%b"}' % made["handle"].encode()
    bodies = {"": new, "/take": by_ticket, "/status": by_handle, "/withdraw": by_handle}
    for path, body in bodies.items():
        answer = await secure.call("POST", f"/secrets{path}", body, **header)
        assert (answer.status, answer.problem.code) == (429, "quota-exceeded")
    now_s += 1
    taken = await secure.call("POST", "/secrets/take", by_ticket, **header)
    assert taken.json(dict)["content"] == "c"
    used = sum(map(len, (new, created.body, by_ticket, taken.body)))
    assert secure.service.quotas.usage["_default"].byte_count == used


async def test_quota_change_applies_even_while_an_earlier_request_is_in_flight(secure, book):
    header = bearer()
    secure.store.gate = asyncio.Event()
    async with await secure.connect() as wire:
        wire.send(request("GET", TARGET, **header))
        await until_arrived(secure, 1)
        book.set_quota("", Quota(requests_per_s=0.001), NOW_S)
        for status in (400, 429):
            assert (await secure.call("GET", "/documents/none", **header)).status == status
        secure.store.gate.set()
        assert (await wire.receive()).status == 404


async def test_quota_limits_request_and_response_bytes(secure, book):
    """The quota counts whole bodies, not only content. A response to HEAD has no body."""
    book.set_quota("", Quota(bytes_per_s=100), NOW_S)
    now_s = secure.clock.monotonic_s()
    secure.clock.monotonic_s = lambda: now_s
    header = bearer()
    assert (await secure.call("HEAD", TARGET, **header)).status == 404
    used = 0
    bulk = b'{"operations":[{"op":"create","content":"hello"}]}'
    for target, body in (("/documents", BODY), ("/documents/_bulk", bulk)):
        answer = await secure.call("POST", target, body, **header)
        assert answer.status < 300
        used += len(body) + len(answer.body)
        assert secure.service.quotas.usage["_default"].byte_count == used
        answer = await secure.call("GET", TARGET, **header)
        assert "100 bytes per second" in answer.problem.detail
        now_s += 60


async def test_bearer_tokens_never_appear_in_traces(book):
    async with serving(book=book, trace=TraceSettings(sample_ratio=1.0, per_s_max=100)) as served:
        good = bearer(tenant="shop")
        for value in (good["Authorization"], "Bearer xyzzy"):
            answer = await served.call("POST", "/documents", BODY, Authorization=value)
            assert "traceparent" in answer.headers
        spans = repr(served.traces.traces())
        assert spans.count("POST /documents") == 2
        assert token_of(good) not in spans
        assert "xyzzy" not in spans


APP = "https://app.example.com"
OTHERS = ["https://app.example.com:8443", "http://app.example.com", "https://evil.test", "null"]


@pytest.fixture
async def shared():
    http = HttpSettings(cors_origins=(APP, "http://localhost:5173"), requests_max=1)
    async with serving(http=http, book=ClusterRegistry()) as running:
        yield running


async def preflight(served, target, method, origin):
    asked = {
        "Access_Control_Request_Method": method,
        "Access_Control_Request_Headers": "authorization,content-type,idempotency-key",
    }
    return await served.call("OPTIONS", target, Origin=origin, **asked)


def listed(answer, name):
    return {item.strip().lower() for item in answer.headers[name].split(",")}


async def test_cors_allows_configured_origin_to_use_a_token(shared):
    """A browser sends the preflight without the token, then lets the page read the response."""
    for method, target in (("POST", "/documents"), ("DELETE", TARGET), ("GET", "/documents?key=a")):
        asked = await preflight(shared, target, method, APP)
        assert asked.status == 204
        assert asked.headers["access-control-allow-origin"] == APP
        assert method.lower() in listed(asked, "access-control-allow-methods")
        assert {"authorization", "content-type", "idempotency-key", "stele-subject"} <= listed(
            asked, "access-control-allow-headers"
        )
    made = await shared.call("POST", "/documents", b'{"content":"a"}', Origin=APP, **bearer())
    read = await shared.call("GET", made.headers["location"], Origin=APP, **bearer())
    for answer in (made, read):
        assert answer.headers["access-control-allow-origin"] == APP
        assert answer.headers["vary"] == "Origin"
        assert {"etag", "stele-session"} <= listed(answer, "access-control-expose-headers")
        assert "access-control-allow-credentials" not in answer.headers
    assert made.json(CreatedDocument).id in made.headers["location"]


async def test_error_responses_have_cors_headers(shared):
    """This includes errors sent before the request is processed.

    Otherwise a page sees no status.
    """
    shared.listener.requests_in_flight += 1
    busy = await shared.call("GET", TARGET, Origin=APP, **bearer())
    shared.listener.requests_in_flight -= 1
    absent = await shared.call("GET", TARGET, Origin=APP, **bearer())
    stranger = await shared.call("GET", TARGET, Origin=APP)
    assert [answer.status for answer in (busy, absent, stranger)] == [429, 404, 401]
    for answer in (busy, absent, stranger):
        assert answer.headers["access-control-allow-origin"] == APP
        assert "retry-after" in listed(answer, "access-control-expose-headers")


@pytest.mark.parametrize("origin", OTHERS)
async def test_cors_rejects_other_origins(shared, origin):
    asked = await preflight(shared, "/documents", "POST", origin)
    read = await shared.call("GET", TARGET, Origin=origin, **bearer())
    assert asked.status >= 400
    for answer in (asked, read):
        assert "access-control-allow-origin" not in answer.headers
        assert answer.headers["vary"] == "Origin"


async def test_cors_wildcard_allows_any_origin():
    """A page from a file has the origin "null"."""
    async with serving(http=HttpSettings(cors_origins=("*",))) as served:
        for origin in (APP, *OTHERS):
            for answer in (
                await preflight(served, "/documents", "POST", origin),
                await served.call("GET", TARGET, Origin=origin),
            ):
                assert answer.headers["access-control-allow-origin"] == "*"
                assert "vary" not in answer.headers


async def test_cors_is_disabled_by_default(served):
    """Otherwise any web page could reach a cluster in its visitor's network."""
    for answer in (
        await preflight(served, "/documents", "POST", APP),
        await served.call("GET", TARGET, Origin=APP),
    ):
        assert answer.status in (404, 405)
        assert not [name for name in answer.headers if name.startswith("access-control")]
