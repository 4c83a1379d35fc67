"""Erasing deletes and takes, through the HTTP API."""

import json

import pytest

from kvnode.errors import WriteTimeout
from kvnode.security.tokens import Scope
from kvnode.state.registry import ClusterRegistry
from tests.support.http import bearer, serving


async def create(served, **headers):
    body = b'{"content": "secret", "ttl_seconds": 60}'
    return await served.call("POST", "/documents", body, Idempotency_Key="a b", **headers)


def has_content(served):
    (record,) = served.store.records.values()
    return record.create is not None


@pytest.mark.parametrize("way", ["id", "key", "bulk"])
async def test_delete_with_erase_drops_the_content_of_an_already_deleted_document(served, way):
    path = (await create(served)).headers["location"]
    deleted = await served.call("DELETE", f"{path}?erase=false&w=2")
    assert has_content(served)
    session = {"Stele_Session": deleted.headers["stele-session"]}
    if way == "bulk":
        body = b'{"operations": [{"op": "delete", "key": "a b", "erase": true}]}'
        await served.call("POST", "/documents/_bulk", body, **session)
    else:
        target = f"{path}?erase=true" if way == "id" else "/documents?erase=true&key=a+b&w=2"
        assert (await served.call("DELETE", target, **session)).status == 204
    assert not has_content(served)
    assert (await served.call("GET", path)).status == (await create(served)).status == 410
    assert [line.get("erased") for line in served.logged[1:]] == [None, True]


async def test_conditional_delete_with_erase_can_be_repeated(served):
    created = await create(served)
    target = f"{created.headers['location']}?erase=true"
    assert (await served.call("DELETE", target, If_Match='"other"')).status == 412
    assert has_content(served)
    for _ in range(2):
        assert (await served.call("DELETE", target, If_Match=created.headers["etag"])).status == 204


@pytest.mark.parametrize(
    ("method", "query"),
    [("DELETE", one) for one in ("erase", "erase=1", "erase=true&erase=true", "erased=true")]
    + [("GET", "erase=true")],
)
async def test_misspelled_erase_parameter_is_rejected_instead_of_ignored(served, method, query):
    path = (await create(served)).headers["location"]
    assert (await served.call(method, f"{path}?{query}")).problem.code == "invalid-query"
    assert (await served.call("GET", path)).status == 200


@pytest.mark.parametrize("by_key", [False, True])
async def test_only_the_first_take_request_returns_the_document(served, by_key):
    path = (await create(served)).headers["location"]
    target = "/documents/take?key=a%20b" if by_key else f"{path}/take"
    read, taken = await served.call("GET", path), await served.call("POST", target)
    assert (taken.status, taken.body) == (200, read.body)
    assert taken.headers["cache-control"] == "no-store"
    assert not has_content(served)
    assert (await served.call("POST", target)).problem.code == "deleted"
    served.store.records.clear()
    session = taken.headers["stele-session"]
    assert (await served.call("GET", path, Stele_Session=session)).status == 410
    assert [line.get("taken") for line in served.logged] == [None, True]
    assert served.calls.each_quorum_histograms["take"].count_by_outcome == {"ok": 2}


async def test_take_request_fails_for_an_absent_or_expired_document_and_does_not_block_a_new_key(
    served,
):
    assert (await served.call("POST", "/documents/take?key=a+b")).problem.code == "not-found"
    assert (await create(served)).status == 201
    served.clock.now_ms += 60_000
    assert (await served.call("POST", "/documents/take?key=a+b")).problem.code == "deleted"


async def test_take_request_never_returns_404_for_a_document_seen_in_the_session(served):
    created = await create(served)
    served.store.delay_all_writes()
    target, session = f"{created.headers['location']}/take", created.headers["stele-session"]
    problem = (await served.call("POST", target, Stele_Session=session)).problem
    assert (problem.code, problem.outcome) == ("session-unreachable", "not_applied")


async def test_take_request_has_an_unknown_outcome_if_it_times_out(served):
    served.store.failure = WriteTimeout("too slow")
    assert (await served.call("POST", "/documents/take?key=k")).problem.outcome == "unknown"


@pytest.mark.parametrize(
    ("method", "query", "headers", "status"),
    [
        ("GET", "", {}, 405),
        ("DELETE", "", {}, 405),
        ("POST", "?w=1", {}, 400),
        ("POST", "?consistency=quorum", {}, 400),
        ("POST", "", {"Idempotency_Key": "k"}, 400),
        ("POST", "", {"If_Match": "*"}, 400),
        ("POST", "", {"Accept": "text/html"}, 406),
        ("POST", "", {"Origin": "https://other.example"}, 415),
    ],
)
async def test_rejected_take_request_does_not_delete_the_document(
    served, method, query, headers, status
):
    path = (await create(served)).headers["location"]
    assert (await served.call(method, f"{path}/take{query}", **headers)).status == status
    assert has_content(served)


async def test_take_request_needs_the_read_and_delete_scopes_and_is_limited_to_its_tenant():
    async with serving(book=ClusterRegistry()) as served:
        await create(served, **bearer(tenant="shop"))
        statuses = [
            (await served.call("POST", "/documents/take?key=a+b", **token)).status
            for token in (
                bearer(Scope.READ, Scope.CREATE, tenant="shop"),
                bearer(Scope.DELETE, Scope.CREATE, tenant="shop"),
                bearer(tenant="other"),
            )
        ]
        assert (statuses, has_content(served)) == ([403, 403, 404], True)
        both = bearer(Scope.READ, Scope.DELETE, tenant="shop")
        taken = await served.call("POST", "/documents/take?key=a+b", **both)
        assert json.loads(taken.body)["content"] == "secret"
