"""``head`` in every client."""

import pytest

from tests.clients.drivers import failure
from tests.clients.proxy import problem, response

pytestmark = pytest.mark.slow


def test_head_follows_a_key_through_its_generations_without_fetching_content(client, proxy, name):
    responses = []
    assert failure(client.head({"key": name})) == ("not-found", "not_applied")
    for generation in ({}, {"generation": 1}):
        created = client.put("secret", key=name)
        expected = {"id": created["id"], "checksum": created["checksum"], **generation}
        proxy.script += [lambda request: responses.append(request.forward()) or responses[-1]] * 2
        assert client.head({"key": name}) == client.head({"id": created["id"]}) == expected
        assert client.take({"id": created["id"]})["content"] == "secret"
        assert failure(client.head({"key": name})) == ("deleted", "not_applied")
    assert [reply.partition(b"\r\n\r\n")[2] for reply in responses] == [b""] * 4


def test_head_is_retried_and_works_through_a_proxy_that_drops_its_condition(client, proxy, name):
    def unconditional(request):
        del request.headers["if-none-match"]
        return request.forward()

    created = client.create("secret", key=name)
    proxy.script += [problem("unavailable"), unconditional]
    assert client.head({"key": name}) == {"id": created["id"], "checksum": created["checksum"]}


@pytest.mark.parametrize("status", [200, 304, 404])
def test_head_does_not_mistake_another_server_for_stele(client, proxy, name, status):
    proxy.script.append(response(status, b"", {"ETag": f'"{"a" * 64}"'}))
    assert failure(client.head({"key": name})) == ("not-stele", "not_applied")
