"""``ErasureClient`` looks for documents and erases them through the admin API of any node."""

from collections.abc import Iterable, Sequence
from typing import Final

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
        return self.cluster.send_to_any(routes.ERASE_DOCUMENTS(body=request))

    def order_erasure(
        self, request: EraseSubjectRequest | EraseTenantRequest | ReplayRequest
    ) -> ErasureStatus:
        if isinstance(request, ReplayRequest):
            return self.cluster.send_to_any(routes.REPLAY_ERASURE(body=request))
        is_subject = isinstance(request, EraseSubjectRequest)
        route = routes.ERASE_SUBJECT if is_subject else routes.ERASE_TENANT
        return self.cluster.send_to_any(route(body=request))

    def poll(self, request: ErasureStatusRequest) -> ErasureStatus:
        return self.cluster.send_to_any(routes.ERASURE_STATUS(body=request))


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
