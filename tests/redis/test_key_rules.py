"""The same histories of a key have the same outcomes over HTTP and over Redis."""

import json
from itertools import cycle

import pytest

from tests.redis.support import NIL, OK
from tests.support.http import request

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
