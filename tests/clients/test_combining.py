"""Calls that share a request have the results that they would have had alone."""

import json
from contextlib import closing
from functools import partial
from random import Random

import pytest
import stele

from tests.clients import proxy as faults
from tests.clients.drivers import Failure, JavaScriptDriver, PythonDriver, needs_node
from tests.clients.proxy import Hangup, Proxy

_KEYS = 12


def _as_node(request):
    """Forward a request, and hide that a test server has handled it."""
    return request.forward().replace(b"Stele-Testing", b"Ignored")


def _is_combined(request):
    return "stele-combined" in request.headers


def _if_combined(behaviour):
    return lambda request: behaviour(request) if _is_combined(request) else _as_node(request)


def _hang_up_at_once(_request):
    raise Hangup


def _reject_first(request):
    """Fail the first operation without applying it, and forward the others."""
    _, *others = json.loads(request.body)["operations"]
    request.body = json.dumps({"operations": others}).encode()
    request.headers["content-length"] = str(len(request.body))
    head, _, body = _as_node(request).partition(b"\r\n\r\n")
    problem = json.loads(faults.problem("unavailable").partition(b"\r\n\r\n")[2])
    results = [{"status": 503, "problem": problem}, *json.loads(body)["results"]]
    assert head.startswith(b"HTTP/1.1 200")
    return faults.response(200, json.dumps({"results": results}).encode(), {"Stele-Region": "a"})


FAULTS = {
    "none": _as_node,
    "lost-request": _hang_up_at_once,
    "one-operation": _reject_first,
    "old-node": lambda _: faults.problem("invalid-header"),
    "proxy-without-the-route": lambda _: faults.page(404),
    "no-memory": lambda _: faults.problem("short-of-memory", {"Retry-After": "60"}),
}


@pytest.fixture
def combining(driver, proxy):
    """A client that takes the test server for a cluster."""
    if type(driver) is PythonDriver:
        pytest.skip("the blocking client combines no calls")
    proxy.otherwise = _as_node
    driver.connect(proxy.url)
    driver.get({"key": "first contact"})
    return driver


def _random_calls(chance, prefix):
    """Return one call for each of some keys, so that their order does not matter."""
    calls = []
    for number in chance.sample(range(_KEYS), chance.randint(4, _KEYS)):
        key, content = f"{prefix} {number}", chance.choice(["one", "two", b"\xff", "x" * 3000])
        calls.append(
            chance.choice(
                [
                    ("create", content, {"key": key}),
                    ("create", content, {"key": key, "subjects": ["ann"]}),
                    ("create", content, {"key": key, "home": ""}),
                    *[("get", {"key": key}, {})] * 3,
                    ("get", {"key": key}, {"consistency": "quorum"}),
                    ("delete", {"key": key}, {}),
                    ("put", content, {"key": key}),
                ]
            )
        )
    return calls


def _summary(fault, result):
    if isinstance(result, Failure):
        # After a lost request, a single call does not know its outcome either.
        return result.code, fault == "lost-request" or result.outcome, result.ended_by
    return result and {
        field: value for field, value in result.items() if field not in ("id", "created_at")
    }


@pytest.mark.parametrize("fault", FAULTS)
def test_results_are_those_of_single_requests(combining, proxy, name, fault):
    proxy.otherwise = _if_combined(FAULTS[fault])
    prefix = f"{name} {type(combining).__name__}"
    together, in_turn, summary = Random(fault), Random(fault), partial(_summary, fault)
    for _ in range(8):
        results = combining.together(*_random_calls(together, f"{prefix} together"))
        expected = [combining.together(call)[0] for call in _random_calls(in_turn, prefix)]
        assert [*map(summary, results)] == [*map(summary, expected)]
    assert any(map(_is_combined, proxy.requests))


def test_concurrent_calls_share_a_request_and_a_lone_call_has_its_own(combining, proxy):
    proxy.requests.clear()
    made = combining.together(*[("create", f"{number}", {}) for number in range(10)])
    found = combining.together(*[("get", {"id": one["id"]}, {}) for one in made])
    assert [one["content"] for one in found] == [f"{number}" for number in range(10)]
    # A hedge repeats a request, and a stalled machine may split one.
    sent = {(one.target, one.body): one for one in proxy.requests if one.target != "/probe"}
    assert len(sent) < 10
    assert {"/documents", f"/documents/{made[0]['id']}"} <= {target for target, _ in sent}


def test_lost_response_stores_each_document_once(combining, proxy, reusing, name):
    proxy.otherwise, subject = _if_combined(faults.hang_up), f"{name} {type(combining).__name__}"
    made = combining.together(*[("create", "text", {"subjects": [subject]})] * 30)
    with stele.Client(reusing) as client:
        stored = client.get_subject_documents(subject).documents
    assert sorted(one["id"] for one in made) == sorted(one.id for one in stored)


def test_retry_of_a_delete_has_the_nonce_of_its_combined_request(combining, proxy):
    proxy.otherwise = _if_combined(faults.hang_up)
    combining.together(*[("delete", {"key": f"nonce-{number}"}, {}) for number in range(6)])
    expected, retried = {}, {}
    for request in proxy.requests:
        nonce = request.headers.get("delete-nonce")
        if _is_combined(request):
            expected |= {one["key"]: nonce for one in json.loads(request.body)["operations"]}
        elif nonce:
            retried[request.target.partition("key=")[2]] = nonce
    assert expected
    assert expected.items() <= retried.items()


def test_rejection_ends_the_combining_for_a_while(combining, proxy):
    proxy.otherwise = _if_combined(FAULTS["old-node"])
    for is_first in (True, False):
        proxy.requests.clear()
        combining.together(*[("create", "text", {"subjects": ["ann"]})] * 5)
        assert any(map(_is_combined, proxy.requests)) == is_first


def test_each_call_sends_only_the_token_of_its_document(combining, proxy):
    made = combining.together(*[("create", "text", {})] * 40)
    combining.together(*[("delete", {"id": one["id"]}, {}) for one in made])
    *_, deletes = filter(_is_combined, proxy.requests)
    tokens = [operation["session"] for operation in json.loads(deletes.body)["operations"]]
    assert "stele-session" not in deletes.headers
    assert (len(set(tokens)), len({*map(len, tokens)})) == (len(tokens), 1)


def test_test_server_gets_each_call_as_its_own_request(driver, client, proxy):
    client.get({"key": "first contact"})
    driver.together(*[("create", "text", {})] * 5)
    assert len(proxy.requests) == 6


@needs_node
def test_aborted_write_ends_its_request_and_the_others_go_on(reusing):
    def hang(request):
        # This returns once the client has closed the connection.
        request.connection.recv(1)
        raise Hangup

    with closing(Proxy(reusing)) as proxy, closing(JavaScriptDriver()) as client:
        proxy.otherwise = _if_combined(hang)
        client.connect(proxy.url)
        client.get({"key": "first contact"})
        options = {"subjects": ["ann"]}
        aborted = ["create", "aborted", options | {"signal": {"$": "signal", "value": 500}}]
        results = client.run(*[["create", "text", options], aborted] * 4)
    assert [type(one) for one in results[::2]] == [dict] * 4
    assert "unknown" in [one.outcome for one in results[1::2] if isinstance(one, Failure)]
