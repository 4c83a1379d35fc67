"""Bulk requests: operations are independent, and their results are in order."""

import asyncio
from functools import partial

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from docservice.http.handlers.bulk import CONCURRENT_OPERATIONS_MAX
from docservice.http.wire.bodies import Document
from docservice.http.wire.problems import Problem
from kvnode.errors import WriteTimeout
from kvnode.store import WriteOptions
from kvnode.topology.settings import HttpSettings
from tests.http.bulk import bulk, results_of
from tests.support.http import NOW_MS, serving

UNKNOWN = "01890a5d-ac96-774b-bcce-b302099a8057"


def create(content, **more):
    return {"op": "create", "content": content, **more}


def about(operation, document_id):
    return {"op": operation, "id": document_id}


get, delete = partial(about, "get"), partial(about, "delete")


async def test_bulk_results_match_those_of_single_requests(served):
    made = results_of(await bulk(served, create("a"), create("b", ttl_seconds=60)))
    first, second = made
    read, gone, absent = results_of(
        await bulk(served, get(first.id), delete(second.id), get(UNKNOWN))
    )
    (deleted,) = results_of(await bulk(served, get(second.id)))
    assert [result.status for result in (*made, read, gone)] == [201, 201, 200, 204]
    assert first.created_at == "2026-01-01T00:00:00.000Z"
    assert (first.delete_at, second.delete_at) == (None, "2026-01-01T00:01:00.000Z")
    assert (read.document.id, read.document.content) == (first.id, "a")
    assert read.document.checksum == first.checksum
    assert absent.problem.code == "not-found"
    assert deleted.problem.code == "deleted"


@settings(
    max_examples=50,
    suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow],
)
@given(kinds=st.lists(st.sampled_from("cgdx"), max_size=3 * CONCURRENT_OPERATIONS_MAX))
async def test_results_are_in_the_order_of_the_operations(served, kinds):
    operations = {"c": create("x"), "g": get(UNKNOWN), "d": delete(UNKNOWN), "x": {"op": "x"}}
    statuses = {"c": [201], "g": [404, 410], "d": [204], "x": [422]}
    results = results_of(await bulk(served, *[operations[kind] for kind in kinds]))
    assert len(results) == len(kinds)
    for kind, result in zip(kinds, results, strict=True):
        assert result.status in statuses[kind]


async def test_bulk_create_is_idempotent_for_a_repeated_key_and_rejects_different_content(served):
    operations = [create(text, idempotency_key=f"key {text}") for text in "abc"]
    again = [create("a", idempotency_key="key a"), create("other", idempotency_key="key b")]
    twice = [create(text, idempotency_key="key d") for text in "dde"]
    new = results_of(await bulk(served, *operations, create("plain")))
    served.clock.now_ms = NOW_MS + 1000
    retried, reused = results_of(await bulk(served, *again))
    first, second, third = results_of(await bulk(served, *twice))
    assert [one.status for one in new] == [201] * 4
    assert len({one.id for one in new}) == 4
    assert (retried.id, retried.replayed) == (new[0].id, True)
    assert (first.status, first.id) == (second.status, second.id) == (201, first.id)
    for refused in (reused, third):
        assert refused.problem.code == "key-reused"


async def test_failed_operation_does_not_affect_the_others(served):
    odd = [create("x" * 2049), create("a", MARKER=1), get("MARKER"), delete("%00MARKER")]
    results = results_of(await bulk(served, create("a"), *odd, create("b")))
    assert [result.status for result in results] == [201, 413, 422, 400, 400, 201]
    codes = [result.problem.code for result in results[1:-1]]
    assert codes == ["content-too-large", "invalid-document", "invalid-id", "invalid-id"]
    assert len(served.store.records) == 2


async def test_error_of_a_bulk_operation_describes_the_problem_without_leaking_content(served):
    secret = {"op": "create", "content": "SECRET", "idempotency_key": "SECRET\n", "x": "SECRET"}
    response = await bulk(served, {"op": "MARKER"}, {"op": "get", "id": "MARKER"}, secret)
    assert response.raw.count(b"MARKER") == 2
    assert b"SECRET" not in response.raw


async def test_store_error_is_reported_for_each_operation(served):
    """Knowing which outcome is unknown matters as much as for a single request."""
    served.store.failure = WriteTimeout("1 of 2 in time", acked=1, required=2)
    trace = "4bf92f3577b34da6a3ce929d0e0e4736"
    response = await bulk(
        served, create("a"), delete(UNKNOWN), traceparent=f"00-{trace}-00f067aa0ba902b7-01"
    )
    problems = [result.problem for result in results_of(response)]
    for problem in problems:
        assert (problem.code, problem.outcome, problem.acks) == ("write-timeout", "unknown", 1)
        assert problem.trace_id == trace
    assert len({problem.instance for problem in problems if isinstance(problem, Problem)}) == 2


async def test_operations_share_one_deadline_and_consistency_level(served):
    before_s = asyncio.get_running_loop().time()
    await bulk(served, *[create("x")] * 3, query="?w=2&sloppy=false", Stele_Timeout_Ms="700")
    after_s = asyncio.get_running_loop().time()
    deadlines = {deadline_s for _, _, deadline_s in served.store.writes}
    assert len(deadlines) == 1
    assert before_s <= deadlines.pop() - 0.7 <= after_s
    assert served.store.asked == WriteOptions(2, sloppy=False)


@pytest.mark.slow
async def test_maximum_size_bulk_request_succeeds(served):
    contents = [f"{number:04d}" + "\1" * 300 + "x" * 1744 for number in range(1000)]
    made = results_of(await bulk(served, *map(create, contents)))
    read = results_of(await bulk(served, *[get(result.id) for result in made]))
    assert [
        result.document.content for result in read if isinstance(result.document, Document)
    ] == contents


async def test_oversized_bulk_request_is_rejected_before_reading(served):
    head = b"POST /documents/_bulk HTTP/1.1\r\nHost: a\r\nContent-Type: application/json\r\n"
    too_long = await served.ask(head + b"Content-Length: 4194305\r\n\r\n")
    assert (too_long.status, too_long.problem.code) == (413, "body-too-large")


async def test_rejects_idempotency_key_header_on_bulk_request(served):
    """The header would be misleading, because a repeated bulk request would create duplicates."""
    response = await bulk(served, create("x"), Idempotency_Key="k")
    assert response.problem.code == "invalid-header"
    assert served.store.writes == []


async def test_bulk_request_counts_once_towards_the_concurrent_request_limit():
    """Its operations have their own limit, and don't count towards the request limit."""
    async with serving(http=HttpSettings(requests_max=1)) as served:
        assert len(results_of(await bulk(served, *[create("x")] * 50))) == 50
