"""The document API: create, read and delete, and consistency levels."""

import asyncio
import hashlib
import json
import re

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from docservice.http.wire.bodies import Document
from kvnode.errors import (
    CorruptRecord,
    DiskLow,
    IdempotencyKeyDeleted,
    IdempotencyKeyReused,
    Overloaded,
    ReadTimeout,
    Unavailable,
    WriteTimeout,
)
from kvnode.model.record import DEFAULT_CONTENT_BYTES_MAX
from kvnode.store import ReadOptions, WriteOptions
from kvnode.topology.ids import id_from_idempotency_key, parse_document_id
from kvnode.topology.settings import HttpSettings, ReplicationSettings
from tests.support.http import CLUSTER_ID, NOW_MS, RETENTION_S, one_loop, request, serving

UNKNOWN = "/documents/01890a5d-ac96-774b-bcce-b302099a8057"
ETAG = f'"{hashlib.sha256(b"hello").hexdigest()}"'

#: Astral, combining, control, private and unassigned characters are all valid. Only surrogates are
#: not.
contents = st.text(st.characters(exclude_categories=["Cs"]), max_size=600).filter(
    lambda text: len(text.encode()) <= DEFAULT_CONTENT_BYTES_MAX
)


def body(content, **more):
    return json.dumps({"content": content, **more}).encode()


@pytest.mark.slow
@settings(
    max_examples=150,
    suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow],
)
@given(content=contents, ascii_only=st.booleans())
async def test_content_comes_back_byte_for_byte(served, content, ascii_only):
    """Escaped or not on the way in, nothing normalises, trims or replaces a character."""
    sent = json.dumps({"content": content}, ensure_ascii=ascii_only).encode()
    created = await served.call("POST", "/documents", sent)
    read = await served.call("GET", created.headers["location"])
    assert read.json(Document).content == content
    assert read.json(Document).checksum == hashlib.sha256(content.encode()).hexdigest()


async def test_create_and_read_responses_have_expected_fields_and_headers(served):
    """A create returns all fields but the content. Caches may store a read, but must revalidate."""
    served.clock.now_ms = NOW_MS + 12_345
    created = await served.call("POST", "/documents", body("hello", ttl_seconds=60))
    read = await served.call("GET", created.headers["location"])
    fields = {
        "id": created.headers["location"].removeprefix("/documents/"),
        "status": "ACTIVE",
        "created_at": "2026-01-01T00:00:12.345Z",
        "delete_at": "2026-01-01T00:01:12.345Z",
        "checksum": hashlib.sha256(b"hello").hexdigest(),
    }
    assert (created.status, created.json(dict)) == (201, fields)
    assert (read.status, read.json(dict)) == (200, fields | {"content": "hello"})
    assert read.headers["cache-control"] == "no-store"
    for answer, acked in ((created, 2), (read, 1)):
        assert answer.headers["etag"] == ETAG
        assert answer.headers["stele-acks"] == f"{acked}/1; n=3; hints=0"
    assert parse_document_id(fields["id"]) in served.store.records


async def test_head_returns_the_headers_of_get_without_a_body(served):
    """This includes Content-Length, so that a client can learn the size."""
    created = await served.call("POST", "/documents", body("hello"))
    async with await served.connect() as wire:
        wire.send(f"HEAD {created.headers['location']} HTTP/1.1\r\nHost: a\r\n\r\n".encode())
        head = await wire.receive(head=True)
        get = await wire.ask(
            f"GET {created.headers['location']} HTTP/1.1\r\nHost: a\r\n\r\n".encode()
        )
    varying = {"x-request-id": "", "date": ""}
    assert head.headers | varying == get.headers | varying


async def test_deleted_document_is_unreadable_and_leaves_a_tombstone(served):
    """The content stays in the store until delete_at, but no call shows it."""
    target = (await served.call("POST", "/documents", body("hello"))).headers["location"]
    served.clock.now_ms = NOW_MS + 5
    deleted = await served.call("DELETE", target)
    problem = (await served.call("GET", target)).problem
    assert (deleted.status, deleted.body) == (204, b"")
    assert "content-length" not in deleted.headers
    assert deleted.headers["stele-acks"] == "2/2; n=3; hints=0"
    assert (problem.code, problem.acks, problem.required) == ("deleted", 1, 1)
    (record,) = served.store.records.values()
    assert record.tombstone.purge_at_ms == NOW_MS + 5 + int(RETENTION_S * 1000)


async def test_reading_an_unknown_document_returns_404_and_writes_nothing(served):
    problem = (await served.call("GET", UNKNOWN)).problem
    assert (problem.code, problem.acks, problem.required) == ("not-found", 1, 1)
    assert (problem.retryable, problem.outcome) == (False, "not_applied")
    assert served.store.writes == []


async def test_repeated_idempotency_key_replays_the_first_response(served):
    """The replay has the same 201 and body at any later time, and a header marks it as a replay."""
    first = await served.call("POST", "/documents", body("once"), Idempotency_Key="order-1")
    served.clock.now_ms = NOW_MS + 60_000
    again = await served.call("POST", "/documents", body("once"), Idempotency_Key='"order-1"')
    told = [(one.status, one.body, one.headers["location"]) for one in (first, again)]
    assert told[0] == told[1]
    assert "idempotency-replayed" not in first.headers
    assert again.headers["idempotency-replayed"] == "true"
    assert list(served.store.records) == [id_from_idempotency_key(CLUSTER_ID, "", "order-1")]


async def test_every_response_has_a_unique_request_id(served):
    """This holds even if the client sends an id, because two clients may send the same one."""
    targets = (UNKNOWN, UNKNOWN, "/docs")
    answers = [await served.call("GET", target, X_Request_Id="mine") for target in targets]
    ids = [answer.headers["x-request-id"] for answer in answers]
    assert len(set(ids)) == 3
    assert all(re.fullmatch("[0-9a-f]{12}-[0-9a-f]+", text) for text in ids)


async def test_requests_are_counted_by_route_and_never_by_id(served):
    """A label with a document's id in it would make a time series of every document."""
    created = await served.call("POST", "/documents", body("hello"))
    await served.call("GET", created.headers["location"])
    await served.call("DELETE", created.headers["location"])
    await served.call("GET", "/documents/no-id")
    await served.call("PUT", "/nowhere")
    await served.call("PROPFIND", "/problems/deleted")
    await served.ask(b"nonsense\r\n\r\n")
    assert served.metrics.observed == [
        ("POST", "/documents", 201),
        ("GET", "/documents/{id}", 200),
        ("DELETE", "/documents/{id}", 204),
        ("GET", "/documents/{id}", 400),
        ("PUT", "unmatched", 404),
        ("_OTHER", "/problems/{code}", 405),
        ("_OTHER", "unmatched", 400),
    ]


BODY = b'{"content":"x"}'


#: What each query requests: the read quorum, the write quorum, and whether fallback nodes count.
QUERIES = {
    "": (1, 1, True),
    "?": (1, 1, True),
    "?consistency=one": (1, 1, True),
    "?consistency=two": (2, 2, True),
    "?consistency=quorum": (3, 3, True),
    "?consistency=all&sloppy=true": (5, 5, True),
    "?consistency=local_quorum": (3, 3, True),
    "?consistency=each_quorum": (3, 3, False),
    "?r=2": (2, 1, True),
    "?r=quorum&w=all": (3, 5, True),
    "?w=one&r=5&sloppy=false": (5, 1, False),
}


@one_loop
async def test_consistency_parameters_are_passed_to_the_store():
    """Level names resolve against the cluster's replication factor. Other options get defaults."""
    majority = WriteOptions(3, sloppy=False, level="quorum", is_safe=True)
    async with serving(replication=ReplicationSettings(copies=5)) as served:
        for query, (read, write, sloppy) in QUERIES.items():
            each_region = "each_quorum" in query
            levels = {} if "r=5" in query else {3: "quorum", 5: "all"}
            is_safe = not ("consistency=" in query or "w=" in query)
            written = WriteOptions(
                write, sloppy, each_region, level=levels.get(write, ""), is_safe=is_safe
            )
            await served.call("POST", "/documents" + query, BODY)
            assert served.store.asked == written
            await served.call("GET", UNKNOWN + query)
            assert served.store.asked == ReadOptions(
                read, sloppy, each_region, level=levels.get(read, ""), is_safe="=" not in query
            )
            await served.call("DELETE", UNKNOWN + query)
            assert served.store.asked == (majority if is_safe else written)


@one_loop
@pytest.mark.parametrize("level", ["safe", "one"])
async def test_only_a_safe_create_whose_key_may_have_a_rival_needs_a_majority(level):
    unique = {"Prefer": "return=minimal, unique-key"}
    bulk = b'{"operations": [{"op": "create", "content": "x", "idempotency_key": "bulk"}]}'
    async with serving(replication=ReplicationSettings(default_level=level)) as served:
        for target, body, headers, is_elected in (
            ("/documents", BODY, {}, False),
            ("/documents", BODY, {"Idempotency_Key": "a"}, True),
            ("/documents", BODY, {"Idempotency_Key": "b"} | unique, False),
            ("/documents?w=1", BODY, {"Idempotency_Key": "c"}, False),
            ("/documents/_bulk", bulk, {}, True),
            ("/documents/_bulk", bulk, unique, False),
        ):
            await served.call("POST", target, body, **headers)
            asked, wanted = served.store.asked, is_elected and level == "safe"
            assert (asked.quorum, asked.sloppy) == (1 + wanted, not wanted), (target, headers)


@one_loop
async def test_safe_create_reports_that_it_has_a_single_copy(served):
    bulk = b'{"operations": [{"op": "create", "content": "x"}]}'
    for target, body in (("/documents", BODY), ("/documents/_bulk", bulk)):
        for query, more, is_single in (("", 0, False), ("", -1, True), ("?w=1", 0, False)):
            served.store.more = more
            response = await served.call("POST", target + query, body)
            assert ("stele-single-copy" in response.headers) == is_single, (target, query)


@one_loop
async def test_safe_delete_of_generation_0_needs_a_time_or_a_session(served):
    created = await served.call("PUT", "/objects/lock", b"ann")
    target, first = "/documents?key=lock", {"Stele_Generation": "0"}
    rejected = await served.call("DELETE", target, **first)
    assert (rejected.status, b"creation time" in rejected.body) == (412, True)
    assert (await served.call("GET", target)).status == 200
    session = created.headers["stele-session"]
    assert (await served.call("DELETE", target, Stele_Session=session, **first)).status == 204
    assert (await served.call("GET", target)).status == 410


@one_loop
async def test_safe_delete_by_id_spares_a_document_that_its_session_has_not_seen(served):
    own = await served.call("PUT", "/objects/lock", b"ann", Stele_TTL="1")
    served.clock.now_ms += 60_000
    await served.call("PUT", "/objects/lock", b"bob")
    target, session = f"/documents/{own.json(dict)['id']}", own.headers["stele-session"]
    assert (await served.call("DELETE", target, Stele_Session=session)).status == 204
    assert (await served.call("GET", "/objects/lock")).body == b"bob"
    assert (await served.call("DELETE", target)).status == 204
    assert (await served.call("GET", "/objects/lock")).status == 404


@one_loop
async def test_acks_header_reports_replica_and_hint_counts(served):
    """More replicas may have responded than required, and some may have stored only a hint."""
    served.store.more, served.store.hints = 1, 1
    created = await served.call("POST", "/documents?w=1", BODY)
    read = await served.call("GET", created.headers["location"])
    deleted = await served.call("DELETE", created.headers["location"] + "?w=1")
    for answer, hints in ((created, 1), (read, 0), (deleted, 1)):
        assert answer.headers["stele-acks"] == f"2/1; n=3; hints={hints}"


async def test_rejects_invalid_query_parameters(served):
    """A client whose w=all was misread must not believe that it got that level."""
    queries = [
        "r=0", "r=4", "w=0", "w=4", "w=99999999999999999999", "r=-1", "r=+1", "r=01", "r=all;",
        "r=ALL", "r=", "r", "=", "&", "r=1&", "r=1&r=1", "R=1", "r=%31", "consistency=most",
        "consistency=one&r=1", "consistency=one&w=all", "consistency=each_quorum&sloppy=true",
        "sloppy=1", "sloppy=True", "limit=MARKER", "r=1;w=1", "r=1?w=1", "%00",
    ]  # fmt: skip
    async with await served.connect() as wire:
        for query in queries:
            for method, target, body in (
                ("POST", "/documents", BODY),
                ("POST", "/documents/_bulk", b'{"operations":[{"op":"create","content":"x"}]}'),
                ("DELETE", UNKNOWN, None),
            ):
                response = await wire.ask(request(method, f"{target}?{query}", body))
                code = response.problem.code
                assert (response.status, code.partition("-")[0]) == (400, "invalid"), query
                said = "from 1 to 3" if code == "invalid-consistency" else "sloppy (true, false)"
                assert said in response.problem.detail
                assert b"MARKER" not in response.unquoted
    assert served.store.writes == []


async def test_timeout_header_sets_the_store_deadline():
    """The value is in milliseconds from now, and is capped. The cap is also the default."""
    async with serving(http=HttpSettings(request_timeout_ms=800)) as served:
        for sent, expected_ms in {
            "": 800,
            "1": 1,
            "0799": 799,
            "5000": 800,
            "9" * 1900: 800,
        }.items():
            headers = {"Stele_Timeout_Ms": sent} if sent else {}
            before_s = asyncio.get_running_loop().time()
            await served.call("POST", "/documents", BODY, **headers)
            await served.call("DELETE", UNKNOWN, None, **headers)
            after_s = asyncio.get_running_loop().time()
            for _, _, deadline_s in served.store.writes[-2:]:
                assert before_s <= deadline_s - expected_ms / 1000 <= after_s


async def test_rejects_invalid_timeout_header(served):
    """The timeout determines the outcome of a slow write, so an invalid one is not guessed at."""
    for sent in ("0", "-1", "+1", "1.5", "1e3", "MARKER", "", "0x10", "\xb2"):
        response = await served.call("DELETE", UNKNOWN, Stele_Timeout_Ms=sent)
        assert response.problem.code == "invalid-header"
        assert b"MARKER" not in response.unquoted
    assert served.store.writes == []


async def test_store_errors_keep_their_status_outcome_and_retryability(served):
    """The response takes all three from the store's error."""
    for error, status, acks in [
        (Unavailable("1 of 3 replicas can be reached", acked=1, required=2), 503, (1, 2)),
        (WriteTimeout("1 of 2 acknowledged in time", acked=1, required=2), 504, (1, 2)),
        (ReadTimeout("0 of 2 answered in time", acked=0, required=2), 504, (0, 2)),
        (Overloaded("the write queue is full"), 429, (None, None)),
        (DiskLow("12 MiB are free"), 507, (None, None)),
        (IdempotencyKeyReused("another body"), 422, (None, None)),
        (IdempotencyKeyDeleted("deleted"), 410, (None, None)),
        (CorruptRecord("checksum"), 503, (None, None)),
    ]:
        served.store.failure = error
        response = await served.call("POST", "/documents", BODY, Idempotency_Key="k")
        told = response.problem
        assert (response.status, told.code) == (status, error.code)
        assert told.detail.partition(". A create never reuses a key")[0] == str(error)
        assert (told.outcome, told.retryable) == (error.outcome, error.retryable)
        assert (told.acks, told.required) == acks
        assert "location" not in response.headers


async def test_internal_error_is_logged_and_hidden_from_the_client(served):
    """The log has the exception under the trace id of the answer; the client gets no internals."""
    served.store.failure = ZeroDivisionError("secret detail")
    response = await served.call("GET", UNKNOWN)
    assert response.status == 500
    assert (response.problem.code, response.problem.outcome) == ("internal", "unknown")
    assert b"secret" not in response.raw
    assert served.logged == [
        {
            "event": "request.failed",
            "log_level": "error",
            "trace_id": response.problem.trace_id,
            "exc_info": served.store.failure,
        }
    ]
    served.store.failure = None
    assert (await served.call("GET", UNKNOWN)).status == 404
