"""POST /subjects/erase and GET /subjects/erasures/{id}."""

import json
from unittest.mock import AsyncMock

import pytest

from docservice.http.wire.bodies import Erasure
from kvnode.errors import Overloaded, Unavailable, WriteTimeout
from kvnode.model.subjects import SubjectHasher
from kvnode.security.tokens import Scope
from kvnode.state.registry import ClusterRegistry
from kvnode.store import SubjectErasure
from kvnode.topology.settings import TraceSettings
from kvnode.views.nodes import Quota
from tests.http.subjects import MARK, create
from tests.support.erasure_orders import ANN, order_for
from tests.support.http import CLUSTER_ID, NOW_MS, SECRET, bearer, one_loop, serving

pytestmark = one_loop

BODY = json.dumps({"subject": MARK}).encode()
UNKNOWN = f"/subjects/erasures/{'0' * 32}"


async def erase(served, body=BODY, target="/subjects/erase", **headers):
    return await served.call("POST", target, body, **headers)


async def read_status(served, **headers):
    return (await served.call("GET", "/documents?key=k", **headers)).status


async def test_tenant_erases_and_polls_only_its_own_subjects():
    shop, other, default = (bearer(tenant=tenant) for tenant in ("shop", "other", ""))
    trace = TraceSettings(sample_ratio=1.0, per_s_max=100)
    async with serving(book=ClusterRegistry(), trace=trace) as served:
        for token in (shop, other):
            await create(served, [MARK], **token)
        declining = json.dumps({"subject": MARK, "record_missing": False}).encode()
        unknown, erased = await erase(served, declining, **default), await erase(served, **shop)
        assert (unknown.problem.code, erased.status) == ("not-found", 202)
        assert [await read_status(served, **token) for token in (shop, other)] == [410, 200]
        location = erased.headers["location"]
        polled = await served.call("GET", location, **shop)
        assert (polled.body, polled.headers["cache-control"]) == (erased.body, "no-store")
        for token in (other, default):
            assert (await served.call("GET", location, **token)).problem.code == "no-such-erasure"
    assert ("POST", "/subjects/erase", 202) in served.metrics.observed
    assert ("GET", "/subjects/erasures/{id}", 200) in served.metrics.observed
    shown = repr([unknown, erased, served.logged, vars(served.traces)])
    assert "POST /subjects/erase" in shown
    assert MARK not in shown
    assert SubjectHasher(SECRET, CLUSTER_ID, "shop").hash(MARK).hex() not in shown


async def test_both_requests_need_the_delete_scope_and_count_against_the_quota():
    book = ClusterRegistry()
    async with serving(book=book) as served:
        writer, deleter = bearer(Scope.CREATE, Scope.READ), bearer(Scope.DELETE)
        await create(served, [MARK], **writer)
        for token, code in (({}, "unauthorized"), (writer, "scope-missing")):
            assert (await erase(served, **token)).problem.code == code
            assert (await served.call("GET", UNKNOWN, **token)).problem.code == code
        assert await read_status(served, **writer) == 200
        now_s, usage = served.clock.monotonic_s(), served.service.quotas.usage["_default"]
        served.clock.monotonic_s, bytes_before = lambda: now_s, usage.byte_count
        book.set_quota("", Quota(requests_per_s=2), NOW_MS // 1000)
        erased = await erase(served, **deleter)
        assert usage.byte_count - bytes_before == len(BODY) + len(erased.body)
        assert (await served.call("GET", erased.headers["location"], **deleter)).status == 200
        assert (await erase(served, **deleter)).problem.code == "quota-exceeded"


@pytest.mark.parametrize(
    ("dropped", "confirmed", "unwiped", "unreadable", "complete"),
    [
        (5, 5, 0, False, False),
        (6, 5, 0, True, False),
        (6, 6, 1, True, False),
        (6, 6, 0, True, True),
    ],
)
async def test_response_reports_every_pending_node(
    dropped, confirmed, unwiped, unreadable, complete
):
    state = SubjectErasure(bytes(16), NOW_MS, 100, 6, dropped, confirmed, unwiped, order_for(ANN))
    eraser = AsyncMock()
    eraser.erase_subject.return_value = eraser.subject_erasure.return_value = state
    async with serving(eraser=eraser) as served:
        responses = await erase(served), await served.call("GET", UNKNOWN)
    receipt = responses[0].json(Erasure).receipt
    assert receipt
    assert {response.json(Erasure) for response in responses} == {
        Erasure(
            receipt=receipt,
            id="0" * 32,
            requested_at="2026-01-01T00:00:00.000Z",
            documents=100,
            unreadable=unreadable,
            complete=complete,
            nodes=6,
            nodes_pending_drop=6 - dropped,
            nodes_pending_rewrite=6 - confirmed,
            nodes_unwiped=unwiped,
        )
    }


@pytest.mark.parametrize("error", [WriteTimeout, Unavailable, Overloaded])
async def test_failed_erasure_reports_its_outcome(error):
    eraser = AsyncMock()
    eraser.erase_subject.side_effect = error("no response")
    async with serving(eraser=eraser) as served:
        problem = (await erase(served)).problem
    assert (problem.code, problem.outcome) == (error.code, error.outcome)


@pytest.mark.parametrize(
    ("code", "request_parts"),
    [
        *(
            ("invalid-document", {"body": json.dumps(body).encode()})
            for body in (
                *({}, MARK, [MARK], {"subjects": [MARK]}, {"subject": MARK, "tenant": "other"}),
                *({"subject": subject} for subject in ("", None, 42, [MARK], MARK * 52)),
                *({"subject": MARK, "record_missing": flag} for flag in (1, "true", [])),
            )
        ),
        *(
            ("malformed-json", {"body": body})
            for body in (b"", BODY[:-1], b'{"subject":"\\ud800"}', b'{"subject":"a",' + BODY[1:])
        ),
        ("malformed-json", {"body": b"{" + b'"record_missing":true,' * 2 + BODY[1:]}),
        ("body-too-large", {"body": BODY + b" " * 16_384}),
        ("invalid-query", {"target": f"/subjects/erase?dry_run={MARK}"}),
        ("unsupported-media-type", {"Content_Type": "text/plain"}),
        ("not-acceptable", {"Accept": "text/html"}),
        ("invalid-header", {"Stele_Timeout_Ms": "0"}),
        ("digest-mismatch", {"Content_MD5": "A" * 22 + "=="}),
    ],
)
async def test_invalid_request_erases_nothing(served, code, request_parts):
    await create(served, [MARK])
    response = await erase(served, **request_parts)
    assert (response.problem.code, await read_status(served)) == (code, 200)
    assert MARK.encode() not in response.raw


@pytest.mark.parametrize("erasure_id", ["", "0" * 31, "0" * 32, "z" * 32, "0" * 32 + "/x"])
async def test_unknown_erasure_is_not_mistaken_for_an_unknown_subject(served, erasure_id):
    response = await served.call("GET", f"/subjects/erasures/{erasure_id}")
    assert response.problem.code == "no-such-erasure"
