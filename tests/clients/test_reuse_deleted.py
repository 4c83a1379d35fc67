"""One put of any client reuses a deleted key, and no retry undoes that put or its delete."""

from contextlib import closing

import pytest
import stele.testing

from scripts.stage.cluster import call
from tests.clients.drivers import Failure, failure
from tests.clients.proxy import Hangup, Proxy, fail_operations, problem

pytestmark = pytest.mark.xdist_group("client conformance")

CONFLICT = ("object-conflict", "not_applied")
ENDINGS = {
    "delete": lambda client, key: client.delete({"key": key}),
    "erasing delete": lambda client, key: client.delete({"key": key}, erase=True),
    "take": lambda client, key: client.take({"key": key}),
    "erasure": lambda client, key: client.erase_subject(key),
}
DELETES = {
    "by key": lambda client, key: client.delete({"key": key}),
    "erasing": lambda client, key: client.delete({"key": key}, erase=True),
    "if it exists": lambda client, key: client.delete({"key": key}, if_match="*"),
    "in bulk": lambda client, key: client.delete_keys([key])[0],
}


@pytest.fixture(scope="module")
def api():
    with stele.testing.server() as url:
        yield url


@pytest.fixture
def proxy(api):
    with closing(Proxy(api)) as started:
        yield started


def register(api, key, content):
    with stele.Client(api) as other:
        other.put(content, key=key, reuse_deleted=True)


def value_of(api, key):
    response = call("GET", f"{api}/documents?key={key}")
    return response.json["content"] if response.status == 200 else None


@pytest.mark.parametrize("end", ENDINGS.values(), ids=ENDINGS)
@pytest.mark.parametrize("create_only", [False, True])
def test_put_reuses_an_ended_key_only_if_asked(api, client, name, end, create_only):
    options = {"key": name, "subjects": [name], "create_only": create_only}
    for generation in range(3):
        assert not isinstance(client.put(f"v{generation}", reuse_deleted=True, **options), Failure)
        found = client.get({"key": name})
        assert (found["content"], found.get("generation", 0)) == (f"v{generation}", generation)
        assert isinstance(client.put("rival", reuse_deleted=True, **options), Failure)
        assert not isinstance(end(client, name), Failure)
        assert failure(client.put("unasked", **options)) == CONFLICT
        api.advance(120)


def test_free_key_needs_one_request_and_the_option_must_be_a_flag(client, proxy, name):
    assert failure(client.put("text", key=name, reuse_deleted="yes"))[0] == "argument"
    client.put("text", key=name, reuse_deleted=True)
    assert proxy.header_values("stele-predecessor") == [None]


def test_put_names_its_predecessor_once(api, client, proxy, name):
    """The second conflict is about the put's own document, as after a resend without its nonce."""

    def deliver_twice_around_a_delete(request):
        del request.headers["request-nonce"]
        request.forward()
        assert call("DELETE", f"{api}/objects/{name}").status == 204
        return request.forward()

    call("DELETE", f"{api}/documents?key={name}")
    proxy.script += [proxy.otherwise, deliver_twice_around_a_delete]
    assert failure(client.put("personal", key=name, reuse_deleted=True)) == CONFLICT
    assert (len(proxy.requests), value_of(api, name)) == (2, None)


def test_retry_keeps_its_predecessor(api, client, proxy, name):
    call("DELETE", f"{api}/documents?key={name}")
    proxy.script += [proxy.otherwise, problem("unavailable")]
    client.put("text", key=name, reuse_deleted=True)
    _, first, second = proxy.header_values("stele-predecessor")
    assert (first, value_of(api, name)) == (second, "text")


@pytest.mark.parametrize("delete", DELETES.values(), ids=DELETES)
def test_retry_of_a_delete_spares_the_new_document(api, client, proxy, name, delete):
    def register_and_lose_the_response(request):
        request.forward()
        register(api, name, "new")
        raise Hangup

    register(api, name, "old")
    proxy.script.append(register_and_lose_the_response)
    assert delete(client, name) is None
    assert value_of(api, name) == "new"
    assert delete(client, name) is None
    assert value_of(api, name) is None


def test_retry_of_one_operation_in_bulk_spares_the_new_document(api, client, proxy, name):
    def register_and_report_a_timeout(request):
        request.forward()
        register(api, name, "new")
        return fail_operations("write-timeout")(request)

    register(api, name, "old")
    proxy.script.append(register_and_report_a_timeout)
    assert client.delete_keys([name]) == [None]
    assert (len(proxy.requests), value_of(api, name)) == (2, "new")
