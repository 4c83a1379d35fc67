"""Counts what the input of a load lacks, because it was exported from older data.

Rules
-----
1. An export generates a key for a document that has not recorded its own. The generated key
   contains the document's id, which shows whether the document had a key.
2. Every record of an export has the field ``tenant``, except in release 0.2. A file with a
   generated key but without that field is therefore an *old export*. Its documents may belong to
   any tenant, and its TTLs count from the time of the export, which it does not state.
"""

from collections import Counter

from cluster.loading.documents import EXPORT_KEY_PREFIX, Document
from kvnode.topology.ids import is_derived_from_key, parse_document_id


class ExportLosses:
    """Counts the documents of a load that have lost their key, tenant or expiry time."""

    def __init__(self) -> None:
        self.keys_lost = 0
        #: The names of the files that are old exports.
        self.old_exports: set[str] = set()
        self._without_tenant_by_file = Counter[str]()
        self._with_ttl_by_file = Counter[str]()

    def count(self, document: Document) -> None:
        """Count one document of the input."""
        key, file = document.idempotency_key, document.position.file
        exported_id = None
        if key.startswith(EXPORT_KEY_PREFIX):
            exported_id = parse_document_id(key.removeprefix(EXPORT_KEY_PREFIX))
        self.keys_lost += exported_id is not None and is_derived_from_key(exported_id)
        if document.tenant is None:
            self._without_tenant_by_file[file] += 1
            self._with_ttl_by_file[file] += bool(
                document.ttl_seconds and not document.original_ttl_seconds
            )
            if exported_id is not None:
                self.old_exports.add(file)

    @property
    def tenants_lost(self) -> int:
        """The number of documents in old exports."""
        return sum(self._without_tenant_by_file[file] for file in self.old_exports)

    @property
    def expiry_times_lost(self) -> int:
        """The number of documents in old exports that have a TTL."""
        return sum(self._with_ttl_by_file[file] for file in self.old_exports)
