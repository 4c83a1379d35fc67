"""The messages with which ``stele recover`` finds and recovers the documents of a period."""

from typing import Annotated, Final, Literal

import msgspec
from msgspec import Meta

from kvnode.topology.ids import DOCUMENT_ID_BYTES

DOCUMENTS_PER_RECOVERY_MAX: Final = 100
#: The latest time in a selection.
TIME_MS_MAX: Final = 1 << 47

RecoveryResult = Literal[
    "recoverable",  # Only in a dry run.
    "recovered",
    "already_recovered",
    "key_reused",  # The key has got another document, which has erased any deleted one.
    "gone",  # It was erased, has expired, or is not among the selected documents.
    "failed",
]
_StoredId = Annotated[bytes, Meta(min_length=DOCUMENT_ID_BYTES, max_length=DOCUMENT_ID_BYTES)]
_UnixTimeMs = Annotated[int, Meta(ge=0, le=TIME_MS_MAX)]


class RecoverySelection(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Which deleted documents to recover, and how."""

    since_ms: _UnixTimeMs
    #: Exclusive. None means until now.
    until_ms: _UnixTimeMs | None = None
    #: None means all tenants, unless there is a subject, which belongs to the default tenant then.
    tenant: str | None = None
    subject: str | None = None
    #: Whether a document with a key returns under that key, and not as a copy.
    with_keys: bool = False

    def has_time(self, at_ms: int | None) -> bool:
        is_late_enough = at_ms is not None and self.since_ms <= at_ms
        return is_late_enough and (self.until_ms is None or (at_ms or 0) < self.until_ms)


class ScanPosition(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A place in one node's records."""

    partition: Annotated[int, Meta(ge=0)]
    #: The lifetime family, and the number of a time bucket or 0.
    segment: tuple[int, int] = (0, 0)
    after: _StoredId | None = None


class CandidatesRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of ``POST /admin/recoveries/candidates``."""

    selection: RecoverySelection
    position: ScanPosition
    #: The search ends before this partition.
    end_partition: int


class Candidates(msgspec.Struct, frozen=True):
    """The ids that a page of one node's records suggests. Other replicas may know better."""

    stored_ids: list[bytes]
    #: None on the last page.
    next_position: ScanPosition | None = None
    #: Why this node may have further candidates on this page; normally empty.
    problem: str = ""


class RecoveriesRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of ``POST /admin/recoveries``."""

    selection: RecoverySelection
    stored_ids: Annotated[list[_StoredId], Meta(max_length=DOCUMENTS_PER_RECOVERY_MAX)]
    dry_run: bool = False
    #: The requesting user, for the log. A secure cluster uses the authenticated name instead.
    requested_by: str = ""


class DocumentRecovery(msgspec.Struct, frozen=True):
    """What has become of one candidate. Ids are those that its tenant sees."""

    id: str
    tenant: str
    result: RecoveryResult
    key: str | None = None
    deleted_at_ms: int | None = None
    #: The id of the recovered document. Under its key, that is ``id`` again.
    new_id: str | None = None
    #: Why the document was not recovered.
    detail: str = ""
    #: The earlier copies of a document that returns under its key, which are erased. None for any
    #: other document, and in a dry run that could not read them.
    erased_copies: list[str] | None = None

    @property
    def is_under_key(self) -> bool:
        return self.new_id == self.id


class Recoveries(msgspec.Struct, frozen=True):
    """The response to a ``RecoveriesRequest``, in the order of its ids."""

    documents: list[DocumentRecovery]
