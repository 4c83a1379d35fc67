"""The admin HTTP routes for tokens, tenant quotas and changed node addresses."""

import asyncio
from base64 import b64encode
from contextlib import asynccontextmanager
from types import SimpleNamespace

import aiohttp
import pytest
import structlog
from prometheus_client import CollectorRegistry
from structlog.testing import capture_logs

from cluster.admin import api
from kvnode.admin.access import access_routes
from kvnode.admin.document_erasure import erase
from kvnode.admin.events import EventRingBuffer
from kvnode.admin.listener import AdminListener, AdminListenerConfig
from kvnode.errors import MalformedAdminRequest
from kvnode.security.tokens import Scope, TokenSigner, TokenVerifier
from kvnode.services.access import AccessRegistrySync
from kvnode.services.jobs import Jobs
from kvnode.state.registry import ClusterRegistry
from kvnode.topology.ids import NodeId
from kvnode.topology.settings import NodeSettings
from kvnode.views import routes
from kvnode.views.erasure import EraseRequest
from kvnode.views.layout import StagedChanges
from kvnode.views.nodes import NodeAddress, Quota
from tests.support.context import context_of
from tests.support.guarded_clock import Unguarded
from tests.support.http import StoppedWallClock
from tests.support.names import NAMES
from tests.support.rings import member
from tests.support.transports import TRANSPORT

SECRET, CLUSTER = b"s" * 32, "ab" * 16
DAY_S = 86_400
ADDRESS = {"host": "10.0.0.9", "http_port": 1, "rpc_port": 2, "ops_port": 3}


class StubNode:
    def __init__(self, *, secure=True):
        self.clock = StoppedWallClock()
        self.settings = SimpleNamespace(secure=secure)
        self.certificates = None
        self.rings = SimpleNamespace(region_of={NodeId("a1"): "a", NodeId("a2"): "a"})
        self.layout_changes = SimpleNamespace(staged_changes=StagedChanges(add=(member("a9"),)))
        self.access = ClusterRegistry()
        self.access_sync = AccessRegistrySync(
            context_of(transport=TRANSPORT, clock=Unguarded(self.clock)), self.access
        )
        self.token_signer = TokenSigner(SECRET, CLUSTER)
        self.log = structlog.get_logger()
        self.replica = self.disk = self
        #: Number of waits for all changes to become durable.
        self.waits = 0

    async def wait_until_durable(self):
        self.waits += 1


@asynccontextmanager
async def listening(node):
    operations = AdminListenerConfig(
        cluster_id=CLUSTER,
        metrics_registry=CollectorRegistry(),
        run_health_checks=list,
        routes=access_routes(node),
        jobs=Jobs(node.clock),
        log_event_buffer=EventRingBuffer("b00t", 10),
        trace_endpoints=None,
    )
    listener = await AdminListener(operations).start("127.0.0.1", 0)
    try:
        async with aiohttp.ClientSession(f"http://127.0.0.1:{listener.port}") as client:
            yield client
    finally:
        await listener.stop()


async def said(client, method, path, **body):
    """Return the status and the body, which is an error message unless the status is 200."""
    async with client.request(method, path, json=body) as answer:
        return answer.status, await (answer.json() if answer.status == 200 else answer.text())


async def test_issued_token_matches_the_request_and_is_listed_until_revoked():
    """A token reissued under a revoked name is valid at once, despite clock skew.

    The tokens themselves are never stored.
    """
    node = StubNode()
    now_s, verifier = node.access_sync.now_s, TokenVerifier(SECRET, CLUSTER)
    wanted = {"name": "shop", "tenant": "eu", "allow": ["read", "create"], "days": 30}
    with capture_logs() as log:
        async with listening(node) as client:
            _, first = await said(client, "POST", "/admin/tokens", **wanted)
            grant = verifier.verify(first["token"], now_s)
            assert (grant.name, grant.tenant) == ("shop", "eu")
            assert grant.scopes == {Scope.CREATE, Scope.READ}
            assert grant.expires_at_s == now_s + 30 * DAY_S
            most = "x" * 64
            await said(client, "POST", "/admin/tokens", name=most, allow=["read"], tenant=most)
            _, found = await said(client, "GET", "/admin/tokens")
            one, other = found["issued"]
            assert one.pop("issued_at") < one["expires_at"] == first["expires_at"]
            assert (one["tenant"], one["allow"], other["name"]) == (
                "eu",
                ["create", "read"],
                most,
            )
            _, after = await said(client, "DELETE", "/admin/tokens/shop")
            assert [one["name"] for one in after["issued"]] == [most]
            assert [one["name"] for one in after["revoked"]] == ["shop"]
            assert node.access.is_revoked("shop", grant.issued_at_s)
            assert node.waits == 1
            _, second = await said(client, "POST", "/admin/tokens", **wanted)
            later = verifier.verify(second["token"], now_s)
            assert not node.access.is_revoked("shop", later.issued_at_s)
            assert later.expires_at_s == grant.expires_at_s
    assert [line["event"] for line in log].count("token.issued") == 3
    assert first["token"] not in str(log)


@pytest.mark.parametrize("name", NAMES)
async def test_revocation_matches_the_exact_name(name):
    """An identity provider may issue any name, so `ann` and `ann#2` are different users."""
    node = StubNode()
    async with listening(node) as client:
        place = NodeSettings(
            id="a1", region="a", zone="z", http_port=1, rpc_port=1, ops_port=client._base_url.port
        )
        await asyncio.to_thread(api.send, place, routes.REVOKE_TOKENS(name), 10.0)
        with pytest.raises(api.RequestRejected, match="tenant"):
            await asyncio.to_thread(api.send, place, routes.SET_QUOTA(name, body=Quota(1, 1)), 10.0)
    assert list(node.access.revocation_cutoffs_s) == [name]
    assert not node.access.quotas


async def test_invalid_token_request_is_rejected_with_a_reason():
    node = StubNode()
    # With a revocation dated in the future, a new token would not be valid yet.
    node.access.revoke("late", node.access_sync.now_s + DAY_S, 5)
    with capture_logs() as log:
        async with listening(node) as client:
            for changed, expected, complaint in [
                ({"name": "late"}, 409, "by a node whose clock is ahead"),
                ({"name": "my shop"}, 400, "'my shop' is not a valid token name"),
                ({"tenant": "_default"}, 400, "'_default' is not a valid tenant name"),
                ({"tenant": "eu", "allow": ["operate"]}, 400, "cannot have the scope operate"),
                ({"allow": []}, 400, "has no scope"),
                ({"allow": ["write"]}, 400, "Invalid enum value 'write'"),
                ({"days": 401}, 400, "401 days; use a positive number up to 400"),
                ({"days": 0}, 400, "0 days; use a positive number up to 400"),
                ({"until": 7}, 400, "unknown field `until`"),
                ({"name": None}, 400, "Expected `str`, got `null`"),
            ]:
                wanted = {"name": "shop", "allow": ["read"], "days": 1, **changed}
                status, text = await said(client, "POST", "/admin/tokens", **wanted)
                assert (status, complaint in text) == (expected, True), changed
    assert log == []


async def test_operator_can_set_tenant_quotas_and_node_addresses():
    """The route calls the default tenant `_default`, which is not a valid tenant name."""
    node = StubNode()
    async with listening(node) as client:
        await said(client, "POST", "/admin/tenants/_default", requests_per_s=5)
        await said(client, "POST", "/admin/tenants/eu", bytes_per_s=1e6)
        status, shown = await said(client, "POST", "/admin/nodes/a2/address", **ADDRESS)
        assert status == 200
        assert shown["quotas"] == {
            "_default": {"requests_per_s": 5, "bytes_per_s": 0},
            "eu": {"requests_per_s": 0, "bytes_per_s": 1e6},
        }
        assert shown["addresses"] == {"a2": ADDRESS}
        _, listed = await said(client, "GET", "/admin/tokens")
        assert listed.items() > shown.items()
        for path, body, status in [
            ("/admin/tenants/my%20shop", {}, 400),
            ("/admin/tenants/eu", {"requests_per_s": -1}, 400),
            ("/admin/nodes/a2/address", {**ADDRESS, "rpc_port": 65_536}, 400),
            ("/admin/nodes/a7/address", ADDRESS, 409),
            ("/admin/nodes/a9/address", ADDRESS, 200),
        ]:
            assert (await said(client, "POST", path, **body))[0] == status
        status, _ = await said(client, "DELETE", f"/admin/tokens/{'x' * 129}")
        assert status == 400
    assert node.access.quota("") == Quota(5)
    assert node.access.addresses == dict.fromkeys(("a2", "a9"), NodeAddress(**ADDRESS))


async def test_error_for_an_invalid_tenant_name_gives_the_naming_rule():
    node, message = StubNode(), "'my shop' is not a valid tenant name; use 1 to 64 letters"
    async with listening(node) as client:
        status, text = await said(client, "POST", "/admin/tenants/my%20shop")
    assert status == 400
    assert message in text
    with pytest.raises(MalformedAdminRequest, match=message):
        await erase(node, EraseRequest(key="order-1", tenant="my shop"), "anna")


async def test_insecure_cluster_explains_how_to_enable_tokens():
    async with listening(StubNode(secure=False)) as client:
        for method, path, body in [
            ("POST", "/admin/tokens", {"name": "shop", "allow": ["read"]}),
            ("GET", "/admin/tokens", {}),
            ("DELETE", "/admin/tokens/shop", {}),
            ("POST", "/admin/tenants/eu", {}),
            ("POST", "/admin/nodes/a2/address", ADDRESS),
        ]:
            status, text = await said(client, method, path, **body)
            assert status == 409
            assert "secure a local cluster with `stele up --secure`" in text


@pytest.mark.parametrize("secure", [True, False])
async def test_restoring_access_entries_from_a_backup_is_idempotent(secure):
    """An insecure cluster restores them too, because it may be made secure later.

    Backups do not contain node addresses.
    """
    told, node = StubNode(), StubNode(secure=secure)
    told.access_sync.revoke_credential("ann#2")
    told.access_sync.set_quota("shop", Quota(5, 6))
    told.access_sync.set_node_address("a1", NodeAddress(**ADDRESS))
    entries = [
        [b64encode(part).decode() for part in one] for one in told.access.token_and_quota_entries()
    ]
    async with listening(node) as client:
        for news in (2, 0):
            async with client.post("/admin/access", json=entries) as answer:
                assert (answer.status, await answer.json()) == (200, {"news": news})
        for wrong in ("x", [["dA==", "eA=="]], [["eA==", "eA=="]] * 1001):
            async with client.post("/admin/access", json=wrong) as answer:
                assert answer.status == 400
    assert node.access.is_revoked("ann#2", node.access_sync.now_s)
    assert (node.access.quota("shop"), node.access.addresses) == (Quota(5, 6), {})
    assert node.waits == 2
