"""Selects the documents of ``stele export`` by tenant, subject and period, and explains a miss.

In a running cluster, a subject's documents are found as an application finds them, so the cost
follows the subject. Their records are then fetched by id, because only a record has the document's
other subjects, which the export must keep.
"""

import asyncio
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Final

import docservice.client as stele
from cluster.admin.cluster import Cluster
from cluster.admin.tenants import describe_matches_in, find_tenants_of_subjects
from cluster.backup.format.origin import Origin
from cluster.backup.format.reading import decode_backup_line
from cluster.backup.nodes.client import BackupClient, NodeFailed
from cluster.commands.access import explain_client_errors, find_usable_nodes
from cluster.commands.times import Period
from cluster.errors import CommandError, UsageError
from cluster.loading.documents import UNKNOWN_TENANT
from cluster.times import format_span
from kvnode.errors import ConfigError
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
from kvnode.views.formatting import format_count, format_list, format_tenant

_RETRY_FOR_S: Final = 10.0
_NOT_EXPORTED: Final = "Deleted and expired documents are not exported."
_REPEAT_ADVICE: Final = "Repeat the export once `stele status` shows all nodes as ready."


@dataclass
class _Outside:
    """The documents on one side of the period that match otherwise."""

    first_ms: int
    last_ms: int
    count: int = 0

    def add(self, at_ms: int) -> None:
        self.first_ms, self.last_ms = min(self.first_ms, at_ms), max(self.last_ms, at_ms)
        self.count += 1


@dataclass
class Selection:
    """Whose documents are exported, and what is known to be missing from the result."""

    #: None for all tenants.
    tenant: str | None
    #: None for all subjects.
    subject: str | None
    period: Period
    #: The sentences that explain why the export may be incomplete.
    warnings: list[str] = field(default_factory=list)
    #: The subject's waiting secrets in a running cluster, which cannot be exported.
    secrets: list[stele.SubjectSecret] = field(default_factory=list)
    #: By "before" and "after".
    _outside: dict[str, _Outside] = field(default_factory=dict)
    #: The other tenants with documents that match otherwise.
    _other_tenants: set[str] = field(default_factory=set)

    def filter(
        self, lines: Iterable[BackupLine], origin: Origin, subject_hash: bytes | None
    ) -> Iterator[BackupLine]:
        """Yield the selected documents among the live documents of ``origin``."""
        unattributed, since_ms, until_ms = 0, self.period.since_ms, self.period.until_ms
        for line in lines:
            if subject_hash and subject_hash not in decode_attributes(line.attributes).subjects:
                continue
            tenant, at_ms = origin.tenant_of(line), line.created_at_ms
            is_late = until_ms is not None and at_ms >= until_ms
            side = "before" if at_ms < since_ms else "after" if is_late else ""
            if self.tenant not in (None, tenant):
                unattributed += tenant == UNKNOWN_TENANT and not side
                self._other_tenants.update(() if side or tenant == UNKNOWN_TENANT else [tenant])
            elif side:
                self._outside.setdefault(side, _Outside(at_ms, at_ms)).add(at_ms)
            else:
                yield line
        if unattributed:
            self.warnings.append(
                f"left out {format_count(unattributed, 'document')} with an unknown tenant, from "
                "before cluster format 6. To export all documents, omit --tenant."
            )

    def explain_miss(
        self, origin: Origin, cluster: Callable[[], Cluster], backup: Iterable[BackupLine] | None
    ) -> Iterator[str]:
        """Yield at least one warning, after ``filter`` has selected nothing.

        ``backup`` has the live documents again, or is None for a running cluster.
        """
        for side, found in self._outside.items():
            count = format_count(found.count, "matching document was", "matching documents were")
            span = format_span(found.first_ms, found.last_ms)
            yield f"{count} created {side} that period, {span}."
        if self._outside:
            yield from self.period.advise_on_zone()
            return
        tenants, matches = sorted(self._other_tenants), "matching documents"
        if origin.secure is not False and self.subject is not None:
            matches = "documents of this subject"
            tenants, warnings = (
                find_tenants_of_subjects(cluster(), [(self.subject, self.tenant or "")])
                if backup is None
                else self._search_backup(origin, cluster, backup)
            )
            yield from warnings
        if origin.secure is False or self.tenant is None:
            spelling = " Check the subject's exact spelling." * (self.subject is not None)
            yield f"found no document.{spelling} {_NOT_EXPORTED}"
        else:
            names = (
                "subject's exact spelling, and --tenant"
                if self.subject
                else "tenant's exact spelling"
            )
            searched = format_tenant(self.tenant)
            yield f"found no document in {searched}. Check the {names}. {_NOT_EXPORTED}"
        if tenants:
            yield describe_matches_in(tenants, matches)

    def _search_backup(
        self, origin: Origin, cluster: Callable[[], Cluster], lines: Iterable[BackupLine]
    ) -> tuple[list[str], list[str]]:
        """Return the other tenants that have the subject in a backup, and any warning."""
        tenant_by_hash: dict[bytes | None, str] = {}
        warnings: list[str] = []
        try:
            for tenant in (name for name in ("", *origin.tenants) if name != self.tenant):
                tenant_by_hash[replace(self, tenant=tenant).hash_subject(origin, cluster)] = tenant
        except (CommandError, ConfigError) as error:
            names = format_list([*origin.tenants])
            warnings.append(
                f"the backup also has the tenants {names}, which were not searched: {error}"
            )
        found = {
            tenant_by_hash[subject]
            for line in (lines if tenant_by_hash else ())
            for subject in decode_attributes(line.attributes).subjects
            if subject in tenant_by_hash
        }
        return sorted(found), warnings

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
