"""Describes the API as an OpenAPI 3.1 document.

The schemas are generated from the types of ``docservice.http.bodies``. The possible errors of each
call come from the catalogue of problems. This module adds its parameters, and says what it does.

Source: OpenAPI Specification 3.1.1.
"""

from collections.abc import Mapping, Sequence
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
)
from docservice.http.problems import MEDIA_TYPE, WITH_TOKENS, Problem

_JSON: Final = "application/json"
_BYTES: Final = "application/octet-stream"
_NULL: Final = {"type": "null"}
_Object = dict[str, Any]

# The codes of problems that several calls can have.
_ANY_CALL: Final = (
    *("malformed-request", "invalid-session", "invalid-query", "invalid-consistency"),
    *("invalid-header", "method-not-allowed", "request-timeout", "target-too-long"),
    *("expectation-failed", "too-many-requests", "overloaded", "headers-too-large", "internal"),
    *("unavailable", "too-many-connections", "unsupported-format"),
)
_ANY_BODY: Final = (
    *("malformed-json", "body-too-large", "unsupported-media-type"),
    *("not-acceptable", "invalid-document"),
)
_ANY_READ: Final = ("invalid-id", "read-timeout", "session-unreachable", "precondition-failed")

_EVERY_ANSWER: Final = ("Stele-Session", "Stele-Region", "X-Request-Id", "traceparent")
_ANY_DOCUMENT: Final = (*_EVERY_ANSWER, "Stele-Acks")


def openapi_json(*, secure: bool) -> bytes:
    """Build the description, as JSON. That of a secure cluster has its tokens."""
    _, schemas = msgspec.json.schema_components(
        [CreateRequest, BulkRequest, CreatedDocument, BulkResponse, Document, Problem],
        ref_template="#/components/schemas/{name}",
    )
    described: _Object = {
        "openapi": "3.1.0",
        "info": {
            "title": "Stele",
            "version": "1",
            "summary": "A distributed key-value store for small, immutable documents.",
            "description": "Documents are created, read and deleted; they are never updated. "
            "Errors are application/problem+json (RFC 9457); `outcome` decides retries.",
        },
        "paths": _paths([*_ANY_CALL, *(WITH_TOKENS if secure else ())]),
        "components": {
            "schemas": {name: _plain(schema) for name, schema in schemas.items()},
            "headers": _HEADERS,
            "parameters": _PARAMETERS,
        },
    }
    if secure:
        described["components"]["securitySchemes"] = {"token": _TOKEN}
        described["security"] = [{"token": []}]
    return msgspec.json.encode(described)


def _plain(schema: _Object) -> _Object:
    """Write a schema in the way that generators of clients understand.

    Each enumeration has a type, what may be null is no union, and operations exclude each other.
    """
    plain = dict(schema)
    for name, value in schema.items():
        if isinstance(value, dict):
            plain[name] = _plain(value)
        elif name == "anyOf":
            plain[name] = [_plain(one) for one in value]
    if plain.get("enum") == [True]:
        del plain["enum"]
        plain["type"] = "boolean"
    elif "enum" in plain:
        plain["type"] = "string"
    if _NULL in plain.get("anyOf", ()):
        (value,) = (one for one in plain.pop("anyOf") if one != _NULL)
        # A reference has no type of its own to add null to. Clients leave such a field out.
        plain |= value | ({"type": [value["type"], "null"]} if "type" in value else {})
    if "discriminator" in plain:
        plain["oneOf"] = plain.pop("anyOf")
    return plain


def _paths(any_call: Sequence[str]) -> _Object:
    create = _operation(
        "createDocument",
        "Create a document",
        [_ref("parameters", "idempotencyKey"), _PREFER],
        {
            "201": _answer(
                "Created; or, for a repeated key, the answer of the first time.",
                ("Location", "ETag", "Idempotency-Replayed", *_ANY_DOCUMENT),
                CreatedDocument,
            )
        },
        [
            *(*any_call, *_ANY_BODY, "write-timeout"),
            *("content-too-large", "key-reused", "deleted", "disk-low"),
            *("upgrade-not-finalized", "short-of-memory"),
        ],
        body=CreateRequest,
    )
    headers = ("ETag", "Cache-Control", *_ANY_DOCUMENT)
    read = _operation(
        "readDocument",
        "Read a document",
        [
            _header_of("If-Match", "ETags of which the document must have one, or `*`."),
            _header_of("If-Unmodified-Since", _UNMODIFIED),
            _header_of("If-None-Match", "ETags that the client has already."),
            _header_of("If-Modified-Since", "The document is shown if it was created later."),
        ],
        {
            "200": _answer("The document.", headers, Document),
            "304": _answer(
                "If-None-Match names its ETag, or it is no newer than If-Modified-Since.", headers
            ),
        },
        [*any_call, *_ANY_READ, "not-acceptable", "not-found", "deleted"],
    )
    head = _head_of(read, "headDocument")
    delete = _operation(
        "deleteDocument",
        "Delete a document",
        [
            _header_of("If-Match", "ETags of which the document must have one, or `*` for any."),
            _header_of("If-Unmodified-Since", _UNMODIFIED),
            _header_of("If-None-Match", "ETags of which the document must have none."),
            _ERASE,
        ],
        {"204": _answer("Deleted.", _ANY_DOCUMENT)},
        [*any_call, *_ANY_READ, "write-timeout", "disk-low", "upgrade-not-finalized"],
        description="Also when it is unknown or deleted already. Repeat freely. Under a condition "
        "a majority of the document's owners is read first; if it does not hold, nothing is "
        "deleted. Without a condition, deleting a key that was never used blocks that key for the "
        "tombstone retention, 30 days by default.",
    )
    bulk = _operation(
        "bulk",
        "Create, read and delete many documents",
        [],
        {"200": _answer("One result an operation.", _EVERY_ANSWER, BulkResponse)},
        [*any_call, *_ANY_BODY, "short-of-memory"],
        body=BulkRequest,
        description="Operations run side by side and succeed or fail alone; results are in the "
        "order of the operations. A response holds up to 16 MiB of documents; further gets fail "
        "with `response-full`, and can be sent again.",
    )
    known = {"get": read, "head": head, "delete": delete}
    by_key = {method: _by_key(operation) for method, operation in known.items()}
    return {
        "/documents": {"post": create, **by_key},
        "/documents/{id}": {"parameters": [_ID], **known},
        "/documents/_bulk": {"post": bulk},
        **_take_paths(any_call),
        "/objects/{key}": {"parameters": [_KEY | {"in": "path"}], **_object_operations(any_call)},
    }


def _take_paths(any_call: Sequence[str]) -> _Object:
    take = _operation(
        "takeDocument",
        "Read a document once and erase it",
        [],
        {"200": _answer("The document. No other take gets it.", _ANY_DOCUMENT, Document)},
        [
            *(*any_call, "invalid-id", "read-timeout", "session-unreachable", "not-acceptable"),
            *("not-found", "deleted", "write-timeout", "disk-low", "upgrade-not-finalized"),
        ],
        description="At most one caller gets the document. Needs the scopes read and delete. "
        "Repeat it only if `outcome` is `not_applied`. Web pages must send Content-Type: "
        "application/json.",
    )
    take["parameters"] = [
        _ref("parameters", name) for name in ("timeout", "traceparent", "session")
    ]
    return {
        "/documents/{id}/take": {"parameters": [_ID], "post": take},
        "/documents/take": {"post": _by_key(take)},
    }


def _object_operations(any_call: Sequence[str]) -> _Object:
    content = {"content": {"*/*": {"schema": {"type": "string", "format": "binary"}}}}
    put = _operation(
        "putObject",
        "Store the body under a key, once",
        [
            _header_of("Stele-TTL", "TTL in seconds (0 = no expiry).", type="integer", minimum=0),
            _header_of("If-None-Match", "`*`: fail if the key has a document, even the same."),
        ],
        {
            "201": _answer("Created.", ("Location", "ETag", *_ANY_DOCUMENT), CreatedDocument),
            "200": _answer(
                "The key has the same bytes.", ("ETag", *_EVERY_ANSWER), CreatedDocument
            ),
        },
        [
            *(*any_call, "invalid-id", "content-too-large", "unsupported-media-type"),
            *("object-conflict", "precondition-failed", "upgrade-not-finalized"),
            *("write-timeout", "disk-low", "short-of-memory"),
        ],
        description="Content-Type is stored as the media type. Unless the query sets a "
        "consistency, a majority of replicas must acknowledge.",
    )
    put["requestBody"] = {"required": True, "content": {_BYTES: content["content"]["*/*"]}}
    headers, missing = ("ETag", *_ANY_DOCUMENT), [*any_call, *_ANY_READ, "not-found"]
    get = _operation(
        "getObject",
        "Read the content under a key",
        [_header_of("If-None-Match", "ETags that the client has already.")],
        {
            "200": _answer("The content.", headers) | content,
            "304": _answer("If-None-Match names its ETag.", headers),
        },
        missing,
        description="Absent, expired and deleted documents are all 404.",
    )
    delete = _operation(
        "deleteObject",
        "Delete the document under a key",
        [_ERASE],
        {"204": _answer("Deleted.", _ANY_DOCUMENT)},
        [*missing, "write-timeout", "disk-low", "upgrade-not-finalized"],
        description="An absent key is 404, and is not blocked.",
    )
    return {"put": put, "get": get, "head": _head_of(get, "headObject"), "delete": delete}


def _head_of(read: _Object, operation_id: str) -> _Object:
    """Describe the HEAD of a GET. It has no bodies, which a generated client would try to read."""
    return read | {
        "operationId": operation_id,
        "summary": "Read a document's headers",
        "responses": {
            status: {name: value for name, value in answer.items() if name != "content"}
            for status, answer in read["responses"].items()
        },
    }


def _operation(
    operation_id: str,
    summary: str,
    parameters: Sequence[_Object],
    answers: _Object,
    codes: Sequence[str],
    *,
    body: type | None = None,
    description: str = "",
) -> _Object:
    """Describe an operation. ``codes`` are those of its problems."""
    by_status: dict[str, list[str]] = {}
    for code in codes:
        by_status.setdefault(str(CATALOGUE[code].status), []).append(code)
    problems = {
        status: {
            "description": "; ".join(f"`{code}`: {CATALOGUE[code].title}" for code in at_status),
            "content": {MEDIA_TYPE: {"schema": _schema(Problem)}},
        }
        for status, at_status in sorted(by_status.items())
    }
    described = {
        "operationId": operation_id,
        "summary": summary,
        "parameters": [*_CONSISTENCY, *parameters],
        "responses": answers | problems,
    }
    if body is not None:
        content = {_JSON: {"schema": _schema(body)}}
        described["requestBody"] = {"required": True, "content": content}
    return described | ({"description": description} if description else {})


def _by_key(operation: _Object) -> _Object:
    """Describe an operation on a document that is named by its key instead of its id."""
    responses = dict(operation["responses"])
    status = min(responses)
    located = responses[status]["headers"] | {
        "Content-Location": _ref("headers", "Content-Location")
    }
    responses[status] = responses[status] | {"headers": located}
    return operation | {
        "operationId": f"{operation['operationId']}ByKey",
        "summary": f"{operation['summary']}, by the key that it was created with",
        "parameters": [_KEY, *operation["parameters"]],
        "responses": responses,
    }


def _answer(description: str, headers: Sequence[str], of: type | None = None) -> _Object:
    answer: _Object = {
        "description": description,
        "headers": {name: _ref("headers", name) for name in headers},
    }
    return answer | ({"content": {_JSON: {"schema": _schema(of)}}} if of else {})


def _schema(of: type) -> _Object:
    return _ref("schemas", of.__name__)


def _ref(section: str, name: str) -> _Object:
    return {"$ref": f"#/components/{section}/{name}"}


def _header(description: str, example: str) -> _Object:
    return {"description": description, "schema": {"type": "string"}, "example": example}


def _header_of(name: str, description: str, **schema: object) -> _Object:
    return _query(name, description, {"type": "string"} | schema) | {"in": "header"}


def _query(name: str, description: str, schema: _Object) -> _Object:
    return {"name": name, "in": "query", "description": description, "schema": schema}


_HEADERS: Final[Mapping[str, _Object]] = {
    "Location": _header("The document's path.", "/documents/01890a5d-ac96-774b-bcce-b302099a8057"),
    "Content-Location": _header(
        "The path of the document that has the key.",
        "/documents/01890a5d-ac96-874b-bcce-b302099a8057",
    ),
    "ETag": _header("The checksum, quoted.", f'"{"0" * 64}"'),
    "Cache-Control": _header("Revalidate before use.", "private, no-cache"),
    "Idempotency-Replayed": _header("The key had been used before.", "true"),
    "X-Request-Id": _header("Names this answer, also in the log.", "89e0de94b33f-1"),
    "traceparent": _header(
        "Of a request that is traced: its trace, and the server's part of it (W3C).",
        "00-4bf92f3577b34da6a3ce929d0e0e4736-bf8c9af91b251676-01",
    ),
    "Stele-Region": _header("The region that answered.", "a"),
    "Stele-Session": _header(
        "What the client has seen. Sent back with later requests, to any node, it keeps their "
        "answers from being older.",
        "XgF7KbHVyMYzqSgZfU8nVKX2",
    ),
    "Stele-Acks": _header(
        "Replicas that acknowledged / were required; copies kept; how many acknowledged by a hint.",
        "2/2; n=3; hints=0",
    ),
}
_REPLICAS: Final = {
    "anyOf": [
        {"type": "string", "enum": ["one", "quorum", "all"]},
        {"type": "integer", "minimum": 1},
    ]
}
_PARAMETERS: Final[Mapping[str, _Object]] = {
    "consistency": _query(
        "consistency",
        "Replicas to ask, for reads and writes alike. Excludes r and w.",
        {"type": "string", "enum": list(get_args(Consistency))},
    ),
    "r": _query("r", "Replicas that must answer a read.", _REPLICAS),
    "w": _query("w", "Replicas that must have a write on disk.", _REPLICAS),
    "sloppy": _query(
        "sloppy", "Whether a fallback node for a replica that is down counts.", {"type": "boolean"}
    ),
    "timeout": _header_of(
        "Stele-Timeout-Ms",
        "Deadline in milliseconds; capped by the server.",
        type="integer",
        minimum=1,
    ),
    "traceparent": _header_of("traceparent", "W3C trace context."),
    "session": _header_of(
        "Stele-Session",
        "The token of an earlier answer, or up to 32 of them separated by commas: "
        "no answer is older than what they have seen.",
    ),
    "idempotencyKey": _header_of(
        "Idempotency-Key",
        "1 to 255 printable ASCII characters, quoted or not. A create repeated with "
        "its key makes no second document. Send any other key as idempotency_key in the body.",
    ),
}
_CONSISTENCY: Final = [_ref("parameters", name) for name in _PARAMETERS if name != "idempotencyKey"]
_ID: Final = _query("id", "The document's.", {"type": "string", "format": "uuid"}) | {
    "in": "path",
    "required": True,
}
_KEY: Final = _query(
    "key",
    "The idempotency key of the create: up to 255 bytes in UTF-8, without quotation marks.",
    {"type": "string", "minLength": 1, "maxLength": KEY_LENGTH_MAX},
) | {"required": True}
_ERASE: Final = _query(
    "erase",
    "Drop the content at once, even if the document is already deleted.",
    {"type": "boolean"},
)
_PREFER: Final = _header_of("Prefer", "return=representation puts the content into the answer.")
_TOKEN: Final = {
    "type": "http",
    "scheme": "bearer",
    "bearerFormat": "JWT",
    "description": "A token of the cluster, or of its identity provider. It permits some of "
    "create, read and delete, for the documents of one tenant.",
}
_UNMODIFIED: Final = "An HTTP date; the document must not be newer. Ignored beside If-Match."
