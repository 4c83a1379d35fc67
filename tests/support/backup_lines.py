"""Backup lines of documents with keys, from a cluster with a known id."""

from kvnode.model.attributes import StoredAttributes, encode_attributes
from kvnode.topology.ids import format_document_id, id_from_idempotency_key, uuid7
from kvnode.views.backup import BackupLine

CLUSTER_ID, OTHER_ID, NOW_MS = "5e" * 16, "07" * 16, 1_000_000


def line(key, tenant="", **fields):
    """Return a backed-up document. With the tenant None, it is from an older release."""
    document_id = id_from_idempotency_key(bytes(16), "", key) if key else uuid7(1, bytes(10))
    attributes = encode_attributes(StoredAttributes(tenant=tenant))
    return BackupLine(format_document_id(document_id), "text", 1, attributes=attributes, **fields)
