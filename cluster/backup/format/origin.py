"""Describes the cluster from which documents are exported, and determines their tenants.

Rules
-----
1. Before cluster format 6, a document recorded no tenant, and only some documents recorded their
   key. A key's id is a hash of the key and the tenant, so a recorded key can still prove a tenant.
2. If a cluster may have had tenants, any other document of that time has an unknown tenant. It is
   never assumed to belong to the default tenant, whose clients could then read it.
"""

from typing import Final

import msgspec

from cluster.backup.format.manifest import Manifest
from cluster.backup.format.reading import document_id_of
from cluster.loading.documents import UNKNOWN_TENANT
from kvnode.model.attributes import decode_attributes
from kvnode.state.registry import ClusterRegistry
from kvnode.topology.ids import id_from_idempotency_key
from kvnode.views.backup import BackupLine

#: A tenant's mask does not change the start of an id (``kvnode.topology.ids``, rule 5).
_UNMASKED_ID_BYTES: Final = 6


class Origin(msgspec.Struct, frozen=True):
    """The cluster from which documents are exported."""

    cluster_id: str = ""
    secret_id: str = ""
    #: Whether the cluster was secure, and so may have had tenants. None if that is unknown.
    secure: bool | None = False
    #: The tenants that have a token or a quota. There may be others.
    tenants: tuple[str, ...] = ()

    @classmethod
    def of_backup(cls, manifest: Manifest) -> Origin:
        """Return the cluster of which a backup was taken."""
        access = ClusterRegistry()
        access.merge(manifest.access or (), now_s=0)
        tenants = {*access.quotas, *(tenant for _, tenant in access.issued_grants)} - {""}
        secure = manifest.secure
        if secure is None and (access.issued_grants or tenants):
            # Backups of release 0.2 do not state it, but only a secure cluster issues tokens.
            secure = True
        return cls(manifest.cluster_id, manifest.secret_id, secure, tuple(sorted(tenants)))

    def tenant_of(self, line: BackupLine) -> str:
        """Return a document's tenant: its name, "" for the default one, or UNKNOWN_TENANT."""
        stored = decode_attributes(line.attributes)
        if stored.tenant is not None or self.secure is False:
            return stored.tenant or ""
        if stored.key is None:
            return UNKNOWN_TENANT if self.secure else ""
        cluster_id = bytes.fromhex(self.cluster_id)
        id_start = document_id_of(line)[:_UNMASKED_ID_BYTES]
        for tenant in ("", *self.tenants):
            if id_from_idempotency_key(cluster_id, tenant, stored.key).startswith(id_start):
                return tenant
        return UNKNOWN_TENANT
