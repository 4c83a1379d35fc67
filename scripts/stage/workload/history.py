"""The history of a workload: a list of operations, each a request for one document."""

import zlib
from collections.abc import Iterable
from enum import Enum
from typing import Final

import msgspec

#: Each content starts with a unique *mark*, by which a search finds it in a node's files.
MARK_PATTERN: Final = rb"MARK[0-9a-f]{24}"
MARK_BYTES: Final = 28
#: The region of a request that a load balancer may have sent anywhere, if no node responded.
UNKNOWN_REGION: Final = ""


class Effect(Enum):
    """What a request does to its document if it succeeds."""

    CREATE = "create"
    READ = "read"
    DELETE = "delete"
    ERASE = "erase"
    TAKE = "take"


class Result(Enum):
    """The meaning of a response, independent of its protocol."""

    OK = "ok"
    #: There is no record of the document.
    NOT_FOUND = "not found"
    #: The document was deleted or has expired.
    GONE = "gone"
    #: NOT_FOUND or GONE, in a protocol that does not distinguish them.
    NO_VALUE = "no value"
    #: A create was rejected because its key is in use.
    KEY_IN_USE = "key in use"
    #: The request failed, and is known to have changed nothing.
    NOT_APPLIED = "not applied"
    #: The request failed, and may have taken effect at any time since it started.
    UNKNOWN = "unknown"
    #: An error that no fault explains, such as a 400 or a 500.
    UNEXPECTED = "unexpected"


ABSENT: Final = frozenset({Result.NOT_FOUND, Result.GONE, Result.NO_VALUE})
FAILED: Final = frozenset({Result.NOT_APPLIED, Result.UNKNOWN, Result.UNEXPECTED})


class Quorum(Enum):
    """The replicas that a request is known to reach."""

    #: Possibly a single replica, or fallback nodes.
    WEAK = "weak"
    REGION = "a majority in its region"
    EVERY_REGION = "a majority in every region"


class Secret(msgspec.Struct, array_like=True, gc=False):
    """What the create of a secret has returned. The texts are empty until then."""

    ticket: str = ""
    handle: str = ""
    #: When the response arrived, on the clock of the history.
    created_s: float = 0.0


class Document(msgspec.Struct, array_like=True, gc=False):
    """The address of a document. Two documents are the same if tenant and name are equal."""

    tenant: str
    #: The document's key if ``has_key``, and otherwise a label that is never sent.
    name: str
    has_key: bool
    #: The region in which clients create the document.
    region: str
    #: Empty until a response has given the id.
    id: str = ""
    #: Set if the document is a secret, which has neither a key nor an id.
    secret: Secret | None = None


class Operation(msgspec.Struct, kw_only=True, omit_defaults=True, gc=False):
    """One request and its result. A bulk request has an operation for each document."""

    kind: str
    effect: Effect
    document: Document
    #: The region that served the request.
    region: str
    started_s: float
    ended_s: float
    result: Result
    quorum: Quorum = Quorum.WEAK
    #: Whether it has the safe level, and is judged like a quorum for that reason.
    is_safe: bool = False
    #: Whether the Python client may have sent it to another region than ``region``.
    may_have_failed_over: bool = False
    #: Whether a create's response has reported that only one node has the document.
    has_single_copy: bool = False
    #: The ``value_of`` the content that a create sent, or that a response returned.
    value: str = ""
    #: The media type of that content. None if the protocol has no media types.
    media_type: str | None = None
    ttl_s: int | None = None
    #: The subjects of a create, or the one subject of an erasure that selects documents by subject.
    subjects: tuple[str, ...] = ()
    #: Whether it is a create over ``/objects`` or Redis, which may reuse its key.
    is_put: bool = False
    #: Whether it is the withdrawal of a secret, which counts as a take that returns nothing.
    is_withdrawal: bool = False
    #: The status of a secret, as a query or a withdrawal has reported it.
    status: str = ""
    #: The name of the session whose token the request carried.
    session: str = ""
    #: Whether the request was sent after all faults had ended and the replicas had converged.
    is_final: bool = False
    #: Whether a read missed a write that its consistency level allowed it to miss.
    is_stale: bool = False
    #: The names of the ``kinds.Trait`` objects that apply to the request.
    traits: tuple[str, ...] = ()
    #: The error message.
    detail: str = ""


def value_of(content: bytes) -> str:
    """Return a short name for a content: its mark, followed by its checksum."""
    return f"{content[:MARK_BYTES].decode('ascii', 'replace')}-{zlib.crc32(content):08x}"


def by_document(history: Iterable[Operation]) -> list[list[Operation]]:
    """Split a history into the histories of its documents."""
    histories: dict[tuple[str, str], list[Operation]] = {}
    for operation in history:
        document = operation.document
        histories.setdefault((document.tenant, document.name), []).append(operation)
    return list(histories.values())


def address_of(operations: list[Operation]) -> Document | None:
    """Return the address in one document's history, or None if it has neither a key nor an id."""
    document = max((operation.document for operation in operations), key=lambda found: found.id)
    return document if document.id or document.has_key else None


def documents_of(history: Iterable[Operation]) -> list[Document]:
    """Return every document of a history that has a key or an id."""
    return [document for document in map(address_of, by_document(history)) if document]


def secrets_of(history: Iterable[Operation]) -> list[Document]:
    """Return every secret of a history that has a ticket."""
    return [
        create.document
        for create in history
        if create.document.secret and (create.effect, create.result) == (Effect.CREATE, Result.OK)
    ]
