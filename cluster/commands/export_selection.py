"""The options ``--tenant`` and ``--subject`` of ``stele export``.

In a running cluster, a subject's documents are found as an application finds them, so the cost
follows the subject. Their records are then fetched by id, because only a record has the document's
other subjects, which the export must keep.
"""

import asyncio
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

import docservice.client as stele
from cluster.admin.cluster import Cluster
from cluster.backup.format.origin import Origin
from cluster.backup.format.reading import decode_backup_line
from cluster.backup.nodes.client import BackupClient, NodeFailed
from cluster.commands.access import explain_client_errors, find_usable_nodes
from cluster.errors import CommandError, UsageError
from cluster.loading.documents import UNKNOWN_TENANT
from kvnode.model.attributes import decode_attributes
from kvnode.model.codec import NEWEST_RECORD_VERSION
from kvnode.model.subjects import SubjectHasher
from kvnode.topology.ids import parse_document_id
from kvnode.views import routes
from kvnode.views.backup import (
    IDS_PER_REQUEST_MAX,
    BackupLine,
    BackupPage,
    RecordsByIdRequest,
    StoredNames,
    StoredNamesRequest,
)
from kvnode.views.formatting import format_count, format_tenant

_RETRY_FOR_S: Final = 10.0
_REPEAT_ADVICE: Final = "Repeat the export once `stele status` shows all nodes as ready."


@dataclass
class Selection:
    """Whose documents are exported, and what is known to be missing from the result."""

    #: None for all tenants.
    tenant: str | None
    #: None for all subjects.
    subject: str | None
    #: The sentences that explain why the export may be incomplete.
    warnings: list[str] = field(default_factory=list)
    #: The subject's waiting secrets in a running cluster, which cannot be exported.
    secrets: list[stele.SubjectSecret] = field(default_factory=list)

    def filter(
        self, lines: Iterator[BackupLine], origin: Origin, subject_hash: bytes | None
    ) -> Iterator[BackupLine]:
        """Yield the selected documents among the live documents of ``origin``."""
        unattributed = 0
        for line in lines:
            if subject_hash and subject_hash not in decode_attributes(line.attributes).subjects:
                continue
            tenant = origin.tenant_of(line)
            if self.tenant in (None, tenant):
                yield line
            else:
                unattributed += tenant == UNKNOWN_TENANT
        if unattributed:
            self.warnings.append(
                f"left out {format_count(unattributed, 'document')} with an unknown tenant, from "
                "before cluster format 6. To export all documents, omit --tenant."
            )

    def advise_if_empty(self, origin: Origin) -> list[str]:
        """Return what to check if nothing was selected, provided that a name can be wrong."""
        if self.tenant is None or (origin.secure is False and self.subject is None):
            return []
        if origin.secure is False:
            return ["found no document. Check the subject's exact spelling."]
        names = (
            "subject's exact spelling, and --tenant" if self.subject else "tenant's exact spelling"
        )
        return [f"found no document in {format_tenant(self.tenant)}. Check the {names}."]

    def hash_subject(self, origin: Origin, cluster: Callable[[], Cluster]) -> bytes | None:
        """Return the subject's hash in ``origin``. Only a named tenant's needs the cluster."""
        if self.subject is None:
            return None
        if not self.tenant:
            return SubjectHasher(b"", bytes.fromhex(origin.cluster_id), "").hash(self.subject)
        info = cluster().send_to_any(routes.BACKUP_INFO())
        if (info.cluster_id, info.secret_id) != (origin.cluster_id, origin.secret_id):
            raise UsageError(
                "the backup is from another cluster, so the subjects of its tenants cannot be "
                "recognised. Pass --cluster with the original cluster, or with one that was "
                "created with --like."
            )
        request = StoredNamesRequest(self.tenant, subjects=[self.subject])
        return _stored_names(cluster(), request).subject_hashes[0]

    def fetch_subject(self, nodes: BackupClient, cluster: Cluster) -> Iterator[BackupLine]:
        """Yield the records of the subject's documents in a running cluster."""
        assert self.subject is not None
        tenant, cursor = self.tenant or "", None
        urls, options = find_usable_nodes(cluster, tenant, _RETRY_FOR_S, ("read-subjects",))
        with stele.Client(list(urls), **options) as client:
            while True:
                page = _fetch_page(client, self.subject, cursor)
                self.secrets += page.secrets
                ids = [document.id for document in page.documents]
                if tenant:
                    ids = _stored_names(cluster, StoredNamesRequest(tenant, ids)).ids
                yield from asyncio.run(_fetch_records(nodes, ids))
                if (cursor := page.cursor) is None:
                    break
        if not page.complete:
            count = page.unsearched_partitions
            missed = format_count(count, "partition") if count else "some replicas"
            self.warnings.append(
                f"documents may be missing, because {missed} could not be searched. "
                f"{_REPEAT_ADVICE}"
            )


def _fetch_page(client: stele.Client, subject: str, cursor: str | None) -> stele.SubjectDocuments:
    with explain_client_errors():
        return client.get_subject_documents(subject, limit=IDS_PER_REQUEST_MAX, cursor=cursor)


def _stored_names(cluster: Cluster, request: StoredNamesRequest) -> StoredNames:
    return cluster.send_to_any(routes.STORED_NAMES(body=request))


async def _fetch_records(nodes: BackupClient, stored_ids: Sequence[str]) -> list[BackupLine]:
    """Return the records that still exist, merged from all replicas. Raises CommandError."""
    missing, lines = {raw for raw in map(parse_document_id, stored_ids) if raw}, []
    for node in nodes.available_nodes():
        with suppress(NodeFailed):
            while missing:
                request = RecordsByIdRequest(
                    sorted(missing), record_version=NEWEST_RECORD_VERSION, witnesses=[]
                )
                page = await nodes.query(node, request, BackupPage)
                lines += [decode_backup_line(row.json_line) for row in page.rows]
                if not (settled := {*(row.id for row in page.rows), *page.absent_ids}):
                    break
                missing -= settled
    if missing:
        count = format_count(len(missing), "document")
        raise CommandError(f"cannot read {count} of the subject. {_REPEAT_ADVICE}")
    return lines
