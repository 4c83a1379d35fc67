"""Counts what clients could not find after a restore into a cluster with another id or secret.

A restore keeps the id under which each document is stored. A key's id is derived from the cluster's
id, and a tenant's ids are masked with the cluster's secret (``kvnode.topology.ids``). The documents
cannot be moved to the new cluster's ids instead: clients hold the old ids, and the tombstone of an
erased document has neither a key nor a tenant. The hashes of subjects depend on the same inputs,
and cannot be computed again, because the subjects themselves are stored nowhere.
"""

from collections.abc import Iterable
from typing import Literal

import msgspec

from cluster.backup.format.reading import Backup, document_id_of, is_live_document
from cluster.backup.restore.exporting import ExportedLine
from cluster.errors import UsageError
from cluster.loading.keys import is_protected_key
from kvnode.model.attributes import decode_attributes
from kvnode.services.backup.lines import has_subjects
from kvnode.topology.ids import is_derived_from_key
from kvnode.views.backup import BackupClusterInfo, BackupLine


class IdentityLosses(msgspec.Struct):
    """What a restore loses because the cluster's id or secret differs from the backup's."""

    #: Live documents that can be read by id, but not by key.
    keys_lost: int = 0
    #: Deleted keys that accept a new document.
    deleted_keys_lost: int = 0
    #: Live documents that their tenants cannot find.
    tenant_documents_lost: int = 0
    #: Live documents that do not record their tenant. They are lost unless it is the default one.
    documents_of_unknown_tenant: int = 0
    #: Live or recoverable documents that the erasure of their subjects does not find.
    subjects_lost: int = 0
    #: Live documents that a repeated ``stele load`` stores again (``cluster.loading.keys``).
    load_keys_lost: int = 0


class OtherIdentity(UsageError):
    """A restore would lose keys, subjects or tenants' documents. The command adds the remedy."""

    def __init__(self, differs: Literal["id", "secret"], losses: IdentityLosses) -> None:
        super().__init__(
            f"nothing was restored, because this cluster's {differs} differs from the backup's."
        )
        self.differs, self.losses = differs, losses


def require_same_identity(
    backup: Backup, cluster_info: BackupClusterInfo, losses: IdentityLosses, *, is_secure: bool
) -> None:
    """Raise OtherIdentity if a restore would lose keys, subjects or tenants' documents."""
    has_other_id = backup.manifest.cluster_id != cluster_info.cluster_id
    if losses.keys_lost or losses.deleted_keys_lost or (has_other_id and losses.subjects_lost):
        raise OtherIdentity("id", losses)
    # A cluster that is not secure has no tenants, so documents of unknown tenant are only counted.
    may_lose_tenants = is_secure and loses_tenants(backup, cluster_info)
    if losses.tenant_documents_lost or losses.subjects_lost or may_lose_tenants:
        raise OtherIdentity("secret", losses)


def loses_tenants(backup: Backup, cluster_info: BackupClusterInfo) -> bool:
    """Return whether the backup may have tenants that the cluster's secret does not match."""
    manifest = backup.manifest
    return manifest.secure is not False and manifest.secret_id != cluster_info.secret_id


def count_identity_losses(backup: Backup, cluster_info: BackupClusterInfo) -> IdentityLosses:
    """Count what a restore into a cluster would lose. Reads the backup only if it has to."""
    losses, now_ms = IdentityLosses(), cluster_info.confirmed_now_ms
    has_other_id = backup.manifest.cluster_id != cluster_info.cluster_id
    has_other_secret = backup.manifest.secret_id != cluster_info.secret_id
    may_lose_tenants = loses_tenants(backup, cluster_info)
    for line in backup.newest_records() if has_other_id or has_other_secret else ():
        is_live = is_live_document(line, now_ms)
        if has_other_id and is_derived_from_key(document_id_of(line)):
            losses.keys_lost += is_live
            losses.deleted_keys_lost += (
                line.delete_at_ms > now_ms and not line.is_tombstone_of_expired
            )
        if may_lose_tenants and is_live:
            _count_lost_tenant(losses, line)
        if has_other_secret and is_live:
            losses.load_keys_lost += is_protected_key(decode_attributes(line.attributes).key or "")
        if has_subjects(line) and not 0 < line.expires_at_ms <= now_ms:
            losses.subjects_lost += has_other_id or bool(decode_attributes(line.attributes).tenant)
    return losses


class ExportIdentityLosses(IdentityLosses):
    """What a load with ids loses because the cluster's id or secret differs from the export's."""

    #: Live documents with a key, in an export of release 0.2, which does not identify its cluster.
    keys_unchecked: int = 0


def count_export_identity_losses(
    lines: Iterable[ExportedLine], cluster_info: BackupClusterInfo
) -> ExportIdentityLosses:
    """Count what a load of an export with ids into a cluster would lose."""
    losses = ExportIdentityLosses()
    for record, cluster_id, secret_id in lines:
        if not is_live_document(record, cluster_info.confirmed_now_ms):
            continue
        has_other_id = cluster_id not in ("", cluster_info.cluster_id)
        has_other_secret = secret_id not in ("", cluster_info.secret_id)
        if is_derived_from_key(document_id_of(record)):
            losses.keys_lost += has_other_id
            losses.keys_unchecked += not cluster_id
        if has_other_secret:
            _count_lost_tenant(losses, record)
        losses.subjects_lost += (has_other_id or has_other_secret) and has_subjects(record)
    return losses


def _count_lost_tenant(losses: IdentityLosses, line: BackupLine) -> None:
    tenant = decode_attributes(line.attributes).tenant
    losses.tenant_documents_lost += bool(tenant)
    losses.documents_of_unknown_tenant += tenant is None
