"""Typed requests for the routes of the admin API that several commands use."""

from collections.abc import Sequence
from typing import Any
from urllib.parse import quote

from cluster.admin.api import NoResponse, Request, get, post
from cluster.admin.fanout import Responses
from kvnode.topology.settings import NodeSettings
from kvnode.views.backup import AccessEntry
from kvnode.views.former_disks import FormerDisk, FormerDisksView
from kvnode.views.layout import LayoutView
from kvnode.views.nodes import (
    DocumentReplicasView,
    HintedHandoffView,
    IssuedToken,
    NodeStatus,
    Quota,
    Readiness,
    RecoveredDocumentView,
    RegionsView,
    RingView,
    TokensAndQuotasView,
)
from kvnode.views.traces import TracesView

# The routes ---------------------------------------------------------------------------------------


readiness_request = get("/readyz", Readiness)
#: The hints that the node holds for other nodes.
fetch_hinted_handoff_status = get("/admin/hints", HintedHandoffView)
#: The replicas of each partition.
fetch_ring = get("/admin/ring", RingView)
#: The node's view of every region's layout.
layout_request = get("/admin/layout", LayoutView)
#: The node's view of regions that were declared gone or readmitted.
fetch_region_states = get("/admin/regions", RegionsView)
#: Issued and revoked tokens, and tenant quotas.
fetch_tokens_and_quotas = get("/admin/tokens", TokensAndQuotasView)


def fetch_node_status(node: NodeSettings, timeout_s: float, *, brief: bool = False) -> NodeStatus:
    """Fetch a node's status. With ``brief``, its list of cluster members omits healthy ones."""
    return get(f"/admin/status{'?brief' if brief else ''}", NodeStatus)(node, timeout_s)


def fetch_former_disks(nodes: Sequence[NodeSettings]) -> dict[str, list[FormerDisk]]:
    """Fetch the former disks that each responding node knows. Raises ClusterUnreachable."""

    def fetch(node: NodeSettings, timeout_s: float) -> list[FormerDisk]:
        try:
            return get("/admin/former-disks", FormerDisksView)(node, timeout_s).disks
        except NoResponse:
            # Release 0.2 lacks the route, and records no disks. This fails if the node is down.
            readiness_request(node, timeout_s)
            return []

    return Responses(nodes, fetch).received


def traces_request(query: str) -> Request[TracesView]:
    """Build a request to ``/admin/traces``. ``query`` is a subpath or query string to append."""
    return get(f"/admin/traces{query}", TracesView)


def document_replicas_request(document_id: str, tenant: str) -> Request[DocumentReplicasView]:
    """Build the request that lists a document's replicas.

    If ``tenant`` is given, ``document_id`` is the id that the tenant's clients use. Otherwise it is
    the internal id under which the nodes store the document.
    """
    return get(_tenant_path(tenant, "owners", document_id), DocumentReplicasView)


def recover_document_request(
    document_id: str, tenant: str, user: str
) -> Request[RecoveredDocumentView]:
    """Build the request to recover a deleted document. ``user`` is recorded in the log."""
    return post(_tenant_path(tenant, "recover", document_id), RecoveredDocumentView, {"by": user})


def _tenant_path(tenant: str, *path: str) -> str:
    return "/".join(["/admin", *(("tenants", quote(tenant, safe="")) if tenant else ()), *path])


def new_token_request(
    name: str, allow: Sequence[str], tenant: str, days: float
) -> Request[IssuedToken]:
    """Build the request that issues a token with the scopes in ``allow``."""
    body = {"name": name, "tenant": tenant, "allow": list(allow), "days": days}
    return post("/admin/tokens", IssuedToken, body)


def revoke_token_request(name: str) -> Request[TokensAndQuotasView]:
    """Build the request that revokes all tokens with this name."""
    return post(f"/admin/tokens/{quote(name, safe='')}", TokensAndQuotasView, method="DELETE")


def set_quota_request(tenant: str, quota: Quota) -> Request[TokensAndQuotasView]:
    """Build the request that sets a tenant's rate limits."""
    return post(f"/admin/tenants/{quote(tenant, safe='')}", TokensAndQuotasView, quota)


def restore_tokens_and_quotas_request(entries: Sequence[AccessEntry]) -> Request[dict[str, Any]]:
    """Build the request that restores tokens and tenant quotas from a backup."""
    return post("/admin/access", dict[str, Any], entries)
