"""The JSON bodies of requests and responses. The OpenAPI description is generated from them.

Requests are decoded from strict JSON, and their types checked, in one pass.

Rules
-----
1. msgspec decodes directly into the type, so a valid body is read only once. It rejects invalid
   UTF-8, a byte order mark, lone surrogates, NaN, trailing bytes and endless nesting.
2. A body with a duplicate field is rejected. msgspec would silently keep the last value, so this
   module detects duplicates by counting the JSON strings in the body. The decoded fields determine
   how many strings there should be, and a duplicate field adds at least one more.
3. A rejected body is parsed a second time, to distinguish malformed JSON (400) from a wrong type
   (422). JSON that is nested deeper than JSON_DEPTH_MAX counts as malformed. JSON_DEPTH_MAX is
   below the recursion limit of every Python version, so all versions give the same response.
4. A bulk request is parsed completely before any operation starts. Malformed JSON anywhere rejects
   the entire request. If an element is valid JSON but not a valid operation, only that operation
   fails, so each element is decoded separately.
5. An optional field that is null counts as omitted.
6. A response has content in base64 only if its bytes are not valid UTF-8, and then says so in
   ``encoding``. A request may use base64 for any content.
"""

import json
from binascii import a2b_base64, b2a_base64
from collections.abc import Callable, Sequence
from datetime import datetime
from functools import lru_cache, partial
from typing import Annotated, Any, Final, Literal

import msgspec
from msgspec import UNSET, Meta, UnsetType

from docservice.client.arguments import (
    EXPIRES_AT_MS_MAX,
    KEY_LENGTH_MAX,
    KEY_RULE,
    TTL_SECONDS_MAX,
    is_key,
)
from docservice.creation import NewDocument
from docservice.http.server.messages import RequestRefused
from docservice.http.wire import diagnostics
from docservice.http.wire.problems import Problem, quote_safely, rejection_with_advice
from docservice.http.wire.times import Timestamp, format_time
from docservice.operations.subjects import SUBJECT_RULE, SubjectService
from kvnode import native
from kvnode.model.attributes import NO_ATTRIBUTES, Attributes, client_attributes_json
from kvnode.model.generations import PREDECESSOR_MAX
from kvnode.model.record import (
    CONTENT_BYTES_MAX,
    DEFAULT_CONTENT_BYTES_MAX,
    NEVER_EXPIRES_MS,
    Create,
)
from kvnode.model.subjects import SUBJECTS_PER_DOCUMENT_MAX
from kvnode.store import SubjectErasure
from kvnode.topology.ids import format_document_id

_DocumentEncoder = Callable[[bytes, Create], bytes]

#: The size limit of a create's body if ``documents.content_bytes_max`` has its default value.
SMALL_CREATE_BODY_BYTES_MAX: Final = 16 * 1024
_ATTRIBUTES_CACHE_SIZE: Final = 64
#: The length of the longest JSON escape for one byte of content, such as ``\u0000``.
_JSON_ESCAPE_SEQUENCE_BYTES: Final = 6
#: The size limit of a bulk request's body.
BULK_BYTES_MAX: Final = 4 * 1024 * 1024
#: The maximum number of operations in one bulk request.
BULK_OPERATIONS_MAX: Final = 1000
#: The maximum nesting depth of objects and arrays.
JSON_DEPTH_MAX: Final = 100
_DUPLICATE_FIELD_MESSAGE: Final = "An object has the same field twice"
_ERROR_MESSAGE_CHARS_MAX: Final = 160
#: The number of JSON strings in an operation's tag, such as ``"op": "get"``.
_STRINGS_IN_OP_FIELD: Final = 2

_CONTENT_SIZE_LIMIT_DESCRIPTION: Final = (
    f"{DEFAULT_CONTENT_BYTES_MAX} bytes, unless documents.content_bytes_max allows more"
)
Content = Annotated[
    str,
    Meta(
        description="Stored byte for byte. In UTF-8, or after base64 decoding, "
        f"at most {_CONTENT_SIZE_LIMIT_DESCRIPTION}.",
        # The limit is in bytes, which JSON Schema can't express. The service enforces it.
        extra_json_schema={"maxLength": 4 * -(-CONTENT_BYTES_MAX // 3)},
    ),
]
Encoding = Annotated[
    Literal["base64"],
    Meta(description="Set if the content is binary data in base64. Omitted for text."),
]
TtlSeconds = Annotated[
    int,
    Meta(ge=1, le=TTL_SECONDS_MAX, description="TTL: seconds until the document expires."),
]
_ExpiresAtMs = Annotated[
    int,
    Meta(
        ge=1,
        le=EXPIRES_AT_MS_MAX,
        description="The Unix time in milliseconds at which the document expires, if that is "
        "before the end of its TTL. If that time has passed, the result is 410.",
    ),
]
#: A key's length limits for the OpenAPI schema, which counts characters. The real limit is in
#: bytes, and ``is_key`` enforces it.
_KEY_SCHEMA: Final = {"minLength": 1, "maxLength": KEY_LENGTH_MAX}
_IdempotencyKey = Annotated[
    str,
    Meta(
        description=f"{KEY_RULE}. A create repeated with its key gets the first response again.",
        extra_json_schema=_KEY_SCHEMA,
    ),
]
_ReuseFlag = Annotated[
    bool,
    Meta(description="Create the document even if its key had another one, which has expired."),
]
_Predecessor = Annotated[
    int,
    Meta(
        ge=1,
        le=PREDECESSOR_MAX,
        description="From the error that the create gets without this field. The document then "
        "follows the key's ended document, and no other.",
    ),
]
#: The limit is only in the schema, because ``SubjectService`` enforces it.
_SUBJECTS_SCHEMA: Final = {"maxItems": SUBJECTS_PER_DOCUMENT_MAX}
Subjects = Annotated[
    list[str],
    Meta(
        description="The people whose data the document holds, such as user:42. Each has "
        f"{SUBJECT_RULE}. Only hashes are stored, and reads do not return them.",
        extra_json_schema=_SUBJECTS_SCHEMA,
    ),
]
_SubjectHashes = Annotated[
    list[str],
    Meta(description="The subjects of an exported document.", extra_json_schema=_SUBJECTS_SCHEMA),
]
_SubjectKeyId = Annotated[
    str, Meta(description="From the export. It must be this tenant's if there are subject_hashes.")
]
_EraseFlag = Annotated[
    bool, Meta(description="Drop the content at once, so it cannot be recovered.")
]
_Generation = Annotated[
    int,
    Meta(ge=0, description="How many documents its key had before. Responses omit a 0."),
]
_CreatedAt = Annotated[
    Timestamp, Meta(description="With generation, the created_at of the document to delete.")
]
_OwnSession = Annotated[
    str,
    Meta(
        description="The operation's own session tokens, instead of the header Stele-Session. "
        "Empty for a new session."
    ),
]
_DocumentIdString = Annotated[str, Meta(extra_json_schema={"format": "uuid"})]
_LookupKey = Annotated[
    str,
    Meta(
        description="The key that the document was created with, instead of its id.",
        extra_json_schema=_KEY_SCHEMA,
    ),
]


class CreateRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of POST /documents."""

    content: Content
    ttl_seconds: TtlSeconds | UnsetType | None = UNSET
    idempotency_key: _IdempotencyKey | UnsetType | None = UNSET
    encoding: Encoding | UnsetType | None = UNSET
    attributes: Attributes | UnsetType | None = UNSET
    subjects: Subjects | UnsetType | None = UNSET


class CreateOperation(CreateRequest, frozen=True, tag_field="op", tag="create"):
    """Create a document."""

    expires_at_ms: _ExpiresAtMs | UnsetType | None = UNSET
    reuse_expired_key: _ReuseFlag | UnsetType | None = UNSET
    subject_hashes: _SubjectHashes | UnsetType | None = UNSET
    subject_key_id: _SubjectKeyId | UnsetType | None = UNSET
    session: _OwnSession | UnsetType | None = UNSET
    predecessor: _Predecessor | UnsetType | None = UNSET

    def __post_init__(self) -> None:
        _require_valid_key(self.idempotency_key)
        if self.predecessor and not self.idempotency_key:
            raise ValueError("Expected the field 'idempotency_key' with 'predecessor'")


class _RawAttributes(msgspec.Struct):
    """Extracts the field ``attributes`` of a create as undecoded JSON."""

    attributes: msgspec.Raw


class _IdOrKeyOperation(msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag_field="op"):
    id: _DocumentIdString | UnsetType | None = UNSET
    key: _LookupKey | UnsetType | None = UNSET
    session: _OwnSession | UnsetType | None = UNSET

    def __post_init__(self) -> None:
        _require_valid_key(self.key)
        if isinstance(self.id, str) == isinstance(self.key, str):
            raise ValueError("Expected exactly one of the fields 'id' and 'key'")


class GetOperation(_IdOrKeyOperation, frozen=True, tag="get"):
    """Read a document, by its id or by the key that it was created with."""


class DeleteOperation(_IdOrKeyOperation, frozen=True, tag="delete"):
    """Delete a document, by its id or by the key that it was created with."""

    erase: _EraseFlag | UnsetType | None = UNSET
    generation: _Generation | UnsetType | None = UNSET
    created_at: _CreatedAt | UnsetType | None = UNSET

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.created_at and not isinstance(self.generation, int):
            raise ValueError("Expected the field 'generation' together with 'created_at'")


Operation = CreateOperation | GetOperation | DeleteOperation


class BulkRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of POST /documents/_bulk."""

    operations: Annotated[
        list[Operation], Meta(extra_json_schema={"maxItems": BULK_OPERATIONS_MAX})
    ]


class _BulkEnvelope(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A bulk request whose operations are still raw JSON.

    Each operation is decoded separately, so that an invalid operation does not fail the others.
    """

    operations: list[msgspec.Raw]


_RecordMissing = Annotated[
    bool,
    Meta(
        description="By default, the erasure is recorded even if no node has a document of the "
        "subject, because a backup may still have one. With false, the response is then 404."
    ),
]


class EraseSubjectRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of POST /subjects/erase."""

    subject: Annotated[str, Meta(description="Exactly as in the documents' subjects.")]
    record_missing: _RecordMissing | UnsetType | None = UNSET


class KeyHashRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of POST /keys/hash."""

    keys: Annotated[list[str], Meta(max_length=1000)]


class KeyHashes(msgspec.Struct, frozen=True, kw_only=True):
    """The hashes of keys under the cluster secret and the tenant."""

    hashes: Annotated[list[str], Meta(description="32 hexadecimal digits for each key, in order.")]
    subject_key_id: Annotated[
        str, Meta(description="Exported subject_hashes are accepted only with this key id.")
    ]


UtcTimestampString = Annotated[
    str, Meta(description="UTC, with milliseconds.", extra_json_schema={"format": "date-time"})
]
_ExpiryTime = Annotated[
    str | None,
    Meta(
        description="When the document expires; null if it has no TTL.",
        extra_json_schema={"format": "date-time"},
    ),
]
_Checksum = Annotated[str, Meta(description="SHA-256 of the content's bytes.")]


class Document(msgspec.Struct, frozen=True, kw_only=True):
    """A live document with its content: the response to a read."""

    id: _DocumentIdString
    content: str
    encoding: Encoding | UnsetType = UNSET
    attributes: Attributes | UnsetType = UNSET
    status: Literal["ACTIVE"]
    created_at: UtcTimestampString
    delete_at: _ExpiryTime
    checksum: _Checksum
    generation: _Generation | UnsetType = UNSET


class CreatedDocument(msgspec.Struct, frozen=True, kw_only=True):
    """The response to a create. ``Prefer: return=representation`` adds the content."""

    id: _DocumentIdString
    content: str | UnsetType = UNSET
    encoding: Encoding | UnsetType = UNSET
    attributes: Attributes | UnsetType = UNSET
    status: Literal["ACTIVE"]
    created_at: UtcTimestampString
    delete_at: _ExpiryTime
    checksum: _Checksum
    generation: _Generation | UnsetType = UNSET


class BulkResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of one operation of a bulk request. ``status`` determines the other fields."""

    #: The status that the same operation would have had as a separate request.
    status: int
    #: Set for a create (status 201) and for a delete by key (status 204).
    id: _DocumentIdString | UnsetType = UNSET
    #: This field and the next two are set for a create.
    created_at: UtcTimestampString | UnsetType = UNSET
    delete_at: _ExpiryTime | UnsetType = UNSET
    checksum: _Checksum | UnsetType = UNSET
    generation: _Generation | UnsetType = UNSET
    #: True if an earlier request with the same key had created the document.
    replayed: Literal[True] | UnsetType = UNSET
    #: Set for an erasing delete, like the header Stele-Receipt.
    receipt: str | UnsetType = UNSET
    #: Set for a successful get (status 200).
    document: Document | UnsetType = UNSET
    #: The error, if the operation failed.
    problem: Problem | UnsetType = UNSET
    #: The next token of an operation that has its own session.
    session: str | UnsetType = UNSET


class BulkResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The results of all operations, in the order of the request."""

    #: Whether any operation failed.
    errors: bool
    results: list[BulkResult]


class Erasure(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a subject's erasure."""

    id: str
    requested_at: UtcTimestampString
    documents: Annotated[int, Meta(description="The documents that were found so far.")]
    unreadable: Annotated[
        bool,
        Meta(description="No read can return a document that was acknowledged before the request."),
    ]
    complete: Annotated[
        bool,
        Meta(
            description="No node's files reveal the documents that are dated up to the erasure. "
            "Backups are not covered."
        ),
    ]
    backed_up: Annotated[
        bool | None,
        Meta(
            description="No restore of the backup that follows the cluster brings the documents "
            "back. While it is false, poll or repeat the erasure. Null if no backup follows."
        ),
    ] = None
    remaining: Annotated[
        int | None,
        Meta(
            description="The subject's documents of any date that the nodes still have, including "
            "later ones. Null until every node has been searched."
        ),
    ] = None
    nodes: Annotated[int, Meta(description="The nodes of all regions.")]
    nodes_pending_drop: Annotated[int, Meta(description="Nodes that may still serve a document.")]
    nodes_pending_rewrite: Annotated[
        int, Meta(description="Nodes from whose files a document may still be readable.")
    ]
    nodes_unwiped: Annotated[
        int, Meta(description="Former nodes whose disks are not known to be wiped.")
    ]
    settles_in_ms: Annotated[
        int,
        Meta(
            description="Wait this long before storing a new document of the subject, or the "
            "erasure may cover it too. It is 0 unless the request's deadline was too short to "
            "wait, and in every poll."
        ),
    ] = 0
    receipt: Annotated[
        str,
        Meta(
            description="For backups that do not follow the cluster: `stele restore --replay` "
            "repeats the erasure from it."
        ),
    ]


#: Encodes any of the types above as JSON.
encode_json: Final = msgspec.json.Encoder().encode


def document_json(document_id: bytes, create: Create) -> bytes:
    """Encode a live document and its metadata as the JSON body of a response to a read."""
    fields = metadata_fields(document_id, create)
    try:
        fields["content"] = create.content.decode()
    except UnicodeDecodeError:
        fields["content"] = b2a_base64(create.content, newline=False).decode()
        fields["encoding"] = "base64"
    if create.attributes and (attributes := client_attributes_json(create.attributes)) != b"{}":
        fields["attributes"] = msgspec.Raw(attributes)
    return encode_json(Document(status="ACTIVE", **fields))


def created_document_json(document_id: bytes, create: Create) -> bytes:
    """Encode a new document's metadata as the JSON body of a response to a create."""
    return encode_json(CreatedDocument(status="ACTIVE", **metadata_fields(document_id, create)))


def create_result_json(document_id: bytes, create: Create) -> bytes:
    """Encode the result of a bulk create that stored a new document, as JSON."""
    return encode_json(BulkResult(status=201, **metadata_fields(document_id, create)))


def erasure_json(erasure: SubjectErasure, receipt: str) -> bytes:
    """Encode the state of a subject's erasure as the JSON body of a response."""
    return encode_json(
        Erasure(
            id=erasure.erasure_id.hex(),
            requested_at=format_time(erasure.requested_at_ms),
            documents=erasure.document_count,
            unreadable=erasure.dropped_node_count == erasure.node_count,
            complete=erasure.is_complete,
            backed_up=erasure.is_backed_up,
            remaining=erasure.remaining_count,
            nodes=erasure.node_count,
            nodes_pending_drop=erasure.node_count - erasure.dropped_node_count,
            nodes_pending_rewrite=erasure.node_count - erasure.confirmed_node_count,
            nodes_unwiped=erasure.unwiped_node_count,
            settles_in_ms=erasure.settles_in_ms,
            receipt=receipt,
        )
    )


class JsonBodyEncoder:
    """Encodes documents and create results as JSON, with the native core if it is available."""

    def __init__(self) -> None:
        core = native.core
        self.uses_native_core = core is not None
        self.encode_document: _DocumentEncoder = (
            partial(core.document_json, client_attributes_json) if core else document_json
        )
        self.encode_bulk_create_result: _DocumentEncoder = (
            core.create_result_json if core else create_result_json
        )


def create_request_bytes_max(content_bytes_max: int) -> int:
    """Return the size limit of the JSON body of a create request.

    The limit is large enough even if every byte of the content is written as a JSON escape.
    """
    return SMALL_CREATE_BODY_BYTES_MAX + _JSON_ESCAPE_SEQUENCE_BYTES * (
        content_bytes_max - DEFAULT_CONTENT_BYTES_MAX
    )


def to_new_document(
    create: CreateRequest, key: str | None, expires_at_ms: int = NEVER_EXPIRES_MS
) -> NewDocument:
    """Convert a decoded create into the service's ``NewDocument``. Raises RequestRefused."""
    return NewDocument(
        decode_base64(create.content) if create.encoding else create.content,
        create.ttl_seconds or None,
        key,
        create.attributes or NO_ATTRIBUTES,
        False,
        expires_at_ms,
    )


def with_subjects(new: NewDocument, create: CreateRequest, subjects: SubjectService) -> NewDocument:
    """Add the subjects of a decoded create to its document. Raises StoreError."""
    exported_hashes, key_id = [], ""
    if isinstance(create, CreateOperation):
        exported_hashes, key_id = create.subject_hashes or [], create.subject_key_id or ""
    hashes = subjects.hashes_to_store(create.subjects or (), exported_hashes, key_id)
    return msgspec.structs.replace(new, subject_hashes=hashes)


def decode_base64(content: str) -> bytes:
    """Decode the field ``content``. Raises RequestRefused."""
    try:
        return a2b_base64(content, strict_mode=True)
    except ValueError:
        raise RequestRefused(
            "invalid-document",
            "The 'content' field is not base64; use the standard alphabet, with padding and no "
            "line breaks.",
        ) from None


def metadata_fields(document_id: bytes, create: Create) -> dict[str, Any]:
    """Return a document's id, timestamps, checksum and generation, as JSON fields."""
    expires_at_ms = create.expires_at_ms
    return {
        "id": format_document_id(document_id),
        "created_at": format_time(create.created_at_ms),
        "delete_at": None if expires_at_ms == NEVER_EXPIRES_MS else format_time(expires_at_ms),
        "checksum": create.checksum.hex(),
        "generation": create.generation or UNSET,
    }


class JsonBodyDecoder:
    """Decodes and validates the JSON bodies of requests."""

    def __init__(self) -> None:
        self._create_decoder = msgspec.json.Decoder(CreateRequest)
        self._erase_decoder = msgspec.json.Decoder(EraseSubjectRequest)
        self._key_hash_decoder = msgspec.json.Decoder(KeyHashRequest)
        self._bulk_decoder = msgspec.json.Decoder(_BulkEnvelope)
        self._operation_decoder: msgspec.json.Decoder[Operation] = msgspec.json.Decoder(Operation)
        self._count_json_strings: Callable[[bytes], int] = (
            count_json_strings if native.core is None else native.core.strings_in
        )

    def decode_create(self, body: bytes) -> CreateRequest:
        """Decode the body of POST /documents. Raises RequestRefused."""
        request = _decode_or_reject(
            self._create_decoder, body, len(body), diagnostics.explain_invalid_create
        )
        strings = self._count_json_strings(body)
        # Any other field, and any duplicate, would add a string to those of the common fields.
        strings_min = 2 if request.ttl_seconds is UNSET else 3
        if strings != strings_min and not (
            request.attributes and strings == strings_min + _strings_in_field(request.attributes)
        ):
            _validate_create_request(request, body, strings)
        return request

    def decode_erasure(self, body: bytes) -> EraseSubjectRequest:
        """Decode the body of POST /subjects/erase. Raises RequestRefused."""
        request = _decode_or_reject(
            self._erase_decoder, body, len(body), diagnostics.explain_invalid_erasure
        )
        if self._count_json_strings(body) != count_json_strings(encode_json(request)):
            raise rejection_with_advice("malformed-json", _DUPLICATE_FIELD_MESSAGE)
        return request

    def decode_flat_object[T](self, decoder: msgspec.json.Decoder[T], body: bytes) -> T:
        """Decode an object without nested objects, whose omitted fields are UNSET.

        Raises RequestRefused.
        """
        request = _decode_or_reject(decoder, body, len(body), lambda _: "")
        if self._count_json_strings(body) != count_json_strings(encode_json(request)):
            raise rejection_with_advice("malformed-json", _DUPLICATE_FIELD_MESSAGE)
        return request

    def decode_keys_to_hash(self, body: bytes) -> list[str]:
        """Decode the body of POST /keys/hash. Raises RequestRefused."""
        keys = _decode_or_reject(self._key_hash_decoder, body, len(body), lambda _: "").keys
        if self._count_json_strings(body) != 1 + len(keys):
            raise rejection_with_advice("malformed-json", "The field keys appears twice")
        return keys

    def decode_bulk(self, body: bytes) -> Sequence[Operation | RequestRefused]:
        """Decode the body of a bulk request, and return its operations.

        The list has a RequestRefused error in place of each invalid operation. If the request as a
        whole is invalid, RequestRefused is raised.
        """
        given = _decode_or_reject(
            self._bulk_decoder, body, len(body), diagnostics.explain_invalid_bulk
        ).operations
        if len(given) > BULK_OPERATIONS_MAX:
            raise RequestRefused(
                "body-too-large",
                f"The request has {len(given):,} operations; send at most {BULK_OPERATIONS_MAX:,}",
            )
        operations: list[Operation | RequestRefused] = []
        # The first string is the key "operations".
        strings = 1
        for raw in given:
            try:
                operation = _decode_or_reject(
                    self._operation_decoder, raw, len(body), diagnostics.explain_invalid_operation
                )
            except RequestRefused as error:
                if error.code == "malformed-json":
                    raise
                operations.append(error)
                strings += self._count_json_strings(bytes(raw))
            else:
                operations.append(operation)
                strings += _expected_json_string_count(operation, raw)
        if strings != self._count_json_strings(body):
            named = (diagnostics.explain_duplicate_field(bytes(raw)) for raw in given)
            raise rejection_with_advice(
                "malformed-json", next(filter(None, named), _DUPLICATE_FIELD_MESSAGE)
            )
        return operations


def _validate_create_request(request: CreateRequest, body: bytes, strings: int) -> None:
    """Reject a create that has a duplicate field or an invalid key. Raises RequestRefused.

    ``strings`` is the number of JSON strings in the body.
    """
    if strings != _expected_json_string_count(request, body) - _STRINGS_IN_OP_FIELD:
        raise rejection_with_advice(
            "malformed-json", diagnostics.explain_duplicate_field(body) or _DUPLICATE_FIELD_MESSAGE
        )
    if isinstance(request.idempotency_key, str) and not is_key(request.idempotency_key):
        detail = diagnostics.explain_invalid_create(body) or f"idempotency_key must be {KEY_RULE}."
        raise RequestRefused("invalid-document", detail)


def _decode_or_reject[T](
    decoder: msgspec.json.Decoder[T],
    part: bytes | msgspec.Raw,
    length: int,
    explain: Callable[[bytes], str],
) -> T:
    """Decode JSON into the decoder's type. Raises RequestRefused.

    Args:
        part: A request body, or one operation of a bulk request.
        length: The size of the whole request body, in bytes.
        explain: Builds the error message for an invalid field.
    """
    try:
        return decoder.decode(part)
    except msgspec.ValidationError as error:
        if cause := _describe_syntax_error(bytes(part), length):
            raise rejection_with_advice("malformed-json", cause) from None
        # The decoder's message may contain a field name that the client has chosen.
        message = quote_safely(str(error), _ERROR_MESSAGE_CHARS_MAX)[1:-1]
        detail = explain(bytes(part)) or f"{message}; see /docs for the fields"
        raise RequestRefused("invalid-document", detail) from None
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        cause = diagnostics.explain_encoding_error(bytes(part)) or str(error)
        raise rejection_with_advice("malformed-json", cause) from None


def _describe_syntax_error(part: bytes, length: int) -> str:
    """Describe the syntax error in a rejected JSON text. Returns "" if its syntax is valid."""
    try:
        if length > SMALL_CREATE_BODY_BYTES_MAX:
            # Building its values could take seconds, so only the syntax is checked.
            msgspec.json.decode(part, type=msgspec.Raw)
            return ""
        value = msgspec.json.decode(part)
        json.loads(part, object_pairs_hook=_dict_without_duplicates, parse_int=str)
        return (
            f"JSON is nested over {JSON_DEPTH_MAX} levels deep"
            if _nesting_depth(value) > JSON_DEPTH_MAX
            else ""
        )
    except _DuplicateFieldError:
        return diagnostics.explain_duplicate_field(part) or _DUPLICATE_FIELD_MESSAGE
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        return diagnostics.explain_encoding_error(part) or str(error)


def _nesting_depth(value: object) -> int:
    """Return the nesting depth of a decoded JSON value."""
    inner = list(value.values()) if isinstance(value, dict) else value
    return 1 + max(map(_nesting_depth, inner), default=0) if isinstance(inner, list) else 0


class _DuplicateFieldError(Exception):
    """An object has the same field twice."""


def _dict_without_duplicates(pairs: list[tuple[str, object]]) -> dict[str, object]:
    """Build a dict from a JSON object's members. Raises _DuplicateFieldError."""
    if len(fields := dict(pairs)) < len(pairs):
        raise _DuplicateFieldError
    return fields


def _require_valid_key(key: object) -> None:
    """Raise ValueError for an invalid key. msgspec turns that into a ValidationError."""
    if isinstance(key, str) and not is_key(key):
        raise ValueError(f"Expected a key of {KEY_RULE}")


def _expected_json_string_count(
    operation: Operation | CreateRequest, raw: bytes | msgspec.Raw
) -> int:
    """Return how many strings an operation's JSON should contain, including field names.

    If the actual JSON contains more strings, it has a duplicate field.
    """
    values = msgspec.structs.astuple(operation)
    types = [*map(type, values)]
    count = _STRINGS_IN_OP_FIELD + len(types) - types.count(UnsetType) + types.count(str)
    if type(operation) is DeleteOperation:
        count += types.count(datetime)
    if list in types:
        count += sum(len(value) for value in values if type(value) is list)
    if Attributes in types:
        attributes = values[types.index(Attributes)]
        if b"null" in bytes(raw):
            # The struct does not distinguish a null attribute from an omitted one.
            given = msgspec.json.decode(raw, type=_RawAttributes).attributes
            attributes = msgspec.json.decode(given)
        count += count_json_strings(encode_json(attributes))
    return count


@lru_cache(_ATTRIBUTES_CACHE_SIZE)
def _strings_in_field(attributes: Attributes) -> int:
    """Return the least number of strings in the field ``attributes``, including its name."""
    return 1 + count_json_strings(encode_json(attributes))


def count_json_strings(body: bytes) -> int:
    """Count the strings in valid JSON, including object keys, by counting quotation marks."""
    marks = body.count(b'"')
    if b"\\" in body:
        # Once escaped backslashes are removed, a backslash before a mark can only escape the mark.
        marks -= body.replace(b"\\\\", b"").count(b'\\"')
    return marks // 2
