"""Recognises the backed-up documents that an erasure covers, from their lines alone.

A backup run learns of an erasure from the cluster's tombstones. But the cluster has no tombstone
for a document that it has lost, and a run may not reach the replicas that have one.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from itertools import batched
from math import inf

from cluster.backup.format.generations import CLOCK_SKEW_ALLOWANCE_MS
from cluster.backup.format.origin import Origin
from cluster.backup.format.reading import document_id_of
from cluster.loading.documents import UNKNOWN_TENANT
from kvnode.model.attributes import decode_attributes, recovery_in
from kvnode.model.erasure_order import ErasureOrder
from kvnode.model.erasure_receipt import SubjectClaim, read_claim
from kvnode.model.subjects import SUBJECT_PREFIX_BYTES
from kvnode.topology.ids import (
    format_document_id,
    id_from_idempotency_key,
    is_derived_from_key,
)
from kvnode.views.backup import (
    STORED_IDS_PER_REQUEST_MAX,
    BackupClusterInfo,
    BackupLine,
    StoredNames,
    StoredNamesRequest,
)
from kvnode.views.erasure import (
    DocumentToErase,
    EraseSubjectRequest,
    EraseTenantRequest,
    ReplayRequest,
)

#: A document, subject or tenant that was erased in the cluster.
ErasedItem = DocumentToErase | EraseSubjectRequest | EraseTenantRequest | ReplayRequest


@dataclass
class ErasureScope:
    """The documents that one or more erasures cover."""

    #: The backed-up cluster, with the erased tenants.
    origin: Origin
    #: By stored id, the highest generation and the latest creation time of each erasure.
    limits_by_id: dict[str, list[tuple[float, int]]] = field(default_factory=dict)
    #: The latest creation time that is covered, by the hash of a subject.
    until_ms_by_subject: dict[bytes, int] = field(default_factory=dict)
    until_ms_by_tenant: dict[str, int] = field(default_factory=dict)
    #: The orders in applications' receipts, by the prefix of their subject's hash.
    orders_by_prefix: dict[bytes, list[ErasureOrder]] = field(default_factory=dict)

    def covers(self, line: BackupLine) -> bool:
        """Return whether a line has content that must be erased."""
        if line.content is None:
            return False
        created_ms, first_generation = line.created_at_ms, line.generation
        if recovery := recovery_in(line.attributes):
            created_ms, first_generation = recovery.first_created_at_ms, recovery.first_generation
        for generation, until_ms in self.limits_by_id.get(line.id, ()):
            is_earlier = first_generation <= generation and created_ms <= until_ms
            if is_earlier or not is_derived_from_key(document_id_of(line)):
                return True
        if self.until_ms_by_subject and any(
            created_ms <= self.until_ms_by_subject.get(subject, -1)
            for subject in decode_attributes(line.attributes).subjects
        ):
            return True
        if self.orders_by_prefix and any(
            created_ms <= order.created_until_ms and order.is_for_subject(subject)
            for subject in decode_attributes(line.attributes).subjects
            for order in self.orders_by_prefix.get(subject[:SUBJECT_PREFIX_BYTES], ())
        ):
            return True
        return bool(self.until_ms_by_tenant) and (
            created_ms <= self.until_ms_by_tenant.get(self.origin.tenant_of(line), -1)
        )

    def is_unattributed(self, line: BackupLine) -> bool:
        """Return whether a line has content that may belong to an erased tenant, without proof."""
        return (
            bool(self.until_ms_by_tenant)
            and line.content is not None
            and self.origin.tenant_of(line) == UNKNOWN_TENANT
        )


def build_scope(
    erased: Iterable[ErasedItem],
    erased_at_ms: int,
    cluster_info: BackupClusterInfo,
    fetch_stored_names: Callable[[StoredNamesRequest], StoredNames],
) -> ErasureScope:
    """Translate the ids, keys and subjects that clients use into the forms that a backup has.

    ``erased_at_ms`` applies to each item that does not limit the creation time itself.
    """
    documents: defaultdict[str, list[DocumentToErase]] = defaultdict(list)
    subjects: dict[bytes, int] = {}
    tenants: dict[str, int] = {}
    orders: dict[bytes, list[ErasureOrder]] = {}
    for item in erased:
        if isinstance(item, ReplayRequest):
            claim = read_claim(item.receipt)
            assert isinstance(claim, SubjectClaim)
            orders.setdefault(claim.prefix, []).append(claim.to_order())
            continue
        if isinstance(item, DocumentToErase):
            documents[item.tenant].append(item)
            continue
        until_ms = erased_at_ms if item.created_until_ms is None else item.created_until_ms
        if isinstance(item, EraseTenantRequest):
            tenants[item.tenant] = max(until_ms, tenants.get(item.tenant, 0))
        else:
            names = fetch_stored_names(StoredNamesRequest(item.tenant, subjects=[item.subject]))
            (subject,) = names.subject_hashes
            subjects[subject] = max(until_ms, subjects.get(subject, 0))
    cluster_id = bytes.fromhex(cluster_info.cluster_id)
    limits: dict[str, list[tuple[float, int]]] = {}
    for tenant, items in documents.items():
        for page in batched(items, STORED_IDS_PER_REQUEST_MAX, strict=False):
            ids = [_client_id(cluster_id, item) for item in page]
            if tenant:
                ids = fetch_stored_names(StoredNamesRequest(tenant, ids)).ids
            for stored_id, item in zip(ids, page, strict=True):
                limits.setdefault(stored_id, []).append(_limits_of(item, erased_at_ms))
    origin = Origin(cluster_info.cluster_id, secure=cluster_info.secure, tenants=tuple(tenants))
    return ErasureScope(origin, limits, subjects, tenants, orders)


def _client_id(cluster_id: bytes, document: DocumentToErase) -> str:
    if document.id is not None:
        return document.id.lower()
    assert document.key is not None
    return format_document_id(id_from_idempotency_key(cluster_id, document.tenant, document.key))


def _limits_of(document: DocumentToErase, erased_at_ms: int) -> tuple[float, int]:
    until_ms = erased_at_ms if document.created_until_ms is None else document.created_until_ms
    if document.generation is None:
        return inf, until_ms
    # The generation spares the key's next document, so the time may allow for a fast clock.
    return document.generation, until_ms + CLOCK_SKEW_ALLOWANCE_MS
