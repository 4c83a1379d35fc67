"""No attempt of a client's delete removes a later generation of its key."""

from contextlib import closing, contextmanager

import pytest
import stele.testing

from docservice.client.session import BULK_KNOWN
from scripts.stage.cluster import call
from tests.clients.drivers import failure
from tests.clients.proxy import Hangup, Proxy, Request, fail_operations, problem

pytestmark = pytest.mark.xdist_group("client conformance")

DELETES = {
    "by key": lambda client, key, _: client.delete({"key": key}),
    "by id": lambda client, _, stored: client.delete({"id": stored["id"]}, erase=True),
    "if it exists": lambda client, key, _: client.delete({"key": key}, if_match="*"),
    "in bulk": lambda client, _, stored: client.delete_many([stored["id"]])[0],
}
each_delete = pytest.mark.parametrize("delete", DELETES.values(), ids=DELETES)


def put(api, key, **headers):
    """Store the same content every time. Returns the response."""
    return call("PUT", f"{api}/objects/{key}", "same", headers)


def status(api, key):
    return call("GET", f"{api}/objects/{key}").status


@each_delete
@pytest.mark.parametrize("generation", [0, 2])
def test_retry_spares_the_next_generation(reusing, client, proxy, name, delete, generation):
    for _ in range(generation):
        put(reusing, name)
        call("DELETE", f"{reusing}/objects/{name}")
    stored = put(reusing, name).json
    refills = []

    def set_again_and_lose_the_response(request):
        response = request.forward()
        if refills or status(reusing, name) == 200:
            return response
        refills.append(put(reusing, name).status)
        raise Hangup

    proxy.otherwise = set_again_and_lose_the_response
    assert delete(client, name, stored) is None
    assert (refills, status(reusing, name)) == ([201], 200)


@each_delete
@pytest.mark.parametrize("reuse_deleted_keys", [False, True])
def test_late_attempts_spare_the_next_generation(driver, name, delete, reuse_deleted_keys):
    with (
        stele.testing.server(reuse_deleted_keys=reuse_deleted_keys) as api,
        closing(Proxy(api)) as proxy,
    ):
        driver.connect(proxy.url)
        stored = put(api, name, **{"Stele-TTL": "1"}).json
        api.advance(2)
        assert delete(driver, name, stored) is None
        assert len(proxy.requests) == 1 + reuse_deleted_keys
        assert put(api, name).status == 201
        for late in proxy.requests:
            Request.forward(late)
        assert status(api, name) == 200
        assert delete(driver, name, stored) is None
        assert status(api, name) == 404


def test_bulk_delete_sends_its_generation_without_a_retry_budget(reusing, client, proxy, name):
    ids = [put(reusing, f"{name}-{number}").json["id"] for number in range(2)]
    proxy.otherwise = problem("unavailable")
    client.concurrently(*[("create", "text", {})] * 40)

    def fail_first_document(request):
        # The budget may have room for one more retry, which must fail too.
        sent = [one for one in ids if one.encode() in request.body]
        codes = ["unavailable" if one == ids[0] else None for one in sent]
        return fail_operations(*codes)(request)

    proxy.otherwise = fail_first_document
    first, second = client.delete_many(ids)
    assert (failure(first)[0], second) == ("unavailable", None)
    assert status(reusing, f"{name}-1") == 404


def test_checksum_matches_any_generation_and_a_number_matches_one(reusing, client, name):
    checksum = put(reusing, name).json["checksum"]
    assert failure(client.delete({"key": name}, generation=0))[0] == "precondition-failed"
    assert client.get({"key": name})["checksum"] == checksum
    assert client.delete({"key": name}, generation=0) is None
    put(reusing, name)
    assert client.get({"key": name})["generation"] == 1
    assert client.delete({"key": name}, generation=0) is None
    assert failure(client.delete({"key": name}, if_match="0" * 64))[0] == "precondition-failed"
    assert failure(client.delete({"key": name}, generation=-1))[0] == "argument"
    assert status(reusing, name) == 200
    assert client.delete({"key": name}, if_match=checksum) is None
    assert status(reusing, name) == 404


#: By then, an expired first document has left no record.
SWEPT_S = 2 * 3600


@contextmanager
def lock_with_a_second_holder(driver, key, reuse_deleted_keys):
    """Yield a server whose key is in generation 0 again, and what the client read before."""
    with stele.testing.server(reuse_deleted_keys=reuse_deleted_keys) as api:
        driver.connect(api)
        put(api, key, **{"Stele-TTL": "1"})
        first = driver.get({"key": key})
        api.advance(SWEPT_S)
        assert "generation" not in put(api, key).json
        yield api, first


@pytest.mark.parametrize("reuse_deleted_keys", [False, True])
@pytest.mark.parametrize("has_time", [False, True])
def test_delete_of_a_generation_spares_a_later_document_with_the_same_number(
    driver, name, has_time, reuse_deleted_keys
):
    with lock_with_a_second_holder(driver, name, reuse_deleted_keys) as (api, first):
        time = {"created_at": first["created_at"]} if has_time else {}
        for _ in range(2):
            assert driver.delete({"key": name}, generation=0, **time) is None
            assert status(api, name) == 200
        second = driver.get({"key": name})
        time = {"created_at": second["created_at"]} if has_time else {}
        assert driver.delete({"key": name}, generation=0, **time) is None
        assert status(api, name) == 404


@pytest.mark.parametrize("how", DELETES)
@pytest.mark.parametrize("reuse_deleted_keys", [False, True])
def test_only_a_delete_by_key_removes_a_document_that_its_session_has_not_seen(
    driver, name, how, reuse_deleted_keys
):
    """The client sends the number from a 428 with its old session token."""
    with lock_with_a_second_holder(driver, name, reuse_deleted_keys) as (api, first):
        assert DELETES[how](driver, name, first) is None
        assert status(api, name) == (200 if how in ("by id", "in bulk") else 404)


def test_creation_time_needs_a_generation_and_must_be_a_time(reusing, client, name):
    time = put(reusing, name).json["created_at"]
    for options in ({"created_at": time}, {"generation": 0, "created_at": "yesterday"}):
        assert failure(client.delete({"key": name}, **options))[0] == "argument"
    assert status(reusing, name) == 200


def test_session_accepts_the_next_generation_after_a_large_bulk_delete(reusing):
    keys = [f"bulk-{number}" for number in range(BULK_KNOWN + 1)]
    with stele.Client(reusing) as client:
        for generation in range(3):
            for key in keys:
                put(reusing, key)
            assert {found.generation for found in client.get_many(keys=keys)} == {generation}
            assert client.delete_many(keys=keys) == [None] * len(keys)


def test_bulk_reads_of_a_taken_key_can_be_repeated(client, name):
    """Regression: the second read raised KeyError in the Python clients."""
    client.create("text", key=name)
    client.take({"key": name})
    for _ in range(3):
        assert [result.code for result in client.get_keys([name])] == ["deleted"]
