"""The headers and parameters that the descriptions of several endpoints share."""

from collections.abc import Mapping
from typing import Any, Final, get_args

from docservice.client.arguments import KEY_LENGTH_MAX
from docservice.client.model import Consistency

JsonObject = dict[str, Any]


def component_reference(section: str, name: str) -> JsonObject:
    return {"$ref": f"#/components/{section}/{name}"}


def _response_header(description: str, example: str) -> JsonObject:
    return {"description": description, "schema": {"type": "string"}, "example": example}


def header_parameter(name: str, description: str, **schema: object) -> JsonObject:
    return _query_parameter(name, description, {"type": "string"} | schema) | {"in": "header"}


def _query_parameter(name: str, description: str, schema: JsonObject) -> JsonObject:
    return {"name": name, "in": "query", "description": description, "schema": schema}


RESPONSE_HEADERS: Final[Mapping[str, JsonObject]] = {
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
    "Stele-Hedging": _response_header(
        "A comma-separated list. With `takes`, the attempts of a repeatable take may overlap, so a "
        "client may send it to a second server while it waits for the first.",
        "takes",
    ),
    "Stele-Probe": _response_header(
        "Announces that the server is part of a cluster, and serves `GET /probe`.", "true"
    ),
    "Stele-Region": _response_header("The region that served the request.", "a"),
    "Stele-Session": _response_header(
        "The session token, which records what the client has seen. Send it with later "
        "requests, to any node, to read your own writes.",
        "XgF7KbHVyMYzqSgZfU8nVKX2",
    ),
    "Stele-Single-Copy": _response_header(
        "A new document has only one copy, because no other node could store it. If it has a key, "
        "repeat the create on another node.",
        "true",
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
PARAMETERS: Final[Mapping[str, JsonObject]] = {
    "consistency": _query_parameter(
        "consistency",
        "The consistency level of reads and writes, instead of the cluster's default. Can't be "
        "combined with r or w.",
        {"type": "string", "enum": list(get_args(Consistency))},
    ),
    "r": _query_parameter("r", "Replicas that must respond to a read.", _QUORUM_SCHEMA),
    "w": _query_parameter("w", "Replicas that must have a write on disk.", _QUORUM_SCHEMA),
    "sloppy": _query_parameter(
        "sloppy",
        "Whether a fallback node may stand in for a replica that is down.",
        {"type": "boolean"},
    ),
    "timeout": header_parameter(
        "Stele-Timeout-Ms",
        "Deadline in milliseconds; capped by the server.",
        type="integer",
        minimum=1,
    ),
    "traceparent": header_parameter("traceparent", "W3C trace context."),
    "session": header_parameter(
        "Stele-Session",
        "The session token of an earlier response, or up to 32 tokens separated by commas. "
        "The response is never older than what these sessions have seen.",
    ),
    "idempotencyKey": header_parameter(
        "Idempotency-Key",
        "Repeating a create with the same key does not create a duplicate. The header takes 1 to "
        "255 printable ASCII characters, quoted or not. Send a key with other characters as "
        "idempotency_key in the body.",
    ),
}
QUORUM_PARAMETERS: Final = [
    component_reference("parameters", name) for name in ("consistency", "r", "w", "sloppy")
]
COMMON_PARAMETERS: Final = [
    component_reference("parameters", name) for name in ("timeout", "traceparent", "session")
]
ID_PARAMETER: Final = _query_parameter(
    "id", "The document's id.", {"type": "string", "format": "uuid"}
) | {
    "in": "path",
    "required": True,
}
ERASURE_ID_PARAMETER: Final = ID_PARAMETER | {
    "description": "The erasure's id.",
    "schema": {"type": "string"},
}
KEY_PARAMETER: Final = _query_parameter(
    "key",
    "The key that the document was created with: up to 255 bytes in UTF-8, without "
    "quotation marks.",
    {"type": "string", "minLength": 1, "maxLength": KEY_LENGTH_MAX},
) | {"required": True}
GENERATION_PARAMETER: Final = header_parameter(
    "Stele-Generation",
    "Limits a delete to this generation of its key, so that a retry cannot delete the next one. "
    "With `unknown`, the error `generation-required` supplies the number if one is needed.",
)
DELETE_NONCE_PARAMETER: Final = header_parameter(
    "Delete-Nonce",
    "With `Stele-Generation: unknown`, a new random value for each call, like Request-Nonce. A "
    "retry with that value succeeds without effect if a put has reused the key since.",
)
CREATED_AT_PARAMETER: Final = header_parameter(
    "Document-Created-At",
    "With a number in Stele-Generation, the `created_at` of the document to delete, because "
    "generations restart once a key's record is gone. With `session`, the session token supplies "
    "the time.",
)
NONCE_PARAMETER: Final = header_parameter(
    "Request-Nonce",
    "A new random value for each put or take: 16 to 128 letters, digits, hyphens or underscores. "
    "If the request arrives again, a put gets its first result, and a take gets 410 with the "
    "outcome `applied`, unless it is repeatable. A secret's withdrawal accepts it too, "
    "and gets its first result.",
)
REPEATABLE_PARAMETER: Final = header_parameter(
    "Prefer",
    "With `repeatable`, a take gets the content again if it is repeated with the same "
    "Request-Nonce within 15 s. Any other caller gets 410. It has no effect without a nonce.",
)
TTL_PARAMETER: Final = header_parameter(
    "Stele-TTL",
    "TTL in seconds (0 = no expiry) of each new document. Any ttl_seconds must equal it.",
    type="integer",
    minimum=0,
)
ERASE_PARAMETER: Final = _query_parameter(
    "erase",
    "Also erase the content, so that it cannot be recovered. Works even if the document is "
    "already deleted.",
    {"type": "boolean"},
)
UNIQUE_KEY_DESCRIPTION: Final = (
    "`unique-key` states that no other caller uses the request's keys, so its creates need no "
    "election and no majority. Racing creates of such a key can both succeed."
)
PREFER_PARAMETER: Final = header_parameter(
    "Prefer",
    f"return=representation includes the content in the response. {UNIQUE_KEY_DESCRIPTION}",
)
DIGEST_PARAMETERS: Final = [
    header_parameter(
        "Content-Digest",
        "A digest that the body must match, as `sha-256=:BASE64:`. The algorithms sha-512, sha and "
        "md5 are verified too, and others are ignored.",
    ),
    header_parameter("Repr-Digest", "The same as Content-Digest."),
    header_parameter("Content-MD5", "An MD5 digest that the body must match, in base64."),
    header_parameter("Digest", "The older form of Content-Digest: `sha-256=BASE64`."),
]
RANGE_PARAMETERS: Final = [
    header_parameter(
        "Range",
        "One range of the content: `bytes=0-99`, `bytes=100-`, or `bytes=-100` for the last 100 "
        "bytes. Any other value is ignored.",
    ),
    header_parameter("If-Range", "Range is ignored unless the document has this ETag."),
]
BEARER_SCHEME: Final = {
    "type": "http",
    "scheme": "bearer",
    "bearerFormat": "JWT",
    "description": "A token of the cluster, or of its identity provider. It permits some of "
    "create, read, delete, take and read-subjects, for the documents of one tenant. The token is "
    "also accepted as the password of Basic authentication, with any user name.",
}
IF_UNMODIFIED_DESCRIPTION: Final = (
    "Fail if the document was created after this HTTP date. Ignored if If-Match is present."
)
