"""``ErasureClient`` looks for documents and erases them through the admin API of any node."""

from collections.abc import Iterable, Sequence
from typing import Final, TypeVar

from cluster.admin import api, fanout
from kvnode.topology.settings import NodeSettings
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
)

_Response = TypeVar("_Response")

#: The node may have to wait for an unresponsive peer in each step of a request.
_REQUEST_TIMEOUT_S: Final = 60.0
#: From the worst to the best.
_STATES_BY_RANK: Final = ("failed", "interrupted", "unreachable", "running", "partial", "confirmed")


class ErasureClient:
    """Sends each request to the nodes in turn, starting with the last one that accepted a request.

    If no node accepts a request, a method raises the first RequestRejected, or ClusterUnreachable
    if no node responded.
    """

    def __init__(self, nodes: Sequence[NodeSettings]) -> None:
        self.nodes = list(nodes)

    def fetch_cluster_info(self) -> BackupClusterInfo:
        return self._send(api.get("/admin/backup", BackupClusterInfo), fanout.TIMEOUT_S)

    def look_up(self, selector: DocumentSelector) -> DocumentLookup:
        """Search all nodes for a document."""
        return self._send(api.post("/admin/lookup", DocumentLookup, selector))

    def erase_documents(self, request: EraseDocumentsRequest) -> ErasedDocuments:
        return self._send(api.post("/admin/erasures/documents", ErasedDocuments, request))

    def order_erasure(self, request: EraseSubjectRequest | EraseTenantRequest) -> ErasureStatus:
        kind = "subject" if isinstance(request, EraseSubjectRequest) else "tenant"
        return self._send(api.post(f"/admin/erasures/{kind}", ErasureStatus, request))

    def poll(self, request: ErasureStatusRequest) -> ErasureStatus:
        return self._send(api.post("/admin/erasures/status", ErasureStatus, request))

    def _send(
        self, request: api.Request[_Response], timeout_s: float = _REQUEST_TIMEOUT_S
    ) -> _Response:
        errors: list[api.NoResponse] = []
        rejections: list[api.RequestRejected] = []
        for index, node in enumerate(self.nodes):
            try:
                response = request(node, timeout_s)
            except api.NoResponse as error:
                errors.append(error)
            except api.RequestRejected as error:
                # The node may be leaving its region, or have a wrong clock.
                rejections.append(error)
            else:
                self.nodes = self.nodes[index:] + self.nodes[:index]
                return response
        raise rejections[0] if rejections else fanout.unreachable_error(self.nodes, *errors)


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
