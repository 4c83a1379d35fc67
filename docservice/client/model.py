"""The client's data types: documents, secrets, and the consistency options of a request.

Returned documents are also dataclasses, so that web frameworks can serialize them to JSON.
``docservice.client.binary`` has the subclasses for content that is not text.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Literal, get_args

import msgspec
from msgspec.structs import force_setattr

from docservice.client import arguments
from docservice.client.redaction import Redacted, ShownFields
from docservice.client.schemas import PydanticSupport

#: How many replicas a request needs. The server's documentation explains each level.
Consistency = Literal["one", "two", "quorum", "all", "local_quorum", "each_quorum"]
#: What has become of a secret. See ``AsyncSecrets.status``.
SecretStatus = Literal["waiting", "taken", "withdrawn", "expired", "unknown"]


class How(msgspec.Struct, frozen=True):
    """The consistency options of a request. A field that is None uses the cluster's default."""

    consistency: Consistency | None = None
    #: Whether a fallback node counts in place of a replica that is down (sloppy quorum).
    sloppy: bool | None = None

    def __post_init__(self) -> None:
        """Reject an invalid consistency level at construction instead of on each request."""
        if self.consistency is not None:
            level, levels = arguments.text(self.consistency, "consistency"), get_args(Consistency)
            if level not in levels:
                raise ValueError(
                    f"consistency is {level!r}, but must be one of: {', '.join(levels)}"
                )
            force_setattr(self, "consistency", level)
        if self.sloppy is not None:
            arguments.instance(self.sloppy, "sloppy", bool)


@dataclass(init=False, repr=False, eq=False, match_args=False)
class Document(Redacted, PydanticSupport, frozen=True, kw_only=True):  # type: ignore[misc]
    """A stored document, as ``get`` and ``take`` return it."""

    id: str
    #: The content as text, or as bytes if it is not valid UTF-8. ``data`` is always bytes.
    content: str
    created_at: datetime
    #: When the document expires, or None if it never does.
    delete_at: datetime | None
    #: The SHA-256 of ``data``, as hexadecimal digits.
    checksum: str

    @property
    def data(self) -> bytes:
        """The content as bytes, whether it was created from text or from bytes."""
        return self.content.encode() if isinstance(self.content, str) else self.content

    @property
    def attributes(self) -> Mapping[str, Any]:
        """The attributes that the document was created with; empty if it has none."""
        return {}

    @property
    def media_type(self) -> str | None:
        """The media type that the document was created with, or None."""
        return self.attributes.get("media_type")

    @property
    def home(self) -> str | None:
        """The region that alone decides a take of the document, or None."""
        return self.attributes.get("home")

    @property
    def generation(self) -> int:
        """How many documents the key had before this one. It is 0 unless the key was reused."""
        return 0

    def __rich_repr__(self) -> ShownFields:
        times = ("created_at", self.created_at), ("delete_at", self.delete_at)
        return [("id", self.id), ("size", len(self.data)), *times]


@dataclass(init=False, repr=False, eq=False, match_args=False)
class ExtendedDocument(Document, frozen=True, kw_only=True):  # type: ignore[misc]
    """A document with attributes or binary content.

    This is a subclass so that a text document without attributes serializes to the fields that the
    HTTP API returns for it, and so that ``Document.content`` has the type ``str``.
    """

    content: str | bytes  # type: ignore[assignment]
    attributes: Mapping[str, Any] = {}

    def __hash__(self) -> int:
        """Hash the id and the checksum only, because attributes are not hashable."""
        return hash((self.id, self.checksum))


@dataclass(init=False, repr=False, eq=False, match_args=False)
class ReusedKeyDocument(ExtendedDocument, frozen=True, kw_only=True):  # type: ignore[misc]
    """A document whose key had others before it. Only this class has the field ``generation``."""

    generation: int = 0


@dataclass(init=False, repr=False, eq=False, match_args=False)
class SubjectDocument(ReusedKeyDocument, frozen=True, kw_only=True):  # type: ignore[misc]
    """A document with its key, as ``get_subject_documents`` returns it."""

    #: A create without a key has the random one that its client has generated, or None.
    key: str | None = None


@dataclass(init=False, repr=False, eq=False, match_args=False)
class SubjectSecret(PydanticSupport, frozen=True, kw_only=True):  # type: ignore[misc]
    """A waiting secret, as ``get_subject_documents`` lists it. Only its ticket can open it."""

    purpose: str
    created_at: datetime
    expires_at: datetime


@dataclass(init=False, repr=False, eq=False, match_args=False)
class RecoverableDocument(PydanticSupport, frozen=True, kw_only=True):  # type: ignore[misc]
    """A subject's deleted document. Its content is kept, and an operator can recover it."""

    id: str
    deleted_at: datetime


@dataclass(init=False, repr=False, eq=False, match_args=False)
class SubjectDocuments(PydanticSupport, frozen=True, kw_only=True):  # type: ignore[misc]
    """A subject's live documents, in no particular order, and what was searched to find them."""

    documents: list[SubjectDocument]
    #: Whether the search has ended, and has covered every replica in every active region. No
    #: acknowledged document is then missing.
    complete: bool
    #: How many partitions were not searched on a majority of their replicas in every active region.
    #: With 0, no document that a strict majority has acknowledged is missing.
    unsearched_partitions: int
    #: With ``limit``, the ``cursor`` for the next call, or None after the last page.
    cursor: str | None = None
    #: The subject's waiting secrets.
    secrets: list[SubjectSecret] = []  # noqa: RUF008 (msgspec gives each instance its own list)
    #: The subject's deleted documents whose content still exists.
    recoverable: list[RecoverableDocument] = []  # noqa: RUF008 (as above)


@dataclass(init=False, repr=False, eq=False, match_args=False)
class CreatedDocument(Redacted, PydanticSupport, frozen=True, kw_only=True):  # type: ignore[misc]
    """The result of a create: the document's metadata, without its content."""

    id: str
    created_at: datetime
    #: When the document expires, or None if it never does.
    delete_at: datetime | None
    #: The SHA-256 of the content, as hexadecimal digits.
    checksum: str
    #: Whether an earlier request with the same key had created the document.
    replayed: bool = False

    def __rich_repr__(self) -> ShownFields:
        times = ("created_at", self.created_at), ("delete_at", self.delete_at)
        return [("id", self.id), *times, ("replayed", self.replayed)]


@dataclass(init=False, repr=False, eq=False, match_args=False)
class CreatedSecret(Redacted, PydanticSupport, frozen=True, kw_only=True):  # type: ignore[misc]
    """The result of ``secrets.create``. The server keeps neither the ticket nor the handle."""

    #: Opens the secret, once. It consists of letters, digits and underscores.
    ticket: str
    #: Queries or withdraws the secret, but cannot open it.
    handle: str
    created_at: datetime
    expires_at: datetime
    #: The region that has served the create. A take needs a majority there, and no other region.
    home: str

    def __rich_repr__(self) -> ShownFields:
        times = ("created_at", self.created_at), ("expires_at", self.expires_at)
        return [*times, ("home", self.home)]


@dataclass(init=False, repr=False, eq=False, match_args=False)
class TakenSecret(Redacted, PydanticSupport, frozen=True, kw_only=True):  # type: ignore[misc]
    """The result of ``secrets.take``, which no other caller gets."""

    #: The content as text, or as bytes if it is not valid UTF-8. ``data`` is always bytes.
    content: str
    created_at: datetime
    #: When the secret would have expired.
    expires_at: datetime

    @property
    def data(self) -> bytes:
        """The content as bytes, whether it was created from text or from bytes."""
        return self.content.encode()

    def __rich_repr__(self) -> ShownFields:
        # Even the size could confirm a guess of a short secret.
        return [("created_at", self.created_at), ("expires_at", self.expires_at)]


@dataclass(init=False, repr=False, eq=False, match_args=False)
class Erasure(PydanticSupport, frozen=True, kw_only=True):  # type: ignore[misc]
    """The state of a subject's erasure, as ``erase_subject`` and ``get_erasure`` return it."""

    id: str
    requested_at: datetime
    #: The number of documents that were found so far.
    documents: int
    #: Whether every node has dropped the documents, so that no read can return them.
    unreadable: bool
    #: Whether the documents have also left the files of every node. Backups are not covered.
    complete: bool
    #: The number of nodes in all regions.
    nodes: int
    #: How many nodes may still serve a document, for example because they are down.
    nodes_pending_drop: int
    #: How many nodes may still have a readable document in their files.
    nodes_pending_rewrite: int
    #: How many former nodes have disks that are not known to be wiped.
    nodes_unwiped: int
    #: For backups that do not follow the cluster: ``stele restore --replay`` repeats the erasure
    #: from it.
    receipt: str
    #: How many documents of the subject a final search of all nodes has found, including any that
    #: were created after the erasure. None while a node has not been searched.
    remaining: int | None = None
    #: Wait this long before storing a new document of the subject, or the erasure may cover it too.
    #: It is 0 unless the deadline of ``erase_subject`` was too short to wait for a missing node.
    settles_in_ms: int = 0
    #: Whether no restore of the backup that follows the cluster brings the documents back. While it
    #: is False, poll or repeat the erasure. None if no backup follows the cluster.
    backed_up: bool | None = None


class NewDocument(Redacted, frozen=True):
    """A document to create, with its TTL, idempotency key, attributes and subjects.

    If a value is out of range, the create fails with the error that a server would return.

    Raises:
        TypeError: A field has the wrong type. No value is converted to text.
        UnicodeEncodeError: The content can't be encoded in UTF-8.
    """

    content: str | bytes
    ttl_seconds: int | None = None
    #: The idempotency key: repeating a create with the same key returns the same document. With
    #: None or an empty string, a random key is generated.
    key: str | None = None
    #: For example ``image/png``. It is short for ``attributes={"media_type": ...}``.
    media_type: str | None = None
    #: A JSON object, which the client passes on unchanged.
    attributes: Mapping[str, Any] | None = None
    #: The Unix time at which the document expires, if that is before the end of its TTL. If that
    #: time has passed, the create fails with ``Deleted``.
    expires_at_ms: int | None = None
    #: Whether to create the document even if its key had another one, which has expired.
    reuse_expired_key: bool = False
    #: The people whose data the document holds, such as ``["user:42"]``, for ``erase_subject``.
    subjects: Iterable[str] | None = None
    #: The subjects of an exported document, and the id of the key that hashed them.
    subject_hashes: Iterable[str] | None = None
    subject_key_id: str | None = None
    #: The region whose majority alone decides a take. It is short for ``attributes={"home": ...}``.
    home: str | None = None
    #: The ``problem.predecessor`` of the error that this create has got. It then reuses its key.
    predecessor: int | None = None

    def __rich_repr__(self) -> ShownFields:
        data = self.content.encode() if isinstance(self.content, str) else self.content
        return [("size", len(data)), ("ttl_seconds", self.ttl_seconds)]

    def __post_init__(self) -> None:
        # Subclasses of str and int are replaced by plain values.
        force_setattr(self, "content", arguments.content(self.content))
        if self.attributes is not None or self.home is not None:
            combined = arguments.attributes(
                self.attributes, media_type=self.media_type, home=self.home
            )
            force_setattr(self, "attributes", combined)
        if self.home is not None:
            force_setattr(self, "home", arguments.text(self.home, "home"))
        if self.media_type is not None:
            force_setattr(self, "media_type", arguments.text(self.media_type, "media_type"))
        if self.key is not None:
            force_setattr(self, "key", arguments.text(self.key, "key") or None)
        if self.ttl_seconds is not None:
            force_setattr(self, "ttl_seconds", arguments.whole(self.ttl_seconds, "ttl_seconds"))
        arguments.instance(self.reuse_expired_key, "reuse_expired_key", bool)
        if self.predecessor is not None:
            force_setattr(self, "predecessor", arguments.whole(self.predecessor, "predecessor"))
        if self.expires_at_ms is not None:
            expires_at_ms = arguments.whole(self.expires_at_ms, "expires_at_ms")
            force_setattr(self, "expires_at_ms", expires_at_ms)
        if self.subjects is not None:
            force_setattr(self, "subjects", arguments.texts(self.subjects, "subjects"))
        if self.subject_hashes is not None:
            hashes = arguments.texts(self.subject_hashes, "subject_hashes")
            force_setattr(self, "subject_hashes", hashes)
            if hashes:
                key_id = arguments.text(self.subject_key_id, "subject_key_id")
                force_setattr(self, "subject_key_id", key_id)
