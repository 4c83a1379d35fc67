"""Subjects in creates and PUTs: only their hashes are stored, and none is ever dropped or shown."""

import json
from contextlib import nullcontext

import pytest

from kvnode.model.attributes import decode_attributes
from kvnode.model.subjects import SubjectHasher
from kvnode.state.registry import ClusterRegistry
from kvnode.topology.settings import TraceSettings
from tests.http.subjects import HASHER, MARK, create, put
from tests.support.http import CLUSTER_ID, SECRET, bearer, one_loop, serving, without_core

pytestmark = one_loop


async def bulk(served, subjects, fields=None, **headers):
    operation = {"op": "create", "content": "text", "idempotency_key": "k", "subjects": subjects}
    body = json.dumps({"operations": [operation | (fields or {})]}).encode()
    return await served.call("POST", "/documents/_bulk", body, **headers)


every_create = pytest.mark.parametrize("send", [create, put, bulk])


def result_of(response):
    """Return the status and the error code of a request, or of its only operation."""
    body = json.loads(response.body)
    if "results" not in body:
        return response.status, body.get("code")
    [result] = body["results"]
    return result["status"], result.get("problem", {}).get("code")


def stored_hashes(served):
    return [decode_attributes(r.create.attributes).subjects for r in served.store.records.values()]


@every_create
@pytest.mark.parametrize("core", [nullcontext, without_core])
async def test_stores_the_tenants_hashes_and_never_shows_a_subject(send, core):
    subjects = [f"{MARK}:42", f" {MARK}, 100% +é\n", f"{MARK}:42", MARK.ljust(255, "x")]
    trace = TraceSettings(sample_ratio=1.0, per_s_max=100)
    with core():
        async with serving(book=ClusterRegistry(), trace=trace) as served:
            token = bearer(tenant="shop")
            responses = [await send(served, subjects, **token)]
            for target in ("/documents?key=k", "/objects/k"):
                responses.append(await served.call("GET", target, **token))
    hashes = SubjectHasher(SECRET, CLUSTER_ID, "shop").hash_all(subjects)
    assert stored_hashes(served) == [hashes]
    assert [result_of(responses[0])[0], responses[1].status, responses[2].status] == [201, 200, 200]
    assert "attributes" not in json.loads(responses[1].body)
    shown = repr([responses, served.logged, vars(served.traces), served.metrics.observed])
    assert "coordinator.create" in shown
    assert not any(text in shown for text in (MARK, *map(bytes.hex, hashes)))
    assert MARK not in repr(served.store.records)


@every_create
@pytest.mark.parametrize(
    "subjects",
    [[""], [MARK, ""], [MARK + "é" * 126], [f"{MARK}{number}" for number in range(17)]],
    ids=["empty", "one empty", "long", "many"],
)
async def test_rejects_subjects_beyond_the_limits(served, send, subjects):
    response = await send(served, subjects)
    expected = (400, "invalid-header") if send is put else (422, "invalid-document")
    assert (result_of(response), served.store.records) == (expected, {})
    assert MARK.encode() not in response.raw
    assert result_of(await send(served, list("0123456789abcdef"))) == (201, None)


@pytest.mark.parametrize("send", [create, bulk])
@pytest.mark.parametrize("subjects", [MARK, [MARK, 7], [[MARK]], [None], {MARK: 1}], ids=repr)
async def test_rejects_subjects_that_are_not_a_list_of_strings(served, send, subjects):
    response = await send(served, subjects)
    assert (result_of(response), served.store.records) == ((422, "invalid-document"), {})
    assert b'"detail":"subjects ' in response.body
    assert MARK.encode() not in response.raw


async def test_rejects_a_second_list_of_subjects(served):
    body = b'{"content": "text", "subjects": ["a"], "subjects": []}'
    problem = (await served.call("POST", "/documents", body)).problem
    assert problem.detail.startswith("The field subjects appears twice")


@pytest.mark.parametrize("value", [f"{MARK}%", f"{MARK}%ff", f"{MARK}\xe9", f"{MARK}\xc3\xa9"])
async def test_rejects_a_header_that_is_not_percent_encoded(served, value):
    response = await put(served, [], Stele_Subject=value)
    assert (response.problem.code, served.store.records) == ("invalid-header", {})
    assert MARK.encode() not in response.raw


async def test_header_may_be_repeated(served):
    await put(served, ["a", "b"], stele_subject="c")
    assert stored_hashes(served) == [HASHER.hash_all("abc")]


@pytest.mark.parametrize("send", [create, bulk])
async def test_json_create_does_not_ignore_the_header(served, send):
    response = await send(served, None, Stele_Subject="a")
    assert (result_of(response), served.store.records) == ((400, "invalid-header"), {})


@every_create
@pytest.mark.parametrize("first", ["", "a", "ab"])
@pytest.mark.parametrize("second", ["", "a", "ba", "c"])
async def test_repeat_succeeds_only_if_the_document_has_its_subjects(served, send, first, second):
    await send(served, list(first))
    repeated = result_of(await send(served, list(second)))
    if send is put:
        assert repeated == ((200, None) if set(second) <= set(first) else (409, "object-conflict"))
    else:
        assert repeated == ((201, None) if set(second) == set(first) else (422, "key-reused"))
    assert stored_hashes(served) == [HASHER.hash_all(first)]


async def test_exported_hashes_give_the_same_document_as_the_subjects(served):
    exported = {"subject_hashes": [HASHER.hash("a").hex()], "subject_key_id": HASHER.key_id}
    await bulk(served, ["b"], exported)
    assert (await create(served, ["a", "b"])).headers["idempotency-replayed"] == "true"


@pytest.mark.parametrize(
    "fields",
    [
        {"subject_key_id": None},
        {"subject_key_id": SubjectHasher(SECRET, CLUSTER_ID, "shop").key_id},
        {"subject_hashes": ["00" * 15]},
        {"subject_hashes": ["zz" * 16]},
        {"subject_hashes": ["00" * 16] * 17},
    ],
)
async def test_rejects_exported_hashes_that_no_erasure_would_find(served, fields):
    valid = {"subject_hashes": ["00" * 16], "subject_key_id": HASHER.key_id}
    response = await bulk(served, None, valid | fields)
    assert (result_of(response), served.store.records) == ((422, "invalid-document"), {})
