"""One table of when to hedge for both clients, and the calls that they hedge over real sockets."""

import json
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from math import inf

import pytest
import stele

from docservice.client import dispatch
from docservice.client.hedging import Hedging
from tests.clients import proxy as faults
from tests.clients.drivers import PATIENCE_S, Failure, needs_node
from tests.clients.proxy import Proxy
from tests.support.npm import run_module

pytestmark = pytest.mark.xdist_group("hedging")

NODE, ALLOWED = ("server", False), ("permission", "takes", 0, 5)
PROBING = ("server", False, True)
FAST, SLOW = [("latency", "read", 5)], [("latency", "read", 300)]
SPENT = [("spend", 500)] * 10
#: Each case has events and the result of the last one. Times are in ms, and None means never.
CASES = {
    "no response yet": ([("delay", "read", 0)], None),
    "a node": ([NODE, ("delay", "read", 0)], 50),
    "the test server": ([("server", True), ("delay", "read", 0)], None),
    "an unsafe request": ([NODE, ("delay", None, 0)], None),
    "a delete waits for its slowest replica": ([NODE, ("delay", "delete", 0)], 700),
    "no permission": ([NODE, ("delay", "take", 0)], None),
    "an allowed take": ([NODE, ALLOWED, ("delay", "take", 9999)], 50),
    "an old permission": ([NODE, ALLOWED, ("delay", "take", 10_000)], None),
    "other tokens": ([NODE, ("permission", "a, takes ,b", 0, 5), ("delay", "take", 9)], 50),
    "a similar token": ([NODE, ("permission", "retakes", 0, 5), ("delay", "take", 9)], None),
    "a rollback": ([NODE, ALLOWED, ("permission", "", 0, 6), ("delay", "take", 9)], None),
    "an overtaken permission": (
        [NODE, ("permission", "", 1, 2), ALLOWED, ("delay", "take", 9)], None,
    ),
    "a second upgrade": (
        [NODE, ("permission", "", 1, 2), ("permission", "takes", 3, 4), ("delay", "take", 9)], 50,
    ),
    "fast responses": ([NODE, *FAST * 99, ("delay", "read", 0)], 50),
    "a few slow ones": ([NODE, *(SLOW + FAST * 19) * 20, ("delay", "read", 0)], 50),
    "the latest one": ([NODE, *FAST * 99, ("latency", "read", 100), ("delay", "read", 0)], 300),
    "many slow ones": ([NODE, *SLOW * 10, *FAST, ("delay", "read", 0)], 302),
    "an overload": ([NODE, *SLOW * 16, *FAST, ("delay", "read", 0)], 899),
    "its end": ([NODE, *SLOW * 999, *FAST * 200, ("delay", "read", 0)], 50),
    "slow ones of another kind": ([NODE, *SLOW * 16, ("delay", "create", 0)], 50),
    "no probe before a response": ([("probe", None, 0)], False),
    "no probe without an announcement": ([NODE, ("probe", None, 0)], False),
    "no probe after a rollback": ([PROBING, NODE, ("probe", None, 0)], False),
    "a probe for an unsafe request": ([PROBING, ("probe", None, 0)], True),
    "a probe for a delete": ([PROBING, ("probe", "delete", 0)], True),
    "no probe for a read": ([PROBING, *SLOW * 16, ("probe", "read", 0)], False),
    "no probe for a hedged create": ([PROBING, ("probe", "create", 0)], False),
    "no probe for an allowed take": ([PROBING, ALLOWED, ("probe", "take", 9999)], False),
    "a probe for an old permission": ([PROBING, ALLOWED, ("probe", "take", 10_000)], True),
    "a probe's hedge": ([PROBING, *SLOW * 16, ("delay", "probe", 0)], 50),
    "a slow probe": ([PROBING, ("latency", "probe", 750), ("delay", "probe", 0)], 150),
    "a probe's proof": ([("proof", 204)], 100),
    "a server without probes": ([("proof", 404)], 4000),
    "the first hedges": (SPENT, True),
    "early hedges": ([("spend", 499)] * 6, True),
    "the reserve": ([("spend", 499)] * 7, False),
    "an empty budget": ([*SPENT, *FAST * 99, ("spend", 500)], False),
    "a hundred requests": ([*SPENT, *FAST * 101, ("spend", 500)], True),
    "a quick win": ([*SPENT, ("win", "take", 99, 1, False), ("spend", 500)], True),
    "a slow win": ([*SPENT, ("win", "take", 100, 1, False), ("spend", 500)], False),
    "a silent server": ([*SPENT, ("win", "take", 900, 1, True), ("spend", 500)], True),
    "a delete's win": ([*SPENT, ("win", "delete", 700, 1, False), ("spend", 500)], True),
    "a full budget": ([("win", "read", 1, 3, True), *FAST * 200, *SPENT, ("spend", 500)], False),
}  # fmt: skip


def in_python(cases):
    def last_result(events):
        hedging = Hedging()

        def delay(kind, now):
            delay_s = hedging.delay_s(kind, now / 1000)
            return None if delay_s == inf else round(1000 * delay_s)

        methods = {
            "server": lambda is_test_server, has_probes=False: hedging.note_server(
                is_test_server=is_test_server, has_probes=has_probes
            ),
            "probe": lambda kind, now: hedging.needs_probe(kind, now / 1000),
            "proof": lambda status: round(1000 * hedging.proof_s(status)),
            "permission": lambda header, *ms: hedging.note_permission(
                header, *(each / 1000 for each in ms)
            ),
            "latency": lambda kind, ms: hedging.note_latency(kind, ms / 1000),
            "delay": delay,
            "spend": lambda ms: hedging.spend(ms / 1000),
            "win": lambda kind, ms, hedges, was_silent: hedging.note_win(
                kind, ms / 1000, hedges, was_silent=was_silent
            ),
        }
        return [methods[name](*arguments) for name, *arguments in events][-1]

    return [*map(last_result, cases)]


def in_javascript(cases):
    program = f"""
const methods = {{ server: "noteServer", permission: "notePermission", latency: "noteLatency",
  delay: "delayMs", spend: "spend", win: "noteWin", probe: "needsProbe", proof: "proofMs" }};
console.log(JSON.stringify({json.dumps(cases)}.map((events) => {{
  const hedging = new Hedging();
  const last = events.map(([name, ...rest]) => hedging[methods[name]](...rest)).at(-1);
  return typeof last === "number" ? Math.round(last) : last;
}})));
"""
    return json.loads(run_module("hedging.js", "Hedging", program))


@pytest.mark.parametrize("decide", [in_python, pytest.param(in_javascript, marks=needs_node)])
def test_client_follows_the_table(decide):
    results = decide([events for events, _ in CASES.values()])
    assert dict(zip(CASES, results, strict=True)) == {name: r for name, (_, r) in CASES.items()}


def as_a_node(request):
    return request.forward().replace(b"Stele-Testing: true", b"Stele-Hedging: takes")


def late(seconds):
    def behaviour(request):
        time.sleep(seconds)
        return as_a_node(request)

    return behaviour


LOGIN = {"purpose": "login"}
SECRET = LOGIN | {"ttl_seconds": 300}
#: Each call gets a client, the name of a document, and a secret.
HEDGED = {
    "get": lambda client, name, _: client.get(name),
    "head": lambda client, name, _: client.head(name),
    "delete": lambda client, name, _: client.delete(name),
    "create": lambda client, *_: client.create("text"),
    "secret": lambda client, *_: client.secrets("create", "text", **SECRET),
    "take": lambda client, _, made: client.secrets("take", made["ticket"], **LOGIN),
    "status": lambda client, _, made: client.secrets("status", made["handle"]),
}
UNHEDGED = {
    "put": lambda client, name, _: client.put("text", key=name["id"]),
    "chosen key": lambda client, name, _: client.create("text", key=name["id"]),
    "subject": lambda client, *_: client.create("text", subjects=["ann"]),
    "secret's subject": lambda client, *_: client.secrets("create", "a", **SECRET, subjects=["a"]),
    "document's take": lambda client, name, _: client.take(name),
    "unrepeatable take": lambda client, _, made: client.secrets(
        "take", made["ticket"], **LOGIN, repeatable=False
    ),
    "withdrawal": lambda client, _, made: client.secrets("withdraw", made["handle"]),
    "conditional delete": lambda client, name, _: client.delete(name, if_match="*"),
    "bulk": lambda client, *_: client.create_many([{"content": "text"}])[0],
}


def requests_of(call, client, proxy, first):
    """Make a call whose first request meets a behaviour, and count its forms and its requests.

    A delete has two forms, because the server demands its generation.
    """
    client.connect(proxy.url)
    proxy.otherwise = as_a_node
    name = {"id": client.create("text", subjects=["setup"])["id"]}
    made = client.secrets("create", "text", **SECRET, subjects=["setup"])
    proxy.requests.clear()
    proxy.script.append(first)
    assert not isinstance(call(client, name, made), Failure)
    return len({each.headers.get("stele-generation") for each in proxy.requests}), len(
        proxy.requests
    )


@pytest.mark.slow
@pytest.mark.parametrize("call", HEDGED.values(), ids=HEDGED)
@pytest.mark.parametrize("stall", [faults.stall, faults.stall_in_body])
def test_safe_call_succeeds_although_its_first_attempt_never_ends(client, proxy, call, stall):
    started_s = time.monotonic()
    forms, requests = requests_of(call, client, proxy, stall)
    assert requests > forms
    assert time.monotonic() - started_s < PATIENCE_S


@pytest.mark.slow
@pytest.mark.parametrize("name", UNHEDGED)
def test_unsafe_call_is_sent_once_however_slow_it_is(client, proxy, name):
    forms, requests = requests_of(
        UNHEDGED[name], client, proxy, late(0.9 if "del" in name else 0.2)
    )
    assert requests == forms


@pytest.mark.slow
def test_nothing_is_hedged_without_retries_or_at_the_test_server(proxy):
    with stele.Client(proxy.url) as client:
        created = client.create("text")
        proxy.script.append(late(0.2))
        client.get(created.id)
    proxy.otherwise = late(0.2)
    with stele.Client(proxy.url, retrying=stele.Retrying(budget_max=0)) as client:
        assert client.get(created.id) == client.get(created.id)
    assert len(proxy.requests) == 4


@needs_node
@pytest.mark.slow
def test_javascript_disregards_a_hedge_that_has_reached_another_region(proxy, reusing):
    """A list of URLs does not reveal their regions, and the other one may lack a delete."""
    program = f"""
const client = new Stele({json.dumps([proxy.url, "OTHER"])}, {{ tryTimeoutMs: 30000 }});
const {{ id }} = await client.create("text", {{ key: crypto.randomUUID() }});
for (const _ of "12") console.log((await client.get({{ id }})).content);
"""
    with closing(Proxy(reusing)) as other:
        other.otherwise = faults.problem("not-found", {"Stele-Region": "b"})
        proxy.otherwise = late(0.2)
        output = run_module("index.js", "Stele", program.replace("OTHER", other.url))
        assert output.split() == ["text", "text"]
        assert len(other.requests) <= 1


def test_blocking_take_gets_a_response_that_arrives_in_two_parts_around_its_repeat(
    proxy, monkeypatch
):
    monkeypatch.setattr(dispatch, "TAKE_REPEAT_S", 0.05)
    has_erased, is_repeated = threading.Event(), threading.Event()

    def slow(request):
        response = request.forward()
        has_erased.set()
        request.connection.sendall(response[:-5])
        assert is_repeated.wait(PATIENCE_S)
        return response[-5:]

    def repeat(request):
        assert has_erased.wait(PATIENCE_S)
        request.connection.sendall(request.forward())
        is_repeated.set()
        return b""

    with stele.Client(proxy.url, deadline_s=PATIENCE_S) as client:
        made = client.secrets.create("ann", **SECRET)
        proxy.script += [slow, repeat]
        assert client.secrets.take(made.ticket, **LOGIN, repeatable=False).content == "ann"


def test_blocking_repeat_needs_no_free_connection_and_the_loser_frees_its_own(proxy, monkeypatch):
    monkeypatch.setattr(dispatch, "TAKE_REPEAT_S", 0.05)
    options = {"connections_max": 1, "retrying": stele.Retrying(try_timeout_s=PATIENCE_S)}
    with (
        stele.Client(proxy.url, deadline_s=10 * PATIENCE_S, **options) as client,
        ThreadPoolExecutor(1) as thread,
    ):

        def log_in():
            made = client.secrets.create("ann", **SECRET)
            proxy.script.append(faults.stall)
            return client.secrets.take(made.ticket, **LOGIN).content

        assert [thread.submit(log_in).result(PATIENCE_S) for _ in range(2)] == ["ann"] * 2


async def test_asyncio_repeat_needs_no_free_connection_and_the_loser_frees_its_own(
    proxy, monkeypatch
):
    monkeypatch.setattr(dispatch, "TAKE_REPEAT_S", 0.05)
    options = {"connections_max": 1, "retrying": stele.Retrying(try_timeout_s=PATIENCE_S)}
    async with stele.AsyncClient(proxy.url, deadline_s=10 * PATIENCE_S, **options) as client:
        for _ in range(2):
            made = await client.secrets.create("ann", **SECRET)
            proxy.script.append(faults.stall)
            assert (await client.secrets.take(made.ticket, **LOGIN)).content == "ann"
