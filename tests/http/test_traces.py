"""Which requests are traced and logged, what is recorded, and what their clients see of it."""

import asyncio
import json
from base64 import b64decode
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from docservice.http.traces import BUSY_REQUESTS_PER_S, QUIET_TRACES_PER_S, QuietSampler
from docservice.http.wire.bodies import CreatedDocument
from docservice.http.wire.routes import DOCUMENTS_ROUTE
from kvnode.errors import WriteTimeout
from kvnode.runtime.log import LogRateLimiter
from kvnode.state.registry import ClusterRegistry
from kvnode.topology.ids import format_document_id, parse_document_id
from kvnode.topology.settings import LogSettings, TraceSettings
from tests.support.http import bearer, serving

TRACE, CALLER = "4bf92f3577b34da6a3ce929d0e0e4736", "00f067aa0ba902b7"
SAMPLED, UNSAMPLED = f"00-{TRACE}-{CALLER}-01", f"00-{TRACE}-{CALLER}-00"
BODY = b'{"content":"secret words"}'


def traces(served):
    return served.traces.traces()


def said(span):
    return dict(span.attributes)


async def test_traces_of_create_read_and_delete_are_found_by_document_id(served):
    """Each has a request span, and a store span with the level and the acknowledgements."""
    created = await served.call("POST", "/documents?w=2", BODY, traceparent=SAMPLED)
    document_id = created.json(dict)["id"]
    for method in ("GET", "DELETE"):
        answer = await served.call(method, f"/documents/{document_id}", traceparent=SAMPLED)
    (spans,) = served.traces.traces_of_document(document_id)
    assert [span.name for span in spans] == [
        "coordinator.create", "POST /documents",
        "coordinator.read", "GET /documents/{id}",
        "coordinator.delete", "DELETE /documents/{id}",
    ]  # fmt: skip
    assert {span.trace_id.hex() for span in spans} == {TRACE}
    store, request = spans[:2]
    assert (request.parent_id.hex(), store.parent_id) == (CALLER, request.span_id)
    assert said(request)["request_id"] == created.headers["x-request-id"]
    assert said(request)["http.response.status_code"] == 201
    assert (said(store)["write_quorum"], said(store)["acked"], said(store)["copies"]) == (2, 2, 3)
    assert all(span.document_id == document_id for span in spans)
    assert created.headers["traceparent"] == f"00-{TRACE}-{request.span_id.hex()}-01"
    assert answer.headers["traceparent"].startswith(f"00-{TRACE}-")


@pytest.mark.parametrize("ratio", [0, 1])
async def test_traceparent_sampled_flag_overrides_the_sample_ratio(ratio):
    """An invalid traceparent has no effect."""
    async with serving(trace=TraceSettings(sample_ratio=ratio)) as served:
        for traceparent, traced in (
            (SAMPLED, True),
            (UNSAMPLED, False),
            (f"cc-{TRACE}-{CALLER}-00-of-the-future", False),
            ("nonsense", bool(ratio)),
        ):
            before = len(traces(served))
            answer = await served.call("POST", "/documents", BODY, traceparent=traceparent)
            assert ("traceparent" in answer.headers, len(traces(served)) - before) == (
                traced,
                int(traced),
            )
        await served.call("POST", "/documents", BODY)
        assert len(traces(served)) == (3 if ratio else 1)


async def test_quiet_server_traces_a_documents_life_and_keeps_nothing_that_an_erasure_removes():
    async with serving(trace=TraceSettings()) as served:
        assert "traceparent" not in (await served.call("GET", "/docs")).headers
        body = b'{"content":"private words","subjects":["private:42"]}'
        created = await served.call("POST", "/documents", body, Idempotency_Key="private-key")
        found = (await served.call("GET", "/documents?key=private-key")).json(dict)
        await served.call("DELETE", "/documents?key=private-key&erase=true")
    life = served.traces.traces_of_document(created.json(dict)["id"])
    assert [spans[-1].name.split()[0] for spans in life] == ["DELETE", "GET", "POST"]
    assert "private" not in repr(life)
    assert found["checksum"] not in repr(life)


@pytest.mark.parametrize(
    ("ratio", "export", "most"),
    [(0.001, None, QUIET_TRACES_PER_S), (0, None, 0), (0.001, print, 0)],
)
@given(st.lists(st.integers(0, 3 * BUSY_REQUESTS_PER_S)))
def test_only_a_quiet_second_is_followed_by_extra_traces(ratio, export, most, requests_per_s):
    now_s, previous = 0, 0
    clock = SimpleNamespace(monotonic_s=lambda: now_s)
    sampler = QuietSampler(SimpleNamespace(clock=clock, sample_ratio=ratio, export=export))
    for count in requests_per_s:
        traced = 0
        for _ in range(count):
            traced += sampler.requests_until_busy and sampler.should_sample(DOCUMENTS_ROUTE)
            sampler.tick()
        assert traced == (min(count, most) if previous < BUSY_REQUESTS_PER_S else 0)
        now_s, previous = now_s + 1, count
        sampler.tick()


async def test_duplicate_traceparent_header_is_ignored(served):
    """There is no way to tell which of the two is right."""
    answer = await served.ask(
        b"GET /docs HTTP/1.1\r\nHost: x\r\ntraceparent: %b\r\ntraceparent: %b\r\n\r\n"
        % (SAMPLED.encode(), SAMPLED.encode())
    )
    assert (answer.status, "traceparent" in answer.headers) == (200, False)


async def test_new_trace_id_appears_in_error_response_and_log():
    """So the response, the log and the trace can be correlated, whichever a client reports."""
    async with serving(trace=TraceSettings(sample_ratio=1)) as served:
        await served.call("POST", "/documents", BODY)
        refused = await served.call("GET", "/documents/x")
        (problem,), (created,) = traces(served)[0], traces(served)[1][1:]
        assert refused.problem.trace_id == problem.trace_id.hex()
        (line,) = [line for line in served.logged if line["event"] == "document.created"]
        assert line["trace_id"] == created.trace_id.hex()
        assert (said(problem)["code"], problem.error) == ("invalid-id", "")


async def test_failed_unsampled_request_records_a_span(served):
    """The span has the trace id of the error response, although the request was not sampled."""
    served.store.failure = WriteTimeout("1 of 2", acked=1, required=2)
    for headers in ({}, {"traceparent": UNSAMPLED}):
        failed = await served.call("POST", "/documents", BODY, **headers)
        ((span,), *_) = traces(served)
        assert failed.problem.trace_id == span.trace_id.hex()
        assert (span.name, span.error) == ("POST /documents", "write-timeout")
        assert said(span)["http.response.status_code"] == failed.status == 504
        assert span.parent_id.hex() == (CALLER if headers else "")
    assert len(traces(served)) == 2


async def test_slow_unsampled_request_records_a_span():
    async with serving(trace=TraceSettings(sample_ratio=0, slow_ms=1)) as served:
        gate = served.store.gate = asyncio.Event()
        call = asyncio.create_task(served.call("POST", "/documents", BODY))
        while not served.store.arrived:  # noqa: ASYNC110 (it tells nobody)
            await asyncio.sleep(0.001)
        asyncio.get_running_loop().call_later(0.002, gate.set)
        created = await call
        ((span,),) = traces(served)
        assert span.duration_us >= 1000
        assert (span.document_id, span.error) == (created.json(dict)["id"], "")
        assert said(span)["sampled"] is False


async def test_failed_sampled_request_records_no_duplicate_spans(served):
    served.store.failure = WriteTimeout("1 of 2", acked=1, required=2)
    await served.call("POST", "/documents", BODY, traceparent=SAMPLED)
    ((store, request),) = traces(served)
    assert store.error == request.error == "write-timeout"
    assert (said(store)["acked"], said(store)["outcome"]) == (1, "unknown")


async def test_tracing_is_rate_limited():
    """Neither clients' requests for traces nor an outage may overload a node."""
    async with serving(trace=TraceSettings(per_s_max=2)) as served:
        served.store.failure = WriteTimeout("1 of 2", acked=1, required=2)
        for _ in range(10):
            await served.call("POST", "/documents", BODY, traceparent=SAMPLED)
            await served.call("POST", "/documents", BODY)
        assert 2 <= sum(len(spans) // 2 for spans in traces(served)) <= 6
        assert len([spans for spans in traces(served) if len(spans) == 1]) <= 6


async def test_bulk_operations_are_child_spans_of_the_request(served):
    operations = (
        b'{"operations":[{"op":"create","content":"a"},{"op":"create","content":"b"},'
        b'{"op":"get","id":"01932c07-4f52-7cb8-8b3f-000000000000"}]}'
    )
    answer = await served.call("POST", "/documents/_bulk", operations, traceparent=SAMPLED)
    (spans,) = traces(served)
    *parts, request = spans
    assert (request.name, len(parts)) == ("POST /documents/_bulk", 3)
    assert all(part.parent_id == request.span_id for part in parts)
    created = [result["id"] for result in answer.json(dict)["results"][:2]]
    assert {part.document_id for part in parts} >= set(created)


async def test_span_ends_with_an_error_if_the_client_disconnects_mid_body(served):
    """A trace without its root span would be useless."""
    async with await served.connect() as wire:
        wire.send(
            b"POST /documents HTTP/1.1\r\nHost: x\r\nContent-Type: application/json\r\n"
            b"Content-Length: 100\r\ntraceparent: %b\r\n\r\n{" % SAMPLED.encode()
        )
        await wire.drain()
        await asyncio.sleep(0.01)
        wire.half_close()
        await wire.ends()
    ((span,),) = traces(served)
    assert span.error == "client-gone"


def lines(served, event):
    return [line for line in served.logged if line["event"] == event]


async def test_create_and_delete_are_logged_with_document_and_request_ids(served):
    """So what a client reports can be found in the log, and the other way round."""
    served.store.more, served.store.hints = 1, 1
    body = b'{"content":"caf\\u00e9","ttl_seconds":60}'
    created = await served.call(
        "POST", "/documents", body, traceparent=SAMPLED, Idempotency_Key="secret-key"
    )
    document_id = created.json(dict)["id"]
    deleted = await served.call("DELETE", f"/documents/{document_id}")
    (create,), (delete,) = lines(served, "document.created"), lines(served, "document.deleted")
    assert create["document"] == delete["document"] == document_id
    assert create["request_id"] == created.headers["x-request-id"]
    assert delete["request_id"] == deleted.headers["x-request-id"]
    assert (create["trace_id"], "trace_id" in delete) == (TRACE, False)
    assert (create["size_bytes"], create["acks"], create["hints"]) == (5, 3, 1)
    assert create["expires_at_ms"] == served.clock.wall_ms() + 60_000


async def test_client_data_never_appears_in_logs_or_traces(served):
    """This covers contents, keys, sessions, and any text that a client sends in place of an id."""
    for method, path, body in (
        ("POST", "/documents", BODY),
        ("POST", "/documents", b'{"text":"secret"}'),
        ("POST", "/documents/_bulk", b'{"operations":[{"op":"get","id":"secret"}]}'),
        ("GET", "/documents/secret?secret=1", b""),
    ):
        for name in ("Idempotency-Key", "Stele-Session", "If-Match"):
            headers = {"traceparent": SAMPLED, name: "secret"}
            await served.call(method, path, body, **headers)
    assert lines(served, "document.created")
    assert len(traces(served)) == 1
    assert "secret" not in repr((served.logged, traces(served)))


async def test_replayed_and_rejected_creates_log_no_event(served):
    """A replayed create was logged the first time, and a rejected create never happened."""
    for _ in range(2):
        await served.call("POST", "/documents", b'{"content":"one"}', Idempotency_Key="k")
        served.clock.now_ms += 1
    await served.call("POST", "/documents", b'{"content":"two"}', Idempotency_Key="k")
    await served.call("POST", "/documents", b'{"content":7}')
    assert len(lines(served, "document.created")) == 1


async def test_document_events_are_rate_limited(served):
    """A bulk load must not fill the disk with log lines, or bury membership events."""
    operations = [{"op": "create", "content": f"text {number}"} for number in range(500)]
    bulk = await served.call(
        "POST", "/documents/_bulk", json.dumps({"operations": operations}).encode()
    )
    results = bulk.json(dict)["results"]
    operations = [{"op": "delete", "id": result["id"]} for result in results]
    await served.call("POST", "/documents/_bulk", json.dumps({"operations": operations}).encode())
    assert 1 <= len(lines(served, "document.created")) <= 3 * LogSettings().documents_per_s
    assert 1 <= len(lines(served, "document.deleted")) <= 3 * LogSettings().documents_per_s


@given(st.lists(st.floats(0, 3), max_size=60), st.integers(1, 5))
def test_suppressed_events_are_counted_in_the_next_logged_event(gaps, per_s):
    """The counts add up, and no second has more lines than the limit."""
    sampler, now_s = LogRateLimiter(per_s), 0.0
    let_through = []
    counted, waiting = 0, 0
    for gap_s in gaps:
        now_s += gap_s
        left_out = sampler.try_admit_event(now_s)
        if left_out is None:
            waiting += 1
        else:
            assert left_out == waiting
            counted, waiting = counted + left_out + 1, 0
            let_through.append(now_s)
    assert counted + waiting == len(gaps)
    # A window starts with a log line, so any second overlaps at most two windows.
    for first_s in let_through:
        assert sum(first_s <= one < first_s + 1.0 for one in let_through) <= 2 * per_s


SHOP = {"traceparent": SAMPLED, **bearer(tenant="shop")}


async def whole_life(served, **headers):
    """Return a document's id, and the responses to every kind of request, including errors."""
    created = await served.call(
        "POST", "/documents", BODY, Prefer="return=representation", **headers
    )
    document_id = created.json(CreatedDocument).id
    path, answers = f"/documents/{document_id}", [created]
    bulk = b'{"operations":[%b]}' % b",".join(
        b'{"op":"%b","id":"%b"}' % (operation, document_id.encode())
        for operation in (b"get", b"delete", b"get")
    )
    answers += [
        await served.call("GET", path, **headers),
        await served.call("GET", f"{path}?r=all", **headers),
        await served.call("GET", path, If_None_Match=created.headers["etag"], **headers),
        await served.call("DELETE", path, If_Match='"other"', **headers),
        await served.call("POST", "/documents/_bulk", bulk, **headers),
        await served.call("DELETE", path, **headers),
        await served.call("GET", path, **headers),
    ]
    served.store.failure = WriteTimeout("1 of 2 replicas answered", acked=1, required=2)
    answers.append(await served.call("DELETE", path, **headers))
    served.store.failure = None
    return document_id, answers


async def test_internal_storage_id_never_appears_in_responses_logs_or_traces():
    """Anyone with both ids of one document could derive the ids of other tenants' documents."""
    async with serving(book=ClusterRegistry()) as served:
        document_id, answers = await whole_life(
            served, traceparent=SAMPLED, **bearer(tenant="shop")
        )
        (stored,) = served.store.records
        spans = served.traces.traces_of_document(document_id)
    assert [one.status for one in answers] == [201, 200, 200, 304, 412, 200, 204, 410, 504]
    assert stored != parse_document_id(document_id)
    seen = (
        b"".join(one.raw + b64decode(one.headers.get("stele-session", "")) for one in answers)
        + repr((served.logged, spans)).encode()
    )
    assert document_id.encode() in seen
    for form in (stored, stored.hex().encode(), format_document_id(stored).encode()):
        assert form not in seen


async def test_logs_and_spans_include_the_tenant():
    """So an operator knows which tenant an id belongs to."""
    async with serving(book=ClusterRegistry()) as served:
        document_id, _ = await whole_life(served, **SHOP)
        (spans,) = served.traces.traces_of_document(document_id)
    events = [line for line in served.logged if line["event"].startswith("document.")]
    assert {(line["document"], line["tenant"]) for line in events} == {(document_id, "shop")}
    attributes = [dict(span.attributes) for span in spans if span.name.startswith("coordinator.")]
    assert {(one["document"], one["tenant"]) for one in attributes} == {(document_id, "shop")}


async def test_logs_and_spans_omit_the_default_tenant(served):
    """Its log lines and spans are the same as before tenants were introduced."""
    document_id, _ = await whole_life(served, **SHOP)
    assert list(served.store.records) == [parse_document_id(document_id)]
    assert "tenant" not in repr((served.logged, served.traces.traces_of_document(document_id)))
