"""POST /keys/hash."""

import json

import pytest

from kvnode.security.tokens import Scope
from kvnode.state.registry import ClusterRegistry
from tests.support.http import bearer, one_loop, serving

pytestmark = one_loop


async def test_hashes_are_specific_to_the_tenant_and_need_the_scope_create():
    body, seen = b'{"keys": ["a", "b", "a"]}', set()
    async with serving(book=ClusterRegistry()) as served:
        for tenant in ("", "shop"):
            token = bearer(Scope.CREATE, tenant=tenant)
            a, b, again = json.loads((await served.call("POST", "/keys/hash", body, **token)).body)[
                "hashes"
            ]
            assert a == again
            seen |= {a, b}
        assert (await served.call("POST", "/keys/hash", body, **bearer(Scope.READ))).status == 403
        assert (await served.call("POST", "/keys/hash", body)).status == 401
    # A change would make every repeated load store duplicates.
    assert (len(seen), a) == (4, "d16df0418a0f4904271d6a92a237677f")


@pytest.mark.parametrize(
    "body",
    [b"", b"[]", b'{"keys": [1]}', b'{"keys": ["\\ud800"]}', b'{"keys": [%s""]}' % (b'"",' * 1000)],
    ids=lambda body: body[:16],
)
async def test_invalid_body_is_rejected(body):
    async with serving() as served:
        assert (await served.call("POST", "/keys/hash", body)).status in (400, 422)
