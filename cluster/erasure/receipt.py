"""``Receipt`` records what is known about an erasure, and decides whether it is complete.

Rules
-----
1. A receipt is complete if every target was found or may be missing, every node has confirmed, no
   former node is unwiped, and every backup that the operator named is clean. Other backups do not
   count, because the cluster can neither list nor check them.
2. A receipt contains no key, and only a prefix of the cluster's id. A key's id is a hash under the
   cluster's id, so the complete id would let a reader test guesses of a key.
3. Every target has a cutoff, so that a replay spares the documents that were created later.
4. A cutoff is a clock's opinion, so completeness covers only the documents up to it. The receipt
   states that no content is left only if ``remaining`` is 0 too.
"""

from typing import Annotated, Final, Literal

import msgspec

from cluster.backup.forgetting import BackupErasure
from kvnode.topology.ids import is_derived_from_key, parse_document_id
from kvnode.views.erasure import (
    EraseSubjectRequest,
    EraseTenantRequest,
    ErasureResult,
    NodeErasureReceipt,
    ReplayRequest,
    UnwipedNode,
)

#: How many hexadecimal digits of the cluster's id a receipt has. The other 80 bits stay unknown.
CLUSTER_ID_DIGITS: Final = 12
#: From the least to the most informative. A repeated request finds less than the first.
_RESULTS_BY_RANK: Final = (None, "not_found", "already_erased", "erased")


class Target(msgspec.Struct, kw_only=True):
    """A document, subject or tenant that is to be erased."""

    tenant: str
    #: None until the cluster has reported a result.
    result: ErasureResult | None = None
    #: In a replay, the result in the earlier receipt.
    previous_result: ErasureResult | None = None
    #: Whether "not found" is acceptable: after ``--missing-ok``, or if an earlier run found it.
    missing_ok: bool = False
    #: Documents that were created after this Unix time are not erased.
    created_until_ms: Annotated[int, msgspec.Meta(ge=0, le=1 << 47)] | None = None
    #: Whether that cutoff is from a clock that may have been ahead, and has not been applied yet.
    is_cutoff_provisional: bool = False
    #: The target's documents of any date that the nodes still have. None if that is unknown.
    remaining: int | None = None

    @property
    def is_found(self) -> bool:
        return self.result in ("erased", "already_erased")

    @property
    def is_missing(self) -> bool:
        """Whether the target was not found, and the operator has not accepted that."""
        return self.result == "not_found" and not self.missing_ok

    def add_cutoff(self, at_ms: int | None) -> None:
        """Record the cutoff that the cluster has applied, unless an earlier run has fixed one.

        A provisional cutoff in the future would make every replay erase later documents too. Any
        other cutoff stays, because the clocks of this run may be slow.
        """
        if self.created_until_ms is None:
            self.created_until_ms = at_ms
        elif at_ms and self.is_cutoff_provisional:
            self.created_until_ms = min(self.created_until_ms, at_ms)
            self.is_cutoff_provisional = False

    def add_result(self, result: ErasureResult | None) -> None:
        if self.previous_result == "not_found" and result == "already_erased":
            # The cluster also reports this for a key whose only document is too new to erase.
            result = "not_found"
        self.result = max(self.result, result, key=_RESULTS_BY_RANK.index)


class DocumentTarget(Target, kw_only=True):
    """One document. The fields have the meanings given in ``ErasedDocument``."""

    id: str
    #: Where the operator named the document, such as ``keys.txt:12``.
    source: str = ""
    generation: Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)] | None = None
    recovered_copies: list[str] = []
    unchecked_nodes: dict[str, str] = {}
    other_tenants: list[str] = []
    error: str = ""

    @property
    def has_key(self) -> bool:
        document_id = parse_document_id(self.id)
        return document_id is not None and is_derived_from_key(document_id)

    @property
    def is_left_alone(self) -> bool:
        """Whether the cluster stores no tombstone, because no node has the document or a copy."""
        return self.is_missing and not (self.unchecked_nodes or self.recovered_copies)


class SubjectTarget(Target, kw_only=True):
    """All documents of a subject."""

    #: Empty if only an application's receipt identifies the subject.
    subject: str
    #: That receipt, and the id that the application knows its erasure by.
    receipt: str = ""
    erasure: str = ""
    document_count: int = 0
    #: Only in a dry run. Only some ids are listed if there are many.
    ids: list[str] = []

    def to_request(self) -> EraseSubjectRequest | ReplayRequest:
        if self.receipt:
            return ReplayRequest(self.receipt)
        return EraseSubjectRequest(self.subject, self.tenant, self.created_until_ms)


class TenantTarget(Target, kw_only=True):
    """All documents of a tenant."""

    document_count: int = 0
    #: The cluster's documents that name no tenant, and so were not erased.
    unattributed_count: int = 0
    unattributed_ok: bool = False

    def to_request(self) -> EraseTenantRequest:
        return EraseTenantRequest(self.tenant, self.created_until_ms)


#: A target that the nodes find for themselves, by following an erasure order.
OrderTarget = SubjectTarget | TenantTarget


class Receipt(msgspec.Struct, kw_only=True):
    """The state of an erasure. The driver updates it after each response."""

    #: The start of the cluster's id.
    cluster: str
    #: A fingerprint of the cluster secret, on which tenants' ids and subjects depend.
    secret_id: str
    requested_by: str
    dry_run: bool = False
    #: None if the cluster has stored nothing.
    erased_at_ms: int | None = None
    documents: list[DocumentTarget] = []
    subjects: list[SubjectTarget] = []
    tenants: list[TenantTarget] = []
    nodes: list[NodeErasureReceipt] = []
    unwiped_nodes: list[UnwipedNode] = []
    last_backup_at: str | None = None
    backups: list[BackupErasure] = []
    #: Why the command stopped early.
    error: str = ""

    @property
    def targets(self) -> list[Target]:
        return [*self.documents, *self.orders]

    @property
    def orders(self) -> list[OrderTarget]:
        return [*self.subjects, *self.tenants]

    @property
    def remaining(self) -> int | None:
        """The documents that remain of all targets, or None if that is unknown for any."""
        counts = [target.remaining for target in self.targets]
        return None if None in counts else sum(filter(None, counts))

    @property
    def unattributed_count(self) -> int:
        """The documents in the cluster, or else in a backup, that no tenant's erasure can find."""
        counts = [tenant.unattributed_count for tenant in self.tenants]
        return max([0, *counts, *(backup.unattributed_records for backup in self.backups)])

    @property
    def has_unaccepted_unattributed(self) -> bool:
        return bool(self.unattributed_count) and not all(t.unattributed_ok for t in self.tenants)

    @property
    def is_successful(self) -> bool:
        """Whether the erasure is complete, or the dry run has found everything."""
        is_checked = all(node.state in ("confirmed", "partial") for node in self.nodes)
        return self._are_targets_settled and is_checked if self.dry_run else self.is_complete

    @property
    def is_complete(self) -> bool:
        return (
            not self.dry_run
            and self._are_targets_settled
            and not self.has_unaccepted_unattributed
            and bool(self.nodes)
            and all(node.state == "confirmed" for node in self.nodes)
            and not self.unwiped_nodes
            and not any(backup.pending for backup in self.backups)
        )

    @property
    def backup_state(self) -> Literal["clean", "pending", "none_known"]:
        """The state of the named backups, or else of the latest backup that the cluster knows."""
        if self.backups:
            return "pending" if any(backup.pending for backup in self.backups) else "clean"
        return "pending" if self.last_backup_at else "none_known"

    @property
    def has_all_results(self) -> bool:
        """Whether the cluster has accepted the request for every target."""
        has_failed = any(document.error for document in self.documents)
        return all(target.result for target in self.targets) and not has_failed

    @property
    def _are_targets_settled(self) -> bool:
        is_any_missing = any(target.is_missing for target in self.targets)
        return self.has_all_results and not (self.error or is_any_missing)
