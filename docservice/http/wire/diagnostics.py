"""Explains why a JSON body was rejected: the field, its value, and what is allowed.

``docservice.http.wire.bodies`` decides whether a body is valid. This module runs only after a
rejection.

Rules
-----
1. A message never quotes a document's content, an idempotency key, a subject, or anything inside
   an array or an object. It gives the value's JSON type or length instead.
2. A rejection must stay cheap, so only small objects are decoded, and only at their top level.
3. A function returns an empty string if it has no explanation. The caller then reports the JSON
   decoder's own message.
"""

import re
from collections.abc import Callable, Mapping
from functools import partial
from typing import Final

import msgspec

from docservice.client.arguments import EXPIRES_AT_MS_MAX, KEY_RULE, TTL_SECONDS_MAX, is_key
from docservice.http.wire.problems import quote_safely
from docservice.http.wire.times import Timestamp
from kvnode.model.attributes import Attributes

#: Takes a field's value as JSON. Returns what is wrong with it, or an empty string.
_FieldCheck = Callable[[bytes], str]

#: The size limit of a JSON object whose fields are examined to explain a rejection.
_JSON_TO_INSPECT_BYTES_MAX: Final = 16 * 1024
_QUOTED_VALUE_BYTES_MAX: Final = 40
_JSON_NULL: Final = b"null"
#: JSON types by the first byte of a value. All other values are numbers.
_JSON_TYPE_BY_FIRST_BYTE: Final = {
    b'"': "a string",
    b"[": "an array",
    b"{": "an object",
    b"t": "a boolean",
    b"f": "a boolean",
    b"n": "null",
}
_POSITIVE_INTEGER_PATTERN: Final = re.compile(rb"[1-9][0-9]{0,14}")
#: Finds the API's field names in raw JSON. It can't match text inside a string value, because the
#: quotation mark after the name would be escaped there.
_FIELD_NAME_PATTERN: Final = re.compile(
    rb'"(operations|op|content|encoding|attributes|ttl_seconds|idempotency_key|id|key|erase'
    rb"|generation|created_at|predecessor"
    rb'|expires_at_ms|reuse_expired_key|subjects|subject_hashes|subject_key_id)"\s*:'
)


def explain_encoding_error(body: bytes) -> str:
    """Return an error message if a body is empty or is not plain UTF-8, or else ""."""
    if not body.strip():
        return "The body is empty"
    if body.startswith(b"\xef\xbb\xbf"):
        return "The body starts with a byte order mark (EF BB BF); remove it"
    if body.startswith((b"\xff\xfe", b"\xfe\xff")) or b"\0" in body[:4]:
        return "The body is UTF-16 or UTF-32; send UTF-8"
    try:
        body.decode()
    except UnicodeDecodeError as error:
        return f"The body is not valid UTF-8 at byte {error.start}"
    return ""


def explain_duplicate_field(part: bytes) -> str:
    """Return a message that names a duplicate field in a JSON object, or "" if none is found."""
    names = _FIELD_NAME_PATTERN.findall(part[:_JSON_TO_INSPECT_BYTES_MAX])
    name = next((name for name in dict.fromkeys(names) if names.count(name) > 1), None)
    return f"The field {name.decode()} appears twice" if name else ""


def explain_invalid_create(body: bytes) -> str:
    """Explain why a well-formed JSON body is invalid for POST /documents."""
    return _explain_invalid_object(body, _CREATE_FIELD_CHECKS, "content")


def explain_invalid_bulk(body: bytes) -> str:
    """Explain why a well-formed JSON body is invalid for a bulk request."""
    return _explain_invalid_object(body, {"operations": _check_array}, "operations")


def explain_invalid_erasure(body: bytes) -> str:
    """Explain why a well-formed JSON body is invalid for POST /subjects/erase."""
    checks = {"subject": _check_string, "record_missing": _check_boolean}
    return _explain_invalid_object(body, checks, "subject")


def explain_invalid_operation(part: bytes) -> str:
    """Explain why a well-formed JSON value is invalid as an operation of a bulk request."""
    fields = _split_into_raw_fields(part)
    if fields is None:
        return _explain_invalid_object(part, {}, "op")
    if "op" not in fields:
        return (
            f"The field op is missing. It must be one of: {', '.join(_FIELD_CHECKS_BY_OPERATION)}."
        )
    if problem := _check_operation_name(fields["op"]):
        return f"op {problem}."
    op = _decode_json_string(fields["op"])
    checks = {"op": _check_operation_name, **_FIELD_CHECKS_BY_OPERATION[op]}
    if op == "delete" and fields.get("generation", _JSON_NULL) == _JSON_NULL:
        checks["created_at"] = lambda _: "needs generation too, which is 0 for a first document"
    if op == "create":
        if fields.get("idempotency_key", _JSON_NULL) == _JSON_NULL:
            checks["predecessor"] = lambda _: "needs idempotency_key too"
        return _explain_invalid_object(part, checks, "content")
    return (
        _explain_invalid_object(part, checks, "op")
        or f"A {op} needs exactly one of the fields 'id' and 'key'."
    )


def _explain_invalid_object(part: bytes, checks: Mapping[str, _FieldCheck], required: str) -> str:
    if not part.lstrip().startswith(b"{"):
        return f"Expected an object with {required}, not {_json_type_name(part.lstrip())}."
    fields = _split_into_raw_fields(part)
    if fields is None:
        return ""
    for name, value in fields.items():
        if name not in checks:
            return f"Unknown field {quote_safely(name)}. Allowed fields: {', '.join(checks)}."
        is_omitted = value == _JSON_NULL and name != required
        if not is_omitted and (problem := checks[name](value)):
            return f"{name} {problem}."
    return "" if required in fields else f"The field {required} is missing."


def _split_into_raw_fields(part: bytes) -> dict[str, bytes] | None:
    """Split a JSON object into a dict from each field's name to its raw JSON value.

    Returns None if ``part`` is not an object, or is too large to examine.
    """
    if len(part) > _JSON_TO_INSPECT_BYTES_MAX:
        return None
    try:
        fields = msgspec.json.decode(part, type=dict[str, msgspec.Raw])
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        return None
    return {name: bytes(value).strip() for name, value in fields.items()}


def _check_string(value: bytes) -> str:
    return "" if value.startswith(b'"') else f"is {_json_type_name(value)}; it must be a string"


def _check_encoding(value: bytes) -> str:
    if _decode_json_string(value) == "base64":
        return ""
    return f'is {_describe_value(value)}; it must be "base64", or omitted for text'


def _check_attributes(value: bytes) -> str:
    try:
        msgspec.json.decode(value, type=Attributes)
    except msgspec.DecodeError, UnicodeDecodeError:
        names = ", ".join(Attributes.__struct_fields__)
        return f"is invalid; it must be an object with any of: {names} (see /docs for their values)"
    return ""


def _check_boolean(value: bytes) -> str:
    return (
        ""
        if value in {b"true", b"false"}
        else f"is {_describe_value(value)}; it must be true or false"
    )


def _check_array(value: bytes) -> str:
    return "" if value.startswith(b"[") else f"is {_json_type_name(value)}; it must be an array"


def _check_strings(value: bytes) -> str:
    try:
        msgspec.json.decode(value, type=list[str])
    except msgspec.DecodeError, UnicodeDecodeError:
        return _check_array(value) or "has an item that is not a string"
    return ""


def _check_key(value: bytes) -> str:
    if is_key(key := _decode_json_string(value)):
        return ""
    found = (
        f"has {len(key.encode())} bytes"
        if value.startswith(b'"')
        else f"is {_json_type_name(value)}"
    )
    return f"{found}; it must be a string of {KEY_RULE}"


def _check_number(unit: str, maximum: int, value: bytes) -> str:
    if _POSITIVE_INTEGER_PATTERN.fullmatch(value) and int(value) <= maximum:
        return ""
    allowed = f"a whole number of {unit} from 1 to {maximum}"
    return f"is {_describe_value(value)}; it must be {allowed}"


def _check_operation_name(value: bytes) -> str:
    if _decode_json_string(value) in _FIELD_CHECKS_BY_OPERATION:
        return ""
    return (
        f"is {_describe_value(value)}; it must be one of: {', '.join(_FIELD_CHECKS_BY_OPERATION)}"
    )


def _check_generation(value: bytes) -> str:
    return "" if value.isdigit() else f"is {_describe_value(value)}; it must be a whole number"


def _check_predecessor(value: bytes) -> str:
    if _POSITIVE_INTEGER_PATTERN.fullmatch(value):
        return ""
    return f"is {_describe_value(value)}; it must be the field predecessor of an earlier error"


def _check_time(value: bytes) -> str:
    try:
        msgspec.json.decode(value, type=Timestamp)
    except msgspec.DecodeError, UnicodeDecodeError:
        return f"is {_describe_value(value)}; it must be a time such as 2030-01-31T12:00:00.000Z"
    return ""


def _json_type_name(value: bytes) -> str:
    return _JSON_TYPE_BY_FIRST_BYTE.get(value[:1], "a number")


def _decode_json_string(value: bytes) -> str:
    """Decode a JSON string. Any other value, and invalid UTF-8, gives an empty string."""
    try:
        return msgspec.json.decode(value, type=str)
    except msgspec.DecodeError, UnicodeDecodeError:
        return ""


def _describe_value(value: bytes) -> str:
    """Format a JSON value for an error message.

    A short scalar is shown as it is. For any other value, only its type is named.
    """
    if len(value) > _QUOTED_VALUE_BYTES_MAX or value.startswith((b"[", b"{")):
        return _json_type_name(value)
    return (
        f"the string {quote_safely(_decode_json_string(value))}"
        if value.startswith(b'"')
        else value.decode()
    )


_CREATE_FIELD_CHECKS: Final[Mapping[str, _FieldCheck]] = {
    "content": _check_string,
    "ttl_seconds": partial(_check_number, "seconds", TTL_SECONDS_MAX),
    "idempotency_key": _check_key,
    "encoding": _check_encoding,
    "attributes": _check_attributes,
    "subjects": _check_strings,
}
_ID_OR_KEY_CHECKS: Final[Mapping[str, _FieldCheck]] = {
    "id": _check_string,
    "key": _check_key,
    "session": _check_string,
}
_FIELD_CHECKS_BY_OPERATION: Final[Mapping[str, Mapping[str, _FieldCheck]]] = {
    "create": {
        **_CREATE_FIELD_CHECKS,
        "expires_at_ms": partial(_check_number, "milliseconds", EXPIRES_AT_MS_MAX),
        "reuse_expired_key": _check_boolean,
        "predecessor": _check_predecessor,
        "subject_hashes": _check_strings,
        "subject_key_id": _check_string,
        "session": _check_string,
    },
    "get": _ID_OR_KEY_CHECKS,
    "delete": {
        **_ID_OR_KEY_CHECKS,
        "erase": _check_boolean,
        "generation": _check_generation,
        "created_at": _check_time,
    },
}
