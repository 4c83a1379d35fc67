"""``ErasureClient`` looks for documents and erases them through the admin API of any node."""

from collections.abc import Iterable, Sequence
from typing import Final, TypeVar

import msgspec

from cluster.admin.api import RequestRejected
from cluster.admin.cluster import Cluster
from kvnode.views import routes
from kvnode.views.backup import BackupClusterInfo
from kvnode.views.erasure import (
    DocumentLookup,
    DocumentSelector,
    ErasedDocuments,
    EraseDocumentsRequest,
    EraseSubjectRequest,
    EraseTenantRequest,
    ErasureStatus,
    ErasureStatusRequest,
    NodeErasureReceipt,
    ReplayRequest,
)
from kvnode.views.routes import AdminRoute

_Response = TypeVar("_Response")
#: From the worst to the best.
_STATES_BY_RANK: Final = ("failed", "interrupted", "unreachable", "running", "partial", "confirmed")


class ErasureClient:
    """The requests of an erasure.

    If no node accepts a request, a method raises the first RequestRejected, or ClusterUnreachable
    if no node responded.
    """

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster

    def fetch_cluster_info(self) -> BackupClusterInfo:
        return self.cluster.send_to_any(routes.BACKUP_INFO())

    def look_up(self, selector: DocumentSelector) -> DocumentLookup:
        """Search all nodes for a document."""
        return self.cluster.send_to_any(routes.LOOKUP(body=selector))

    def erase_documents(self, request: EraseDocumentsRequest) -> ErasedDocuments:
        return self._send(routes.ERASE_DOCUMENTS, request, "is_replay")

    def order_erasure(
        self, request: EraseSubjectRequest | EraseTenantRequest | ReplayRequest
    ) -> ErasureStatus:
        if isinstance(request, ReplayRequest):
            return self._send(routes.REPLAY_ERASURE, request, "no_wait")
        is_subject = isinstance(request, EraseSubjectRequest)
        route = routes.ERASE_SUBJECT if is_subject else routes.ERASE_TENANT
        return self._send(route, request, "no_wait")

    def poll(self, request: ErasureStatusRequest) -> ErasureStatus:
        return self.cluster.send_to_any(routes.ERASURE_STATUS(body=request))

    def _send(self, route: AdminRoute[_Response], request: msgspec.Struct, flag: str) -> _Response:
        """Send a request, and repeat it without a flag if release 0.3 has rejected that flag."""
        try:
            return self.cluster.send_to_any(route(body=request))
        except RequestRejected as error:
            if f"unknown field `{flag}`" not in str(error):
                raise
        return self.cluster.send_to_any(
            route(body=msgspec.structs.replace(request, **{flag: False}))
        )


def combine_node_states(parts: Sequence[Iterable[NodeErasureReceipt]]) -> list[NodeErasureReceipt]:
    """Return each node's worst state among several erasures, or else its latest confirmation."""
    by_node: dict[str, list[NodeErasureReceipt]] = {}
    for part in parts:
        for state in part:
            by_node.setdefault(state.node, []).append(state)
    return [
        max(states, key=lambda node: (-_STATES_BY_RANK.index(node.state), node.completed_at or ""))
        for states in by_node.values()
    ]
