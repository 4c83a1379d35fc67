"""The results and the errors of the document service, which every protocol formats."""

from collections.abc import Sequence

import msgspec

from kvnode.errors import StoreError, Unavailable
from kvnode.key_rules import describe_ending
from kvnode.model.endings import UNKNOWN_ENDING, Ending
from kvnode.model.record import (
    Create,
    Record,
    size_limit_remedy,
)
from kvnode.store import ReadResult, ResultWithAckCounts, WriteResult
from kvnode.topology.ids import (
    DocumentId,
)


class DocumentNotFound(StoreError):
    """A majority of the document's replicas do not have it."""

    code = "not-found"

    def __init__(self, *, acked: int, required: int) -> None:
        super().__init__("a majority of its replicas do not have it")
        #: How many replicas responded, and how many responses the read required.
        self.acked, self.required = acked, required


class DocumentDeleted(StoreError):
    """The document was deleted or has expired."""

    code = "deleted"

    def __init__(
        self,
        reason: str = "",
        *,
        acked: int | None = None,
        required: int | None = None,
        record: Record | None = None,
        ending: Ending = UNKNOWN_ENDING,
    ) -> None:
        super().__init__(reason or describe_ending(ending))
        self.ending = ending
        self.acked, self.required = acked, required
        self.record = record
        #: The deleted document, if the record still contains it. It is never shown to clients.
        self.stored_document = record.create if record is not None else None
        #: Whether the delete also dropped the content, so that it cannot be recovered.
        self.erased = (
            record is not None and record.tombstone is not None and record.tombstone.erased
        )


class TakeRepeated(DocumentDeleted):
    """An earlier arrival of this very take has erased the document, so its content is lost."""

    outcome = "applied"


class ConditionFailed(StoreError):
    """The precondition of a conditional delete is false, so nothing was deleted."""

    code = "precondition-failed"


class SessionUnreachable(Unavailable):
    """The client has read or written the document, but no reachable replica has it yet."""

    code = "session-unreachable"

    @classmethod
    def caused_by(cls, error: Unavailable) -> SessionUnreachable:
        """Convert the error of a read whose session has seen the document."""
        converted = cls(error.detail, acked=error.acked, required=error.required)
        converted.out_of_service = error.out_of_service
        return converted

    @classmethod
    def in_transit(cls, acked: int, required: int) -> SessionUnreachable:
        """Return the error for replicas that have responded, but lack the session's document."""
        return cls(
            "the session token shows a state of the document that has not yet reached any of the "
            "responding replicas",
            acked=acked,
            required=required,
        )


class ContentTooLarge(StoreError):
    """The content exceeds ``documents.content_bytes_max``."""

    code = "content-too-large"

    def __init__(self, size: int | None, limit: int, *, can_be_raised: bool = True) -> None:
        """Build the message. ``size`` is None if the content was not read completely."""
        found = "too large" if size is None else f"{size:,} bytes"
        remedy = size_limit_remedy(size, limit) if can_be_raised else ""
        super().__init__(f"content is {found}, and the limit is {limit:,} bytes{remedy}")


class UnknownHome(StoreError):
    """A new document names a home that is not a region of the cluster."""

    code = "invalid-document"

    def __init__(self, home: str, regions: Sequence[str]) -> None:
        super().__init__(
            f"the home {home!r} is not a region of this cluster; name one of: {', '.join(regions)}"
        )


class CreateSuccess(msgspec.Struct, frozen=True):
    """The result of a successful create.

    ``replayed`` is true if an earlier request with the same key had already created the document.
    """

    document_id: DocumentId
    stored_document: Create
    acks: ResultWithAckCounts
    replayed: bool


class EraseResult(WriteResult, frozen=True, gc=False):
    """The result of an erasing delete, with its receipt (``kvnode.model.erasure_receipt``)."""

    receipt: str = ""


class FoundDocument(msgspec.Struct, frozen=True, gc=False):
    """The result of a successful read.

    ``stored_document`` is the document's content and metadata. ``read_result`` is the store's
    response, which includes the number of replicas that responded.
    """

    stored_document: Create
    read_result: ReadResult
    #: Whether the native core found the document in this node's database.
    used_native_core: bool = False
    #: Whether an earlier attempt of this take may have got the document too.
    is_repeat: bool = False
