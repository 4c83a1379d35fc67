"""Documents that are read and deleted by the idempotency key of their create."""

import json
from urllib.parse import quote, quote_plus

import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from docservice.http.wire.bodies import CreatedDocument, Document
from kvnode.security.tokens import Scope
from kvnode.state.registry import ClusterRegistry
from kvnode.topology.settings import DocumentSettings
from tests.http.bulk import bulk, results_of
from tests.support.http import NOW_MS, RETENTION_S, bearer, one_loop, request, serving

pytestmark = one_loop

NASTY = 'corp/ann#2 a+b %41 "it\'s" ?&=;\\'
#: Every key that the header accepts.
keys = st.text(st.characters(min_codepoint=0x20, max_codepoint=0x7E), min_size=1, max_size=255)


async def create(served, key, content="text", **headers):
    escaped = key.replace("\\", "\\\\").replace('"', '\\"')
    body = json.dumps({"content": content}).encode()
    answer = await served.call(
        "POST", "/documents", body, Idempotency_Key=f'"{escaped}"', **headers
    )
    assert answer.status == 201
    return answer.json(CreatedDocument).id


def by_key(key, more=""):
    return f"/documents?key={quote(key, safe='')}{more}"


@settings(suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow])
@given(key=keys, encode=st.sampled_from([lambda key: quote(key, safe=""), quote_plus]))
@example(key="session/a:b", encode=quote_plus)
@example(key="a%2Fb%3A/", encode=quote_plus)
async def test_document_can_be_read_with_any_key_in_the_query_string(served, key, encode):
    """A space may be sent as %20 or as a plus sign. Keys of the maximum length work too."""
    document_id = await create(served, key)
    read = await served.call("GET", f"/documents?key={encode(key)}&consistency=local_quorum")
    assert read.json(Document).id == document_id


async def test_requests_by_key_and_by_id_get_the_same_responses(served):
    """A response by key adds Content-Location, and forbids caching."""
    path = f"/documents/{await create(served, NASTY)}"
    etag = (await served.call("GET", path)).headers["etag"]
    own = {"x-request-id", "date", "stele-session", "cache-control", "content-location"}

    for method, headers in (
        ("GET", {}),
        ("HEAD", {}),
        ("GET", {"If_None_Match": etag}),
        ("GET", {"If_Match": '"other"'}),
        ("GET", {"Accept": "text/html"}),
        ("DELETE", {"If_Match": '"other"'}),
        ("DELETE", {"If_Match": etag}),
        ("GET", {}),
        ("DELETE", {}),
    ):
        answers = [await served.call(method, target, **headers) for target in (by_key(NASTY), path)]
        # An error includes its request id, and the next id may be one digit longer.
        varying = own | ({"content-length"} if answers[0].status >= 400 else set())
        named, plain = (
            {name: value for name, value in answer.headers.items() if name not in varying}
            for answer in answers
        )
        assert (answers[0].status, named) == (answers[1].status, plain)
        if answers[0].status < 400:
            assert answers[0].headers["content-location"] == path
            assert answers[0].headers.get("cache-control", "no-store") == "no-store"


@pytest.mark.parametrize("method", ["GET", "DELETE"])
async def test_missing_or_invalid_key_parameter_is_rejected(served, method):
    """This matters most for a delete, which must never guess."""
    async with await served.connect() as wire:
        for target in (
            "/documents", "/documents?r=1", "/documents?key", "/documents?key=a&r=1&key=a",
            by_key("k" * 256), by_key("é" * 128), "/documents?key=%FF",
            "/documents?key=100%", "/documents?key=%4g", "/documents?key=a&R=1",
            "/documents/01890a5d-ac96-774b-bcce-b302099a8057?key=a",
        ):  # fmt: skip
            problem = (await wire.ask(request(method, target))).problem
            assert (problem.status, problem.code) == (400, "invalid-query"), target
            assert "percent-encoded" in problem.detail
    assert served.store.writes == []


@pytest.mark.parametrize("target", ["/documents", "/documents/_bulk"])
async def test_create_rejects_key_in_the_query(served, target):
    """A key in the query would be ignored, so a retry would duplicate. No error quotes a key."""
    refused = (await served.call("POST", f"{target}?key=mine", b'{"content":"x"}')).problem
    assert (refused.code, "mine" in refused.detail) == ("invalid-query", False)
    assert "Idempotency-Key" in refused.detail


async def test_deleted_key_error_reports_when_the_key_is_reusable(served):
    """This applies to reads and creates, with or without a session. Later the key works again."""
    first = await create(served, "k")
    deleted = await served.call("DELETE", by_key("k"))
    session = {"Stele_Session": deleted.headers["stele-session"]}
    for headers in ({}, session):
        for answer in (
            await served.call("GET", by_key("k"), **headers),
            await served.call(
                "POST", "/documents", b'{"content":"text"}', Idempotency_Key="k", **headers
            ),
        ):
            assert answer.problem.code == "deleted"
            assert "can be reused after 2026-01-01T01:00:00Z" in answer.problem.detail
    other = await served.call("POST", "/documents", b'{"content":"no key"}')
    await served.call("DELETE", other.headers["location"])
    assert "key" not in (await served.call("GET", other.headers["location"])).problem.detail
    # The owners purge it.
    served.store.records.clear()
    served.clock.now_ms = NOW_MS + int(RETENTION_S + 60) * 1000
    assert (await served.call("GET", by_key("k"), **session)).status == 404
    assert await create(served, "k", "other", **session) == first


async def test_expired_key_error_reports_when_the_key_is_reusable(served):
    """The key stays in use for as long as the document is on a disk."""
    body = b'{"content":"text","ttl_seconds":1}'
    await served.call("POST", "/documents", body, Idempotency_Key="k")
    served.clock.now_ms = NOW_MS + 1000
    for answer in (
        await served.call("GET", by_key("k")),
        await served.call("POST", "/documents", body, Idempotency_Key="k"),
    ):
        assert "it expired at 2026-01-01T00:00:01Z; its key can be reused" in answer.problem.detail


async def test_access_by_key_is_limited_to_the_tokens_tenant_and_scopes():
    """Two tenants use one key for two documents."""
    async with serving(book=ClusterRegistry()) as served:
        ann, shop = bearer(tenant="ann"), bearer(tenant="shop")
        await create(served, "k", "of ann", **ann)
        assert (await served.call("GET", by_key("k"), **shop)).status == 404
        await create(served, "k", "of shop", **shop)
        read_only = bearer(Scope.READ, tenant="shop")
        refused = await served.call("DELETE", by_key("k"), **read_only)
        read = await served.call("GET", by_key("k"), **read_only)
        assert (await served.call("DELETE", by_key("k"), **shop)).status == 204
        assert refused.problem.code == "scope-missing"
        assert read.json(Document).content == "of shop"
        assert (await served.call("GET", by_key("k"), **ann)).json(Document).content == "of ann"


async def test_bulk_request_accepts_keys_and_ids(served):
    document_id, other_id = await create(served, NASTY), await create(served, "other")
    for wrong in ([], [{"op": "get"}]):
        by_its_key, by_its_id, *_ = results_of(
            await bulk(
                served,
                {"op": "get", "key": NASTY},
                {"op": "get", "id": other_id, "key": None},
                *wrong,
            )
        )
        assert (by_its_key.document.id, by_its_id.document.id) == (document_id, other_id)
    (deleted,) = results_of(await bulk(served, {"op": "delete", "key": NASTY}))
    (gone,) = results_of(await bulk(served, {"op": "get", "id": document_id}))
    assert (deleted.status, deleted.id, gone.status) == (204, document_id, 410)


async def test_null_optional_fields_are_treated_as_unset(served):
    """Programs send unset optional fields as null, and so do responses."""
    plain = await served.call("POST", "/documents", b'{"content":"a","ttl_seconds":null}')
    operation = {"op": "create", "content": '"', "ttl_seconds": None, "idempotency_key": None}
    results = results_of(await bulk(served, operation, operation))
    assert plain.json(CreatedDocument).delete_at is None
    assert [(one.status, one.delete_at) for one in results] == [(201, None)] * 2
    assert results[0].id != results[1].id


async def test_trace_of_a_request_by_key_is_found_by_document_id(served):
    """This lets `stele trace` find it."""
    document_id = await create(served, "k")
    trace = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"
    await served.call("GET", by_key("k"), traceparent=trace)
    assert served.traces.traces_of_document(document_id)


@pytest.mark.parametrize("reuses", [False, True])
@pytest.mark.parametrize("ending", ["delete", "expiry"])
async def test_410_mentions_a_put_exactly_if_a_put_can_set_the_key_at_once(reuses, ending):
    async with serving(documents=DocumentSettings(reuse_deleted_keys=reuses)) as served:
        await served.call("PUT", "/objects/code", b"1", Stele_TTL=60)
        if ending == "delete":
            await served.call("DELETE", "/objects/code")
        else:
            served.clock.now_ms += 60_000
        detail = (await served.call("GET", "/documents?key=code")).problem.detail
        is_free = (await served.call("PUT", "/objects/code", b"2")).status == 201
        assert ("at once" in detail, "reused after 2026" in detail) == (is_free, not is_free)
