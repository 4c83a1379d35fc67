"""The documents, subjects and tenants of an erasure, as ``stele erase -o json`` lists them.

A request sets the fields that select a target. ``kvnode.views.verdict`` derives the others.
"""

from typing import Annotated

import msgspec

from kvnode.topology.ids import is_derived_from_key, parse_document_id
from kvnode.views.erasure import (
    EraseSubjectRequest,
    EraseTenantRequest,
    ErasureResult,
    ReplayRequest,
)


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
    #: As in ``ErasureStatus``.
    backed_up: bool | None = None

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
