"""Requests that tell the generations of a key apart."""

import json

import pytest

from kvnode.topology.settings import DocumentSettings
from tests.http.objects import put
from tests.support.http import one_loop, serving

pytestmark = one_loop


@pytest.fixture
async def served():
    async with serving(documents=DocumentSettings(reuse_deleted_keys=True)) as running:
        yield running


async def set_again(served):
    """Replace the key's document with an equal one, and return the response to the put."""
    await served.call("DELETE", "/objects/k")
    served.clock.now_ms += 1
    return await put(served, "/objects/k", b"same")


@pytest.mark.parametrize("target", ["/objects/k", "/documents?key=k"])
async def test_etag_differs_between_generations_with_equal_content(served, target):
    etags = []
    for suffix in ("", "-1", "-2"):
        created = await set_again(served)
        etag = f'"{json.loads(created.body)["checksum"]}{suffix}"'
        responses = [
            created,
            await put(served, "/objects/k", b"same"),
            await served.call("GET", target),
            await served.call("GET", target, If_None_Match=etag),
        ]
        assert [(response.status, response.headers["etag"]) for response in responses] == [
            (status, etag) for status in (201, 200, 200, 304)
        ]
        for earlier in etags:
            assert (await served.call("DELETE", target, If_Match=earlier)).status == 412
        etags.append(etag)
    assert (await served.call("DELETE", target, If_Match=etags[-1])).status == 204


@pytest.mark.parametrize(
    ("generation", "deleting", "reading"),
    [
        *(("0", 204, 200), ("1", 204, 404), ("2", 503, 200), ("unknown", 428, 200)),
        *((invalid, 400, 200) for invalid in ("", "-1", "1.0", "9" * 5000)),
    ],
    ids=range(8),
)
async def test_delete_removes_only_the_generation_that_it_names(
    served, generation, deleting, reading
):
    await set_again(served)
    await set_again(served)
    response = await served.call("DELETE", "/documents?key=k", Stele_Generation=generation)
    assert (response.status, (await served.call("GET", "/objects/k")).status) == (deleting, reading)


async def test_error_for_a_deleted_key_names_the_setting_that_frees_it():
    async with serving() as served:
        await set_again(served)
        assert "reuse_deleted_keys" in (await set_again(served)).problem.detail


async def test_errors_for_a_reusable_key_claim_no_wait_and_no_wrong_cause(served):
    await set_again(served)
    await served.call("DELETE", "/objects/k")
    assert "reused" not in (await served.call("GET", "/objects/k")).problem.detail
    await put(served, "/objects/k", b"same", Stele_TTL=1)
    served.clock.now_ms += 2000
    assert "it expired at" in (await served.call("GET", "/documents?key=k")).problem.detail


@pytest.mark.parametrize("query", ["r=1", "w=1", "sloppy=true", "consistency=one"])
async def test_no_query_option_weakens_a_create_only_put(served, query):
    await put(served, f"/objects/k?{query}", b"x", If_None_Match="*")
    assert (served.store.asked.quorum, served.store.asked.sloppy) == (2, False)


@pytest.mark.parametrize("sent", [("DELETE", "/objects/k"), ("POST", "/documents/take?key=k")])
async def test_generation_is_rejected_where_it_would_be_ignored(served, sent):
    await set_again(served)
    assert (await served.call(*sent, Stele_Generation="0")).problem.code == "invalid-header"
