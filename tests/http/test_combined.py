"""The operations of a combined request keep the sessions and the metrics of separate requests."""

import pytest

from tests.http.bulk import bulk, results_of

COMBINED = {"Stele_Combined": "true", "Stele_Generation": "unknown"}


def create(key, **fields):
    return {"op": "create", "content": key, "idempotency_key": key, **fields}


async def test_each_operation_has_its_own_session(served):
    ann, bob = results_of(await bulk(served, create("ann", session=""), create("bob", session="")))
    assert (ann.session != bob.session, len(ann.session)) == (True, len(bob.session))
    served.store.delay_all_writes()
    reads = [
        {"op": "get", "key": "ann", "session": token}
        for token in (ann.session, bob.session, "", "damaged")
    ]
    codes = [result.problem.code for result in results_of(await bulk(served, *reads))]
    assert codes == ["session-unreachable", "not-found", "not-found", "invalid-session"]


async def test_own_session_stays_out_of_the_token_of_the_request(served):
    response = await bulk(served, create("ann", session=""))
    assert response.headers["stele-session"] == (await bulk(served)).headers["stele-session"]


async def test_metrics_count_each_call(served):
    (made,) = results_of(await bulk(served, create("ann"), **COMBINED))
    reads = {"op": "get", "id": made.id}, {"op": "get", "key": "bob"}
    await bulk(served, *reads, {"op": "delete", "id": made.id}, **COMBINED)
    assert sorted(served.metrics.observed) == [
        ("DELETE", "/documents/{id}", 204),
        ("GET", "/documents", 404),
        ("GET", "/documents/{id}", 200),
        ("POST", "/documents", 201),
    ]


@pytest.mark.parametrize(
    "operation", [{"op": "create", "content": "text"}, {"op": "delete", "key": "ann"}]
)
async def test_operation_that_is_unsafe_to_repeat_is_rejected(served, operation):
    results = results_of(await bulk(served, operation, create("bob"), Stele_Combined="true"))
    assert [result.status for result in results] == [422, 201]


async def test_header_must_be_true_and_on_a_bulk_request(served):
    assert (await bulk(served, Stele_Combined="false")).problem.code == "invalid-header"
    single = await served.call("POST", "/documents", b'{"content":"a"}', Stele_Combined="true")
    assert single.problem.code == "invalid-header"
