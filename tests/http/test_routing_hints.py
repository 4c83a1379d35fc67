"""A node that is not a replica reports its partitions, except where proxies serve the public."""

import json

import pytest

from tests.native.building import needs_core
from tests.support.http import one_loop

pytestmark = [needs_core, one_loop]


async def post(served, path, **fields):
    return await served.call("POST", path, json.dumps(fields).encode())


def serve_only_partitions_without_documents(served):
    used = {int.from_bytes(id_[-2:]) * served.own.partitions >> 16 for id_ in served.store.records}
    served.own.serves_partition = lambda partition: partition not in used


async def test_put_has_the_hint_and_a_read_of_an_object_has_none(served):
    assert "stele-routing" not in (await served.call("PUT", "/objects/a", b"text")).headers
    serve_only_partitions_without_documents(served)
    assert "stele-routing" in (await served.call("PUT", "/objects/a", b"text")).headers
    assert "stele-routing" not in (await served.call("GET", "/objects/a")).headers


@pytest.mark.parametrize("action", ["take", "status", "withdraw"])
async def test_request_about_a_secret_has_the_hint(served, action):
    created = await post(served, "/secrets", content="ann", purpose="login", ttl_seconds=300)
    assert "stele-routing" not in created.headers
    serve_only_partitions_without_documents(served)
    secret = created.json(dict)
    fields = {"ticket": secret["ticket"], "purpose": "login"}
    fields = {"handle": secret["handle"]} if action == "withdraw" else fields
    response = await post(served, f"/secrets/{action}", **fields)
    assert (response.status, "stele-routing" in response.headers) == (200, True)
