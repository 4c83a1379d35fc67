"""POST /subjects/documents."""

import json

import pytest

from docservice.http.wire.subject_bodies import SubjectDocuments
from kvnode.model.subjects import SubjectHasher
from kvnode.security.tokens import Scope
from kvnode.state.registry import ClusterRegistry
from kvnode.topology.settings import DocumentSettings, HttpSettings, TraceSettings
from kvnode.views.nodes import Quota
from tests.http.subjects import MARK
from tests.support.http import CLUSTER_ID, NOW_MS, SECRET, bearer, one_loop, serving

pytestmark = one_loop

PATH = "/subjects/documents"


async def read(served, headers=None, **fields):
    body = json.dumps({"subject": MARK} | fields).encode()
    return await served.call("POST", PATH, body, **headers or {})


async def put(served, key, content=b"text", subject=MARK, **headers):
    response = await served.call(
        "PUT", f"/objects/{key}", content, Stele_Subject=subject, **headers
    )
    assert response.status == 201
    return response


def keys(response):
    return sorted(document.key for document in response.json(SubjectDocuments).documents)


async def test_returns_the_live_documents_of_the_tokens_tenant():
    shop, other = bearer(tenant="shop"), bearer(tenant="other")
    trace = TraceSettings(sample_ratio=1.0, per_s_max=100)
    async with serving(book=ClusterRegistry(), trace=trace) as served:
        await put(served, "live", b"\xff", **shop)
        await put(served, "deleted", **shop)
        await put(served, "expired", Stele_TTL="1", **shop)
        await put(served, "stranger", subject="bob", **shop)
        await put(served, "foreign", **other)
        deleted = (await served.call("GET", "/documents?key=deleted", **shop)).json(dict)
        await served.call("DELETE", "/objects/deleted", **shop)
        served.clock.now_ms = NOW_MS + 1000
        response = await read(served, shop)
        as_read = (await served.call("GET", "/documents?key=live", **shop)).json(dict)
        assert response.json(dict) == {
            "documents": [as_read | {"key": "live"}],
            "secrets": [],
            "recoverable": [{"id": deleted["id"], "deleted_at": deleted["created_at"]}],
            "cursor": None,
            "complete": True,
            "unsearched_partitions": 0,
        }
        assert response.headers["cache-control"] == "no-store"
        assert keys(await read(served, other)) == ["foreign"]
    assert ("POST", PATH, 200) in served.metrics.observed
    shown = repr([response, served.logged, vars(served.traces)])
    assert MARK not in shown
    assert SubjectHasher(SECRET, CLUSTER_ID, "shop").hash(MARK).hex() not in shown


@pytest.mark.parametrize("limit", [1, 3, 7])
async def test_limit_applies_to_recoverable_documents(limit):
    async with serving() as served:
        for number in range(9):
            await put(served, str(number))
        for number in range(7):
            await served.call("DELETE", f"/objects/{number}")
        pages = [(await read(served, limit=limit)).json(SubjectDocuments)]
        while pages[-1].cursor:
            response = await read(served, limit=limit, cursor=pages[-1].cursor)
            pages.append(response.json(SubjectDocuments))
    assert max(len(page.recoverable) for page in pages) == limit
    deleted = [document.id for page in pages for document in page.recoverable]
    assert len(deleted) == len({*deleted}) == 7
    assert sorted(document.key for page in pages for document in page.documents) == ["7", "8"]


async def test_needs_its_own_scope():
    async with serving(book=ClusterRegistry()) as served:
        earlier = bearer(*set(Scope) - {Scope.READ_SUBJECTS})
        assert (await read(served)).status == 401
        assert (await read(served, earlier)).problem.code == "scope-missing"
        assert (await read(served, bearer(Scope.READ_SUBJECTS))).status == 200


@pytest.mark.parametrize("origin", ["https://allowed.example", "null", "http://127.0.0.1"])
async def test_web_page_needs_a_token(origin):
    http = HttpSettings(cors_origins=("*",))
    async with serving(http=http) as served:
        await put(served, "secret")
        assert (await read(served, {"Origin": origin})).problem.code == "scope-missing"
        assert (await read(served, {"Content_Type": "text/plain"})).status == 415
        assert (await served.call("GET", f"{PATH}?subject={MARK}")).status == 405
    async with serving(http=http, book=ClusterRegistry()) as served:
        assert (await read(served, bearer() | {"Origin": origin})).status == 200


async def test_each_document_counts_against_the_quota():
    book, shop = ClusterRegistry(), bearer(tenant="shop")
    async with serving(book=book) as served:
        for number in range(30):
            await put(served, number, **shop)
        book.set_quota("shop", Quota(5, 0), NOW_MS // 1000)
        assert len(keys(await read(served, shop))) == 30
        assert (await read(served, shop)).problem.code == "quota-exceeded"


@pytest.mark.parametrize(("size", "limit", "counts"), [(1, 2, [2, 2, 1]), (10**6, 100, [3, 2])])
async def test_pages_are_limited_in_count_and_bytes(size, limit, counts):
    async with serving(documents=DocumentSettings(content_bytes_max=10**6)) as served:
        for number in range(5):
            await put(served, number, b"x" * size)
        pages = [(await read(served, limit=limit)).json(SubjectDocuments)]
        while cursor := pages[-1].cursor:
            pages.append((await read(served, limit=limit, cursor=cursor)).json(SubjectDocuments))
        assert [len(page.documents) for page in pages] == counts
        assert [page.complete for page in pages] == [False] * (len(counts) - 1) + [True]
        assert {document.key for page in pages for document in page.documents} == {*"01234"}
        stranger = await read(served, subject="bob", cursor=pages[0].cursor)
        assert stranger.problem.code == "invalid-document"


@pytest.mark.parametrize(
    "body",
    [
        *(b"", b"[]", b"{}", b'{"subject": ""}', b'{"subject": 1}', b'{"subject": "\\ud800"}'),
        *(b'{"subject": "a", %b}' % field for field in (b'"subject": "b"', b'"tenant": "b"')),
        *(b'{"subject": "a", "limit": %b}' % n for n in (b"0", b"501", b'"1"', b'1, "limit": 2')),
        *(b'{"subject": "a", "cursor": "%b"}' % c for c in (b"", b"0", b"00" * 29, b"\xc3\xa9")),
    ],
)
async def test_rejects_an_invalid_body(body):
    async with serving() as served:
        assert (await served.call("POST", PATH, body)).status in (400, 422)
