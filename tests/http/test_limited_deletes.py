"""A delete of one generation removes only the document with the creation time that it names."""

from datetime import datetime, timedelta

import pytest
import stele.testing

from kvnode.model.erasure_receipt import read_claim
from scripts.stage.cluster import call

#: By then, an expired first document has left no record.
SWEPT_S = 2 * 3600


@pytest.fixture(scope="module")
def api():
    with stele.testing.server() as url:
        yield url


@pytest.fixture
def key(request):
    return request.node.name.encode().hex()[-200:]


def put(api, key, ttl_s=5):
    return call("PUT", f"{api}/objects/{key}", "held", {"Stele-TTL": str(ttl_s)})


def delete(api, key, created_at=None, query="", **headers):
    headers |= {"Document-Created-At": created_at} if created_at else {}
    headers = {"Stele-Generation": "0"} | headers
    return call("DELETE", f"{api}/documents?key={key}{query}", None, headers)


def delete_in_bulk(api, key, **fields):
    body = {"operations": [{"op": "delete", "key": key, **fields}]}
    return call("POST", f"{api}/documents/_bulk", body).json["results"][0]["status"]


def is_live(api, key):
    return call("GET", f"{api}/objects/{key}").status == 200


def test_time_tells_two_documents_with_one_generation_apart(api, key):
    first = put(api, key).json["created_at"]
    api.advance(SWEPT_S)
    second = put(api, key, 600).json["created_at"]
    assert delete(api, key, first).status == 204
    assert delete_in_bulk(api, key, generation=0, created_at=first) == 204
    assert is_live(api, key)
    assert delete_in_bulk(api, key, generation=0, created_at=second) == 204
    assert not is_live(api, key)
    assert delete(api, key, second).status == 204


def test_session_supplies_the_time_for_a_client_that_sends_none(api, key):
    token = put(api, key).headers["Stele-Session"]
    api.advance(SWEPT_S)
    put(api, key, 600)
    for _ in range(2):
        response = delete(api, key, **{"Stele-Session": token})
        assert (response.status, is_live(api, key)) == (204, True)
        token = response.headers["Stele-Session"]


@pytest.mark.parametrize("has_time", [False, True])
def test_receipt_does_not_cover_the_document_that_was_spared(api, key, has_time):
    first = put(api, key)
    api.advance(SWEPT_S)
    put(api, key, 600)
    time = first.json["created_at"] if has_time else "session"
    token = {"Stele-Session": first.headers["Stele-Session"]}
    receipt = delete(api, key, time, "&erase=true", **token).headers["Stele-Receipt"]
    created_ms = round(datetime.fromisoformat(first.json["created_at"]).timestamp() * 1000)
    assert (read_claim(receipt).created_until_ms, is_live(api, key)) == (created_ms, True)


def test_delete_of_a_document_that_left_no_record_keeps_its_key_free(api, key):
    first = put(api, key).json["created_at"]
    api.advance(SWEPT_S)
    assert delete(api, key, first).status == 204
    assert put(api, key).status == 201


def test_delete_of_a_losing_rival_is_rejected_while_the_winner_is_live(api, key):
    later = datetime.fromisoformat(put(api, key, 600).json["created_at"]) + timedelta(seconds=1)
    assert (delete(api, key, later.isoformat()).status, is_live(api, key)) == (412, True)


@pytest.mark.parametrize("time", ["0001-01-01T00:00:00+23:59", "9999-12-31T23:59:59-23:59"])
def test_extreme_time_deletes_nothing(api, key, time):
    put(api, key, 600)
    assert delete(api, key, time, "&erase=true").status in (204, 412)
    assert is_live(api, key)


def test_time_that_cannot_be_used_is_rejected(api, key):
    time = put(api, key, 600).json["created_at"]
    for invalid in ("yesterday", "2030-01-01T00:00:00", "1893456000", "\xe9"):
        assert delete(api, key, invalid).status == 400
        assert delete_in_bulk(api, key, generation=0, created_at=invalid) == 422
    assert delete(api, key, time, **{"Stele-Generation": "unknown"}).status == 400
    assert delete_in_bulk(api, key, created_at=time) == 422
    header = {"Document-Created-At": time}
    assert call("DELETE", f"{api}/objects/{key}", None, header).status == 400
    assert is_live(api, key)


def test_late_delete_of_an_expired_document_keeps_its_key_free(api, key):
    first = put(api, key).json["created_at"]
    api.advance(60)
    assert delete(api, key, first).status == 204
    second = put(api, key, 600)
    assert (second.status, delete(api, key, first).status, is_live(api, key)) == (201, 204, True)
