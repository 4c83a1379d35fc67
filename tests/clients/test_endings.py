"""Every client reports how a document ended, and sends the nonce that identifies a repeat."""

import json
from contextlib import closing
from datetime import datetime
from http.client import HTTPConnection

import pytest
import stele
import stele.testing

from tests.clients.proxy import problem

pytestmark = pytest.mark.xdist_group("client conformance")


def send(url, method, target, headers, body=None):
    with closing(HTTPConnection(url.removeprefix("http://"))) as connection:
        connection.request(method, target, body, headers)
        response = connection.getresponse()
        return response.status, json.loads(response.read())


@pytest.mark.parametrize("cause", ["taken", "deleted", "erased", "expired"])
def test_error_has_the_cause_and_the_time_of_the_first_end(reusing, client, name, cause):
    created = client.create("secret", key=name, ttl_seconds=60)
    if cause == "expired":
        reusing.advance(61)
    elif cause == "taken":
        client.take({"key": name})
    else:
        client.delete({"key": name}, erase=cause == "erased")
    first = client.get({"key": name})
    reusing.advance(1)
    client.delete({"key": name}, erase=True)
    for error in (first, client.take({"key": name}), *client.get_keys([name])):
        assert (error.code, error.ended_by, error.ended_at) == ("deleted", cause, first.ended_at)
    ended_at, created_at = map(datetime.fromisoformat, (first.ended_at, str(created["created_at"])))
    assert (ended_at - created_at).total_seconds() == pytest.approx(
        60 * (cause == "expired"), abs=30
    )


def test_cause_is_unknown_if_the_server_sends_none(client, proxy, name):
    proxy.script.append(problem("deleted"))
    error = client.get({"key": name})
    assert (error.ended_by, error.ended_at) == ("unknown", None)


def test_requests_of_a_client_are_recognised_when_they_arrive_again(reusing, client, proxy, name):
    stored = client.put("once", key=name, create_only=True, ttl_seconds=60)
    client.take({"key": name})
    client.put("next", key=name)
    put, take, _ = proxy.requests

    status, again = send(reusing, "PUT", put.target, dict(put.headers), b"once")
    assert (status, again.get("generation", 0), again["checksum"]) == (201, 0, stored["checksum"])
    for field in ("created_at", "delete_at"):
        assert datetime.fromisoformat(again[field]) == datetime.fromisoformat(str(stored[field]))
    assert send(reusing, "POST", take.target, dict(take.headers))[1]["content"] == "once"
    status, again = send(reusing, "POST", take.target, dict(take.headers) | {"prefer": ""})
    assert (status, again["cause"], again["outcome"]) == (410, "taken", "applied")
    assert client.take({"key": name})["content"] == "next"


@pytest.mark.parametrize(
    ("method", "target", "nonce"),
    [
        ("PUT", "/objects/k", "short"),
        ("POST", "/documents/take?key=k", "a b" * 8),
        ("DELETE", "/objects/k", "a" * 16),
    ],
)
def test_nonce_is_rejected_if_it_is_invalid_or_would_not_be_used(reusing, method, target, nonce):
    status, body = send(reusing, method, target, {"Request-Nonce": nonce})
    assert (status, body["code"]) == (400, "invalid-header")


def test_create_with_a_used_key_and_a_subjects_erasure_report_their_causes():
    with stele.testing.server() as url, stele.Client(url, session=False) as client:
        client.create("a", key="erased", subjects=["ann"])
        client.erase_subject("ann")
        client.create("b", key="expired", ttl_seconds=1)
        url.advance(1)
        for cause in ("erased", "expired"):
            with pytest.raises(stele.Deleted) as gone:
                client.create("c", key=cause)
            assert gone.value.cause == cause


def test_expiry_is_reported_until_the_full_hour_or_for_a_later_generation_until_its_purge():
    with stele.testing.server() as url, stele.Client(url, session=False) as client:
        now_s = client.put("a", key="reused", ttl_seconds=1).created_at.timestamp()
        url.advance(3600 - now_s % 3600 + 1)
        for key in ("first", "reused"):
            client.put("b", key=key, ttl_seconds=60)
        url.advance(3500)
        assert [error.cause for error in client.get_many(keys=["first", "reused"])] == [
            "expired"
        ] * 2
        url.advance(120)
        first, reused = client.get_many(keys=["first", "reused"])
        assert (type(first), reused.cause) == (stele.NotFound, "expired")
