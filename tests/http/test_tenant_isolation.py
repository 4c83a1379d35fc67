"""A client that knows the cluster secret cannot reach the documents of another tenant."""

import json
from contextlib import nullcontext
from itertools import permutations

import pytest

from kvnode.errors import ReadTimeout
from kvnode.state.registry import ClusterRegistry
from kvnode.topology import ids
from tests.support.http import SECRET, bearer, one_loop, serving, without_core

pytestmark = one_loop


async def create(served, owner, other, key=None):
    """Create a document, and return its paths for its tenant and for another tenant."""
    body = json.dumps({"content": "secret", "idempotency_key": key}).encode()
    own = (await served.call("POST", "/documents", body, **bearer(tenant=owner))).json(dict)["id"]
    masks = [ids.derive_tenant_id_xor_mask(SECRET, tenant) for tenant in (owner, other)]
    converted = ids.xor_id_with_tenant_mask(ids.parse_document_id(own), masks[0] ^ masks[1])
    return f"/documents/{own}", f"/documents/{ids.format_document_id(converted)}"


@pytest.mark.slow
@pytest.mark.parametrize("core", [nullcontext, without_core])
@pytest.mark.parametrize("is_replica", [True, False])
# The last key ends with the bytes that name the tenant's field in a record.
@pytest.mark.parametrize("key", [None, "k", "\xa6tenant"])
async def test_document_of_another_tenant_counts_as_absent(core, is_replica, key):
    with core():
        async with serving(book=ClusterRegistry()) as served:
            if served.own:
                served.own.answers, served.own.relays = is_replica, True
            for owner, other in permutations(("", "tenant", "tenant" * 9), 2):
                own, path = await create(served, owner, other, key and other + key)
                before, token = dict(served.store.records), bearer(tenant=other)
                for method, suffix, status in (
                    *(("GET", f"?r={quorum}", 404) for quorum in (1, 2, 3)),
                    ("HEAD", "", 404),
                    ("POST", "/take", 404),
                    ("DELETE", "?erase=true", 204),
                ):
                    response = await served.call(method, path + suffix, **token)
                    assert response.status == status
                    assert "stele-receipt" not in response.headers
                operations = [{"op": op, "id": path[-36:]} for op in ("get", "delete")]
                body = json.dumps({"operations": operations}).encode()
                bulk = await served.call("POST", "/documents/_bulk", body, **token)
                assert [result["status"] for result in bulk.json(dict)["results"]] == [404, 204]
                assert served.store.records == before
                for method, target in (("GET", own), ("POST", f"{own}/take")):
                    assert (await served.call(method, target, **bearer(tenant=owner))).status == 200


async def test_nothing_is_deleted_or_taken_while_no_replica_can_name_the_tenant():
    async def time_out(*_):
        raise ReadTimeout("no replica has responded")

    async with serving(book=ClusterRegistry()) as served:
        own, path = await create(served, "bank", "shop")
        served.store.read, token, before = time_out, bearer(tenant="shop"), {**served.store.records}
        for target in (path, f"{path}?consistency=one"):
            assert (await served.call("DELETE", target, **token)).status == 504
        assert (await served.call("POST", f"{path}/take", **token)).status == 504
        assert served.store.records == before
        assert (await served.call("DELETE", own, **bearer(tenant="bank"))).status == 504
