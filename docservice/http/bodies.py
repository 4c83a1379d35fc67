"""The bodies of requests and of answers. The OpenAPI page is generated from their types.

Requests are decoded from strict JSON, and their types checked, in one pass.

Rules
-----
1. msgspec decodes directly into the type, so a valid body is read only once. It refuses invalid
   UTF-8, a byte order mark, lone surrogates, NaN, trailing bytes and endless nesting.
2. If an object has the same key twice, msgspec keeps the last value. Repeated keys are found by
   counting quotation marks: a body with known fields has a known number of strings, and a repeated
   key adds at least one more.
3. Only a refused body is read a second time, to distinguish malformed JSON (400) from a wrong type
   (422). JSON that is nested too deeply counts as malformed. Each Python gives up at another
   depth, so DEPTH_MAX is below all of them.
4. A bulk request is parsed completely before any operation begins. Malformed JSON anywhere refuses
   the whole request. If an element is valid JSON but no valid operation, only that one fails. So
   each is decoded by itself.
5. An optional field that is null counts as left out.
6. A response has content in base64 only if its bytes are not valid UTF-8, and then says so in
   ``encoding``. A request may use base64 for any content.
"""

import json
from binascii import a2b_base64, b2a_base64
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from functools import lru_cache
from typing import Annotated, Any, Final, Literal, TypeVar

import msgspec
from msgspec import UNSET, Meta, UnsetType

from docservice.client.arguments import KEY_LENGTH_MAX, KEY_RULE, TTL_SECONDS_MAX, is_key
from docservice.creation import NewDocument
from docservice.http import diagnostics
from docservice.http.problems import Problem, explained, quoted
from docservice.http.server.messages import RequestRefused
from kvnode import native
from kvnode.attributes import NO_ATTRIBUTES, Attributes, decode_attributes
from kvnode.record import CONTENT_BYTES_MAX, NEVER_MS, V1_CONTENT_BYTES_MAX, Create
from kvnode.topology.ids import format_document_id

T = TypeVar("T")
_Encode = Callable[[bytes, Create], bytes]

#: The size limit of a create with the default ``documents.content_bytes_max``.
CREATE_BYTES_MAX: Final = 16 * 1024
#: The longest that one byte of content can be in JSON, as in ``\u0000``.
_ESCAPE_BYTES: Final = 6
BULK_BYTES_MAX: Final = 4 * 1024 * 1024
OPERATIONS_MAX: Final = 1000
#: How many objects and arrays may be within each other.
DEPTH_MAX: Final = 100
_REPEATED: Final = "An object has the same field twice"
_COMPLAINT_MAX: Final = 160
#: The strings of ``"op": "get"``.
_TAG_STRINGS: Final = 2

_LIMIT: Final = f"{V1_CONTENT_BYTES_MAX} bytes, unless documents.content_bytes_max allows more"
_Content = Annotated[
    str,
    Meta(
        description=f"Kept byte for byte. In UTF-8, or after decoding, at most {_LIMIT}.",
        # The limit is in bytes, which JSON Schema can't express. The service enforces it.
        extra_json_schema={"maxLength": 4 * -(-CONTENT_BYTES_MAX // 3)},
    ),
]
_Encoding = Annotated[
    Literal["base64"], Meta(description="Content is any bytes, in base64. Left out for text.")
]
_TtlSeconds = Annotated[
    int,
    Meta(ge=1, le=TTL_SECONDS_MAX, description="Seconds until the document is deleted by itself."),
]
# The schema is for clients. The limit is in bytes, which ``is_key`` checks.
_KEY: Final = {"minLength": 1, "maxLength": KEY_LENGTH_MAX}
_Key = Annotated[
    str,
    Meta(
        description=f"{KEY_RULE}. A create repeated with its key gets the first response again.",
        extra_json_schema=_KEY,
    ),
]
_Erase = Annotated[bool, Meta(description="Drop the content at once, so it cannot be recovered.")]
_Id = Annotated[str, Meta(extra_json_schema={"format": "uuid"})]
_KeyOfCreate = Annotated[
    str,
    Meta(
        description="The idempotency key of the create, in the place of the id.",
        extra_json_schema=_KEY,
    ),
]


class CreateRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of POST /documents."""

    content: _Content
    ttl_seconds: _TtlSeconds | UnsetType | None = UNSET
    idempotency_key: _Key | UnsetType | None = UNSET
    encoding: _Encoding | UnsetType | None = UNSET
    attributes: Attributes | UnsetType | None = UNSET


class CreateOperation(CreateRequest, frozen=True, tag_field="op", tag="create"):
    """Create a document."""

    def __post_init__(self) -> None:
        _require_key(self.idempotency_key)


class _RawAttributes(msgspec.Struct):
    attributes: msgspec.Raw


class _Existing(msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag_field="op"):
    id: _Id | UnsetType | None = UNSET
    key: _KeyOfCreate | UnsetType | None = UNSET

    def __post_init__(self) -> None:
        _require_key(self.key)
        if isinstance(self.id, str) == isinstance(self.key, str):
            raise ValueError("Expected an id, or the key of a create")


class GetOperation(_Existing, frozen=True, tag="get"):
    """Read a document, by its id or by the key that it was created with."""


class DeleteOperation(_Existing, frozen=True, tag="delete"):
    """Delete a document, by its id or by the key that it was created with."""

    erase: _Erase | UnsetType | None = UNSET


Operation = CreateOperation | GetOperation | DeleteOperation


class BulkRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of POST /documents/_bulk."""

    operations: Annotated[list[Operation], Meta(extra_json_schema={"maxItems": OPERATIONS_MAX})]


class _BulkEnvelope(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A bulk request whose operations are not decoded yet, so that each can fail alone."""

    operations: list[msgspec.Raw]


#: The number of seconds whose texts are cached. To format one takes a microsecond.
_SECONDS_MAX: Final = 4096

_Time = Annotated[
    str, Meta(description="UTC, with milliseconds.", extra_json_schema={"format": "date-time"})
]
_DeleteAt = Annotated[
    str | None,
    Meta(
        description="When the document deletes itself; null when it never does.",
        extra_json_schema={"format": "date-time"},
    ),
]
_Checksum = Annotated[str, Meta(description="SHA-256 of the content's bytes.")]


class Document(msgspec.Struct, frozen=True, kw_only=True):
    """A document that can be read."""

    id: _Id
    content: str
    encoding: _Encoding | UnsetType = UNSET
    attributes: Attributes | UnsetType = UNSET
    status: Literal["ACTIVE"]
    created_at: _Time
    delete_at: _DeleteAt
    checksum: _Checksum


class CreatedDocument(msgspec.Struct, frozen=True, kw_only=True):
    """The answer to a create. ``Prefer: return=representation`` adds the content."""

    id: _Id
    content: str | UnsetType = UNSET
    encoding: _Encoding | UnsetType = UNSET
    attributes: Attributes | UnsetType = UNSET
    status: Literal["ACTIVE"]
    created_at: _Time
    delete_at: _DeleteAt
    checksum: _Checksum


class BulkResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of one operation. ``status`` determines the other fields."""

    #: The status that the same operation would have had in a request of its own.
    status: int
    # After a create, with status 201, and after a delete by key, with 204:
    id: _Id | UnsetType = UNSET
    # After a create:
    created_at: _Time | UnsetType = UNSET
    delete_at: _DeleteAt | UnsetType = UNSET
    checksum: _Checksum | UnsetType = UNSET
    #: True if an earlier request with the same key had created the document.
    replayed: Literal[True] | UnsetType = UNSET
    # After a get, with status 200:
    document: Document | UnsetType = UNSET
    # After any operation that failed:
    problem: Problem | UnsetType = UNSET


class BulkResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The results of all operations, in the order of the request."""

    #: Whether any result is a problem.
    errors: bool
    results: list[BulkResult]


#: Writes any of these as JSON.
encoded: Final = msgspec.json.Encoder().encode


def document_json(document_id: bytes, create: Create) -> bytes:
    """Encode a ``Document``."""
    fields, stored = fields_of(document_id, create), decode_attributes(create.attributes)
    if stored.binary:
        fields |= {
            "content": b2a_base64(create.content, newline=False).decode(),
            "encoding": "base64",
        }
    else:
        fields["content"] = create.content.decode()
    if create.attributes and (attributes := stored.public) != NO_ATTRIBUTES:
        fields["attributes"] = attributes
    return encoded(Document(status="ACTIVE", **fields))


def created_json(document_id: bytes, create: Create) -> bytes:
    """Encode a ``CreatedDocument`` without its content."""
    return encoded(CreatedDocument(status="ACTIVE", **fields_of(document_id, create)))


def create_result_json(document_id: bytes, create: Create) -> bytes:
    """Encode the ``BulkResult`` of a create that was no replay."""
    return encoded(BulkResult(status=201, **fields_of(document_id, create)))


class BodyWriter:
    """``document_json`` and ``create_result_json``, or the native core's versions of them."""

    def __init__(self) -> None:
        core = native.core
        self.is_native = core is not None
        self._text_document: _Encode = core.document_json if core else document_json
        self.create_result: _Encode = core.create_result_json if core else create_result_json

    def document(self, document_id: bytes, create: Create) -> bytes:
        """Encode a ``Document``. The core never interprets attributes."""
        return (document_json if create.attributes else self._text_document)(document_id, create)


def create_bytes_max(content_bytes_max: int) -> int:
    """Return the size limit of a create's body, which any valid content fits in any spelling."""
    return CREATE_BYTES_MAX + _ESCAPE_BYTES * (content_bytes_max - V1_CONTENT_BYTES_MAX)


def new_document(create: CreateRequest, key: str | None) -> NewDocument:
    """Convert a create for the service. Raises RequestRefused."""
    return NewDocument(
        _decode_base64(create.content) if create.encoding else create.content,
        create.ttl_seconds or None,
        key,
        create.attributes or NO_ATTRIBUTES,
    )


def _decode_base64(content: str) -> bytes:
    try:
        return a2b_base64(content, strict_mode=True)
    except ValueError:
        raise RequestRefused(
            "invalid-document",
            "content is not base64; use the standard alphabet, with padding and no line breaks.",
        ) from None


def fields_of(document_id: bytes, create: Create) -> dict[str, Any]:
    """Return the fields that every response about a document has."""
    expires_at_ms = create.expires_at_ms
    return {
        "id": format_document_id(document_id),
        "created_at": _time(create.created_at_ms),
        "delete_at": None if expires_at_ms == NEVER_MS else _time(expires_at_ms),
        "checksum": create.checksum.hex(),
    }


def _time(wall_ms: int) -> str:
    """Format a time as in RFC 3339, with milliseconds."""
    return f"{_second(wall_ms // 1000)}.{wall_ms % 1000:03d}Z"


@lru_cache(_SECONDS_MAX)
def _second(second: int) -> str:
    return datetime.fromtimestamp(second, UTC).replace(tzinfo=None).isoformat()


class BodyReader:
    def __init__(self) -> None:
        self._create = msgspec.json.Decoder(CreateRequest)
        self._bulk = msgspec.json.Decoder(_BulkEnvelope)
        self._operation: msgspec.json.Decoder[Operation] = msgspec.json.Decoder(Operation)
        self._strings_in: Callable[[bytes], int] = (
            strings_in if native.core is None else native.core.strings_in
        )

    def create(self, body: bytes) -> CreateRequest:
        """Decode the body of POST /documents. Raises RequestRefused."""
        request = _decoded(self._create, body, len(body), diagnostics.explain_create)
        strings = self._strings_in(body)
        if strings != (2 if request.ttl_seconds is UNSET else 3):
            _check_create(request, body, strings)
        return request

    def bulk(self, body: bytes) -> Sequence[Operation | RequestRefused]:
        """Decode the operations of a bulk request. An invalid one is replaced by its refusal.

        Raises RequestRefused if none of them may be carried out.
        """
        given = _decoded(self._bulk, body, len(body), diagnostics.explain_bulk).operations
        if len(given) > OPERATIONS_MAX:
            count = f"{len(given):,} operations came, and at most {OPERATIONS_MAX:,}"
            raise RequestRefused("body-too-large", f"{count} are taken")
        operations: list[Operation | RequestRefused] = []
        # One is the key "operations".
        strings = 1
        for raw in given:
            try:
                operation = _decoded(self._operation, raw, len(body), diagnostics.explain_operation)
            except RequestRefused as refused:
                if refused.code == "malformed-json":
                    raise
                operations.append(refused)
                strings += self._strings_in(bytes(raw))
            else:
                operations.append(operation)
                strings += _strings_of(operation, raw)
        if strings != self._strings_in(body):
            named = (diagnostics.explain_repetition(bytes(raw)) for raw in given)
            raise explained("malformed-json", next(filter(None, named), _REPEATED))
        return operations


def _check_create(request: CreateRequest, body: bytes, strings: int) -> None:
    """Check a create that has other fields than content and TTL. Raises RequestRefused."""
    if strings != _strings_of(request, body) - _TAG_STRINGS:
        raise explained("malformed-json", diagnostics.explain_repetition(body) or _REPEATED)
    if isinstance(request.idempotency_key, str) and not is_key(request.idempotency_key):
        detail = diagnostics.explain_create(body) or f"idempotency_key must be {KEY_RULE}."
        raise RequestRefused("invalid-document", detail)


def _decoded(
    decoder: msgspec.json.Decoder[T],
    part: bytes | msgspec.Raw,
    length: int,
    explain: Callable[[bytes], str],
) -> T:
    """Decode a part of a body of this length. Raises RequestRefused, by rule 3."""
    try:
        return decoder.decode(part)
    except msgspec.ValidationError as error:
        if fault := _fault_in(bytes(part), length):
            raise explained("malformed-json", fault) from None
        # The error may have the name of a field.
        complaint = quoted(str(error), _COMPLAINT_MAX)[1:-1]
        detail = explain(bytes(part)) or f"{complaint}; see /docs for the fields"
        raise RequestRefused("invalid-document", detail) from None
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        cause = diagnostics.explain_encoding(bytes(part)) or str(error)
        raise explained("malformed-json", cause) from None


def _fault_in(part: bytes, length: int) -> str:
    """Say why JSON with a wrong type in it is malformed as well. Empty if it is not."""
    try:
        if length > CREATE_BYTES_MAX:
            # To make its values could take seconds, so only the syntax is checked.
            msgspec.json.decode(part, type=msgspec.Raw)
            return ""
        value = msgspec.json.decode(part)
        json.loads(part, object_pairs_hook=_unique, parse_int=str)
        return f"There are more than {DEPTH_MAX} levels" if _depth(value) > DEPTH_MAX else ""
    except _RepeatedField:
        return diagnostics.explain_repetition(part) or _REPEATED
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        return diagnostics.explain_encoding(part) or str(error)


def _depth(value: object) -> int:
    """Return how many objects and arrays are within each other."""
    inner = list(value.values()) if isinstance(value, dict) else value
    return 1 + max(map(_depth, inner), default=0) if isinstance(inner, list) else 0


class _RepeatedField(Exception):
    """An object has the same field twice."""


def _unique(pairs: list[tuple[str, object]]) -> dict[str, object]:
    """Make an object of its keys and values. Raises _RepeatedField."""
    if len(made := dict(pairs)) < len(pairs):
        raise _RepeatedField
    return made


def _require_key(key: object) -> None:
    """Refuse what is no idempotency key. ``msgspec`` makes a ValidationError of the error."""
    if isinstance(key, str) and not is_key(key):
        raise ValueError(f"Expected a key of {KEY_RULE}")


def _strings_of(operation: Operation | CreateRequest, raw: bytes | msgspec.Raw) -> int:
    """Count the strings that an operation has in JSON if no field is repeated."""
    given = [value for value in msgspec.structs.astuple(operation) if value is not UNSET]
    count = _TAG_STRINGS + len(given) + sum(isinstance(value, str) for value in given)
    if isinstance(operation, CreateRequest) and operation.attributes:
        # The struct does not tell an attribute that is null from one that was left out.
        attributes = msgspec.json.decode(raw, type=_RawAttributes).attributes
        count += strings_in(encoded(msgspec.json.decode(attributes)))
    return count


def strings_in(body: bytes) -> int:
    """Count the strings in valid JSON, keys included: half of its unescaped quotation marks."""
    marks = body.count(b'"')
    if b"\\" in body:
        # Once escaped backslashes are removed, a backslash before a mark can only escape the mark.
        marks -= body.replace(b"\\\\", b"").count(b'\\"')
    return marks // 2
