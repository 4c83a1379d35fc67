"""``ErasureClient`` looks for documents and erases them through the admin API of any node."""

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
    ReplayRequest,
)
from kvnode.views.follower import FollowedBackupView


class ErasureClient:
    """The requests of an erasure.

    If no node accepts a request, a method raises the first RequestRejected, or ClusterUnreachable
    if no node responded.
    """

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster

    def fetch_cluster_info(self) -> BackupClusterInfo:
        return self.cluster.send_to_any(routes.BACKUP_INFO())

    def fetch_followed_backups(self) -> list[FollowedBackupView]:
        """Return what each node that responds knows about the followed backup."""
        return [*self.cluster.send_to_all(routes.FOLLOWED_BACKUP()).received.values()]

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
