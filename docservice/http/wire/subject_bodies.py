"""The request and response bodies of ``POST /subjects/documents``."""

from typing import Annotated

import msgspec
from msgspec import UNSET, Meta, UnsetType

from docservice.http.wire.bodies import Document, UtcTimestampString
from docservice.http.wire.secret_bodies import SubjectSecret
from docservice.operations.subject_documents import DOCUMENTS_PER_PAGE_DEFAULT
from kvnode.model.subject_lookup import CANDIDATES_PER_PAGE_MAX

_Limit = Annotated[
    int,
    Meta(
        ge=1,
        le=CANDIDATES_PER_PAGE_MAX,
        description="The most documents in this page, and the most recoverable ones; "
        f"{DOCUMENTS_PER_PAGE_DEFAULT} by default.",
    ),
]
_Cursor = Annotated[str, Meta(description="From the previous page. Omit it for the first page.")]


class SubjectDocumentsRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of POST /subjects/documents."""

    subject: Annotated[str, Meta(description="Exactly as in the documents' subjects.")]
    cursor: _Cursor | UnsetType | None = UNSET
    limit: _Limit | UnsetType | None = UNSET


class SubjectDocument(Document, frozen=True, kw_only=True):
    """A live document of the subject, with its key."""

    key: Annotated[str | None, Meta(description="Null if the document was created without one.")]


class RecoverableDocument(msgspec.Struct, frozen=True, kw_only=True):
    """A deleted document of the subject. Its content is kept, and an operator can recover it."""

    id: str
    deleted_at: UtcTimestampString


class SubjectDocuments(msgspec.Struct, frozen=True, kw_only=True):
    """One page of a subject's live documents and waiting secrets, in no particular order."""

    documents: list[SubjectDocument]
    secrets: list[SubjectSecret]
    recoverable: Annotated[
        list[RecoverableDocument],
        Meta(description="The subject's deleted documents whose content is still stored."),
    ]
    cursor: Annotated[
        str | None,
        Meta(description="Null on the last page. Any page may be short, or even empty."),
    ]
    complete: Annotated[
        bool,
        Meta(
            description="This is the last page, and all pages have searched every partition on "
            "every replica in every active region. No acknowledged document is missing."
        ),
    ]
    unsearched_partitions: Annotated[
        int,
        Meta(
            description="Partitions that were not searched on a majority of their replicas in "
            "every active region; the highest number of the pages so far. With 0, no document "
            "that a strict majority has acknowledged is missing."
        ),
    ]
