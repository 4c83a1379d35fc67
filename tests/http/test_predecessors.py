"""A PUT or a bulk create that names its predecessor reuses a deleted key, at most once."""

import json
from itertools import count

import pytest
import stele.testing
from hypothesis import given, settings
from hypothesis import strategies as st

from scripts.stage.cluster import call

_NUMBERS = count()
_NONCE = "0123456789abcdef"
_PURGED_S = 32 * 86_400


@pytest.fixture(scope="module")
def api():
    with stele.testing.server() as url:
        yield url


@pytest.fixture
def key():
    return f"key-{next(_NUMBERS)}"


def put(api, key, content, predecessor=None, ttl_s=0):
    headers = {"Stele-TTL": str(ttl_s)}
    headers |= {} if predecessor is None else {"Stele-Predecessor": str(predecessor)}
    return call("PUT", f"{api}/objects/{key}", content, headers)


def create_in_bulk(api, key, content, predecessor=None, ttl_s=0):
    fields = {"idempotency_key": key, "predecessor": predecessor, "ttl_seconds": ttl_s or None}
    body = {"operations": [{"op": "create", "content": json.dumps(content), **fields}]}
    return call("POST", f"{api}/documents/_bulk", body).json["results"][0]


def delete(api, key, nonce):
    headers = {"Stele-Generation": "unknown", "Delete-Nonce": nonce}
    return call("DELETE", f"{api}/documents?key={key}", None, headers)


def value_of(api, key):
    response = call("GET", f"{api}/documents?key={key}")
    return json.loads(response.json["content"]) if response.status == 200 else None


def deleted(api, key):
    """Give a key a deleted document, and return the number that names it."""
    put(api, key, "old")
    assert delete(api, key, _NONCE).status == 204
    return put(api, key, "new").json["predecessor"]


_ENDINGS = {
    "delete": lambda api, key: call("DELETE", f"{api}/objects/{key}"),
    "erase": lambda api, key: call("DELETE", f"{api}/objects/{key}?erase=true"),
    "take": lambda api, key: call("POST", f"{api}/documents/take?key={key}"),
    "expire": lambda api, _: api.advance(61),
    "purge": lambda api, _: api.advance(_PURGED_S),
}
_REUSES = st.tuples(st.sampled_from([put, create_in_bulk]), st.sampled_from([0, 60]))


@pytest.mark.slow
@settings(max_examples=25, deadline=None)
@given(st.lists(_REUSES | st.sampled_from(sorted(_ENDINGS)), min_size=2, max_size=8))
def test_no_repeat_of_a_reuse_changes_the_key(api, steps):
    """After every step, all earlier requests with a predecessor arrive again, without a nonce."""
    key, sent = f"key-{next(_NUMBERS)}", []
    deleted(api, key)
    for number, step in enumerate(steps):
        if isinstance(step, str):
            assert getattr(_ENDINGS[step](api, key), "status", 200) in (200, 204, 404, 410)
        elif value_of(api, key) is None:
            (send, ttl_s), content = step, f"value {number}"
            if predecessor := put(api, key, content).json.get("predecessor"):
                sent.append((send, content, predecessor, ttl_s))
                send(api, key, *sent[-1][1:])
            assert value_of(api, key) == content
        before = value_of(api, key)
        for send, *arguments in sent:
            send(api, key, *arguments)
            assert value_of(api, key) == before, "a repeat has stored its content again"


def test_repeat_after_a_delete_stores_nothing(api, key):
    predecessor = deleted(api, key)
    assert [put(api, key, "new", predecessor).status for _ in range(2)] == [201, 200]
    call("DELETE", f"{api}/objects/{key}?erase=true")
    again = put(api, key, "new", predecessor)
    assert (again.status, again.json["code"], value_of(api, key)) == (409, "object-conflict", None)
    assert "predecessor" not in again.json


def test_conflict_has_advice_that_works(api, key):
    deleted(api, key)
    name, value = put(api, key, "new").json["detail"].split()[-2:]
    assert call("PUT", f"{api}/objects/{key}", "new", {name[:-1]: value}).status == 201


def test_bulk_create_gets_its_predecessor_from_its_own_error(api, key):
    deleted(api, key)
    predecessor = create_in_bulk(api, key, "new")["problem"]["predecessor"]
    plain = {"op": "create", "content": "plain", "idempotency_key": f"{key}-other"}
    reusing = {"op": "create", "content": "new", "idempotency_key": key, "predecessor": predecessor}
    body = {"operations": [plain, reusing, plain | {"idempotency_key": f"{key}-third"}]}
    results = call("POST", f"{api}/documents/_bulk", body).json["results"]
    assert [(one["status"], one.get("generation")) for one in results] == [
        (201, None),
        (201, 1),
        (201, None),
    ]


def test_retry_of_the_first_create_stores_nothing(api, key):
    def create():
        return call("POST", f"{api}/documents", {"content": "old"}, {"Idempotency-Key": key})

    create()
    delete(api, key, _NONCE)
    put(api, key, "new", create().json["predecessor"])
    assert (create().status, value_of(api, key)) == (422, "new")
    call("DELETE", f"{api}/objects/{key}")
    assert (create().status, value_of(api, key)) == (410, None)


def test_delete_with_its_nonce_spares_all_later_generations(api, key):
    predecessor = deleted(api, key)
    for generation in (1, 2, 3):
        put(api, key, "new", predecessor)
        assert delete(api, key, _NONCE).status == 204, "the retry is told to delete the successor"
        assert value_of(api, key) == "new"
        assert delete(api, key, _NONCE.upper()).json["generation"] == generation
        call("DELETE", f"{api}/objects/{key}")
        predecessor = put(api, key, "new").json["predecessor"]


def test_predecessor_of_one_key_frees_no_other(api, key):
    predecessor = deleted(api, key)
    api.advance(1)
    deleted(api, f"{key}-deleted")
    assert [put(api, f"{key}-{one}", "x", predecessor).status for one in ("deleted", "unused")] == [
        409,
        409,
    ]


@pytest.mark.parametrize("value", ["0", "-1", "*", "1.5", "9" * 17, "9" * 5000])
def test_invalid_predecessor_is_rejected(api, key, value):
    assert put(api, key, "text", value).json["code"] == "invalid-header"


@pytest.mark.parametrize(
    ("has_key", "value", "advice"),
    [(True, 0, "an earlier error"), (True, "1", "an earlier error"), (False, 1, "idempotency_key")],
)
def test_invalid_predecessor_in_bulk_is_explained(api, key, has_key, value, advice):
    problem = create_in_bulk(api, key if has_key else None, "text", value)["problem"]
    assert (problem["code"], advice in problem["detail"]) == ("invalid-document", True)


def test_headers_are_rejected_where_they_mean_nothing(api, key):
    create = call("POST", f"{api}/documents", {"content": "x"}, {"Stele-Predecessor": "1"})
    unlimited = call("DELETE", f"{api}/objects/{key}", None, {"Delete-Nonce": _NONCE})
    codes = {one.json["code"] for one in (create, unlimited, delete(api, key, "short"))}
    assert codes == {"invalid-header"}
