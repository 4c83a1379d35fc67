"""Erases single documents in a cluster that lacks format 6, and so lacks ``/admin/erasures``.

``POST /admin/erase`` exists in release 0.2 too, but there it does not look for the document or for
copies that ``stele recover`` created. This module therefore looks first.
"""

from typing import Final

import msgspec

from cluster.admin.cluster import Cluster, ClusterDenied, ClusterUnreachable
from cluster.admin.erasure import ErasureClient, combine_node_states
from kvnode.topology.ids import RECOVERY_KEY_PREFIX, format_document_id, id_from_idempotency_key
from kvnode.views import routes
from kvnode.views.backup import BackupClusterInfo
from kvnode.views.erasure import (
    ERASURE_RESULTS,
    DocumentLookup,
    DocumentSelector,
    DocumentToErase,
    ErasedDocument,
    ErasedDocuments,
    EraseDocumentsRequest,
    EraseRequest,
    ErasureReceipt,
    ErasureStatus,
    ErasureStatusRequest,
    has_content,
    unchecked_nodes,
)

_RECORD_VERSION_OF_FORMAT_6: Final = 3


def connect(cluster: Cluster) -> tuple[ErasureClient, BackupClusterInfo]:
    """Return the client that suits a cluster's format. Raises ClusterUnreachable."""
    client = ErasureClient(cluster)
    info = client.fetch_cluster_info()
    has_format_6 = info.record_version >= _RECORD_VERSION_OF_FORMAT_6
    return client if has_format_6 else Format5Client(cluster), info


class Format5Client(ErasureClient):
    """Serves erasures of a single document through ``POST /admin/erase``."""

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster)
        #: Whether all nodes that respond run release 0.2, which has no ``/admin/lookup``.
        self._has_only_old_nodes = False
        #: The latest erasure's receipts: for the document, and for its recovered copies.
        self._receipts: list[ErasureReceipt] = []

    def look_up(self, selector: DocumentSelector) -> DocumentLookup:
        if not self._has_only_old_nodes:
            try:
                return super().look_up(selector)
            except ClusterDenied:
                raise
            except ClusterUnreachable:
                self._has_only_old_nodes = True
        return self._look_up_through_old_node(selector)

    def erase_documents(self, request: EraseDocumentsRequest) -> ErasedDocuments:
        [document] = request.documents
        lookup = self.look_up(DocumentSelector(document.id, document.key, document.tenant))
        copies = self._find_recovered_copies(lookup)
        erased = ErasedDocument(
            lookup.id,
            lookup.tenant,
            ERASURE_RESULTS[lookup.state],
            recovered_copies=[copy.id for copy in copies],
            unchecked_nodes=lookup.unchecked_nodes,
            other_tenants=lookup.other_tenants,
        )
        if request.dry_run or (lookup.is_certainly_missing and not (request.missing_ok or copies)):
            return ErasedDocuments(request.requested_by, 0, [erased])
        self._receipts = [self._start(found, document, request) for found in (lookup, *copies)]
        first = self._receipts[0]
        return ErasedDocuments(first.requested_by, first.erased_at_ms, [erased])

    def poll(self, request: ErasureStatusRequest) -> ErasureStatus:
        receipts = [
            self._post(EraseRequest(old.id, None, old.tenant, old.requested_by, old.erased_at_ms))
            for old in self._receipts
        ]
        first, nodes = receipts[0], combine_node_states([receipt.nodes for receipt in receipts])
        return ErasureStatus(
            first.cluster_id, request.erasure, nodes, first.unwiped_nodes, first.last_backup_at
        )

    def _start(
        self, lookup: DocumentLookup, document: DocumentToErase, request: EraseDocumentsRequest
    ) -> ErasureReceipt:
        # An old node rejects missing_ok, and so leaves the request to a node that can mark the
        # tombstone as blind.
        missing_ok = lookup.state == "not_found" and not self._has_only_old_nodes
        start = EraseRequest(lookup.id, None, lookup.tenant, request.requested_by, None, missing_ok)
        return self._post(msgspec.structs.replace(start, generation=document.generation or None))

    def _post(self, request: EraseRequest) -> ErasureReceipt:
        return self.cluster.send_to_any(routes.ERASE(body=request))

    def _find_recovered_copies(self, original: DocumentLookup) -> list[DocumentLookup]:
        """Return the copy that was recovered from a document, the copy of that copy, and so on."""
        copy = self.look_up(
            DocumentSelector(key=RECOVERY_KEY_PREFIX + original.id, tenant=original.tenant)
        )
        return [] if copy.state == "not_found" else [copy, *self._find_recovered_copies(copy)]

    def _look_up_through_old_node(self, selector: DocumentSelector) -> DocumentLookup:

        cluster_id, tenant = bytes.fromhex(self.cluster.id), selector.tenant
        document_id = selector.id or format_document_id(
            id_from_idempotency_key(cluster_id, tenant, selector.key or "")
        )
        view = self.cluster.send_to_any(routes.owners_request(document_id, tenant))
        if has_content(view.replicas):
            return DocumentLookup(view.id, tenant, "stored")
        old = {replica.node for replica in view.replicas if replica.has_responded}
        unchecked = {
            node: "release 0.2 does not report earlier erasures" if node in old else reason
            for node, reason in unchecked_nodes(view.replicas, ()).items()
        }
        return DocumentLookup(view.id, tenant, "not_found", unchecked_nodes=unchecked)
