"""``POST /admin/backup/names`` lets an operator find a tenant's documents in a backup.

Stored ids and the hashes of subjects depend on the cluster secret, which only the nodes need.
"""

from kvnode.errors import MalformedAdminRequest
from kvnode.node import Node
from kvnode.topology.ids import format_document_id, parse_document_id
from kvnode.views.backup import StoredNames, StoredNamesRequest


def translate_to_stored_names(node: Node, request: StoredNamesRequest) -> StoredNames:
    """Return the stored forms of ids and subjects. Raises MalformedAdminRequest."""
    ids = []
    for text in request.ids:
        if (document_id := parse_document_id(text)) is None:
            raise MalformedAdminRequest(f"invalid document id {text[:40]!r}; send a UUID")
        ids.append(format_document_id(node.tenant_scoped_document_id(document_id, request.tenant)))
    return StoredNames(ids, [*map(node.subject_hasher(request.tenant).hash, request.subjects)])
