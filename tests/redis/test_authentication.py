"""Tokens, scopes, tenants and quotas on the Redis port."""

import pytest

from docservice.redis.client import UNAUTHENTICATED_COMMAND_BYTES_MAX
from kvnode.security.tokens import Scope
from kvnode.state.registry import ClusterRegistry
from kvnode.views.nodes import Quota
from tests.redis.support import NIL, OK, PONG, bulk, serving, token
from tests.support.http import NOW_MS

NOW_S = NOW_MS // 1000
NEEDED = {
    **dict.fromkeys(["GET k", "MGET k", "EXISTS k", "STRLEN k", "TTL k", "PTTL k"], (Scope.READ,)),
    **dict.fromkeys(["SET a v", "SETNX b v", "SETEX c 9 v", "PSETEX d 9 v"], (Scope.CREATE,)),
    **dict.fromkeys(["DEL k", "UNLINK k"], (Scope.DELETE,)),
    "GETDEL k": (Scope.READ, Scope.DELETE),
}


@pytest.fixture
def book():
    return ClusterRegistry()


@pytest.fixture
async def served(book):
    async with serving(book=book, content_bytes_max=100_000) as running:
        yield running


async def test_commands_are_rejected_without_a_valid_token(served, wire):
    wrong = token()[:-4] + "AAAA"
    for words in (["AUTH", wrong], ["AUTH", "u", ""], ["HELLO", 3, "AUTH", "u", b"\xff\r\n"]):
        reply = await wire.call(*words)
        assert reply.startswith(b"-WRONGPASS ")
        assert wrong.encode() not in reply
    for line in [*NEEDED, "PING", "INFO", "HELLO 3", "CLIENT ID", "MULTI", "MADE-UP"]:
        assert (await wire.call(*line.split())).startswith(b"-NOAUTH ")
    assert served.http.store.arrived == 0


@pytest.mark.parametrize("words", ["AUTH", "AUTH default", "AUTH anyone", "HELLO 2 AUTH default"])
async def test_auth_with_a_token_applies_to_the_commands_pipelined_after_it(wire, words):
    value = b"v" * (2 * UNAUTHENTICATED_COMMAND_BYTES_MAX)
    replies = await wire.pipeline([[*words.split(), token()], ["SET", "k", value], ["GET", "k"]])
    assert replies[1:] == [OK, bulk(value)]


async def test_unauthenticated_client_cannot_send_large_commands(wire):
    reply = await wire.call("AUTH", "t" * UNAUTHENTICATED_COMMAND_BYTES_MAX)
    assert reply.startswith(b"-NOAUTH ")


@pytest.mark.parametrize("lacking", [Scope.READ, Scope.CREATE, Scope.DELETE])
async def test_each_command_needs_its_scopes(wire, lacking):
    await wire.call("AUTH", token(*set(Scope) - {lacking, Scope.TAKE}))
    for line, scopes in NEEDED.items():
        reply = await wire.call(*line.split())
        assert reply[:8] == b"-NOPERM " if lacking in scopes else reply[:1] != b"-"


async def test_scope_take_allows_getdel_and_nothing_else(wire):
    assert await wire.pipeline([["AUTH", token()], ["SET", "k", "v"]]) == [OK, OK]
    await wire.call("AUTH", token(Scope.TAKE))
    for line in NEEDED.keys() - {"GETDEL k"}:
        assert (await wire.call(*line.split())).startswith(b"-NOPERM ")
    assert [await wire.call("GETDEL", "k") for _ in range(2)] == [bulk("v"), NIL]


async def test_tenants_have_separate_keys(wire):
    red, blue = (["AUTH", token(tenant=name)] for name in ("red", "blue"))
    lines = [red, ["SET", "k", "r"], blue, ["GET", "k"], ["DEL", "k"], ["SET", "k", "b"]]
    replies = await wire.pipeline([*lines, red, ["GET", "k"]])
    assert replies == [OK, OK, OK, NIL, b":0\r\n", OK, OK, bulk("r")]


async def test_revocation_and_expiry_apply_to_open_connections(served, wire, book):
    assert await wire.pipeline([["AUTH", token()], ["GET", "k"]]) == [OK, NIL]
    book.revoke("shop", NOW_S, 5)
    assert (await wire.call("GET", "k")).startswith(b"-NOAUTH The token was revoked.")
    assert await wire.pipeline([["AUTH", token(name="other")], ["GET", "k"]]) == [OK, NIL]
    served.http.clock.now_ms += 2 * 3600 * 1000
    assert (await wire.call("GET", "k")).startswith(b"-NOAUTH ")


@pytest.mark.parametrize(
    ("quota", "spending"),
    [
        (Quota(requests_per_s=5), ["MGET", *range(500)]),
        (Quota(bytes_per_s=50), ["SET", "new", "v" * 5000]),
        (Quota(bytes_per_s=50), ["GET", "large"]),
    ],
)
async def test_command_gets_tryagain_once_the_request_or_byte_quota_is_used_up(
    wire, book, quota, spending
):
    await wire.pipeline([["AUTH", token()], ["SET", "large", "v" * 5000]])
    book.set_quota("", quota, NOW_S)
    assert not (await wire.call(*spending)).startswith(b"-")
    assert (await wire.call("GET", "k")).startswith(b"-TRYAGAIN ")
    assert await wire.pipeline([["AUTH", token()], ["PING"]]) == [OK, PONG]


async def test_a_connection_that_never_authenticates_is_closed(served, wire):
    async with await served.connect() as stranger:
        await wire.call("AUTH", token())
        await stranger.call("PING")
        served.http.let_pass(76)
        assert await stranger.ends()
        assert await wire.call("PING") == PONG
