"""Finds the id that an exported document has in the cluster that wrote the export.

A document with a key needs no such search, because its key leads to the same record again. Any
other would be stored under a new id, beside its *original* or in spite of the original's tombstone.

Rules
-----
1. An export names an original by its stored id: in the key ``export-ID``, or in the file name
   ``ID.txt``. An export does not name its cluster, and a restore carries ids into other clusters,
   so every load looks for the originals.
2. A tenant reads a stored id through its mask (``kvnode.topology.ids``).
"""

from pathlib import PurePath
from typing import Final

from cluster.admin.cluster import Cluster
from cluster.loading.documents import EXPORT_KEY_PREFIX, EXPORT_TEXT_SUFFIX, Document
from kvnode.topology.ids import (
    DOCUMENT_ID_BYTES,
    DocumentId,
    format_document_id,
    is_secret_id,
    parse_document_id,
)
from kvnode.views import routes
from kvnode.views.backup import StoredNamesRequest

_ZERO_ID: Final = format_document_id(bytes(DOCUMENT_ID_BYTES))


def original_id_of(document: Document) -> DocumentId | None:
    """Return the stored id of the document's original, or None if the input does not name it."""
    key, (file, line, _) = document.idempotency_key, document.position
    if key.startswith(EXPORT_KEY_PREFIX):
        found = parse_document_id(key.removeprefix(EXPORT_KEY_PREFIX))
    elif not line and file.endswith(EXPORT_TEXT_SUFFIX):
        found = parse_document_id(PurePath(file).stem)
    else:
        return None
    # No export has a secret, and only its ticket can read one.
    return None if found is None or is_secret_id(found) else found


def fetch_id_mask(cluster: Cluster, tenant: str) -> int:
    """Return the mask between a tenant's ids and the stored ones. Raises CommandError."""
    request = routes.STORED_NAMES(body=StoredNamesRequest(tenant, [_ZERO_ID]))
    [masked_zero] = cluster.send_to_any(request).ids
    return int(masked_zero.replace("-", ""), 16)
