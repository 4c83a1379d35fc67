"""The same histories of a key have the same outcomes over HTTP and over Redis."""

import asyncio
import json
from itertools import cycle

import pytest

from kvnode.errors import IdempotencyKeyReused, Unavailable
from kvnode.topology.settings import HttpSettings
from tests.redis.support import NIL, OK, serving, until
from tests.support.http import request
from tests.support.stores import MemoryStore

#: Each step is ``OPERATION [VALUE [TTL]] -> OUTCOME``. ``add`` is a create-only put.
HISTORIES = {
    "absent": "get -> absent; take -> absent; delete -> absent; put a -> ok; get -> a",
    "repeated put": "put a -> ok; put a -> ok; pass 1; get -> a",
    "repeat keeps the TTL": "put a 1 -> ok; put a -> ok; put a 9 -> ok; pass 1; get -> absent",
    "other value": "put a -> ok; put b -> conflict; get -> a",
    "create-only": "add a -> ok; add a -> exists; add b -> exists; put a -> ok; put b -> conflict",
    "create-only after put": "put a -> ok; add a -> exists; get -> a",
    "deleted": "put a -> ok; delete -> ok; delete -> absent; get -> absent; take -> absent; "
    "put a -> used; put b -> used; add a -> used",
    "taken": "add a -> ok; take -> a; take -> absent; get -> absent; delete -> absent; "
    "put a -> used; add b -> used",
    "expired": "put a 1 -> ok; pass 1; get -> absent; delete -> absent; take -> absent; "
    "put a 1 -> ok; add b -> exists; pass 1; add b -> ok; get -> b",
}
#: A request that has lost the vote, the winner's value, and the outcome once that value is stored.
RACES = [
    ("put a", "a", "ok"),
    ("put a 9", "a 5", "ok"),
    ("put b", "a", "conflict"),
    ("add a", "a", "exists"),
    ("add b", "a", "exists"),
]


async def over_http(served, operation, value="", ttl_s=0):
    call = served.http.call
    if operation in ("put", "add"):
        headers = {"If_None_Match": "*"} if operation == "add" else {}
        head = request("PUT", "/objects/k", Content_Length=len(value), Stele_TTL=ttl_s, **headers)
        response = await served.http.ask(head + value.encode())
    elif operation == "take":
        response = await call("POST", "/documents/take?key=k")
    else:
        response = await call(operation.upper(), "/objects/k")
    match operation, response.status:
        case "get", 200:
            return response.body.decode()
        case "take", 200:
            return json.loads(response.body)["content"]
        case ("put", 200 | 201) | ("add", 201) | ("delete", 204):
            return "ok"
        case ("take", 410) | (_, 404):
            return "absent"
        case _, 409:
            return "conflict" if "other content" in response.problem.detail else "used"
        case "add", 412:
            return "exists"
        case _, 503 if response.problem.retryable and response.problem.outcome == "not_applied":
            return "try again"
    return response.raw


async def over_redis(served, operation, value="", ttl_s=0):
    put = ["SET", "k", value, *(["EX", ttl_s] if ttl_s else [])]
    commands = {
        "put": put,
        "add": [*put, "NX"],
        "get": ["GET", "k"],
        "take": ["GETDEL", "k"],
        "delete": ["DEL", "k"],
    }
    reply = await served.call(*commands[operation])
    outcomes = {
        OK: "ok",
        NIL: "exists" if operation == "add" else "absent",
        b":1": "ok",
        b":0": "absent",
        b"-ERR the key already has a different value": "conflict",
        b"-ERR Stele keys are write-once, and this key was already used": "used",
        b"-TRYAGAIN": "try again",
    }
    known = (outcome for start, outcome in outcomes.items() if reply.startswith(start))
    return next(known, None) or reply.decode().split()[-1]


each_protocol = pytest.mark.parametrize("send", [over_http, over_redis], ids=["http", "redis"])


@pytest.mark.parametrize(
    "protocols",
    [[over_http], [over_redis], [over_http, over_redis], [over_redis, over_http]],
    ids=["http", "redis", "http first", "redis first"],
)
@pytest.mark.parametrize("history", HISTORIES.values(), ids=HISTORIES)
async def test_history_has_the_same_outcomes_over_every_protocol(served, history, protocols):
    seen = []
    for step, send in zip(history.split("; "), cycle(protocols)):
        sent = step.partition(" -> ")[0]
        operation, *arguments = sent.split()
        if operation == "pass":
            served.http.clock.now_ms += 1000 * int(*arguments)
            seen.append(sent)
        else:
            seen.append(f"{sent} -> {await send(served, operation, *arguments)}")
            served.http.clock.now_ms += 1
    assert "; ".join(seen) == history


@pytest.fixture
def format5(monkeypatch):
    """A cluster whose upgrade is not finalized. A test must request this before its server."""
    monkeypatch.setattr(MemoryStore, "cluster_format", lambda _: 5)


def lose_next_vote(store):
    """Reject the next create as the replicas do if they have voted for another body."""

    async def create(records, *_):
        del store.create
        return [IdempotencyKeyReused("this key was used with another body")] * len(records)

    store.create = create


@each_protocol
@pytest.mark.parametrize(("loser", "winner", "outcome"), RACES)
async def test_put_that_lost_a_race_waits_until_the_winner_is_readable(
    format5, served, send, loser, winner, outcome
):
    store = served.http.store
    lose_next_vote(store)
    losing = asyncio.create_task(send(served, *loser.split()))
    await until(lambda: store.arrived >= 2 or losing.done())
    assert not losing.done(), losing.result()
    assert await send(served, "put", *winner.split()) == "ok"
    assert await losing == outcome
    # The winner may have reached one replica only, so a loser that succeeds stores it again.
    assert len(store.writes) == 1 + (outcome == "ok")


@each_protocol
@pytest.mark.parametrize("operation", ["put", "add"])
async def test_put_may_be_retried_if_the_winner_never_becomes_readable(format5, send, operation):
    async with serving(http=HttpSettings(request_timeout_ms=20)) as served:
        lose_next_vote(served.http.store)
        assert await send(served, operation, "a") == "try again"


async def test_error_for_a_used_key_advises_finalizing_the_upgrade(format5, served):
    await served.call("SET", "k", "v")
    await served.call("DEL", "k")
    assert b"stele upgrade finalize" in await served.call("SET", "k", "v")


@pytest.fixture
def unknown_format(monkeypatch):
    """A document service that has reached no node. A test must request this before its server."""

    def cluster_format(_):
        raise Unavailable("it is starting")

    monkeypatch.setattr(MemoryStore, "cluster_format", cluster_format)


async def test_service_that_lacks_the_cluster_format_rejects_requests(unknown_format, served):
    for method, path, body in (
        ("POST", "/documents", b'{"content":"text"}'),
        ("PUT", "/objects/k", b"text"),
        ("DELETE", "/documents?key=k", b""),
        ("POST", "/keys/hash", b'{"keys":["k"]}'),
        ("POST", "/subjects/erase", b'{"subject":"s"}'),
    ):
        headers = {"Idempotency_Key": "k"} if path == "/documents" else {}
        response = await served.http.call(method, path, body, **headers)
        assert (path, response.status) == (path, 503)
    operations = b'{"operations":[{"op":"create","content":"text","idempotency_key":"k"}]}'
    response = await served.http.call("POST", "/documents/_bulk", operations)
    assert (response.status, b"t is starting" in response.body) == (200, True)
    assert "t is starting" in str(await served.call("SET", "k", "text"))
