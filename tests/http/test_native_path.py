"""Which requests the native core serves, and that they are counted and limited like all others."""

import asyncio
import json
from functools import partial
from unittest.mock import Mock, PropertyMock

import pytest
from msgspec.structs import replace

from docservice.creation import NewDocument
from docservice.http.wire.routes import DOCUMENT_BY_ID_ROUTE
from docservice.sessions.session import Session
from kvnode.coordinator.batching import WriteBatcher
from kvnode.model.record import Record, Tombstone
from kvnode.runtime.work import await_callback_result
from kvnode.state.registry import ClusterRegistry
from kvnode.topology.ids import partition_of
from kvnode.topology.settings import DocumentSettings, HttpSettings, LogSettings, TraceSettings
from kvnode.views.nodes import Quota
from tests.native.building import needs_core
from tests.support.http import (
    NEVER_SLOW_MS,
    NOW_MS,
    REAL_HEADERS,
    bearer,
    one_loop,
    request,
    serving,
)

pytestmark = [needs_core, one_loop]

BODY = b'{"content": "a \\"text\\""}'
UNSAMPLED = f"00-{'a' * 32}-{'b' * 16}-00"


async def create(served, **headers):
    response = await served.call("POST", "/documents", BODY, **headers)
    assert response.status == 201
    return response.headers["location"]


async def is_read_natively(served, path, status=200, **headers):
    """Whether the core serves a read. The metric must agree with what has reached the store."""
    before = served.store.arrived
    assert (await served.call("GET", path, **headers)).status == status
    assert served.metrics.native[-1] == (served.store.arrived == before)
    return served.metrics.native[-1]


@pytest.mark.parametrize("cors_origins", [(), ("https://shop.example",)])
@pytest.mark.parametrize("client", REAL_HEADERS)
async def test_native_core_serves_requests_with_headers_of_real_clients(client, cors_origins):
    headers = {**REAL_HEADERS[client], "traceparent": UNSAMPLED}
    async with serving(http=HttpSettings(cors_origins=cors_origins)) as served:
        path = await create(served, Idempotency_Key="a b", **headers)
        assert served.metrics.native == [True]
        for target in (path, f"{path}?r=1", "/documents?key=a+b"):
            assert await is_read_natively(served, target, **headers)
        assert served.metrics.observed[1] == ("GET", DOCUMENT_BY_ID_ROUTE, 200)
        assert served.calls.local_quorum_histograms["read"][1].count_by_outcome["ok"] == 3


@pytest.mark.parametrize("ttl", ["60", "null"])
async def test_native_core_serves_a_create_with_a_ttl_even_if_the_body_arrives_after_the_headers(
    served, ttl
):
    body = b'{"content": "a", "ttl_seconds": %b}' % ttl.encode()
    async with await served.connect() as wire:
        wire.send(request("POST", "/documents", body)[: -len(body)])
        await wire.drain()
        assert (await wire.ask(body)).status == 201
    assert served.metrics.native == [True]


@pytest.mark.parametrize(
    "fields",
    [
        {"content": "a", "attributes": {"media_type": "text/html"}},
        {"content": "/w==", "encoding": "base64"},
        {"content": "/w==", "encoding": "base64", "attributes": {"media_type": "image/png"}},
        {"content": "x" * 5000},
    ],
    ids=["media type", "binary", "both", "over 2 KB"],
)
async def test_native_core_serves_every_kind_of_small_document(fields):
    async with serving(documents=DocumentSettings(content_bytes_max=5000)) as served:
        body = json.dumps(fields).encode()
        created = await served.call("POST", "/documents", body, Idempotency_Key="a")
        assert served.metrics.native == [True]
        path = created.headers["location"]
        for target in (path, f"{path}?r=2", "/documents?key=a", "/objects/a"):
            assert await is_read_natively(served, target)
        assert json.loads((await served.call("GET", path)).body).items() >= fields.items()


async def test_native_core_serves_a_304_for_a_matching_etag(served):
    path = await create(served)
    etag = (await served.call("GET", path)).headers["etag"]
    assert await is_read_natively(served, path, 304, If_None_Match=etag)


async def test_read_goes_to_the_coordinator_if_the_native_core_cannot_serve_it_locally(served):
    path = await create(served)
    assert not await is_read_natively(served, f"{path}?r=3")
    assert not await is_read_natively(served, f"{path}?consistency=each_quorum")
    # This node may distrust its copies, or the document may have other owners by now.
    served.own.answers = False
    assert not await is_read_natively(served, path)
    assert not await is_read_natively(served, f"{path}?r=2")


async def test_only_a_safe_read_needs_a_lease(served):
    path = await create(served)
    served.own.has_lease = False
    assert not await is_read_natively(served, path)
    assert await is_read_natively(served, f"{path}?consistency=one")


@pytest.mark.parametrize("confirms", [True, False])
async def test_quorum_read_uses_the_native_core_only_if_a_peer_has_the_same_record(
    served, confirms
):
    path = await create(served, Idempotency_Key="a")
    served.own.confirms = confirms
    for target in (f"{path}?r=2", "/documents?key=a&consistency=quorum"):
        assert await is_read_natively(served, target) == confirms
        assert (await served.call("GET", target)).headers["stele-acks"] == "2/2; n=3; hints=0"
    assert served.calls.local_quorum_histograms["read"][2].count_by_outcome == {"ok": 4}


@pytest.mark.parametrize("relays", [True, False])
async def test_node_that_is_no_replica_relays_a_record_and_reports_its_partitions(served, relays):
    path = await create(served, Idempotency_Key="a")
    foreign = partition_of(*served.store.records, served.own.partitions)
    served.own.can_read_locally = served.own.serves_partition = foreign.__ne__
    served.own.relays = relays
    for target in (path, "/documents?key=a"):
        assert await is_read_natively(served, target) == relays
        assert "stele-routing" in (await served.call("GET", target)).headers
    await served.call("DELETE", path)
    assert (await served.call("GET", path)).status == 410


async def test_quorum_read_that_falls_back_to_python_keeps_its_deadline_and_sees_a_delete(served):
    path, calls, store_read = await create(served), [], served.store.read

    async def read(document_id, options, deadline_s):
        calls.append((options, deadline_s))
        served.store.records[document_id] = Record(tombstone=Tombstone(NOW_MS, NOW_MS + 1000))
        return await store_read(document_id, options, deadline_s)

    def confirm(_partition, _document_id, _header, options, deadline_s, done):
        calls.append((replace(options, peer_request_to_reuse="the request"), deadline_s))
        served.clock.ahead_s += 0.5
        served.store.read = read
        asyncio.get_running_loop().call_soon(done, calls[0][0])

    served.own.confirm_with_peer = confirm
    assert (await served.call("GET", f"{path}?r=2", Stele_Timeout_Ms="900")).status == 410
    assert calls == [calls[0]] * 2


async def test_read_of_an_absent_document_calls_the_native_core_only_once(served, monkeypatch):
    database = PropertyMock(return_value=served.own.native_database)
    monkeypatch.setattr(type(served.own), "native_database", database)
    assert (await served.call("GET", "/documents?key=absent")).status == 404
    assert database.call_count == 1


async def test_deleted_document_is_not_served_from_the_cache(served):
    path = await create(served)
    for _ in range(3):
        assert await is_read_natively(served, path)
    assert (await served.call("DELETE", path)).status == 204
    assert not await is_read_natively(served, path, 410)


async def test_requests_on_the_native_path_are_traced_at_the_sample_ratio():
    async with serving(trace=TraceSettings(sample_ratio=0.1)) as served:
        # With an exporter, a quiet server traces no further requests.
        served.tracer.export = lambda _: None
        path = await create(served)
        traced = ["traceparent" in (await served.call("GET", path)).headers for _ in range(9)]
        assert traced == [False] * 8 + [True]


async def test_slow_read_on_the_native_path_records_a_trace_span(served, monkeypatch):
    path = await create(served)

    def answer_late(_):
        served.clock.ahead_s += 2 * NEVER_SLOW_MS / 1000
        return True

    monkeypatch.setattr(served.own, "can_read_locally", answer_late)
    assert await is_read_natively(served, path)
    ((span,),) = served.traces.traces()
    assert (span.name, span.document_id) == (f"GET {DOCUMENT_BY_ID_ROUTE}", path.rpartition("/")[2])


async def test_bulk_reads_use_the_native_path_unless_they_need_three_replicas_or_are_traced(served):
    name = (await create(served)).rpartition("/")[2]
    body = json.dumps({"operations": [{"op": "get", "id": name}]}).encode()
    responses = []
    for query, headers, is_native in (
        ("", {}, True),
        ("?r=3", {}, False),
        ("", {"traceparent": UNSAMPLED[:-1] + "1"}, False),
    ):
        before = served.store.arrived
        responses.append(await served.call("POST", f"/documents/_bulk{query}", body, **headers))
        assert served.metrics.native[-1] == (served.store.arrived == before) == is_native
    assert len({(one.body, one.headers["stele-session"]) for one in responses}) == 1
    assert served.calls.local_quorum_histograms["read"][1].count_by_outcome["ok"] == 2


@pytest.mark.parametrize("confirms", [True, False])
@pytest.mark.parametrize("query", ["", "?r=2"])
async def test_bulk_reads_that_need_a_peer_are_confirmed_together(served, query, confirms):
    names = [(await create(served)).rpartition("/")[2] for _ in range(4)]
    await served.call("DELETE", f"/documents/{names[1]}")
    body = json.dumps({"operations": [{"op": "get", "id": name} for name in names]}).encode()
    expected = await served.call("POST", "/documents/_bulk?r=3", body)
    served.own.has_lease, served.own.confirms, before = False, confirms, served.store.arrived
    served.own.confirm_all = confirm_all = Mock(wraps=served.own.confirm_all)
    results = json.loads((await served.call("POST", f"/documents/_bulk{query}", body)).body)
    assert [result["status"] for result in results["results"]] == [200, 410, 200, 200]
    assert results["results"][2:] == json.loads(expected.body)["results"][2:]
    assert (confirm_all.call_count, served.store.arrived - before) == (1, 1 if confirms else 4)


@pytest.mark.parametrize("path", ["/objects/k?r=2", "/documents?key=k&r=2"])
@pytest.mark.parametrize("method", ["GET", "HEAD"])
async def test_every_route_reads_at_a_quorum_of_two_with_one_confirmation(served, path, method):
    await served.call("PUT", "/objects/k", b"text")
    responses = []
    for served.own.confirms in (True, False):
        before = served.store.arrived
        responses.append(await served.call(method, path))
        assert served.store.arrived - before == (not served.own.confirms)
    assert len({(r.status, r.body, r.headers["stele-session"]) for r in responses}) == 1
    assert responses[0].status == 200


async def test_create_log_events_have_the_request_id_and_are_rate_limited(served):
    now_s, limit = served.clock.monotonic_s(), LogSettings().documents_per_s
    served.service.documents._events._now_s = lambda: now_s
    responses = [await served.call("POST", "/documents", BODY) for _ in range(limit + 2)]
    logged = [line["request_id"] for line in served.logged if line["event"] == "document.created"]
    assert logged == [response.headers["x-request-id"] for response in responses[:limit]]


async def test_native_path_enforces_tenant_isolation_and_token_expiry():
    async with serving(book=ClusterRegistry()) as served:
        mine, theirs = bearer(), bearer(name="other", tenant="other")
        path = await create(served, **mine)
        assert await is_read_natively(served, path, **mine)
        assert await is_read_natively(served, await create(served, **theirs), **theirs)
        assert (await served.call("GET", path, **theirs)).status == 404
        served.clock.now_ms += 3_601_000
        assert (await served.call("GET", path, **mine)).status == 401


@pytest.mark.parametrize("query", ["", "?r=2"])
async def test_every_read_counts_against_the_tenants_quota(query):
    book, headers = ClusterRegistry(), bearer()
    async with serving(book=book) as served:
        path = await create(served, **headers) + query
        usage = served.service.quotas.usage["_default"]
        before = usage.request_count, usage.byte_count
        bodies = [(await served.call("GET", path, **headers)).body for _ in range(5)]
        after = usage.request_count, usage.byte_count
        assert after == (before[0] + 5, before[1] + len(b"".join(bodies)))

        now_s = served.clock.monotonic_s()
        served.clock.monotonic_s = lambda: now_s
        book.set_quota("", Quota(requests_per_s=4), NOW_MS // 1000)
        statuses = [(await served.call("GET", path, **headers)).status for _ in range(6)]
        assert statuses == [200] * 4 + [429] * 2


async def test_concurrent_creates_are_batched_only_within_one_tenant():
    """Each client still gets its own document, session and error."""
    async with serving(book=ClusterRegistry()) as served:
        documents, sizes, store_create = served.service.documents, [], served.store.create
        documents._store.batch = WriteBatcher(
            asyncio.get_running_loop(), Mock(monotonic_s=float), lambda *_: "replicas"
        ).add
        served.store.create = lambda records, *more: (
            sizes.append(len(records)) or store_create(records, *more)
        )
        other = documents.for_tenant("other")
        other._store.batch = documents._store.batch
        clients = [(documents, "a"), (other, "b"), (documents, "x" * 3000), (documents, b"\xff")]
        sessions, options = [Session() for _ in clients], documents.default_quorums.write
        deadline_s = 5.0
        results = await asyncio.gather(
            *(
                await_callback_result(
                    partial(tenant.create, NewDocument(text), options, deadline_s, session, dict)
                )
                for (tenant, text), session in zip(clients, sessions, strict=True)
            ),
            return_exceptions=True,
        )
    assert sizes == [2, 1]
    assert (results.pop(2).code, sessions.pop(2).encoded_entries) == ("content-too-large", b"")
    assert [created.stored_document.content for created in results] == [b"a", b"b", b"\xff"]
    for created, session in zip(results, sessions, strict=True):
        assert [other for other in results if session.get_document_entry(other.document_id)] == [
            created
        ]
