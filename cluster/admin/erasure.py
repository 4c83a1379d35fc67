"""``ErasureClient`` looks for documents and erases them through the admin API of any node."""

from typing import TypeVar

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
    ReplayRequest,
)
from kvnode.views.routes import AdminRoute

_Response = TypeVar("_Response")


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
