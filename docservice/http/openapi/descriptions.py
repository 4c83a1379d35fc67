"""What /openapi.json says about each endpoint. Its route and scope come from its row."""

from typing import Final

from msgspec.structs import replace

from docservice.http.openapi import components
from docservice.http.openapi.components import component_reference, header_parameter
from docservice.http.openapi.document import Description, Success
from docservice.http.wire.bodies import (
    BulkRequest,
    BulkResponse,
    CreatedDocument,
    CreateRequest,
    Document,
    EraseSubjectRequest,
    Erasure,
    KeyHashes,
    KeyHashRequest,
)
from docservice.http.wire.secret_bodies import (
    CreatedSecretResponse,
    CreateSecretRequest,
    SecretStatusRequest,
    SecretStatusResponse,
    TakenSecretResponse,
    TakeSecretRequest,
    WithdrawalResponse,
    WithdrawSecretRequest,
)
from docservice.http.wire.subject_bodies import SubjectDocuments, SubjectDocumentsRequest

_BODY_ERROR_CODES: Final = (
    *("malformed-json", "body-too-large", "unsupported-media-type"),
    *("not-acceptable", "invalid-document", "digest-mismatch"),
)
_READ_ERROR_CODES: Final = (
    "invalid-id",
    "read-timeout",
    "session-unreachable",
    "precondition-failed",
)

_COMMON_RESPONSE_HEADERS: Final = (
    *("Stele-Session", "Stele-Probe", "Stele-Region", "X-Request-Id", "traceparent"),
    "Cache-Control",
)
_DOCUMENT_RESPONSE_HEADERS: Final = (*_COMMON_RESPONSE_HEADERS, "Stele-Acks")
_READ_RESPONSE_HEADERS: Final = ("ETag", *_DOCUMENT_RESPONSE_HEADERS)


def _by_key(by_id: Description) -> Description:
    """Describe the variant of an endpoint that names its document by key instead of by id."""
    status = min(by_id.responses)
    success = by_id.responses[status]
    located = replace(success, headers=(*success.headers, "Content-Location"))
    return replace(
        by_id,
        operation_id=f"{by_id.operation_id}ByKey",
        summary=f"{by_id.summary}, by the key that it was created with",
        responses={**by_id.responses, status: located},
        target=components.KEY_PARAMETER,
    )


def _head(get: Description, operation_id: str) -> Description:
    return replace(get, operation_id=operation_id, summary=f"{get.summary}: only the headers")


# Documents

CREATE: Final = Description(
    "createDocument",
    "Create a document",
    [
        component_reference("parameters", "idempotencyKey"),
        components.PREFER_PARAMETER,
        *components.DIGEST_PARAMETERS,
        components.TTL_PARAMETER,
    ],
    {
        "201": Success(
            "Created. A repeated key gets the original response again.",
            (
                *("Location", "ETag", "Idempotency-Replayed", "Stele-Single-Copy"),
                *_DOCUMENT_RESPONSE_HEADERS,
            ),
            CreatedDocument,
        )
    },
    [
        *(*_BODY_ERROR_CODES, "write-timeout"),
        *("content-too-large", "key-reused", "deleted", "disk-low"),
        *("upgrade-not-finalized", "short-of-memory"),
    ],
    body=CreateRequest,
)
READ: Final = Description(
    "readDocument",
    "Read a document",
    [
        header_parameter("If-Match", "The document must have one of these ETags; `*` matches any."),
        header_parameter("If-Unmodified-Since", components.IF_UNMODIFIED_DESCRIPTION),
        header_parameter(
            "If-None-Match",
            "ETags of the client's cached copies. If one matches, the response is 304.",
        ),
        header_parameter(
            "If-Modified-Since",
            "Return the document only if it was created after this HTTP date.",
        ),
    ],
    {
        "200": Success("The document.", _READ_RESPONSE_HEADERS, Document),
        "304": Success(
            "If-None-Match names its ETag, or it is no newer than If-Modified-Since.",
            _READ_RESPONSE_HEADERS,
        ),
    },
    [*_READ_ERROR_CODES, "not-acceptable", "not-found", "deleted"],
    target=components.ID_PARAMETER,
)
HEAD: Final = _head(READ, "headDocument")
DELETE: Final = Description(
    "deleteDocument",
    "Delete a document",
    [
        header_parameter("If-Match", "The document must have one of these ETags; `*` matches any."),
        header_parameter("If-Unmodified-Since", components.IF_UNMODIFIED_DESCRIPTION),
        header_parameter("If-None-Match", "The document must have none of these ETags."),
        components.ERASE_PARAMETER,
        components.GENERATION_PARAMETER,
        components.DELETE_NONCE_PARAMETER,
        components.CREATED_AT_PARAMETER,
    ],
    {"204": Success("Deleted.", ("Stele-Receipt", *_DOCUMENT_RESPONSE_HEADERS))},
    [
        *(*_READ_ERROR_CODES, "write-timeout", "disk-low"),
        *("upgrade-not-finalized", "generation-required"),
    ],
    details="Succeeds even if the document is unknown or already deleted. It is safe to "
    "retry, but if its key may be set again, only with Stele-Generation or If-Match. With a "
    "condition, a majority of replicas is read first; if it fails, nothing is deleted. Without "
    "a condition, deleting a key that was never used blocks that key for the tombstone "
    "retention, 30 days by default.",
    target=components.ID_PARAMETER,
)
TAKE: Final = Description(
    "takeDocument",
    "Read a document once and erase it",
    [components.NONCE_PARAMETER, components.REPEATABLE_PARAMETER],
    {"200": Success("The document. No other take gets it.", _DOCUMENT_RESPONSE_HEADERS, Document)},
    [
        *("invalid-id", "read-timeout", "session-unreachable", "not-acceptable"),
        *("not-found", "deleted", "write-timeout", "disk-low", "upgrade-not-finalized"),
    ],
    details="At most one caller gets the document. With Request-Nonce and `Prefer: repeatable`, "
    "send the same request again if its response is lost. Otherwise repeat it only if `outcome` "
    "is `not_applied`. Web pages must send Content-Type: application/json.",
    has_quorum=False,
    target=components.ID_PARAMETER,
)
READ_BY_KEY, HEAD_BY_KEY, DELETE_BY_KEY, TAKE_BY_KEY = map(_by_key, (READ, HEAD, DELETE, TAKE))
BULK: Final = Description(
    "bulk",
    "Create, read and delete many documents",
    [
        *components.DIGEST_PARAMETERS,
        components.GENERATION_PARAMETER,
        components.DELETE_NONCE_PARAMETER,
        components.TTL_PARAMETER,
        header_parameter("Prefer", components.UNIQUE_KEY_DESCRIPTION),
        header_parameter(
            "Stele-Combined",
            "`true` marks the operations as separate calls that are safe to repeat. The metrics "
            "count each, and a load balancer may send the request again. Each create needs a key, "
            "and each delete needs Stele-Generation.",
        ),
    ],
    {
        "200": Success(
            "One result per operation.",
            (*_COMMON_RESPONSE_HEADERS, "Stele-Single-Copy"),
            BulkResponse,
        )
    },
    [*_BODY_ERROR_CODES, "short-of-memory"],
    body=BulkRequest,
    details="Operations run concurrently and succeed or fail independently; results are in "
    "request order. A response holds up to 16 MiB of documents; further gets fail "
    "with `response-full`, and can be sent again.",
)
HASH_KEYS: Final = Description(
    "hashKeys",
    "Hash keys with the cluster secret",
    components.DIGEST_PARAMETERS,
    {"200": Success("The hashes.", _COMMON_RESPONSE_HEADERS, KeyHashes)},
    [*_BODY_ERROR_CODES, "upgrade-not-finalized"],
    body=KeyHashRequest,
    details="Use a hash in place of a key that a document's id must not reveal.",
    has_quorum=False,
)

# Secrets

_SECRET_HEADERS: Final = (*_COMMON_RESPONSE_HEADERS, "Stele-Hedging")
_TICKET_CODES: Final = (*_BODY_ERROR_CODES, "invalid-ticket", "home-unavailable")
_ERASING_SECRET_CODES: Final = (*_TICKET_CODES, "write-timeout", "disk-low", "short-of-memory")
CREATE_SECRET: Final = Description(
    "createSecret",
    "Create a secret",
    [*components.DIGEST_PARAMETERS, components.TTL_PARAMETER],
    {"201": Success("Its ticket and its handle.", _SECRET_HEADERS, CreatedSecretResponse)},
    [
        *(*_BODY_ERROR_CODES, "write-timeout", "content-too-large", "deleted", "disk-low"),
        *("upgrade-not-finalized", "short-of-memory"),
    ],
    body=CreateSecretRequest,
    details="Stores content that only the returned ticket opens, once. The secret must "
    "expire within the tombstone retention, 30 days by default. It is "
    "always safe to repeat, because nobody has the first ticket.",
    has_quorum=False,
)
TAKE_SECRET: Final = Description(
    "takeSecret",
    "Open a secret and erase it",
    [*components.DIGEST_PARAMETERS, components.NONCE_PARAMETER, components.REPEATABLE_PARAMETER],
    {"200": Success("The content.", _SECRET_HEADERS, TakenSecretResponse)},
    [*_ERASING_SECRET_CODES, "deleted", "ticket-expired", "corrupt-record"],
    body=TakeSecretRequest,
    details="At most one caller gets the content. With Request-Nonce and `Prefer: repeatable`, "
    "send the same request again if its response is lost or `outcome` is `unknown`. Without "
    "them, a lost response loses the secret.",
    has_quorum=False,
)
SECRET_STATUS: Final = Description(
    "getSecretStatus",
    "Find out what has become of a secret",
    components.DIGEST_PARAMETERS,
    {"200": Success("The status.", _SECRET_HEADERS, SecretStatusResponse)},
    [*_TICKET_CODES, "read-timeout"],
    body=SecretStatusRequest,
    details="Does not use up the secret.",
    has_quorum=False,
)
WITHDRAW_SECRET: Final = Description(
    "withdrawSecret",
    "Erase a secret before it is taken",
    [*components.DIGEST_PARAMETERS, components.NONCE_PARAMETER],
    {"200": Success("Whether it has won.", _SECRET_HEADERS, WithdrawalResponse)},
    [*_ERASING_SECRET_CODES, "read-timeout"],
    body=WithdrawSecretRequest,
    details="It is safe to repeat; `status` then shows whether an earlier attempt has won.",
    has_quorum=False,
)

# Subjects

_SUBJECT_CODES: Final = ("upgrade-not-finalized", "read-timeout")
ERASE_SUBJECT: Final = Description(
    "eraseSubject",
    "Erase all documents of a subject",
    components.DIGEST_PARAMETERS,
    {"202": Success("Accepted.", ("Location", *_COMMON_RESPONSE_HEADERS), Erasure)},
    [*_SUBJECT_CODES, *_BODY_ERROR_CODES, "not-found", "write-timeout", "disk-low"],
    body=EraseSubjectRequest,
    details="Erases the tenant's documents that have the subject, in every region. "
    "A repeated request starts a new erasure, which covers later documents.",
    has_quorum=False,
)
GET_ERASURE: Final = Description(
    "getErasure",
    "Read the state of an erasure",
    [],
    {"200": Success("The current state.", _COMMON_RESPONSE_HEADERS, Erasure)},
    [*_SUBJECT_CODES, "not-acceptable", "no-such-erasure"],
    has_quorum=False,
    target=components.ERASURE_ID_PARAMETER,
)
HEAD_ERASURE: Final = _head(GET_ERASURE, "headErasure")
SUBJECT_DOCUMENTS: Final = Description(
    "getSubjectDocuments",
    "Read all documents of a subject",
    components.DIGEST_PARAMETERS,
    {"200": Success("One page.", _COMMON_RESPONSE_HEADERS, SubjectDocuments)},
    [*_SUBJECT_CODES, *_BODY_ERROR_CODES, "scope-missing", "short-of-memory"],
    body=SubjectDocumentsRequest,
    details="Returns the tenant's live documents that have the subject. Repeat it with "
    "each page's cursor until that is null, and then check `complete`. "
    "Without authentication, requests from web pages are rejected.",
    has_quorum=False,
)
PROBE: Final = Description(
    "probe",
    "Find a healthy server before a request that must not be sent twice",
    [component_reference("parameters", "timeout")],
    {
        "204": Success(
            "The server has just heard from a majority of the replicas, or has waited for 0.75 s.",
            (*(h for h in _COMMON_RESPONSE_HEADERS if h != "Stele-Session"), "Stele-Hedging"),
        )
    },
    [
        *("malformed-request", "invalid-header", "method-not-allowed", "host-not-allowed"),
        *("too-many-requests", "too-many-connections", "overloaded"),
    ],
    details="Send it to another server too if the first is slow, and use the one that responds "
    "first. It is no health check, because it succeeds without a majority.",
    is_open=True,
)

# Objects

_KEY_IN_PATH: Final = components.KEY_PARAMETER | {"in": "path"}
_MISSING_OBJECT_CODES: Final = (*_READ_ERROR_CODES, "not-found")
_OBJECT_HEADERS: Final = ("ETag", "Cross-Origin-Resource-Policy", *_DOCUMENT_RESPONSE_HEADERS)
PUT_OBJECT: Final = Description(
    "putObject",
    "Store the body under a key, once",
    [
        components.TTL_PARAMETER,
        header_parameter(
            "Stele-Subject",
            "The people whose data the document holds, separated by commas. Within a subject, "
            "percent-encode commas, percent signs and non-ASCII characters.",
        ),
        header_parameter(
            "Stele-Home", "The region whose majority alone decides a take of the document."
        ),
        header_parameter(
            "If-None-Match",
            "With `*`, fail if the key already has a document, even one with the same content.",
        ),
        header_parameter(
            "Stele-Predecessor",
            "Reuses a deleted key. Send the field `predecessor` of the 409 that the PUT gets "
            "without this header. The PUT then follows that document and no other, so it is safe "
            "to repeat.",
            type="integer",
            minimum=1,
        ),
        components.NONCE_PARAMETER,
        *components.DIGEST_PARAMETERS,
    ],
    {
        "201": Success(
            "Created.", ("Location", "ETag", *_DOCUMENT_RESPONSE_HEADERS), CreatedDocument
        ),
        "200": Success(
            "The key has the same bytes.", ("ETag", *_COMMON_RESPONSE_HEADERS), CreatedDocument
        ),
    },
    [
        *(*_READ_ERROR_CODES, "content-too-large", "unsupported-media-type"),
        *("object-conflict", "upgrade-not-finalized"),
        *("write-timeout", "disk-low", "short-of-memory", "digest-mismatch"),
    ],
    details="Content-Type is stored as the media type. By default, a majority of the "
    "replicas in every region must acknowledge. Behind a proxy that rewrites paths, "
    "use /objects?key=KEY instead, as with every method of this route.",
    body=bytes,
    target=_KEY_IN_PATH,
)
_GET_WITHOUT_RANGE: Final = Description(
    "getObject",
    "Read the content under a key",
    [
        header_parameter(
            "If-None-Match",
            "ETags of the client's cached copies. If one matches, the response is 304.",
        )
    ],
    {
        "200": Success("The content.", ("Accept-Ranges", *_OBJECT_HEADERS), bytes),
        "304": Success("If-None-Match names its ETag.", _OBJECT_HEADERS),
    },
    _MISSING_OBJECT_CODES,
    details="Absent, expired and deleted documents are all 404.",
    target=_KEY_IN_PATH,
)
HEAD_OBJECT: Final = _head(_GET_WITHOUT_RANGE, "headObject")
GET_OBJECT: Final = replace(
    _GET_WITHOUT_RANGE,
    parameters=[*_GET_WITHOUT_RANGE.parameters, *components.RANGE_PARAMETERS],
    responses={
        **_GET_WITHOUT_RANGE.responses,
        "206": Success("The requested range.", ("Content-Range", *_OBJECT_HEADERS), bytes),
    },
    error_codes=[*_MISSING_OBJECT_CODES, "range-not-satisfiable"],
)
DELETE_OBJECT: Final = Description(
    "deleteObject",
    "Delete the document under a key",
    [components.ERASE_PARAMETER],
    {"204": Success("Deleted.", ("Stele-Receipt", *_DOCUMENT_RESPONSE_HEADERS))},
    [*_MISSING_OBJECT_CODES, "write-timeout", "disk-low", "upgrade-not-finalized"],
    details="An absent key is 404, and is not blocked.",
    target=_KEY_IN_PATH,
)
