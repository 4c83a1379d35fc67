"""``DocumentEraser`` looks for documents and erases them through the admin API."""

import getpass
from collections.abc import Sequence
from typing import Final, TypeVar
from urllib.parse import quote

from cluster.admin import api, fanout
from kvnode.topology.ids import format_document_id, id_from_idempotency_key
from kvnode.topology.settings import NodeSettings
from kvnode.views.erasure import (
    DocumentLookup,
    DocumentSelector,
    EraseRequest,
    ErasureReceipt,
    has_content,
    unchecked_nodes,
)

_Response = TypeVar("_Response")

#: The node may have to wait for an unresponsive peer in each step of a request.
_REQUEST_TIMEOUT_S: Final = 20.0


class DocumentEraser:
    """Sends each request to the nodes in turn, starting with the last one that accepted a request.

    If no node accepts a request, a method raises the first RequestRejected, or ClusterUnreachable
    if no node responded.
    """

    def __init__(self, nodes: Sequence[NodeSettings]) -> None:
        self._nodes = list(nodes)
        #: Whether all nodes that respond run release 0.2, which has no ``/admin/lookup``.
        self._has_only_old_nodes = False

    def look_up(self, selector: DocumentSelector) -> DocumentLookup:
        """Search all nodes for a document."""
        if not self._has_only_old_nodes:
            try:
                return self._send(api.post("/admin/lookup", DocumentLookup, selector))
            except fanout.ClusterUnreachable:
                self._has_only_old_nodes = True
        return self._look_up_through_old_node(selector)

    def start(self, lookup: DocumentLookup, generation: int | None = None) -> ErasureReceipt:
        """Start erasing a document's id, whether or not the lookup has found the document.

        Args:
            generation: The generation of a key to erase. By default, this is its newest.
        """
        # An old node rejects the field, and so leaves the request to a node that can mark the
        # tombstone as blind.
        missing_ok = lookup.state == "not_found" and not self._has_only_old_nodes
        request = EraseRequest(
            lookup.id,
            None,
            lookup.tenant,
            getpass.getuser(),
            missing_ok=missing_ok,
            generation=generation,
        )
        return self._send(api.post("/admin/erase", ErasureReceipt, request))

    def poll(self, receipt: ErasureReceipt) -> ErasureReceipt:
        """Return the current state of the erasure that ``receipt`` describes."""
        request = EraseRequest(
            receipt.id,
            None,
            receipt.tenant,
            receipt.requested_by,
            receipt.erased_at_ms,
            generation=receipt.generation,
        )
        return self._send(api.post("/admin/erase", ErasureReceipt, request))

    def _look_up_through_old_node(self, selector: DocumentSelector) -> DocumentLookup:
        from kvnode.views.nodes import DocumentReplicasView  # noqa: PLC0415 (slow to import)

        cluster_id, tenant = bytes.fromhex(self._nodes[0].cluster_id), selector.tenant
        document_id = selector.id or format_document_id(
            id_from_idempotency_key(cluster_id, tenant, selector.key or "")
        )
        prefix = f"/admin/tenants/{quote(tenant, safe='')}" if tenant else "/admin"
        view = self._send(api.get(f"{prefix}/owners/{document_id}", DocumentReplicasView))
        if has_content(view.replicas):
            return DocumentLookup(view.id, tenant, "stored")
        old = {replica.node for replica in view.replicas if replica.has_responded}
        unchecked = {
            node: "release 0.2 does not report earlier erasures" if node in old else reason
            for node, reason in unchecked_nodes(view.replicas, ()).items()
        }
        return DocumentLookup(view.id, tenant, "not_found", unchecked_nodes=unchecked)

    def _send(self, request: api.Request[_Response]) -> _Response:
        errors: list[api.NoResponse] = []
        rejections: list[api.RequestRejected] = []
        for index, node in enumerate(self._nodes):
            try:
                response = request(node, _REQUEST_TIMEOUT_S)
            except api.NoResponse as error:
                errors.append(error)
            except api.RequestRejected as error:
                # The node may be leaving its region, or have a wrong clock.
                rejections.append(error)
            else:
                self._nodes.insert(0, self._nodes.pop(index))
                return response
        raise rejections[0] if rejections else fanout.unreachable_error(self._nodes, *errors)
