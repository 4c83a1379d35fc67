"""Who may use the operations listener of a secure cluster, and how a browser signs in."""

import asyncio
import ssl
import time
from http.cookies import SimpleCookie
from urllib.parse import urljoin

import aiohttp
import jwt
import pytest
from msgspec.structs import replace
from prometheus_client import CollectorRegistry

from kvnode.admin import listener
from kvnode.admin.console import pages
from kvnode.admin.console.pages import SIGN_OUT_PATH, SignInPage
from kvnode.admin.events import EventRingBuffer
from kvnode.admin.listener import AdminListener, AdminListenerConfig, Route
from kvnode.admin.operators import (
    SESSION_COOKIE_NAME,
    SESSION_LIFETIME_S,
    SIGN_IN_PATH,
    OperatorAuthenticator,
)
from kvnode.admin.traces import TraceEndpoints
from kvnode.capacity import tokenchecks
from kvnode.runtime.system import SystemClock, SystemEntropy
from kvnode.security.contexts import client_context
from kvnode.security.identity import operator_revocation_key
from kvnode.security.listener import CERTIFICATE_EXPIRED_REASON, CERTIFICATE_OF_OTHER_CLUSTER
from kvnode.security.tokens import Grant, Scope, TokenSigner, TokenVerifier
from kvnode.services.jobs import Jobs
from kvnode.state.registry import ClusterRegistry
from kvnode.topology.settings import AuthSettings, ClusterSettings, TraceSettings
from kvnode.tracing import Tracer
from kvnode.views import routes
from tests.support.guarded_clock import Unguarded
from tests.support.trusted import CLUSTER, SECRET, authority, contexts, credentials

OURS = authority().certificate
NOW_S = int(time.time())
GRANT = Grant("anna", "", frozenset([Scope.OPERATE]), NOW_S, NOW_S + 100 * SESSION_LIFETIME_S)


def token(**changed):
    return TokenSigner(SECRET, CLUSTER).sign(replace(GRANT, **changed))


class Listening:
    def __init__(self, auth):
        self.clock = clock = Unguarded(SystemClock())
        settings = ClusterSettings(cluster_id=CLUSTER, secure=True, auth=auth, node=())
        self.book = ClusterRegistry()
        verifier = TokenVerifier(SECRET, CLUSTER)
        operators = OperatorAuthenticator(settings, SECRET, verifier, self.book, clock)
        tracer = Tracer("a1", TraceSettings(), clock, SystemEntropy())
        self.operations = AdminListenerConfig(
            metrics_registry=CollectorRegistry(),
            run_health_checks=list,
            routes=[
                Route(routes.STATUS, lambda: {"shown": True}),
                Route(routes.REPAIR, lambda: {"done": True}),
            ],
            jobs=Jobs(clock),
            log_event_buffer=EventRingBuffer("b00t"),
            trace_endpoints=TraceEndpoints(tracer, None, list),  # type: ignore[arg-type]
            add_console_routes=SignInPage(
                operators, "a1", SystemEntropy(), self._end_session
            ).add_routes,
            cluster_id=CLUSTER,
            operator_authenticator=operators,
            tls=contexts("a1").ops_server_context,
        )
        self.port = 0
        #: The addresses of those who failed the handshake, and why.
        self.refused = []

    async def _end_session(self, grant):
        self.book.end_session(grant, NOW_S)

    async def ask(self, path="/admin/status", method="GET", as_="", **headers):
        """Send a request. Returns status and body.

        Args:
            as_: The kind of certificate to show, if any.
        """
        own = credentials("anna", as_) if as_ else None  # type: ignore[arg-type]
        named = {name.replace("_", "-"): value for name, value in headers.items()}
        async with (
            aiohttp.ClientSession(f"https://127.0.0.1:{self.port}") as client,
            client.request(
                method, path, ssl=client_context(OURS, own), headers=named, allow_redirects=False
            ) as answer,
        ):
            return answer.status, await answer.text()


@pytest.fixture
def auth():
    return AuthSettings()


@pytest.fixture
async def listening(auth):
    made = Listening(auth)
    serving = await AdminListener(made.operations).start(
        "127.0.0.1", 0, lambda *refused: made.refused.append(refused)
    )
    made.port = serving.port
    yield made
    await serving.stop()


async def test_readiness_is_public_and_admin_routes_require_an_operator(listening):
    """A load balancer has no token. A node's certificate only reads the health."""
    for path in ("/livez", "/readyz"):
        assert (await listening.ask(path))[0] == 200
    for path in ("/admin/status", "/admin/events", "/metrics", "/version", "/nowhere"):
        status, text = await listening.ask(path)
        assert status == 401, path
        assert "stele --cluster FILE" in text
    assert (await listening.ask(as_="operator"))[0] == 200
    assert (await listening.ask("/metrics", as_="operator"))[0] == 200
    assert (await listening.ask(as_="node"))[0] == 200
    status, text = await listening.ask("/admin/events", as_="node")
    assert (status, text.split(".")[0]) == (
        403,
        "The certificate of node anna grants no access here",
    )
    assert (await listening.ask("/ui/glance", as_="node"))[0] == 404, "let in, but not there"


@pytest.mark.parametrize("auth", [AuthSettings(metrics_open=True)])
async def test_metrics_can_be_configured_as_public(listening):
    """Prometheus may have no token."""
    assert (await listening.ask("/metrics"))[0] == 200
    assert (await listening.ask())[0] == 401


async def test_console_token_request_for_an_invalid_tenant_name_lists_the_valid_characters(
    listening,
):
    with pytest.raises(ValueError, match="not a valid tenant name; use 1 to 64 letters"):
        listening.operations.operator_authenticator.issue_document_api_token(GRANT, "my shop")


async def test_metrics_token_grants_no_other_access(listening):
    """Prometheus keeps the token in a file, which others may be able to read."""
    metrics = f"Bearer {token(scopes=frozenset({Scope.METRICS}))}"
    assert (await listening.ask("/metrics", Authorization=metrics))[0] == 200
    status, text = await listening.ask(Authorization=metrics)
    assert (status, text) == (403, "The token lacks the required scope: operate.\n")
    reading = f"Bearer {token(scopes=frozenset({Scope.READ}))}"
    status, text = await listening.ask("/metrics", Authorization=reading)
    assert (status, text) == (403, "The token lacks the required scope: metrics.\n")


#: The Authorization header, and the response's status and first words. ``TokenVerifier`` has more
#: cases.
TOKENS = {
    "an operator's": (f"Bearer {token()}", 200, '{"version"'),
    "none": ("Basic YTpi", 401, "The Authorization header has no bearer token"),
    "expired": (f"Bearer {token(issued_at_s=1, expires_at_s=2)}", 401, "The token expired"),
    "revoked": (f"Bearer {token(name='eve')}", 401, "The token was revoked"),
    "a tenant's": (f"Bearer {token(tenant='shop')}", 403, "The token is limited to the tenant"),
    "for documents": (
        f"Bearer {token(scopes=frozenset([Scope.READ]))}",
        403,
        "The token lacks the required scope: operate",
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("case", TOKENS)
async def test_invalid_token_is_rejected_with_its_reason(listening, case):
    """A valid certificate does not override an invalid token, since the caller chose to send it."""
    listening.book.revoke("eve", NOW_S, 5)
    header, status, begins = TOKENS[case]
    for kind in ("", "operator"):
        found, text = await listening.ask(as_=kind, Authorization=header)
        assert (found, text[: len(begins)]) == (status, begins)


async def test_verification_of_invalid_tokens_is_rate_limited(listening, monkeypatch):
    """Cached operator tokens and certificates are still accepted meanwhile."""
    monkeypatch.setattr(tokenchecks, "INVALID_TOKENS_PER_ADDRESS_PER_S", 3)
    now_s = listening.clock.monotonic_s()
    monkeypatch.setattr(listening.clock, "monotonic_s", lambda: now_s)
    known, new = ({"Authorization": f"Bearer {token(name=name)}"} for name in ("known", "new"))
    assert (await listening.ask(**known))[0] == 200
    for number in range(5):
        wrong = f"Bearer {number}" if number % 2 else f"{SESSION_COOKIE_NAME}={number}"
        status, text = await listening.ask(**{"Authorization" if number % 2 else "Cookie": wrong})
        assert status == (401 if number < 3 else 429)
    assert text.startswith("Too many invalid tokens")
    assert (await listening.ask(**known))[0] == 200
    assert (await listening.ask(as_="operator"))[0] == 200
    assert (await listening.ask(**new))[0] == 429
    url = f"https://127.0.0.1:{listening.port}{SIGN_IN_PATH}"
    async with aiohttp.ClientSession() as client:
        form = {"token": token(name="new")}
        async with client.post(url, ssl=client_context(OURS), data=form) as answer:
            assert answer.status == 429
            assert "Too many invalid tokens" in await answer.text()
    now_s += 1
    assert (await listening.ask(**new))[0] == 200


async def test_operator_requests_get_503_until_token_revocations_are_synced(listening):
    """A document service may start before its cluster. Load balancers see that it is not ready."""
    listening.book.is_synced = False
    for asked in ({"Authorization": f"Bearer {token()}"}, {"as_": "operator"}):
        status, text = await listening.ask(**asked)
        assert status == 503
        assert "which tokens were revoked" in text
    assert (await listening.ask("/readyz"))[0] == 200
    listening.book.is_synced = True
    assert (await listening.ask(as_="operator"))[0] == 200


async def test_foreign_or_expired_certificate_fails_the_handshake(listening):
    own = {
        "other": credentials("anna", "operator", cluster_id="1" * 32),
        "expired": credentials("anna", "operator", age_days=2),
    }
    async with aiohttp.ClientSession(f"https://127.0.0.1:{listening.port}") as client:
        for shown in own.values():
            with pytest.raises((aiohttp.ClientError, ssl.SSLError)):
                await client.get("/admin/status", ssl=client_context(OURS, shown))
    # A browser only says that the connection was reset.
    assert list(dict.fromkeys(listening.refused)) == [
        ("127.0.0.1", CERTIFICATE_OF_OTHER_CLUSTER),
        ("127.0.0.1", CERTIFICATE_EXPIRED_REASON),
    ]


async def test_plain_http_request_is_told_to_use_https(listening):
    """A person has typed http://, or a load balancer is not configured for TLS."""
    url = f"http://127.0.0.1:{listening.port}/readyz"
    async with aiohttp.ClientSession() as client, client.get(url) as answer:
        assert answer.status == 400
        assert "https://" in await answer.text()


def redirect_behind_proxy(answer):
    """Return the status, and where a browser goes if a proxy serves the node under /stele."""
    return answer.status, urljoin(f"/stele{answer.url.path}", answer.headers["Location"])


async def test_browser_can_sign_in_with_a_token_and_sign_out(listening):
    """Its cookie is short-lived, no script can read it, and no other site can use it."""
    url = f"https://127.0.0.1:{listening.port}"
    tls = client_context(OURS)
    async with aiohttp.ClientSession(url, cookie_jar=aiohttp.DummyCookieJar()) as client:
        answer = await client.get("/ui", ssl=tls, allow_redirects=False)
        assert redirect_behind_proxy(answer) == (303, f"/stele{SIGN_IN_PATH}")
        wrong = token(scopes=frozenset([Scope.READ]))
        for sent, status in (("", 401), ("<b>", 401), (wrong, 403)):
            answer = await client.post(SIGN_IN_PATH, ssl=tls, data={"token": sent})
            assert answer.status == status
            assert "Set-Cookie" not in answer.headers
            assert (sent or "<b>") not in await answer.text()

        # Providers name people as they like; only the cluster's own tokens have plain names.
        provided = TokenSigner(SECRET, CLUSTER).sign_without_validating_grant(
            replace(GRANT, name="auth0|5f7c8ec7")
        )
        for given in (provided, f" {token()}\n"):
            sent = {"token": given}
            answer = await client.post(SIGN_IN_PATH, ssl=tls, data=sent, allow_redirects=False)
            assert redirect_behind_proxy(answer) == (303, "/stele/ui")
        morsel = SimpleCookie(answer.headers["Set-Cookie"])[SESSION_COOKIE_NAME]
        assert (morsel["httponly"], morsel["secure"]) == (True, True)
        assert (morsel["samesite"], morsel["path"]) == ("Strict", "/")
        assert 0 < int(morsel["max-age"]) <= SESSION_LIFETIME_S
        claims = jwt.decode(morsel.value, options={"verify_signature": False})
        assert claims["exp"] <= time.time() + SESSION_LIFETIME_S

        session = {"Cookie": f"{SESSION_COOKIE_NAME}={morsel.value}"}
        assert (await client.get("/admin/status", ssl=tls, headers=session)).status == 200
        foreign = session | {"Sec-Fetch-Site": "cross-site", "Origin": "https://evil.example"}
        for path in ("/admin/repair", SIGN_IN_PATH, SIGN_OUT_PATH):
            assert (await client.post(path, ssl=tls, headers=foreign)).status == 403

        answer = await client.post(SIGN_OUT_PATH, ssl=tls, headers=session, allow_redirects=False)
        assert SimpleCookie(answer.headers["Set-Cookie"])[SESSION_COOKIE_NAME]["max-age"] == "0"
        assert (await client.get("/admin/status", ssl=tls, headers=session)).status == 401

        # The operator's other sessions last until the token is revoked.
        answer = await client.post(SIGN_IN_PATH, ssl=tls, data=sent, allow_redirects=False)
        other = {"Cookie": answer.headers["Set-Cookie"].partition(";")[0]}
        assert (await client.get("/admin/status", ssl=tls, headers=other)).status == 200
        listening.book.revoke("anna", NOW_S, 5)
        assert (await client.get("/admin/status", ssl=tls, headers=other)).status == 401


async def test_incomplete_sign_in_form_times_out(listening, monkeypatch):
    """Otherwise anonymous clients could block the readiness checks of load balancers."""
    monkeypatch.setattr(pages, "SIGN_IN_TIMEOUT_S", 0.05)
    reader, writer = await asyncio.open_connection(
        "127.0.0.1", listening.port, ssl=client_context(OURS)
    )
    head = f"POST {SIGN_IN_PATH} HTTP/1.1\r\nHost: a\r\nContent-Length: 9\r\n"
    writer.write(f"{head}Content-Type: application/x-www-form-urlencoded\r\n\r\ntoken=".encode())
    async with asyncio.timeout(60):
        assert b" 408 " in await reader.readline()
    writer.close()


async def test_operator_certificate_can_be_revoked(listening):
    """This is for a stolen laptop. A token with the same name is not affected."""
    listening.book.revoke("anna", NOW_S, 5)
    assert (await listening.ask(as_="operator"))[0] == 200
    listening.book.revoke(operator_revocation_key("anna"), int(time.time()), 5)
    status, text = await listening.ask(as_="operator")
    assert (status, text) == (403, "The operator file for anna was revoked.\n")


async def test_event_stream_closes_when_its_operator_is_revoked(listening, monkeypatch):
    """Authorization at the start of a stream must not last indefinitely."""
    monkeypatch.setattr(listener, "REAUTHENTICATE_INTERVAL_S", 0.05)
    url, headers = f"https://127.0.0.1:{listening.port}", {"Authorization": f"Bearer {token()}"}
    async with (
        asyncio.timeout(60),
        aiohttp.ClientSession(url) as client,
        client.get("/admin/events", ssl=client_context(OURS), headers=headers) as answer,
    ):
        assert await answer.content.readline() == b": live\n"
        listening.book.revoke("anna", NOW_S, 5)
        with pytest.raises(aiohttp.ClientError):
            await answer.content.read()
