"""Raw content at /objects/KEY."""

import json
from base64 import b64encode
from random import Random
from urllib.parse import quote

import pytest

from kvnode.security.tokens import Scope
from kvnode.state.registry import ClusterRegistry
from kvnode.topology.settings import DocumentSettings, HttpSettings
from tests.http.objects import put
from tests.support.http import NOW_MS, bearer, one_loop, request, serving


@pytest.mark.parametrize(
    ("content", "sent", "returned"),
    [
        (b"", None, "text/plain; charset=utf-8"),
        (Random(1).randbytes(1_000_000), None, "application/octet-stream"),
        (b"<script>alert(1)</script>", "text/html; charset=utf-8", "text/html; charset=utf-8"),
    ],
    ids=["empty", "large", "html"],
)
async def test_object_round_trips_with_its_media_type_and_is_served_with_a_sandbox_csp(
    content, sent, returned
):
    async with serving(documents=DocumentSettings(content_bytes_max=1_000_000)) as served:
        created = await put(served, "/objects/k", content, **{"Content_Type": sent} if sent else {})
        read, head = [await served.call(method, "/objects/k") for method in ("GET", "HEAD")]
        assert (created.status, read.body, read.headers["content-type"]) == (201, content, returned)
        assert (head.body, head.headers["content-length"]) == (b"", str(len(content)))
        assert read.headers["x-content-type-options"] == "nosniff"
        assert read.headers["content-security-policy"].startswith("sandbox;")
        cached = await served.call("GET", "/objects/k", If_None_Match=created.headers["etag"])
        assert cached.status == 304


@pytest.mark.parametrize("key", ["a/b+c", "../x//y", "café ?#%", "v1/cache/take"])
async def test_object_path_and_document_key_address_the_same_document(served, key):
    await put(served, f"/objects/{quote(key, safe='/+')}?teamId=7&slug", b"text")
    by_key = await served.call("GET", f"/documents?key={quote(key, safe='')}")
    assert json.loads(by_key.body)["content"] == "text"
    served.clock.now_ms += 1
    body = json.dumps({"content": "text", "idempotency_key": key}).encode()
    assert (await served.call("POST", "/documents", body)).headers["idempotency-replayed"]


async def test_object_path_ending_in_a_document_id_is_treated_as_a_key(served):
    created = await served.call("POST", "/documents", b'{"content": "x"}')
    target = f"/objects/ab{json.loads(created.body)['id']}"
    assert (await served.call("GET", target)).status == 404


async def test_put_is_idempotent_for_equal_bytes_and_conflicts_otherwise(served):
    assert (await put(served, "/objects/k", b"\xff", Stele_TTL=60)).status == 201
    before = dict(served.store.records)
    served.clock.now_ms += 1
    for headers in ({"Stele_TTL": 60}, {}, {"Content_Type": "a/b"}):
        served.store.writes.clear()
        assert (await put(served, "/objects/k", b"\xff", **headers)).status == 200
    # The first put may have reached one replica only, so the document is written again.
    assert [write[0] for write in served.store.writes] == ["create"]
    assert (await put(served, "/objects/k", b"\xfe")).problem.code == "object-conflict"
    assert served.store.records == before


async def test_second_put_with_if_none_match_gets_412_even_for_equal_content(served):
    statuses = [(await put(served, "/objects/k", b"1", If_None_Match="*")).status for _ in range(2)]
    assert statuses == [201, 412]
    assert (await put(served, "/objects/k", b"1")).status == 200


@pytest.mark.parametrize(
    ("header", "life_s"), [({}, 90), ({"Stele_TTL": 5}, 5), ({"Stele_TTL": 0}, 0)]
)
async def test_the_ttl_comes_from_the_header_or_the_setting(header, life_s):
    async with serving(documents=DocumentSettings(object_ttl_s=90)) as served:
        await put(served, "/objects/k", b"x", **header)
        (record,) = served.store.records.values()
        assert record.create.expires_at_ms == (life_s and NOW_MS + 1000 * life_s)


async def test_missing_object_returns_404_and_deleting_it_leaves_its_key_usable(served):
    assert (await served.call("DELETE", "/objects/deleted")).status == 404
    await put(served, "/objects/expired", b"x", Stele_TTL=1)
    assert (await put(served, "/objects/deleted", b"x")).status == 201
    assert (await served.call("DELETE", "/objects/deleted")).status == 204
    served.clock.now_ms += 1000
    for key in ("absent", "expired", "deleted"):
        for method in ("GET", "HEAD", "DELETE"):
            assert (await served.call(method, f"/objects/{key}")).status == 404
    assert (await put(served, "/objects/deleted", b"x")).problem.code == "object-conflict"
    for key in ("expired", "deleted"):
        assert (await served.call("DELETE", f"/objects/{key}?erase=true")).status == 204
    assert [record.create for record in served.store.records.values()] == [None, None]


@one_loop
@pytest.mark.parametrize(
    ("query", "quorum"),
    [
        *(("x=1", 2), ("r=1", 2), ("r=all", 2), ("sloppy=false", 2)),
        *(("x=1&w=1", 1), ("w=all", 3), ("consistency=one", 1)),
    ],
)
async def test_writes_need_a_majority_unless_the_query_names_the_write_quorum(
    served, query, quorum
):
    await put(served, f"/objects/k?{query}", b"x")
    assert served.store.asked.quorum == quorum
    assert (await served.call("DELETE", f"/objects/k?{query}")).status == 204
    assert served.store.asked.quorum == quorum


@pytest.mark.parametrize(
    ("target", "headers", "code"),
    [
        ("/objects/", {}, "invalid-id"),
        ("/objects/%ff", {}, "invalid-id"),
        ("/objects/" + "k" * 256, {}, "invalid-id"),
        ("/objects/k?w=many", {}, "invalid-query"),
        ("/objects/k", {"Stele_TTL": "-1"}, "invalid-header"),
        ("/objects/k", {"Stele_TTL": "9" * 5000}, "invalid-header"),
        ("/objects/k", {"Content_Type": "png"}, "invalid-header"),
        ("/objects/k", {"Content_Type": "a/\xff"}, "invalid-header"),
        ("/objects/k", {"Content_Range": "bytes 0-0/2"}, "invalid-header"),
        ("/objects/k", {"If_Match": "*"}, "invalid-header"),
        ("/objects/k", {"Content_Encoding": "gzip"}, "unsupported-media-type"),
    ],
    ids=range(11),
)
async def test_an_invalid_put_stores_nothing(served, target, headers, code):
    assert (await put(served, target, b"x", **headers)).problem.code == code
    assert served.store.records == {}


async def test_oversized_object_is_rejected_before_the_client_sends_its_body(served):
    head = request("PUT", "/objects/k", Content_Length=2049, Expect="100-continue")
    detail = (await served.ask(head)).problem.detail
    assert "2,049 bytes, and the limit is 2,048 bytes" in detail
    assert "stele config set documents.content_bytes_max" in detail
    chunked = request("PUT", "/objects/k", Transfer_Encoding="chunked") + b"801\r\n" + bytes(2049)
    assert (await served.ask(chunked)).problem.code == "content-too-large"


async def test_object_requests_require_scopes_and_are_limited_to_their_tenant():
    async with serving(book=ClusterRegistry()) as served:
        shop = bearer(tenant="shop")
        assert (await put(served, "/objects/k", b"x")).status == 401
        assert (await put(served, "/objects/k", b"x", **bearer(Scope.READ))).status == 403
        assert (await put(served, "/objects/k", b"\xff", **shop)).status == 201
        assert (await put(served, "/objects/k", b"\xff", **shop)).status == 200
        assert len(served.store.records) == 1
        assert (await served.call("GET", "/objects/k", **bearer(tenant="other"))).status == 404
        assert (await served.call("GET", "/objects/k", **shop)).body == b"\xff"


@one_loop
async def test_near_miss_of_a_parameter_is_rejected_and_deletes_nothing(served):
    await put(served, "/objects/k", b"x")
    records = dict(served.store.records)
    mistakes = {
        "erase": "Erase ERASE erased earse eras erasure %65rase erase[] ?erase amp;erase +erase",
        "consistency": "Consistency consistancy consistent",
        "sloppy": "slopy",
        "w": "W",
    }
    for intended, names in mistakes.items():
        for name in names.split():
            for method in ("GET", "PUT", "DELETE"):
                problem = (await served.call(method, f"/objects/k?a=1&{name}=true")).problem
                assert problem.detail.endswith(f"did you mean '{intended}'?"), name
    for method, query in (("DELETE", "erase%3Dtrue"), ("GET", "erase=true")):
        assert (await served.call(method, f"/objects/k?{query}")).problem.code == "invalid-query"
    assert served.store.records == records
    foreign = "teamId=1&slug=erase&v=2&release=3&phrase=4&trace=5&rw=6&X-Amz-Date=7&&=&%ff"
    assert (await served.call("DELETE", f"/objects/k?{foreign}&erase=true")).status == 204


@one_loop
@pytest.mark.parametrize(
    ("origins", "page", "policy"),
    [
        ((), "https://shop.example/", "same-origin"),
        (("*",), None, "cross-origin"),
        (("https://shop.example",), "https://shop.example/cart?a=/b", "cross-origin"),
        (("https://shop.example",), None, "same-origin"),
        (("https://shop.example",), "https://shop.example.org/", "same-origin"),
        (("https://shop.example",), "https://a.example/https://shop.example/", "same-origin"),
    ],
)
async def test_only_pages_of_allowed_origins_may_embed_an_object(origins, page, policy):
    async with serving(http=HttpSettings(cors_origins=origins)) as served:
        await put(served, "/objects/k", b"alert(1)", Content_Type="text/javascript")
        for key in ("k", "absent"):
            headers = {"Referer": page} if page else {}
            response = await served.call("GET", f"/objects/{key}", **headers)
            assert response.headers["cross-origin-resource-policy"] == policy


@one_loop
async def test_token_is_accepted_as_the_basic_password_but_never_requested_as_one():
    def basic(credentials):
        return {"Authorization": f"basic {b64encode(credentials.encode('latin-1')).decode()}"}

    async with serving(book=ClusterRegistry()) as served:
        shop = bearer(Scope.CREATE, Scope.READ, tenant="shop")
        token = shop["Authorization"].split()[1]
        assert (await put(served, "/objects/k", b"x", **basic(f"Zo\xeb:{token}"))).status == 201
        assert (await served.call("GET", "/objects/k", **shop)).body == b"x"
        assert (await served.call("GET", "/documents?key=k", **basic(f":{token}"))).status == 200
        assert (await served.call("DELETE", "/objects/k", **basic(f"ci:{token}"))).status == 403
        invalid = [basic(text) for text in (token, f"{token}:", "ci:\xff\r\n\0a", f"ci:{token}x")]
        for headers in (*invalid, {"Authorization": "Basic \xff"}, {"Authorization": "Basic"}):
            response = await served.call("GET", "/objects/k", **headers)
            assert response.problem.status == 401
            assert response.headers["www-authenticate"].startswith("Bearer ")
            assert token.encode() not in response.raw


@one_loop
@pytest.mark.parametrize("path", ["/objects", "/objects/"])
async def test_key_may_be_in_the_query_instead_of_the_path(served, path):
    target, in_path = f"{path}?key=a//b+%2B&tool=x", "/objects/a//b%20+"
    assert (await put(served, target, b"text")).status == 201
    assert [(await served.call("GET", url)).body for url in (target, in_path)] == [b"text"] * 2
    # Some tools add such a parameter of their own to the path of an object.
    assert (await served.call("GET", f"{in_path}?key=other")).body == b"text"
    assert (await served.call("DELETE", f"{target}&erase=true")).status == 204
    assert (await served.call("GET", in_path)).status == 404
    for query, code in (
        ("", "invalid-id"),
        ("key=", "invalid-query"),
        ("key=a&key=b", "invalid-query"),
    ):
        assert (await put(served, f"{path}?{query}", b"text")).problem.code == code


@one_loop
async def test_only_a_ttl_that_the_put_states_must_not_be_outlived():
    async with serving(documents=DocumentSettings(object_ttl_s=60)) as served:
        assert (await put(served, "/objects/k", b"text", Stele_TTL=3600)).status == 201
        assert (await put(served, "/objects/k", b"text")).status == 200
        rejected = await put(served, "/objects/k", b"text", Stele_TTL=60)
        assert rejected.problem.code == "object-conflict"
        assert "longer TTL" in rejected.problem.detail
