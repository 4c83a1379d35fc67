"""Describes the API as an OpenAPI 3.1 document.

The schemas are generated from the types in ``docservice.http.bodies``, and the errors of each call
come from ``docservice.client.errors.CATALOGUE``. This module adds the parameters and the
descriptions.

Source: OpenAPI Specification 3.1.1.
"""

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, Final, get_args

import msgspec

from docservice.client.arguments import KEY_LENGTH_MAX
from docservice.client.errors import CATALOGUE
from docservice.client.model import Consistency
from docservice.http.bodies import (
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
from docservice.http.problems import MEDIA_TYPE, SECURE_CLUSTER_ERROR_CODES, Problem
from docservice.http.secret_bodies import (
    CreatedSecretResponse,
    CreateSecretRequest,
    SecretStatusRequest,
    SecretStatusResponse,
    TakenSecretResponse,
    TakeSecretRequest,
    WithdrawalResponse,
    WithdrawSecretRequest,
)
from docservice.http.subject_documents import SubjectDocuments, SubjectDocumentsRequest

_JSON_MEDIA_TYPE: Final = "application/json"
_BINARY_MEDIA_TYPE: Final = "application/octet-stream"
_NULL_SCHEMA: Final = {"type": "null"}
_JsonObject = dict[str, Any]

#: The error codes that several endpoints share.
_COMMON_ERROR_CODES: Final = (
    *("malformed-request", "invalid-session", "invalid-query", "invalid-consistency"),
    *("invalid-header", "method-not-allowed", "request-timeout", "target-too-long"),
    *("expectation-failed", "too-many-requests", "overloaded", "headers-too-large", "internal"),
    *("unavailable", "too-many-connections", "unsupported-format", "host-not-allowed"),
)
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
    *("Stele-Session", "Stele-Region", "X-Request-Id", "traceparent"),
    "Cache-Control",
)
_DOCUMENT_RESPONSE_HEADERS: Final = (*_COMMON_RESPONSE_HEADERS, "Stele-Acks")
_TAKE_SCOPE_SENTENCE: Final = "Needs the scope take, or both read and delete."


def openapi_json(*, secure: bool) -> bytes:
    """Build the OpenAPI document as JSON. For a secure cluster it includes bearer tokens."""
    _, schemas = msgspec.json.schema_components(
        [
            CreateRequest,
            BulkRequest,
            CreatedDocument,
            BulkResponse,
            Document,
            Problem,
            EraseSubjectRequest,
            Erasure,
            SubjectDocumentsRequest,
            SubjectDocuments,
            KeyHashRequest,
            KeyHashes,
            *(CreateSecretRequest, CreatedSecretResponse, TakeSecretRequest, TakenSecretResponse),
            *(SecretStatusRequest, SecretStatusResponse, WithdrawSecretRequest, WithdrawalResponse),
        ],
        ref_template="#/components/schemas/{name}",
    )
    described: _JsonObject = {
        "openapi": "3.1.0",
        "info": {
            "title": "Stele",
            "version": "1",
            "summary": "A distributed key-value store for small, immutable documents.",
            "description": "Documents are created, read and deleted; they are never updated. "
            "Errors are application/problem+json (RFC 9457); `outcome` decides retries.",
        },
        "paths": _build_paths(
            [*_COMMON_ERROR_CODES, *(SECURE_CLUSTER_ERROR_CODES if secure else ())]
        ),
        "components": {
            "schemas": {name: _simplify_schema(schema) for name, schema in schemas.items()},
            "headers": _RESPONSE_HEADERS,
            "parameters": _PARAMETERS,
        },
    }
    if secure:
        described["components"]["securitySchemes"] = {"token": _BEARER_SCHEME}
        described["security"] = [{"token": []}]
    return msgspec.json.encode(described)


def _simplify_schema(schema: _JsonObject) -> _JsonObject:
    """Rewrite a JSON schema into the subset that client generators understand.

    Each enum gets a type, a nullable value is not written as a union, and tagged unions use oneOf.
    """
    simplified = dict(schema)
    for name, value in schema.items():
        if isinstance(value, dict):
            simplified[name] = _simplify_schema(value)
        elif name == "anyOf":
            simplified[name] = [_simplify_schema(variant) for variant in value]
    if simplified.get("enum") == [True]:
        del simplified["enum"]
        simplified["type"] = "boolean"
    elif "enum" in simplified:
        simplified["type"] = "string"
    if _NULL_SCHEMA in simplified.get("anyOf", ()):
        (value,) = (variant for variant in simplified.pop("anyOf") if variant != _NULL_SCHEMA)
        # A reference has no type of its own to add null to. Clients omit such a field.
        simplified |= value | ({"type": [value["type"], "null"]} if "type" in value else {})
    if "discriminator" in simplified:
        simplified["oneOf"] = simplified.pop("anyOf")
    return simplified


def _build_paths(common_codes: Sequence[str]) -> _JsonObject:
    create = _build_operation(
        "createDocument",
        "Create a document",
        [
            _component_reference("parameters", "idempotencyKey"),
            _PREFER_PARAMETER,
            *_DIGEST_PARAMETERS,
            _TTL_PARAMETER,
        ],
        {
            "201": _build_response(
                "Created. A repeated key gets the original response again.",
                ("Location", "ETag", "Idempotency-Replayed", *_DOCUMENT_RESPONSE_HEADERS),
                CreatedDocument,
            )
        },
        [
            *(*common_codes, *_BODY_ERROR_CODES, "write-timeout"),
            *("content-too-large", "key-reused", "deleted", "disk-low"),
            *("upgrade-not-finalized", "short-of-memory"),
        ],
        body=CreateRequest,
    )
    headers = ("ETag", *_DOCUMENT_RESPONSE_HEADERS)
    read = _build_operation(
        "readDocument",
        "Read a document",
        [
            _header_parameter(
                "If-Match", "The document must have one of these ETags; `*` matches any."
            ),
            _header_parameter("If-Unmodified-Since", _IF_UNMODIFIED_DESCRIPTION),
            _header_parameter(
                "If-None-Match",
                "ETags of the client's cached copies. If one matches, the response is 304.",
            ),
            _header_parameter(
                "If-Modified-Since",
                "Return the document only if it was created after this HTTP date.",
            ),
        ],
        {
            "200": _build_response("The document.", headers, Document),
            "304": _build_response(
                "If-None-Match names its ETag, or it is no newer than If-Modified-Since.", headers
            ),
        },
        [*common_codes, *_READ_ERROR_CODES, "not-acceptable", "not-found", "deleted"],
    )
    head = _derive_head_operation(read, "headDocument")
    delete = _build_operation(
        "deleteDocument",
        "Delete a document",
        [
            _header_parameter(
                "If-Match", "The document must have one of these ETags; `*` matches any."
            ),
            _header_parameter("If-Unmodified-Since", _IF_UNMODIFIED_DESCRIPTION),
            _header_parameter("If-None-Match", "The document must have none of these ETags."),
            _ERASE_PARAMETER,
            _GENERATION_PARAMETER,
            _CREATED_AT_PARAMETER,
        ],
        {"204": _build_response("Deleted.", ("Stele-Receipt", *_DOCUMENT_RESPONSE_HEADERS))},
        [
            *(*common_codes, *_READ_ERROR_CODES, "write-timeout", "disk-low"),
            *("upgrade-not-finalized", "generation-required"),
        ],
        description="Succeeds even if the document is unknown or already deleted. It is safe to "
        "retry, but if its key may be set again, only with Stele-Generation or If-Match. With a "
        "condition, a majority of replicas is read first; if it fails, nothing is deleted. Without "
        "a condition, deleting a key that was never used blocks that key for the tombstone "
        "retention, 30 days by default.",
    )
    bulk = _build_operation(
        "bulk",
        "Create, read and delete many documents",
        [
            *_DIGEST_PARAMETERS,
            _GENERATION_PARAMETER,
            _TTL_PARAMETER,
            _header_parameter("Prefer", _PREFER_ELECTION_DESCRIPTION),
        ],
        {
            "200": _build_response(
                "One result per operation.", _COMMON_RESPONSE_HEADERS, BulkResponse
            )
        },
        [*common_codes, *_BODY_ERROR_CODES, "short-of-memory"],
        body=BulkRequest,
        description="Operations run concurrently and succeed or fail independently; results are in "
        "request order. A response holds up to 16 MiB of documents; further gets fail "
        "with `response-full`, and can be sent again.",
    )
    known = {"get": read, "head": head, "delete": delete}
    by_key = {method: _derive_by_key_operation(operation) for method, operation in known.items()}
    return {
        **_build_secret_paths(common_codes),
        "/documents": {"post": create, **by_key},
        "/documents/{id}": {"parameters": [_ID_PARAMETER], **known},
        "/documents/_bulk": {"post": bulk},
        **_build_take_endpoint_paths(common_codes),
        "/objects/{key}": {
            "parameters": [_KEY_PARAMETER | {"in": "path"}],
            **_build_object_endpoint_operations(common_codes),
        },
        **_build_subject_paths(common_codes),
        "/keys/hash": {
            "post": _build_operation(
                "hashKeys",
                "Hash keys with the cluster secret",
                _DIGEST_PARAMETERS,
                {"200": _build_response("The hashes.", _COMMON_RESPONSE_HEADERS, KeyHashes)},
                [*common_codes, *_BODY_ERROR_CODES, "upgrade-not-finalized"],
                body=KeyHashRequest,
                description="Use a hash in place of a key that a document's id must not reveal. "
                "Needs the scope create.",
                has_quorum=False,
            )
        },
    }


def _build_secret_paths(common_codes: Sequence[str]) -> _JsonObject:
    headers, codes = _COMMON_RESPONSE_HEADERS, [*common_codes, *_BODY_ERROR_CODES]
    create = _build_operation(
        "createSecret",
        "Create a secret",
        [*_DIGEST_PARAMETERS, _TTL_PARAMETER],
        {"201": _build_response("Its ticket and its handle.", headers, CreatedSecretResponse)},
        [
            *(*codes, "write-timeout", "content-too-large", "deleted", "disk-low"),
            *("upgrade-not-finalized", "short-of-memory"),
        ],
        body=CreateSecretRequest,
        description="Stores content that only the returned ticket opens, once. The secret must "
        "expire within the tombstone retention, 30 days by default. Needs the scope create. It is "
        "always safe to repeat, because nobody has the first ticket.",
        has_quorum=False,
    )
    codes += "invalid-ticket", "home-unavailable"
    erasing_codes = [*codes, "write-timeout", "disk-low", "short-of-memory"]
    take = _build_operation(
        "takeSecret",
        "Open a secret and erase it",
        [*_DIGEST_PARAMETERS, _NONCE_PARAMETER],
        {"200": _build_response("The content.", headers, TakenSecretResponse)},
        [*erasing_codes, "deleted", "ticket-expired", "corrupt-record"],
        body=TakeSecretRequest,
        description=f"At most one caller gets the content. {_TAKE_SCOPE_SENTENCE} Repeat it only "
        "if `outcome` is `not_applied`.",
        has_quorum=False,
    )
    status = _build_operation(
        "getSecretStatus",
        "Find out what has become of a secret",
        _DIGEST_PARAMETERS,
        {"200": _build_response("The status.", headers, SecretStatusResponse)},
        [*codes, "read-timeout"],
        body=SecretStatusRequest,
        description=f"Does not use up the secret. {_TAKE_SCOPE_SENTENCE}",
        has_quorum=False,
    )
    withdraw = _build_operation(
        "withdrawSecret",
        "Erase a secret before it is taken",
        _DIGEST_PARAMETERS,
        {"200": _build_response("Whether it has won.", headers, WithdrawalResponse)},
        [*erasing_codes, "read-timeout"],
        body=WithdrawSecretRequest,
        description=f"{_TAKE_SCOPE_SENTENCE} It is safe to repeat; `status` then shows whether an "
        "earlier attempt has won.",
        has_quorum=False,
    )
    return {
        "/secrets": {"post": create},
        "/secrets/take": {"post": take},
        "/secrets/status": {"post": status},
        "/secrets/withdraw": {"post": withdraw},
    }


def _build_subject_paths(common_codes: Sequence[str]) -> _JsonObject:
    codes = [*common_codes, "upgrade-not-finalized", "read-timeout"]
    erase = _build_operation(
        "eraseSubject",
        "Erase all documents of a subject",
        _DIGEST_PARAMETERS,
        {"202": _build_response("Accepted.", ("Location", *_COMMON_RESPONSE_HEADERS), Erasure)},
        [*codes, *_BODY_ERROR_CODES, "not-found", "write-timeout", "disk-low"],
        body=EraseSubjectRequest,
        description="Erases the tenant's documents that have the subject, in every region. Needs "
        "the scope delete. A repeated request starts a new erasure, which covers later documents.",
        has_quorum=False,
    )
    poll = _build_operation(
        "getErasure",
        "Read the state of an erasure",
        [],
        {"200": _build_response("The current state.", _COMMON_RESPONSE_HEADERS, Erasure)},
        [*codes, "not-acceptable", "no-such-erasure"],
        description="Needs the scope delete.",
        has_quorum=False,
    )
    read = _build_operation(
        "getSubjectDocuments",
        "Read all documents of a subject",
        _DIGEST_PARAMETERS,
        {"200": _build_response("One page.", _COMMON_RESPONSE_HEADERS, SubjectDocuments)},
        [*dict.fromkeys((*codes, *_BODY_ERROR_CODES, "scope-missing", "short-of-memory"))],
        body=SubjectDocumentsRequest,
        description="Returns the tenant's live documents that have the subject. Repeat it with "
        "each page's cursor until that is null, and then check `complete`. Needs the scope "
        "read-subjects. Without authentication, requests from web pages are rejected.",
        has_quorum=False,
    )
    return {
        "/subjects/documents": {"post": read},
        "/subjects/erase": {"post": erase},
        "/subjects/erasures/{id}": {
            "parameters": [_ERASURE_ID_PARAMETER],
            "get": poll,
            "head": _derive_head_operation(poll, "headErasure"),
        },
    }


def _build_take_endpoint_paths(common_codes: Sequence[str]) -> _JsonObject:
    take = _build_operation(
        "takeDocument",
        "Read a document once and erase it",
        [_NONCE_PARAMETER],
        {
            "200": _build_response(
                "The document. No other take gets it.", _DOCUMENT_RESPONSE_HEADERS, Document
            )
        },
        [
            *(*common_codes, "invalid-id", "read-timeout", "session-unreachable", "not-acceptable"),
            *("not-found", "deleted", "write-timeout", "disk-low", "upgrade-not-finalized"),
        ],
        description=f"At most one caller gets the document. {_TAKE_SCOPE_SENTENCE} "
        "Repeat it only if `outcome` is `not_applied`. Web pages must send Content-Type: "
        "application/json.",
        has_quorum=False,
    )
    return {
        "/documents/{id}/take": {"parameters": [_ID_PARAMETER], "post": take},
        "/documents/take": {"post": _derive_by_key_operation(take)},
    }


def _build_object_endpoint_operations(common_codes: Sequence[str]) -> _JsonObject:
    content = {"content": {"*/*": {"schema": {"type": "string", "format": "binary"}}}}
    put = _build_operation(
        "putObject",
        "Store the body under a key, once",
        [
            _TTL_PARAMETER,
            _header_parameter(
                "Stele-Subject",
                "The people whose data the document holds, separated by commas. Within a subject, "
                "percent-encode commas, percent signs and non-ASCII characters.",
            ),
            _header_parameter(
                "Stele-Home", "The region whose majority alone decides a take of the document."
            ),
            _header_parameter(
                "If-None-Match",
                "With `*`, fail if the key already has a document, even one with the same content.",
            ),
            _NONCE_PARAMETER,
            *_DIGEST_PARAMETERS,
        ],
        {
            "201": _build_response(
                "Created.", ("Location", "ETag", *_DOCUMENT_RESPONSE_HEADERS), CreatedDocument
            ),
            "200": _build_response(
                "The key has the same bytes.", ("ETag", *_COMMON_RESPONSE_HEADERS), CreatedDocument
            ),
        },
        [
            *(*common_codes, *_READ_ERROR_CODES, "content-too-large", "unsupported-media-type"),
            *("object-conflict", "upgrade-not-finalized"),
            *("write-timeout", "disk-low", "short-of-memory", "digest-mismatch"),
        ],
        description="Content-Type is stored as the media type. Unless the query sets a "
        "consistency, a majority of replicas must acknowledge. Behind a proxy that rewrites paths, "
        "use /objects?key=KEY instead, as with every method of this route.",
    )
    put["requestBody"] = {
        "required": True,
        "content": {_BINARY_MEDIA_TYPE: content["content"]["*/*"]},
    }
    headers, missing = (
        ("ETag", "Cross-Origin-Resource-Policy", *_DOCUMENT_RESPONSE_HEADERS),
        [*common_codes, *_READ_ERROR_CODES, "not-found"],
    )
    if_none_match = _header_parameter(
        "If-None-Match", "ETags of the client's cached copies. If one matches, the response is 304."
    )
    responses = {
        "200": _build_response("The content.", ("Accept-Ranges", *headers)) | content,
        "304": _build_response("If-None-Match names its ETag.", headers),
    }
    part = _build_response("The requested range.", ("Content-Range", *headers)) | content
    build_get = partial(
        _build_operation,
        "getObject",
        "Read the content under a key",
        description="Absent, expired and deleted documents are all 404.",
    )
    get = build_get(
        [if_none_match, *_RANGE_PARAMETERS],
        responses | {"206": part},
        [*missing, "range-not-satisfiable"],
    )
    delete = _build_operation(
        "deleteObject",
        "Delete the document under a key",
        [_ERASE_PARAMETER],
        {"204": _build_response("Deleted.", ("Stele-Receipt", *_DOCUMENT_RESPONSE_HEADERS))},
        [*missing, "write-timeout", "disk-low", "upgrade-not-finalized"],
        description="An absent key is 404, and is not blocked.",
    )
    return {
        "put": put,
        "get": get,
        "head": _derive_head_operation(
            build_get([if_none_match], responses, missing), "headObject"
        ),
        "delete": delete,
    }


def _derive_head_operation(read: _JsonObject, operation_id: str) -> _JsonObject:
    """Derive the HEAD operation from a GET operation.

    Response bodies are removed, because generated clients would otherwise try to read them.
    """
    return read | {
        "operationId": operation_id,
        "summary": f"{read['summary']}: only the headers",
        "responses": {
            status: {name: value for name, value in response.items() if name != "content"}
            for status, response in read["responses"].items()
        },
    }


def _build_operation(
    operation_id: str,
    summary: str,
    parameters: Sequence[_JsonObject],
    responses: _JsonObject,
    codes: Sequence[str],
    *,
    body: type | None = None,
    description: str = "",
    has_quorum: bool = True,
) -> _JsonObject:
    """Build an OpenAPI operation object.

    Args:
        codes: The error codes that the operation can return.
        has_quorum: Whether a client can choose its consistency level.
    """
    by_status: dict[str, list[str]] = {}
    for code in codes:
        by_status.setdefault(str(CATALOGUE[code].status), []).append(code)
    problems = {
        status: {
            "description": "; ".join(f"`{code}`: {CATALOGUE[code].title}" for code in status_codes),
            "content": {MEDIA_TYPE: {"schema": _schema_reference(Problem)}},
        }
        for status, status_codes in sorted(by_status.items())
    }
    described = {
        "operationId": operation_id,
        "summary": summary,
        "parameters": [
            *(_QUORUM_PARAMETERS if has_quorum else ()),
            *_COMMON_PARAMETERS,
            *parameters,
        ],
        "responses": responses | problems,
    }
    if body is not None:
        content = {_JSON_MEDIA_TYPE: {"schema": _schema_reference(body)}}
        described["requestBody"] = {"required": True, "content": content}
    return described | ({"description": description} if description else {})


def _derive_by_key_operation(operation: _JsonObject) -> _JsonObject:
    """Derive the variant of an operation that addresses the document by key instead of by id."""
    responses = dict(operation["responses"])
    status = min(responses)
    located = responses[status]["headers"] | {
        "Content-Location": _component_reference("headers", "Content-Location")
    }
    responses[status] = responses[status] | {"headers": located}
    return operation | {
        "operationId": f"{operation['operationId']}ByKey",
        "summary": f"{operation['summary']}, by the key that it was created with",
        "parameters": [_KEY_PARAMETER, *operation["parameters"]],
        "responses": responses,
    }


def _build_response(
    description: str, headers: Sequence[str], body: type | None = None
) -> _JsonObject:
    response: _JsonObject = {
        "description": description,
        "headers": {name: _component_reference("headers", name) for name in headers},
    }
    return response | (
        {"content": {_JSON_MEDIA_TYPE: {"schema": _schema_reference(body)}}} if body else {}
    )


def _schema_reference(struct: type) -> _JsonObject:
    return _component_reference("schemas", struct.__name__)


def _component_reference(section: str, name: str) -> _JsonObject:
    return {"$ref": f"#/components/{section}/{name}"}


def _response_header(description: str, example: str) -> _JsonObject:
    return {"description": description, "schema": {"type": "string"}, "example": example}


def _header_parameter(name: str, description: str, **schema: object) -> _JsonObject:
    return _query_parameter(name, description, {"type": "string"} | schema) | {"in": "header"}


def _query_parameter(name: str, description: str, schema: _JsonObject) -> _JsonObject:
    return {"name": name, "in": "query", "description": description, "schema": schema}


_RESPONSE_HEADERS: Final[Mapping[str, _JsonObject]] = {
    "Location": _response_header(
        "The path of the document or the erasure.",
        "/documents/01890a5d-ac96-774b-bcce-b302099a8057",
    ),
    "Content-Location": _response_header(
        "The document's path by id, when the request selected it by key.",
        "/documents/01890a5d-ac96-874b-bcce-b302099a8057",
    ),
    "ETag": _response_header(
        "The checksum in quotation marks, with `-GENERATION` added if the key was reused.",
        f'"{"0" * 64}"',
    ),
    "Cache-Control": _response_header(
        "No cache may keep the response, because no erasure would reach its copy.",
        "no-store",
    ),
    "Accept-Ranges": _response_header("A GET may have a Range header.", "bytes"),
    "Content-Range": _response_header(
        "The first and last position of the returned bytes, and the content's length.",
        "bytes 0-99/2048",
    ),
    "Cross-Origin-Resource-Policy": _response_header(
        "Whether a web page of another origin may embed the object; see `http.cors_origins`.",
        "same-origin",
    ),
    "Idempotency-Replayed": _response_header(
        "An earlier request with this key already created the document.", "true"
    ),
    "Stele-Receipt": _response_header(
        "After an erasing delete: a receipt to keep, for `stele restore --replay`.",
        "stele-receipt-1.lQGgzwAAAa...",
    ),
    "X-Request-Id": _response_header(
        "An id for this request, which also appears in the node's log.", "89e0de94b33f-1"
    ),
    "traceparent": _response_header(
        "For a traced request: the trace id and the server's span (W3C Trace Context).",
        "00-4bf92f3577b34da6a3ce929d0e0e4736-bf8c9af91b251676-01",
    ),
    "Stele-Region": _response_header("The region that served the request.", "a"),
    "Stele-Session": _response_header(
        "The session token, which records what the client has seen. Send it with later "
        "requests, to any node, to read your own writes.",
        "XgF7KbHVyMYzqSgZfU8nVKX2",
    ),
    "Stele-Acks": _response_header(
        "For example, `2/1; n=3; hints=0` means that 2 nodes acknowledged the write, and 1 was "
        "required. The replication factor is 3. None of the 2 was a fallback node that stored a "
        "hint.",
        "2/2; n=3; hints=0",
    ),
}
_QUORUM_SCHEMA: Final = {
    "anyOf": [
        {"type": "string", "enum": ["one", "quorum", "all"]},
        {"type": "integer", "minimum": 1},
    ]
}
_PARAMETERS: Final[Mapping[str, _JsonObject]] = {
    "consistency": _query_parameter(
        "consistency",
        "The consistency level of reads and writes. Can't be combined with r or w.",
        {"type": "string", "enum": list(get_args(Consistency))},
    ),
    "r": _query_parameter("r", "Replicas that must respond to a read.", _QUORUM_SCHEMA),
    "w": _query_parameter("w", "Replicas that must have a write on disk.", _QUORUM_SCHEMA),
    "sloppy": _query_parameter(
        "sloppy",
        "Whether a fallback node may stand in for a replica that is down.",
        {"type": "boolean"},
    ),
    "timeout": _header_parameter(
        "Stele-Timeout-Ms",
        "Deadline in milliseconds; capped by the server.",
        type="integer",
        minimum=1,
    ),
    "traceparent": _header_parameter("traceparent", "W3C trace context."),
    "session": _header_parameter(
        "Stele-Session",
        "The session token of an earlier response, or up to 32 tokens separated by commas. "
        "The response is never older than what these sessions have seen.",
    ),
    "idempotencyKey": _header_parameter(
        "Idempotency-Key",
        "Repeating a create with the same key does not create a duplicate. The header takes 1 to "
        "255 printable ASCII characters, quoted or not. Send a key with other characters as "
        "idempotency_key in the body.",
    ),
}
_QUORUM_PARAMETERS: Final = [
    _component_reference("parameters", name) for name in ("consistency", "r", "w", "sloppy")
]
_COMMON_PARAMETERS: Final = [
    _component_reference("parameters", name) for name in ("timeout", "traceparent", "session")
]
_ID_PARAMETER: Final = _query_parameter(
    "id", "The document's id.", {"type": "string", "format": "uuid"}
) | {
    "in": "path",
    "required": True,
}
_ERASURE_ID_PARAMETER: Final = _ID_PARAMETER | {
    "description": "The erasure's id.",
    "schema": {"type": "string"},
}
_KEY_PARAMETER: Final = _query_parameter(
    "key",
    "The key that the document was created with: up to 255 bytes in UTF-8, without "
    "quotation marks.",
    {"type": "string", "minLength": 1, "maxLength": KEY_LENGTH_MAX},
) | {"required": True}
_GENERATION_PARAMETER: Final = _header_parameter(
    "Stele-Generation",
    "Limits a delete to this generation of its key, so that a retry cannot delete the next one. "
    "With `unknown`, the error `generation-required` supplies the number if one is needed.",
)
_CREATED_AT_PARAMETER: Final = _header_parameter(
    "Document-Created-At",
    "With a number in Stele-Generation, the `created_at` of the document to delete, because "
    "generations restart once a key's record is gone. With `session`, the session token supplies "
    "the time.",
)
_NONCE_PARAMETER: Final = _header_parameter(
    "Request-Nonce",
    "A new random value for each put or take: 16 to 128 letters, digits, hyphens or underscores. "
    "If the request arrives again, a put gets its first result, and a take gets 410 with the "
    "outcome `applied`.",
)
_TTL_PARAMETER: Final = _header_parameter(
    "Stele-TTL",
    "TTL in seconds (0 = no expiry) of each new document. Any ttl_seconds must equal it.",
    type="integer",
    minimum=0,
)
_ERASE_PARAMETER: Final = _query_parameter(
    "erase",
    "Also erase the content, so that it cannot be recovered. Works even if the document is "
    "already deleted.",
    {"type": "boolean"},
)
_PREFER_ELECTION_DESCRIPTION: Final = (
    "With `election`, a create with a key needs a majority of the replicas, so that racing creates "
    "have one winner. If no majority is reachable, the request's own level applies."
)
_PREFER_PARAMETER: Final = _header_parameter(
    "Prefer",
    f"return=representation includes the content in the response. {_PREFER_ELECTION_DESCRIPTION}",
)
_DIGEST_PARAMETERS: Final = [
    _header_parameter(
        "Content-Digest",
        "A digest that the body must match, as `sha-256=:BASE64:`. The algorithms sha-512, sha and "
        "md5 are verified too, and others are ignored.",
    ),
    _header_parameter("Repr-Digest", "The same as Content-Digest."),
    _header_parameter("Content-MD5", "An MD5 digest that the body must match, in base64."),
    _header_parameter("Digest", "The older form of Content-Digest: `sha-256=BASE64`."),
]
_RANGE_PARAMETERS: Final = [
    _header_parameter(
        "Range",
        "One range of the content: `bytes=0-99`, `bytes=100-`, or `bytes=-100` for the last 100 "
        "bytes. Any other value is ignored.",
    ),
    _header_parameter("If-Range", "Range is ignored unless the document has this ETag."),
]
_BEARER_SCHEME: Final = {
    "type": "http",
    "scheme": "bearer",
    "bearerFormat": "JWT",
    "description": "A token of the cluster, or of its identity provider. It permits some of "
    "create, read, delete, take and read-subjects, for the documents of one tenant. The token is "
    "also accepted as the password of Basic authentication, with any user name.",
}
_IF_UNMODIFIED_DESCRIPTION: Final = (
    "Fail if the document was created after this HTTP date. Ignored if If-Match is present."
)
